//! Tests `auth`, `authz` and tokens on one real cluster with TLS.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use cybermesh_harness::{Cli, Cluster, Output, TWO_KEYS, cli, plan, start_node};
use cybermesh_server::home::{FirstClient, NodePlan, ProducerPlan};
use insta::assert_snapshot;
use serde_json::json;

use super::agents::ONE_KEY;

/// Starts four validators with TLS. Commands use the certificate `cert:client`, unless they name
/// another credential.
pub(super) fn cluster_with_tls() -> Cluster {
    let mut plan = plan(4, &[("access.token_replaces_certificate", "true")]);
    plan.nodes = plan
        .nodes
        .into_iter()
        .map(NodePlan::with_public_api)
        .collect();
    plan.producers = vec![ProducerPlan::detector("det-1", "acme")];
    plan.operator_tenant = Some("acme".into());
    plan.first_client = FirstClient::Certificate;
    let mut cluster = Cluster::start(&plan);

    // The nodes listen on all addresses, and their certificates name the loopback address.
    let endpoints = cluster.path("endpoints.json");
    fs::write(
        &endpoints,
        fs::read_to_string(&endpoints)
            .unwrap()
            .replace("0.0.0.0", "127.0.0.1"),
    )
    .unwrap();
    cluster.ask_only("node-1");
    cluster.cli("status --validators").until(Output::is_ok);
    cluster
}

/// Checks that the command ends with the exit code for access, and with this code.
#[track_caller]
pub(super) fn assert_denied(command: &Cli, code: &str) {
    let output = command.clone().as_json().exits(4);
    assert_eq!(output.json()["code"], code, "{output:?}");
}

#[test]
fn directory_of_an_earlier_cluster_is_called_that() {
    let (earlier, running) = (cluster_with_tls(), cluster_with_tls());
    fs::copy(
        running.path("endpoints.json"),
        earlier.path("endpoints.json"),
    )
    .unwrap();

    // The genesis hash is right, so only the CA can tell.
    let output = earlier.cli("rule list").exits(6);
    assert!(
        output
            .stderr
            .starts_with("error: this directory belongs to another cluster"),
        "{output:?}"
    );
}

#[test]
fn administrators_manage_credentials_roles_and_grants() {
    let mut cluster = cluster_with_tls();
    assert_eq!(
        cluster.cli("auth verify").json()["principal"],
        "cert:client"
    );
    producer_sends_events_and_nothing_else(&cluster);
    signer_begins_above_the_numbers_of_the_chain(&cluster);
    agent_reads_rules_without_their_events(&cluster);
    ticket_takes_an_agent_through_tls(&cluster);
    api_key_is_renewed_and_revoked(&cluster);
    round_of_a_revoked_auditor_fails(&cluster);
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
    cluster.govern("auth register det --role producer --tenant acme");
    assert_eq!(
        fs::metadata(cluster.path("det/client.token"))
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
    for (seq, clearance) in [(1, 0), (2, 1)] {
        let event = json!({
            "type": "Anomaly.Found.v1", "network": "cybermesh", "tenant": "acme", "seq": seq, "clearance": clearance,
            "entity_kind": "ip", "entity_value": "203.0.113.7", "confidence_bp": 9000,
        });
        fs::write(cluster.path("event.json"), event.to_string()).unwrap();
        cluster
            .cli(format!(
                "event sign event.json --key producers/det-1.key --out {seq}.bin"
            ))
            .ok();
    }
    assert_eq!(
        cluster
            .cli("event send 1.bin --token-file det/client.token")
            .json()["outcome"],
        "event.applied"
    );
    assert_denied(
        &cluster.cli("event send 2.bin --token-file det/client.token"),
        "authz.deny.limits",
    );
    for command in [
        "rule list",
        "auth list",
        "authz role list",
        "gov list",
        "audit list",
        "proof show ip 203.0.113.7",
    ] {
        assert_denied(
            &cluster.cli(format!("{command} --token-file det/client.token")),
            "authz.deny.permission",
        );
    }
    cluster
        .cli("status --peers --token-file det/client.token")
        .json_exits(4);
    // The client has only the CA certificate and the token.
    let alone = cluster
        .cli("auth verify --token-file det/client.token --tls-authority client/ca.crt")
        .json();
    assert_eq!(
        (&alone["principal"], &alone["permissions"]),
        (&json!("key:det"), &json!(["chain", "submit"]))
    );
}

fn signer_begins_above_the_numbers_of_the_chain(cluster: &Cluster) {
    let config =
        "network = 'cybermesh'\ntenant = 'acme'\n[[source]]\nsocket = 'signer.sock'\nnumber = 0";
    fs::write(cluster.path("gateway.toml"), config).unwrap();
    let line = "gateway --config gateway.toml --key producers/det-1.key --token-file det/client.token --node node-1";
    let mut gateway = cluster.cli(line).spawn();
    gateway.until_logged("gateway_signing");

    let log = gateway.log();
    let first = log
        .lines()
        .find(|line| !line.contains("gateway_started") && !line.contains("gateway_no_policy"));
    assert!(
        first.is_some_and(
            |line| line.contains("gateway_signing") && line.contains(r#""next_seq":2"#)
        ),
        "{log}"
    );
}

fn agent_reads_rules_without_their_events(cluster: &Cluster) {
    let key =
        cluster.govern("auth register firewall --role agent --tenant acme --out -")["api_key"]
            .clone();
    let as_firewall = |line: &str| {
        cluster
            .cli(line)
            .env("CYBERMESH_TOKEN", key.as_str().unwrap())
    };
    cluster.cli("rule deny 198.51.100.7 --reason test").ok();
    assert_eq!(
        as_firewall("auth verify").json()["principal"],
        "key:firewall"
    );
    assert_eq!(
        as_firewall("rule list").json()["rules"][0]["value"],
        "198.51.100.7"
    );
    assert_eq!(
        as_firewall("rule list --scope acme").json()["rules"][0]["value"],
        "198.51.100.7"
    );
    cluster.govern("auth register other --role agent --tenant globex");
    assert_snapshot!(cluster.cli("rule list --token-file other/client.token").ok().masked(), @"
    0 active rules
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant globex
    ");
    assert_denied(
        &cluster.cli("rule list --scope acme --token-file other/client.token"),
        "authz.deny.limits",
    );
    assert_eq!(
        as_firewall("rule explain 198.51.100.7").json()["summary"],
        "ip 198.51.100.7 is blocked"
    );
    assert_eq!(as_firewall("status").json()["nodes"][0]["node"], "node-1");
}

fn ticket_takes_an_agent_through_tls(cluster: &Cluster) {
    cluster.govern("agent ticket --scope acme/edge --count 1 --ttl 1h --out edge.ticket");
    cluster
        .cli("rule deny 198.51.100.8 --scope acme/edge --reason test")
        .ok();
    let _agent = cli(
        &cluster.directory,
        "agent --home fra --join edge.ticket --name fra --file fra.txt --format plain",
    )
    .spawn();
    cluster
        .cli("rule explain --coverage 198.51.100.8 --wait 120s")
        .ok();
    assert_eq!(
        cluster.cli("rule list").json()["rules"]
            .as_array()
            .unwrap()
            .len(),
        2
    );

    let mut foreign = String::new();
    for line in ["agent list", "agent list --tickets", "rule list"] {
        let command = cluster.cli(format!("{line} --token-file other/client.token"));
        foreign += &format!("$ {line}\n{}", command.ok().masked());
        assert_denied(&command.args(["--scope", "acme/edge"]), "authz.deny.limits");
    }
    assert_snapshot!(foreign, @"
    $ agent list
    0 agents
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant globex
    $ agent list --tickets
    0 tickets
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant globex
    $ rule list
    0 active rules
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant globex
    ");
    assert_denied(
        &cluster.cli("agent list acme/edge/fra --token-file other/client.token"),
        "authz.deny.limits",
    );
}

fn api_key_is_renewed_and_revoked(cluster: &Cluster) {
    let accepted = |file: &str| {
        cluster
            .cli(format!("auth verify --token-file {file}/client.token"))
            .run()
            .is_ok()
    };
    cluster.govern("auth renew det --overlap --out second");
    assert!(accepted("det") && accepted("second"));
    cluster.govern("auth renew det --keep-only second/client.token");
    assert!(!accepted("det") && accepted("second"));
    cluster
        .cli(format!(
            "auth renew det --keep-only det/client.token {TWO_KEYS}"
        ))
        .json_exits(2);
    cluster.govern("auth renew key:det --out third");
    assert!(!accepted("second") && accepted("third"));
    assert_eq!(
        cluster.cli(format!("auth revoke det {ONE_KEY}")).json()["outcome"],
        "governance.applied"
    );
    assert_denied(
        &cluster.cli("status --validators --token-file third/client.token"),
        "authn.deny.api_key",
    );
    cluster
        .cli("status --token-file third/client.token")
        .json_exits(4);
    assert_denied(
        &cluster.cli("authz check key:det --permission chain"),
        "authn.deny.api_key",
    );

    cluster.govern("authz grant key:det --role viewer --tenant acme");
    for option in ["--overlap", "--keep-only third/client.token"] {
        cluster
            .cli(format!("auth renew det {option} {TWO_KEYS}"))
            .json_exits(2);
    }
    assert!(!accepted("third"), "no other change restores a revoked key");
    cluster.govern("auth renew det --out fourth");
    assert!(!accepted("third") && accepted("fourth"));
}

/// One administrator can shut the auditor out. Its owner learns of that only from the failed unit.
fn round_of_a_revoked_auditor_fails(cluster: &Cluster) {
    cluster.govern("auth register watch --role auditor --tenant * --clearance any");
    let round = cluster.cli("audit follow history --token-file watch/client.token");
    round.clone().ok();

    cluster.cli(format!("auth revoke watch {ONE_KEY}")).ok();
    assert_denied(&round, "authn.deny.api_key");
}

fn client_that_replaces_its_own_key_keeps_the_new_one(cluster: &Cluster) {
    cluster.govern("auth register ops --role administrator --tenant *");
    // The old key usually cannot read the outcome of its own replacement.
    let line = format!("auth renew ops --out ops-2 --token-file ops/client.token {TWO_KEYS}");
    let output = cluster.cli(line).run();
    assert!(matches!(output.code, Some(0 | 9)), "{output:?}");
    cluster
        .cli("auth list --token-file ops-2/client.token")
        .ok();
}

fn certificate_is_revoked_and_renewed_at_once(cluster: &Cluster) {
    let with = |directory: &str, line: &str| {
        format!(
            "{line} --tls-certificate {directory}/tls.crt --tls-key {directory}/tls.key --tls-authority {directory}/ca.crt"
        )
    };
    cluster.cli("cluster certify --name bob").ok();
    assert_eq!(
        cluster.cli(with("bob", "auth verify")).json()["grants"],
        json!([])
    );
    assert_denied(
        &cluster.cli(with("bob", "status --validators")),
        "authz.deny.permission",
    );
    cluster.cli(format!("auth revoke cert:bob {ONE_KEY}")).ok();
    assert_denied(
        &cluster.cli(with("bob", "auth verify")),
        "authn.deny.principal_revoked",
    );

    cluster.govern("auth register alice --ca administrators/ca.key --role viewer --tenant acme");
    cluster
        .cli(with("alice/client", "status --validators"))
        .ok();
    cluster
        .cli(format!("auth revoke cert:alice {ONE_KEY}"))
        .ok();
    assert_denied(
        &cluster.cli(with("alice/client", "status --validators")),
        "authn.deny.principal_revoked",
    );
    // The new certificate begins in the second after the revocation. An earlier start would never
    // be accepted.
    cluster
        .cli("auth renew alice --ca administrators/ca.key --out alice-2")
        .ok();
    cluster
        .cli(with("alice-2/client", "status --validators"))
        .until(Output::is_ok);
    assert_denied(
        &cluster.cli(with("alice/client", "status --validators")),
        "authn.deny.principal_revoked",
    );
}

fn check_names_the_deciding_or_the_missing_grant(cluster: &Cluster) {
    cluster.govern("authz role create watcher --permissions chain,events");
    let roles = cluster.cli("authz role list").json();
    assert_eq!(
        roles["roles"][8],
        json!({"role": "watcher", "permissions": "chain, events", "inherits": ""}),
        "{roles}"
    );
    cluster.govern("authz grant group:corp/soc --role watcher --tenant acme --clearance 3");
    // The second grant replaces the first.
    cluster
        .govern("authz grant group:corp/soc --role watcher --tenant acme --clearance 2 --layer 4");

    let check = "authz check user:corp/eve --group group:corp/soc --permission";
    let allowed = cluster
        .cli(format!(
            "{check} events --tenant acme --clearance 2 --layer 4"
        ))
        .json();
    assert_eq!(
        allowed["grant"],
        "group:corp/soc is watcher of tenant acme, clearance 2, layer 4"
    );
    for object in ["acme --clearance 3", "acme --layer 5", "globex"] {
        assert_denied(
            &cluster.cli(format!("{check} events --tenant {object}")),
            "authz.deny.limits",
        );
    }
    assert_denied(
        &cluster.cli(format!("{check} rules --tenant acme")),
        "authz.deny.permission",
    );
    assert_denied(
        &cluster.cli("authz check user:corp/eve --permission events"),
        "authz.deny.permission",
    );

    // A grant with types replaces the grant without them, and so narrows the rights.
    cluster.govern("authz grant group:corp/soc --role watcher --tenant acme --type Login.*");
    let allowed = cluster
        .cli(format!("{check} events --tenant acme --type Login.Fail.v1"))
        .json();
    assert_eq!(
        allowed["grant"],
        "group:corp/soc is watcher of tenant acme, clearance 0, type Login.*"
    );
    assert_denied(
        &cluster.cli(format!(
            "{check} events --tenant acme --type Anomaly.Found.v1"
        )),
        "authz.deny.limits",
    );

    cluster
        .cli(format!(
            "authz revoke group:corp/soc --role watcher --tenant globex {TWO_KEYS}"
        ))
        .json_exits(5);
    cluster.govern("authz revoke group:corp/soc --role watcher");
    assert_denied(
        &cluster.cli(format!("{check} events")),
        "authz.deny.permission",
    );
}

fn too_few_keys_write_a_motion_that_can_become_stale(cluster: &Cluster) {
    for role in ["viewer", "analyst"] {
        let line = format!(
            "authz grant user:corp/dana --role {role} --tenant acme --motion {role}.gov {ONE_KEY}"
        );
        assert_eq!(
            cluster.cli(line).json_exits(8)["agreement"],
            "1 of 2 required signatures"
        );
        cluster
            .cli(format!(
                "gov sign --offline {role}.gov --key administrators/admin-3.key"
            ))
            .ok();
    }
    assert_denied(
        &cluster.cli("authz check user:corp/dana --permission chain"),
        "authz.deny.permission",
    );
    cluster.cli("gov submit viewer.gov").ok();
    cluster.cli("gov submit analyst.gov").json_exits(1);
    let list = cluster.cli("auth list").json();
    let dana = list["principals"]
        .as_array()
        .unwrap()
        .iter()
        .find(|row| row["principal"] == "user:corp/dana");
    assert_eq!(
        dana.unwrap()["grants"],
        "viewer of tenant acme, clearance 0",
        "{list}"
    );
}

fn mistakes_change_nothing(cluster: &Cluster) {
    let before = cluster.cli("auth list").json()["principals"].clone();
    cluster
        .cli("key create other.key --role administrator --open-keys")
        .ok();
    for (exit, line) in [
        (2, "auth register firewall --role agent --tenant acme"),
        (5, "auth register new --role raeder --tenant acme"),
        (
            2,
            "auth register new --role viewer --tenant acme --key other.key",
        ),
        (
            5,
            "auth register new --ca missing.key --role viewer --tenant acme",
        ),
        (2, "auth renew cert:alice"),
        (2, "auth register new --role producer --tenant * --signs"),
        (
            2,
            "auth register new --role producer --tenant acme --signs --group a,b,c,d,e,f,g,h,i",
        ),
        (5, "auth revoke key:firewal"),
        (5, "authz grant key:firewal --role viewer --tenant acme"),
        (2, "authz role create viewer --permissions chain"),
    ] {
        cluster.cli(format!("{line} {TWO_KEYS}")).json_exits(exit);
    }
    cluster.cli("audit list --principal firewall").exits(2);
    assert!(!cluster.path("new/client.token").exists());
    assert_eq!(cluster.cli("auth list").json()["principals"], before);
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
        fs::write(
            cluster.path("rights.yaml"),
            file.replace("[watcher]", wrong),
        )
        .unwrap();
        cluster.cli(&apply).json_exits(exit);
    }
    fs::write(cluster.path("rights.yaml"), file).unwrap();
    assert_eq!(
        cluster.cli(&apply).json()["result"],
        "applied: set 2 roles and 3 principals"
    );
    assert_eq!(cluster.cli(&apply).json()["result"], "nothing to change");
    assert_eq!(
        cluster
            .cli("auth verify --token-file fourth/client.token")
            .json()["permissions"],
        json!(["chain", "events"])
    );
    assert_denied(
        &cluster.cli("authz check user:corp/dana --permission chain"),
        "authz.deny.permission",
    );
    cluster.govern("authz role create watcher --inherits viewer --replace");
    cluster
        .cli("authz check group:corp/soc --permission rules --tenant acme")
        .ok();
}

fn suspension_outranks_groups_and_later_grants(cluster: &Cluster) {
    let check = "authz check user:corp/eve --group group:corp/soc --permission events";
    cluster.govern("auth suspend user:corp/eve cert:alice");
    fs::write(
        cluster.path("eve.yaml"),
        "grants: {'user:corp/eve': [{role: viewer, tenant: acme}]}",
    )
    .unwrap();
    cluster.govern("authz apply eve.yaml");
    assert_denied(&cluster.cli(check), "authn.deny.principal_revoked");
    cluster
        .cli("auth renew alice --ca administrators/ca.key --out alice-3")
        .json_exits(2);
    cluster.govern("auth resume user:corp/eve");
    cluster.cli(check).ok();
}

/// Follows the runbook "All clients are locked out".
fn quorum_repairs_the_lockout_of_all_clients(cluster: &mut Cluster) {
    let genesis = cluster
        .cli("auth suspend key:firewall --motion unused.gov")
        .json_exits(8)["chain"]
        .clone();
    for principal in ["cert:client", "key:det", "key:ops"] {
        let output = cluster
            .cli(format!(
                "auth revoke {principal} --token-file ops-2/client.token {ONE_KEY}"
            ))
            .run();
        assert!(matches!(output.code, Some(0 | 9)), "{output:?}");
    }
    cluster
        .cli(format!(
            "auth resume key:ops --token-file ops-2/client.token {TWO_KEYS}"
        ))
        .json_exits(4);

    cluster.kill(0).unwrap();
    let NodePlan { grpc, http, .. } = cluster.nodes[0].plan;
    let [grpc, http] = [grpc, http].map(|address| format!("127.0.0.1:{}", address.port()));
    let settings = format!(
        "--set api.listen={grpc} --set http.listen={http} --set api.tls_certificate= --set api.tls_key= \
         --set api.client_ca= --set access.local_role=administrator"
    );
    let _node = start_node(&cluster.directory, "node-1")
        .args(settings.split(' '))
        .spawn();
    fs::remove_file(cluster.path("endpoints.json")).unwrap();
    let local = format!("--node {grpc} --genesis {}", genesis.as_str().unwrap());
    cluster
        .cli(format!("auth list {local}"))
        .until(Output::is_ok);
    // The restarted node may not have certified the last revocation yet, and would then see nothing
    // to resume.
    cluster
        .cli(format!("auth list --token-file ops-2/client.token {local}"))
        .until(|output| output.code == Some(4));
    cluster.govern(format!("auth resume key:det key:ops {local}"));
    cluster
        .cli(format!("auth list --token-file ops-2/client.token {local}"))
        .ok();
    cluster
        .cli(format!(
            "status --validators --token-file fourth/client.token {local}"
        ))
        .ok();
}
