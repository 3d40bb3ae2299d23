//! Tests `auth`, `authz` and tokens on one real cluster with TLS.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use cybermesh_e2e::launch;
use cybermesh_server::home::{FirstClient, NodePlan, ProducerPlan};
use cybermesh_support::Wait;
use serde_json::{Value, json};

use crate::common::{Workspace, run};

pub(crate) const ONE_KEY: &str = "--key administrators/admin-1.key";
pub(crate) const TWO_KEYS: &str = "--key administrators/admin-1.key --key administrators/admin-2.key";

/// Four running validators. Commands use the certificate `cert:client`, unless they name another credential.
pub(crate) struct Cluster {
    processes: Vec<Child>,
    nodes: launch::Nodes,
}

impl Cluster {
    pub(crate) fn start() -> Self {
        let mut plan = launch::plan(4, &[("access.token_replaces_certificate", "true")]);
        plan.nodes = plan.nodes.into_iter().map(NodePlan::with_public_api).collect();
        plan.producers = vec![ProducerPlan::detector("det-1", "acme")];
        plan.operator_tenant = Some("acme".into());
        plan.first_client = FirstClient::Certificate;

        let mut nodes = launch::nodes(env!("CARGO_BIN_EXE_cybermesh"), &plan).unwrap();
        nodes.start_all().unwrap();
        let cluster = Self { processes: Vec::new(), nodes };
        // The nodes listen on all addresses, and their certificates name the loopback address.
        let endpoints = cluster.path("endpoints.json");
        fs::write(&endpoints, fs::read_to_string(&endpoints).unwrap().replace("0.0.0.0", "127.0.0.1"))
            .unwrap();
        cluster.until("status --validators");
        cluster
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.nodes.folder.join(name)
    }

    fn spawn(&mut self, line: &str, stderr: Stdio) -> &mut Child {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command.args(line.split_whitespace()).current_dir(&self.nodes.folder).stderr(stderr);
        command.env("XDG_STATE_HOME", &self.nodes.folder);
        self.processes.push(command.spawn().unwrap());
        self.processes.last_mut().unwrap()
    }

    /// Returns the exit code and the JSON result or error. All commands ask one node, which thus knows every
    /// earlier change.
    fn ask(&self, line: &str, variables: &[(&str, &str)]) -> (i32, Value) {
        let arguments: Vec<_> = ["--output", "json"].into_iter().chain(line.split_whitespace()).collect();
        let output =
            run(&self.nodes.folder, &arguments, &[variables, &[("CYBERMESH_NODE", "node-1")]].concat());
        let printed = if output.stdout.is_empty() { output.stderr } else { output.stdout };
        let answer = serde_json::from_slice(&printed)
            .unwrap_or_else(|_| panic!("{line}: {}", String::from_utf8_lossy(&printed)));
        (output.status.code().unwrap(), answer)
    }

    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> Value {
        self.exits(0, line)
    }

    #[track_caller]
    pub(crate) fn exits(&self, exit: i32, line: &str) -> Value {
        let (found, answer) = self.ask(line, &[]);
        assert_eq!(found, exit, "{line}: {answer}");
        answer
    }

    /// Returns the text of an answer, as a person reads it.
    pub(crate) fn read(&self, line: &str) -> Value {
        crate::common::as_read(
            &run(&self.nodes.folder, &Vec::from_iter(line.split(' ')), &[("CYBERMESH_NODE", "node-1")])
                .stdout,
        )
    }

    /// Checks that the command ends with the exit code for access, and with this code.
    #[track_caller]
    pub(crate) fn denied(&self, line: &str, code: &str) {
        assert_eq!(self.exits(4, line)["code"], code, "{line}");
    }

    fn until(&self, line: &str) -> Value {
        let wait = Wait::begin();
        loop {
            match self.ask(line, &[]) {
                (0, answer) => return answer,
                (_, answer) => wait.pause(format_args!("{line}: {answer}")),
            }
        }
    }

    /// Runs a command with enough keys, and checks that the chain applies the change.
    #[track_caller]
    pub(crate) fn change(&self, line: &str) -> Value {
        let answer = self.ok(&format!("{line} {TWO_KEYS}"));
        assert_eq!(answer["outcome"], "governance.applied", "{line}: {answer}");
        answer
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in &mut self.processes {
            drop(process.kill());
            drop(process.wait());
        }
    }
}

#[test]
fn administrators_manage_credentials_roles_and_grants() {
    let mut cluster = Cluster::start();
    assert_eq!(cluster.ok("auth verify")["principal"], "cert:client");
    producer_sends_events_and_nothing_else(&cluster);
    signer_begins_above_the_numbers_of_the_chain(&mut cluster);
    agent_reads_rules_without_their_events(&cluster);
    ticket_takes_an_agent_through_tls(&mut cluster);
    api_key_is_renewed_and_revoked(&cluster);
    client_that_replaces_its_own_key_keeps_the_new_one(&cluster);
    certificate_is_revoked_and_renewed_at_once(&cluster);
    check_names_the_deciding_or_the_missing_grant(&cluster);
    too_few_keys_write_a_motion_that_can_become_stale(&cluster);
    mistakes_change_nothing(&cluster);
    file_sets_roles_and_grants_at_once(&cluster);
    suspension_outranks_groups_and_later_grants(&cluster);
    quorum_repairs_the_lockout_of_all_clients(&mut cluster);
}

fn producer_sends_events_and_nothing_else(cluster: &Cluster) {
    cluster.change("auth register det --role producer --tenant acme");
    assert_eq!(fs::metadata(cluster.path("det/client.token")).unwrap().permissions().mode() & 0o777, 0o600);
    for (seq, clearance) in [(1, 0), (2, 1)] {
        let event = json!({
            "type": "Anomaly.Found.v1", "network": "cybermesh", "tenant": "acme", "seq": seq, "clearance": clearance,
            "entity_kind": "ip", "entity_value": "203.0.113.7", "confidence_bp": 9000,
        });
        fs::write(cluster.path("event.json"), event.to_string()).unwrap();
        cluster.ok(&format!("event sign event.json --key producers/det-1.key --out {seq}.bin"));
    }
    assert_eq!(cluster.ok("event send 1.bin --token-file det/client.token")["outcome"], "event.applied");
    cluster.denied("event send 2.bin --token-file det/client.token", "authz.deny.limits");
    for command in
        ["rule list", "auth list", "authz role list", "gov list", "audit list", "proof show ip 203.0.113.7"]
    {
        cluster.denied(&format!("{command} --token-file det/client.token"), "authz.deny.permission");
    }
    cluster.exits(4, "status --peers --token-file det/client.token");
    // The client has only the CA certificate and the token.
    let alone = cluster.ok("auth verify --token-file det/client.token --tls-authority client/ca.crt");
    assert_eq!(
        (&alone["principal"], &alone["permissions"]),
        (&json!("key:det"), &json!(["chain", "submit"]))
    );
}

fn signer_begins_above_the_numbers_of_the_chain(cluster: &mut Cluster) {
    let config = "network = 'cybermesh'\ntenant = 'acme'\n[[source]]\nsocket = 'signer.sock'\nnumber = 0";
    fs::write(cluster.path("gateway.toml"), config).unwrap();
    let line =
        "gateway --config gateway.toml --key producers/det-1.key --token-file det/client.token --node node-1";
    let stderr = cluster.spawn(line, Stdio::piped()).stderr.take().unwrap();
    let first = BufReader::new(stderr)
        .lines()
        .map(Result::unwrap)
        .find(|line| !line.contains("gateway_started") && !line.contains("gateway_no_policy"))
        .unwrap();
    assert!(first.contains("gateway_signing") && first.contains(r#""next_seq":2"#), "{first}");
}

fn agent_reads_rules_without_their_events(cluster: &Cluster) {
    let key = cluster.change("auth register firewall --role agent --tenant acme --out -")["api_key"].clone();
    let token = [("CYBERMESH_TOKEN", key.as_str().unwrap())];
    cluster.ok("rule deny 198.51.100.7 --reason test");
    assert_eq!(cluster.ask("auth verify", &token).1["principal"], "key:firewall");
    assert_eq!(cluster.ask("rule list", &token).1["rules"][0]["value"], "198.51.100.7");
    assert_eq!(cluster.ask("rule list --scope acme", &token).1["rules"][0]["value"], "198.51.100.7");
    cluster.change("auth register other --role agent --tenant globex");
    let foreign = cluster.read("rule list --token-file other/client.token");
    assert_eq!(
        (&foreign["result"], &foreign["complete_for"]),
        (&json!("0 active rules"), &json!("tenant globex"))
    );
    cluster.denied("rule list --scope acme --token-file other/client.token", "authz.deny.limits");
    assert_eq!(cluster.ask("rule explain 198.51.100.7", &token).1["summary"], "ip 198.51.100.7 is blocked");
    assert_eq!(cluster.ask("status", &token).1["nodes"][0]["node"], "node-1");
}

fn ticket_takes_an_agent_through_tls(cluster: &mut Cluster) {
    cluster.change("agent ticket --scope acme/edge --count 1 --ttl 1h --out edge.ticket");
    cluster.ok("rule deny 198.51.100.8 --scope acme/edge --reason test");
    cluster.spawn(
        "agent --home fra --join edge.ticket --name fra --file fra.txt --format plain",
        Stdio::inherit(),
    );
    cluster.ok("rule explain --coverage 198.51.100.8 --wait 120s");
    assert_eq!(cluster.read("rule list")["result"], "2 active rules");
    for (line, result) in
        [("agent list", "0 agents"), ("agent list --tickets", "0 tickets"), ("rule list", "0 active rules")]
    {
        assert_eq!(cluster.read(&format!("{line} --token-file other/client.token"))["result"], result);
        cluster.denied(
            &format!("{line} --scope acme/edge --token-file other/client.token"),
            "authz.deny.limits",
        );
    }
    cluster.denied("agent list acme/edge/fra --token-file other/client.token", "authz.deny.limits");
}

fn api_key_is_renewed_and_revoked(cluster: &Cluster) {
    let accepted =
        |file: &str| cluster.ask(&format!("auth verify --token-file {file}/client.token"), &[]).0 == 0;
    cluster.change("auth renew det --overlap --out second");
    assert!(accepted("det") && accepted("second"));
    cluster.change("auth renew det --keep-only second/client.token");
    assert!(!accepted("det") && accepted("second"));
    cluster.exits(2, &format!("auth renew det --keep-only det/client.token {TWO_KEYS}"));
    cluster.change("auth renew key:det --out third");
    assert!(!accepted("second") && accepted("third"));
    assert_eq!(cluster.ok(&format!("auth revoke det {ONE_KEY}"))["outcome"], "governance.applied");
    cluster.denied("status --validators --token-file third/client.token", "authn.deny.api_key");
    cluster.exits(4, "status --token-file third/client.token");
    cluster.denied("authz check key:det --permission chain", "authn.deny.api_key");

    cluster.change("authz grant key:det --role viewer --tenant acme");
    for option in ["--overlap", "--keep-only third/client.token"] {
        cluster.exits(2, &format!("auth renew det {option} {TWO_KEYS}"));
    }
    assert!(!accepted("third"), "no other change restores a revoked key");
    cluster.change("auth renew det --out fourth");
    assert!(!accepted("third") && accepted("fourth"));
}

fn client_that_replaces_its_own_key_keeps_the_new_one(cluster: &Cluster) {
    cluster.change("auth register ops --role administrator --tenant *");
    // The old key usually cannot read the outcome of its own replacement.
    let line = format!("auth renew ops --out ops-2 --token-file ops/client.token {TWO_KEYS}");
    let (exit, answer) = cluster.ask(&line, &[]);
    assert!(matches!(exit, 0 | 3), "{answer}");
    cluster.ok("auth list --token-file ops-2/client.token");
}

fn certificate_is_revoked_and_renewed_at_once(cluster: &Cluster) {
    let with = |folder: &str, line: &str| {
        format!(
            "{line} --tls-certificate {folder}/tls.crt --tls-key {folder}/tls.key --tls-authority {folder}/ca.crt"
        )
    };
    cluster.ok("cluster certify --name bob");
    assert_eq!(cluster.ok(&with("bob", "auth verify"))["grants"], json!([]));
    cluster.denied(&with("bob", "status --validators"), "authz.deny.permission");
    cluster.ok(&format!("auth revoke cert:bob {ONE_KEY}"));
    cluster.denied(&with("bob", "auth verify"), "authn.deny.principal_revoked");

    cluster.change("auth register alice --ca administrators/ca.key --role viewer --tenant acme");
    cluster.ok(&with("alice/client", "status --validators"));
    cluster.ok(&format!("auth revoke cert:alice {ONE_KEY}"));
    cluster.denied(&with("alice/client", "status --validators"), "authn.deny.principal_revoked");
    // The new certificate begins in the second after the revocation. An earlier start would never be accepted.
    cluster.ok("auth renew alice --ca administrators/ca.key --out alice-2");
    cluster.until(&with("alice-2/client", "status --validators"));
    cluster.denied(&with("alice/client", "status --validators"), "authn.deny.principal_revoked");
}

fn check_names_the_deciding_or_the_missing_grant(cluster: &Cluster) {
    cluster.change("authz role create watcher --permissions chain,events");
    let roles = cluster.ok("authz role list");
    assert_eq!(
        roles["roles"][8],
        json!({"role": "watcher", "permissions": "chain, events", "inherits": ""}),
        "{roles}"
    );
    cluster.change("authz grant group:corp/soc --role watcher --tenant acme --clearance 3");
    // The second grant replaces the first.
    cluster.change("authz grant group:corp/soc --role watcher --tenant acme --clearance 2 --layer 4");

    let check = "authz check user:corp/eve --group group:corp/soc --permission";
    let allowed = cluster.ok(&format!("{check} events --tenant acme --clearance 2 --layer 4"));
    assert_eq!(allowed["grant"], "group:corp/soc is watcher of tenant acme, clearance 2, layer 4");
    for object in ["acme --clearance 3", "acme --layer 5", "globex"] {
        cluster.denied(&format!("{check} events --tenant {object}"), "authz.deny.limits");
    }
    cluster.denied(&format!("{check} rules --tenant acme"), "authz.deny.permission");
    cluster.denied("authz check user:corp/eve --permission events", "authz.deny.permission");

    // A grant with types replaces the grant without them, and so narrows the rights.
    cluster.change("authz grant group:corp/soc --role watcher --tenant acme --type Login.*");
    let allowed = cluster.ok(&format!("{check} events --tenant acme --type Login.Fail.v1"));
    assert_eq!(allowed["grant"], "group:corp/soc is watcher of tenant acme, clearance 0, type Login.*");
    cluster.denied(&format!("{check} events --tenant acme --type Anomaly.Found.v1"), "authz.deny.limits");

    cluster.exits(5, &format!("authz revoke group:corp/soc --role watcher --tenant globex {TWO_KEYS}"));
    cluster.change("authz revoke group:corp/soc --role watcher");
    cluster.denied(&format!("{check} events"), "authz.deny.permission");
}

fn too_few_keys_write_a_motion_that_can_become_stale(cluster: &Cluster) {
    for role in ["viewer", "analyst"] {
        let line =
            format!("authz grant user:corp/dana --role {role} --tenant acme --motion {role}.gov {ONE_KEY}");
        assert_eq!(cluster.exits(8, &line)["agreement"], "1 of 2 required signatures");
        cluster.ok(&format!("gov sign --offline {role}.gov --key administrators/admin-3.key"));
    }
    cluster.denied("authz check user:corp/dana --permission chain", "authz.deny.permission");
    cluster.ok("gov submit viewer.gov");
    cluster.exits(1, "gov submit analyst.gov");
    let list = cluster.ok("auth list");
    let dana = list["principals"].as_array().unwrap().iter().find(|row| row["principal"] == "user:corp/dana");
    assert_eq!(dana.unwrap()["grants"], "viewer of tenant acme, clearance 0", "{list}");
}

fn mistakes_change_nothing(cluster: &Cluster) {
    let before = cluster.ok("auth list")["principals"].clone();
    cluster.ok("key create other.key --role administrator --open-keys");
    for (exit, line) in [
        (2, "auth register firewall --role agent --tenant acme"),
        (5, "auth register new --role raeder --tenant acme"),
        (2, "auth register new --role viewer --tenant acme --key other.key"),
        (5, "auth register new --ca missing.key --role viewer --tenant acme"),
        (2, "auth renew cert:alice"),
        (2, "auth register new --role producer --tenant * --signs"),
        (2, "auth register new --role producer --tenant acme --signs --group a,b,c,d,e,f,g,h,i"),
        (5, "auth revoke key:firewal"),
        (5, "authz grant key:firewal --role viewer --tenant acme"),
        (2, "authz role create viewer --permissions chain"),
    ] {
        cluster.exits(exit, &format!("{line} {TWO_KEYS}"));
    }
    let without_kind = run(&cluster.nodes.folder, &["audit", "list", "--principal", "firewall"], &[]);
    assert_eq!(without_kind.status.code(), Some(2));
    assert!(!cluster.path("new/client.token").exists());
    assert_eq!(cluster.ok("auth list")["principals"], before);
}

fn file_sets_roles_and_grants_at_once(cluster: &Cluster) {
    let file = "
roles:
  hunter: {inherits: [scout], permissions: [submit]}
  scout: {inherits: [watcher]}
grants:
  group:corp/soc: [{role: hunter, tenant: acme}]
  key:det: [{role: scout, tenant: globex}]
  user:corp/dana: []
";
    let apply = format!("authz apply rights.yaml {TWO_KEYS}");
    for (exit, wrong) in [(2, "[hunter]"), (5, "[wacher]")] {
        fs::write(cluster.path("rights.yaml"), file.replace("[watcher]", wrong)).unwrap();
        cluster.exits(exit, &apply);
    }
    fs::write(cluster.path("rights.yaml"), file).unwrap();
    assert_eq!(cluster.ok(&apply)["result"], "applied: set 2 roles and 3 principals");
    assert_eq!(cluster.ok(&apply)["result"], "nothing to change");
    assert_eq!(
        cluster.ok("auth verify --token-file fourth/client.token")["permissions"],
        json!(["chain", "events"])
    );
    cluster.denied("authz check user:corp/dana --permission chain", "authz.deny.permission");
    cluster.change("authz role create watcher --inherits viewer --replace");
    cluster.ok("authz check group:corp/soc --permission rules --tenant acme");
}

fn suspension_outranks_groups_and_later_grants(cluster: &Cluster) {
    let check = "authz check user:corp/eve --group group:corp/soc --permission events";
    cluster.change("auth suspend user:corp/eve cert:alice");
    fs::write(cluster.path("eve.yaml"), "grants: {'user:corp/eve': [{role: viewer, tenant: acme}]}").unwrap();
    cluster.change("authz apply eve.yaml");
    cluster.denied(check, "authn.deny.principal_revoked");
    cluster.exits(2, "auth renew alice --ca administrators/ca.key --out alice-3");
    cluster.change("auth resume user:corp/eve");
    cluster.ok(check);
}

/// Follows the runbook "All clients are locked out".
fn quorum_repairs_the_lockout_of_all_clients(cluster: &mut Cluster) {
    let genesis = cluster.exits(8, "auth suspend key:firewall --motion unused.gov")["chain"].clone();
    for principal in ["cert:client", "key:det", "key:ops"] {
        let (exit, answer) =
            cluster.ask(&format!("auth revoke {principal} --token-file ops-2/client.token {ONE_KEY}"), &[]);
        assert!(matches!(exit, 0 | 3), "{answer}");
    }
    cluster.exits(4, &format!("auth resume key:ops --token-file ops-2/client.token {TWO_KEYS}"));

    cluster.nodes.kill(0).unwrap();
    let NodePlan { grpc, http, .. } = cluster.nodes.nodes[0].plan;
    let [grpc, http] = [grpc, http].map(|address| format!("127.0.0.1:{}", address.port()));
    let start = format!(
        "start --home node-1 --set api.listen={grpc} --set http.listen={http} --set api.tls_certificate= \
         --set api.tls_key= --set api.client_ca= --set access.local_role=administrator --set storage.reserve_mib=256"
    );
    cluster.spawn(&start, fs::File::create(cluster.path("node-1.log")).unwrap().into());
    fs::remove_file(cluster.path("endpoints.json")).unwrap();
    let local = format!("--node {grpc} --genesis {}", genesis.as_str().unwrap());
    cluster.until(&format!("auth list {local}"));
    cluster.change(&format!("auth resume key:det key:ops {local}"));
    cluster.ok(&format!("auth list --token-file ops-2/client.token {local}"));
    cluster.ok(&format!("status --validators --token-file fourth/client.token {local}"));
}

#[test]
fn token_is_not_sent_to_another_host_without_tls() {
    let workspace = Workspace::new();
    let genesis = workspace.genesis();
    let arguments = ["status", "--validators", "--node", "192.0.2.1:7401", "--genesis", &genesis];
    assert_eq!(workspace.fails(&arguments, &[("CYBERMESH_TOKEN", "secret")]).2, "config.unsafe");
    let (exit, error, _) = workspace.fails(&arguments, &[("CYBERMESH_TOKEN", "two secrets")]);
    assert!(exit == 2 && !error.contains("secrets"), "{error}");
}
