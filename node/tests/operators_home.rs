//! Tests `cluster init` and invalid homes. Each mistake gives one clear message and an exit code, before any file
//! changes.

mod volumes;

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;

use cybermesh_keys::{KeyRole, KeySet, write_key_file};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Digest, PROTOCOL_VERSION};
use cybermesh_server::home::{ClusterPlan, Home, ProducerPlan, make_cluster};
use cybermesh_support::until;
use serde_json::Value;

use crate::common::{Workspace, run};

/// Applies `change` to a new cluster and returns the failure of `node config --check` on node 1. `start` and
/// `node doctor` must report the same failure.
fn failure_after(change: impl FnOnce(&Workspace), variables: &[(&str, &str)]) -> (i32, String, String) {
    let workspace = Workspace::new();
    change(&workspace);
    let printed = workspace.fails(&["node", "config", "--check", "--home", "cluster/node-1"], variables);
    assert_eq!(workspace.fails(&["start", "--with-parent", "--home", "cluster/node-1"], variables), printed);
    let doctor_output =
        workspace.run(&["--output", "json", "node", "doctor", "--home", "cluster/node-1"], variables);
    let home = serde_json::from_slice::<Value>(&doctor_output.stdout).unwrap()["checks"][0].clone();
    assert_eq!((doctor_output.status.code(), home["state"].as_str()), (Some(3), Some("FAILED")));
    assert!(home["seen"].as_str().unwrap().starts_with(&printed.1), "{home}");
    printed
}

#[test]
fn new_home_passes_config_check() {
    let workspace = Workspace::new();
    let answer = workspace.json(&["node", "config", "--check", "--home", "cluster/node-2"]);
    assert_eq!(answer["node"], "node-2");
    assert_eq!(answer["genesis"], workspace.genesis());
    assert_eq!(answer["validators"], 4);
    let peers: Vec<_> = answer["peers"].as_object().unwrap().keys().cloned().collect();
    assert_eq!(peers, ["node-1", "node-3", "node-4"]);
    assert_eq!(answer["listens"], "127.0.0.1:7410");
}

#[test]
fn a_missing_key_is_named() {
    let (exit, line, code) = failure_after(
        |workspace| fs::remove_file(workspace.home(1).join("keys/validator.key")).unwrap(),
        &[],
    );
    assert_eq!((exit, code.as_str()), (1, "config.home"));
    assert_eq!(line, "cluster/node-1/keys/validator.key is missing");
}

#[test]
fn a_key_that_others_may_read_is_refused() {
    let open = |workspace: &Workspace| {
        let key = workspace.home(1).join("keys/validator.key");
        fs::set_permissions(key, fs::Permissions::from_mode(0o644)).unwrap();
    };
    let (exit, line, code) = failure_after(open, &[]);
    assert_eq!((exit, code.as_str()), (1, "key_file.mode"));
    assert!(line.contains("validator.key"), "{line}");
}

#[test]
fn another_genesis_is_refused_before_it_is_read() {
    let other = Workspace::new();
    let exchange = |workspace: &Workspace| {
        fs::copy(other.home(1).join("genesis.cbor"), workspace.home(1).join("genesis.cbor")).unwrap();
    };
    let (exit, line, code) = failure_after(exchange, &[]);
    assert_eq!((exit, code.as_str()), (1, "genesis.other"));
    assert_eq!(line, "cluster/node-1/genesis.cbor is not the genesis that this node trusts");
}

#[test]
fn chain_of_a_newer_protocol_version_is_refused() {
    let upgrade = |workspace: &Workspace| {
        let mut genesis = workspace.cluster.genesis.genesis().clone();
        genesis.protocol_version = PROTOCOL_VERSION + 1;
        let chain = genesis.chain().to_string();
        fs::write(workspace.home(1).join("genesis.cbor"), encode_canonical(&genesis)).unwrap();
        let config = workspace.home(1).join("config.toml");
        fs::write(&config, fs::read_to_string(&config).unwrap().replace(&workspace.genesis(), &chain))
            .unwrap();

        let file = "cluster/node-1/genesis.cbor";
        let peer = "node-1=127.0.0.1:7400";
        let join = [
            "cluster",
            "init",
            "--join",
            file,
            "--genesis",
            &chain,
            "--dir",
            "new",
            "--open-keys",
            "--peer",
            peer,
        ];
        assert_eq!(workspace.fails(&join, &[]).2, "protocol.too_new");
    };
    let (exit, line, code) = failure_after(upgrade, &[]);
    assert_eq!((exit, code.as_str()), (7, "protocol.too_new"));
    assert!(line.starts_with("upgrade needed"), "{line}");
}

#[test]
fn genesis_of_a_newer_format_asks_for_an_upgrade() {
    let upgrade = |workspace: &Workspace| {
        let mut genesis = workspace.cluster.genesis.genesis().clone();
        genesis.version += 1;
        fs::write(workspace.home(1).join("genesis.cbor"), encode_canonical(&genesis)).unwrap();
    };
    let (_, line, code) = failure_after(upgrade, &[]);
    assert_eq!(code, "wire.version");
    assert!(line.starts_with("upgrade needed"), "{line}");
}

#[test]
fn a_quorum_that_is_not_the_safe_one_is_refused() {
    let (exit, line, code) = failure_after(|_| {}, &[("QUORUM_SIZE", "2")]);
    assert_eq!((exit, line.as_str(), code.as_str()), (1, "chain.quorum is unsafe", "quorum.unsafe"));
    let workspace = Workspace::new();
    let output =
        workspace.run(&["node", "config", "--check", "--home", "cluster/node-1"], &[("QUORUM_SIZE", "3")]);
    assert!(output.status.success());
}

#[test]
fn pqc_settings_that_the_node_cannot_meet_are_refused() {
    let algorithm = "CYBERMESH_PQC__SIGNATURE_ALGORITHM";
    let (_, line, _) = failure_after(|_| {}, &[(algorithm, "ML-DSA-87")]);
    assert_eq!(line, "pqc.signature_algorithm differs from the genesis");
    let (_, line, _) = failure_after(|_| {}, &[("CYBERMESH_PQC__ENABLED", "require")]);
    assert_eq!(line, "pqc.enabled is `require`, but the API has no TLS");
    let check = ["node", "config", "--check", "--home", "cluster/node-1"];
    assert!(Workspace::new().run(&check, &[(algorithm, "ML-DSA-65")]).status.success());
}

#[test]
fn unknown_setting_is_a_usage_error() {
    let add = |workspace: &Workspace| {
        let file = workspace.home(1).join("config.toml");
        let text = fs::read_to_string(&file).unwrap();
        fs::write(file, text + "\n[log]\nlevle = \"info\"\n").unwrap();
    };
    let (exit, line, code) = failure_after(add, &[]);
    assert_eq!((exit, line.as_str(), code.as_str()), (2, "log.levle is not a setting", "config.field"));
}

#[test]
fn tls_key_log_is_refused() {
    let (exit, line, code) = failure_after(|_| {}, &[("SSLKEYLOGFILE", "keys.log")]);
    assert_eq!((exit, line.as_str(), code.as_str()), (1, "SSLKEYLOGFILE is set", "config.unsafe"));
}

#[test]
fn wrong_key_role_and_non_home_directory_are_refused() {
    let producer = |workspace: &Workspace| {
        let file = workspace.home(1).join("keys/validator.key");
        fs::copy(&workspace.cluster.administrators[0], file).unwrap();
    };
    let (exit, line, _) = failure_after(producer, &[]);
    assert_eq!((exit, line.as_str()), (1, "cluster/node-1/keys/validator.key contains administrator keys"));
    let (exit, line, _) = Workspace::new().fails(&["node", "config", "--check", "--home", "cluster"], &[]);
    assert_eq!(exit, 2, "{line}");
}

#[test]
fn a_validator_with_one_foreign_key_is_found_before_its_peers_refuse_it() {
    let workspace = Workspace::new();
    let file = workspace.home(1).join("keys/validator.key");
    let text = fs::read_to_string(&file).unwrap();
    let seed = Digest::from_hex(text.lines().last().unwrap().strip_prefix("seed: ").unwrap()).unwrap();
    // The test derives the keys from the file's seed, but replaces the second key.
    let keys = KeySet::from_seeds(KeyRole::Validator, Algorithm::MlDsa44, |number| {
        let number = if number == 1 { 9 } else { u32::try_from(number).unwrap() };
        *sha256(&[b"cybermesh/open-key/v1\0", seed.as_bytes(), &number.to_be_bytes()]).as_bytes()
    });
    fs::remove_file(&file).unwrap();
    write_key_file(&file, &keys.unwrap(), "four words at least").unwrap();
    fs::write(workspace.home(1).join("passphrase"), "four words at least\n").unwrap();
    let variables = [("CYBERMESH_KEYS__PASSPHRASE_FILE", "passphrase")];
    let (exit, line, _) =
        workspace.fails(&["node", "config", "--check", "--home", "cluster/node-1"], &variables);
    assert_eq!(
        (exit, line.as_str()),
        (1, "cluster/node-1/keys/validator.key has other keys than the genesis")
    );
}

#[test]
fn init_makes_a_cluster_once_and_prints_the_hash_to_keep() {
    let folder = tempfile::tempdir().unwrap();
    let init = ["--output", "json", "cluster", "init", "--dir", "net", "--open-keys", "--producer", "det-1"];
    let output = run(folder.path(), &init, &[]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let answer: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let home = Home::open(&folder.path().join("net/node-4"), &[]).unwrap();
    assert_eq!(answer["genesis"], home.genesis.chain().to_string());
    let registry = &home.genesis.genesis().registry;
    assert_eq!(
        (registry.len(), registry[0].subject.as_str(), registry[0].role),
        (1, "det-1", Role::Producer)
    );
    let endpoints = fs::read_to_string(folder.path().join("net/endpoints.json")).unwrap();
    let endpoints: serde_json::Value = serde_json::from_str(&endpoints).unwrap();
    assert_eq!(
        (&endpoints["genesis"], &endpoints["nodes"][1]["grpc"]),
        (&answer["genesis"], &"127.0.0.1:7411".into())
    );
    assert_eq!(run(folder.path(), &init, &[]).status.code(), Some(1), "nothing is overwritten");
    assert_eq!(
        Home::open(&folder.path().join("net/node-4"), &[]).unwrap().genesis.chain(),
        home.genesis.chain()
    );
}

#[test]
fn encrypted_keys_open_with_the_passphrase_file_that_the_home_names() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("passphrase"), "four words at least please\n").unwrap();
    let workspace = Workspace::new();
    let genesis = workspace.folder.path().join("cluster/genesis.cbor");
    let join = ["cluster", "init", "--dir", "new", "--join", genesis.to_str().unwrap(), "--name", "node-5"];
    let more = [
        "--genesis",
        &workspace.genesis(),
        "--passphrase-file",
        "passphrase",
        "--peer",
        "node-1=127.0.0.1:7400",
    ];
    let output = run(folder.path(), &[&join[..], &more[..]].concat(), &[]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let home = Home::open(&folder.path().join("new"), &[]).unwrap();
    assert!(home.member().is_none(), "the node is not a validator yet");
    fs::write(folder.path().join("passphrase"), "another passphrase\n").unwrap();
    let error = Home::open(&folder.path().join("new"), &[]).err().unwrap();
    assert_eq!(error.refusal_code().unwrap().name(), "key_file.passphrase");
    // The home was moved to its machine without the passphrase file.
    fs::remove_file(folder.path().join("passphrase")).unwrap();
    let printed = String::from_utf8(run(folder.path(), &["start", "--home", "new"], &[]).stderr).unwrap();
    assert!(
        printed.contains("keys.passphrase_file") && !printed.contains("cybermesh cluster init"),
        "{printed}"
    );
}

#[test]
fn invalid_plan_leaves_no_files() {
    let folder = tempfile::tempdir().unwrap();
    let workspace = folder.path().join("cluster");
    let error_code = |plan: ClusterPlan| {
        let error = make_cluster(&workspace, &plan).err().unwrap();
        assert!(!workspace.exists(), "{error}");
        error.refusal_code().unwrap().name()
    };
    assert_eq!(error_code(ClusterPlan::local(3, 7400)), "validator_set.size");
    let mut plan = ClusterPlan::local(4, 7400);
    plan.nodes[1].name = "../elsewhere".into();
    assert_eq!(error_code(plan), "genesis.field");
    let without_types = ProducerPlan { types: Vec::new(), ..ProducerPlan::detector("det-1", "acme") };
    assert_eq!(
        error_code(ClusterPlan { producers: vec![without_types], ..ClusterPlan::local(4, 7400) }),
        "genesis.registry"
    );
    let unknown = vec![("log.levle".to_owned(), "info".to_owned())];
    assert_eq!(error_code(ClusterPlan { settings: unknown, ..ClusterPlan::local(4, 7400) }), "config.field");
}

#[test]
fn a_misspelt_peer_is_named() {
    let misspell = |workspace: &Workspace| {
        let file = workspace.home(1).join("config.toml");
        let text = fs::read_to_string(&file).unwrap();
        assert!(text.contains("\"node-3\""), "{text}");
        fs::write(file, text.replace("\"node-3\"", "\"node-33\"")).unwrap();
    };
    let (exit, line, code) = failure_after(misspell, &[]);
    assert_eq!((exit, code.as_str()), (2, "config.field"));
    assert_eq!(line, "network.peers names node-33");
}

#[test]
fn clients_find_each_machine_of_a_cluster() {
    let folder = tempfile::TempDir::new().unwrap();
    let hosts = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4"];
    let addresses: Vec<_> = hosts.iter().flat_map(|host| ["--host", *host]).collect();
    let created = run(
        folder.path(),
        &[&["cluster", "init", "--dir", "net", "--open-keys"][..], &addresses].concat(),
        &[],
    );
    assert!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
    let file = fs::read(folder.path().join("net/endpoints.json")).unwrap();
    let endpoints = cybermesh_client::Endpoints::from_json(&file).unwrap();
    let found: Vec<_> = endpoints.nodes.iter().map(|node| node.grpc.as_str()).collect();
    assert_eq!(found, hosts.map(|host| format!("{host}:7401")));
}

#[test]
fn doctor_reports_failed_checks_with_remedies() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let workspace = Workspace::of(&ClusterPlan::local(4, taken.local_addr().unwrap().port()));
    let doctor_output = || {
        let output = workspace.run(&["--output", "json", "node", "doctor", "--home", "cluster/node-1"], &[]);
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
        let checks = answer["checks"].as_array().unwrap().clone();
        let found =
            move |check: &str| checks.iter().find(|row| row["check"] == check).cloned().unwrap_or_default();
        (output.status.code(), found)
    };
    let (exit, found) = doctor_output();
    assert_eq!((exit, found("home")["state"].as_str()), (Some(3), Some("ok")));
    assert_eq!(found("node")["seen"], "not running");
    assert!(found("memory")["seen"].as_str().unwrap().starts_with("with all tenants at their limits"));
    assert_eq!(found("node")["state"], "FAILED");
    assert_eq!(found("network.listen")["state"], "FAILED");
    assert!(
        found("network.listen")["remedy"]
            .as_str()
            .unwrap()
            .contains("stop the process that uses this address")
    );
    fs::write(workspace.home(1).join("genesis.cbor"), "another").unwrap();
    let (exit, found) = doctor_output();
    assert_eq!((exit, found("home")["state"].as_str()), (Some(3), Some("FAILED")));
}

#[test]
fn required_encryption_stops_the_start_and_fails_doctor_on_a_plain_device() {
    let workspace = Workspace::new();
    // This part is not encrypted, even if the machine's disk is.
    std::os::unix::fs::symlink("/dev/null", workspace.home(1).join("data/audit")).unwrap();
    let state = |variables: &[(&str, &str)]| {
        let output =
            workspace.run(&["--output", "json", "node", "doctor", "--home", "cluster/node-1"], variables);
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
        let row =
            answer["checks"].as_array().unwrap().iter().find(|row| row["check"] == "encryption").unwrap();
        assert!(row["seen"].as_str().unwrap().ends_with("without dm-crypt"), "{row}");
        row["state"].clone()
    };
    let required = ("CYBERMESH_STORAGE__REQUIRE_ENCRYPTION", "true");
    assert_eq!(state(&[]), "ok");
    assert_eq!(state(&[required]), "FAILED");
    let ports = ["CYBERMESH_API__LISTEN", "CYBERMESH_HTTP__LISTEN", "CYBERMESH_ADMIN__LISTEN"];
    let addresses = ["127.0.0.1:27301", "127.0.0.1:27302", "127.0.0.1:27303"];
    let variables: Vec<_> = ports.into_iter().zip(addresses).chain([required]).collect();
    for command in [&["start", "--with-parent"][..], &["node", "restore", "-"]] {
        let (_, error, _) = workspace.fails(&[command, &["--home", "cluster/node-1"]].concat(), &variables);
        assert_eq!(error, "storage.require_encryption is set, but not met");
    }
    assert!(!workspace.home(1).join("data/state").exists());
}

#[test]
fn doctor_warns_if_clients_get_a_role_by_their_address_and_init_gives_them_none() {
    let workspace = Workspace::new();
    workspace.json(&["cluster", "init", "--dir", "net", "--open-keys", "--port", "1"]);
    let state = |variables: &[(&str, &str)]| {
        let output =
            workspace.run(&["--output", "json", "node", "doctor", "--home", "net/node-1"], variables);
        let answer: Value = serde_json::from_slice(&output.stdout).unwrap();
        answer["checks"].as_array().unwrap().iter().find(|row| row["check"] == "access").unwrap()["state"]
            .clone()
    };
    assert_eq!(state(&[]), "ok");
    assert_eq!(state(&[("CYBERMESH_ACCESS__LOCAL_ROLE", "viewer")]), "warning");
    let token = fs::metadata(workspace.folder.path().join("net/client.token")).unwrap();
    assert_eq!(token.permissions().mode() & 0o777, 0o600);
}

#[test]
fn report_of_doctor_contains_settings_and_no_key() {
    let workspace = Workspace::new();
    let output = workspace.run(&["node", "doctor", "--report", "-", "--home", "cluster/node-1"], &[]);
    let text = String::from_utf8(output.stdout).unwrap();
    let report: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(report["settings"]["chain.genesis"]["value"], workspace.genesis());
    assert_eq!(report["doctor"]["checks"][0]["state"], "ok");
    let keys = fs::read_to_string(workspace.home(1).join("keys/validator.key")).unwrap();
    assert!(keys.lines().all(|line| line.len() < 40 || !text.contains(line)));
}

#[test]
fn a_public_listener_without_tls_fails_the_check_as_it_fails_the_start() {
    for variable in ["CYBERMESH_API__LISTEN", "CYBERMESH_HTTP__LISTEN"] {
        assert_eq!(failure_after(|_| {}, &[(variable, "0.0.0.0:0")]).2, "config.unsafe");
    }
}

#[test]
fn the_folder_of_a_cluster_is_not_taken_for_a_home() {
    let workspace = Workspace::new();
    let cluster = ("CYBERMESH_HOME", "cluster");
    for command in [
        "node doctor --report report.json",
        "node doctor",
        "node doctor --ready",
        "node config",
        "audit verify",
        "start",
    ] {
        let arguments: Vec<_> = command.split(' ').chain(["--home", "cluster"]).collect();
        let printed = String::from_utf8(workspace.run(&arguments, &[]).stderr).unwrap();
        assert!(printed.contains("--home: cluster/node-1, cluster/node-2"), "{command}: {printed}");
    }
    assert_eq!(workspace.fails(&["node", "doctor", "--report", "report.json"], &[cluster]).0, 2);
    assert!(!workspace.folder.path().join("report.json").exists());
    let node = ("CYBERMESH_NODE_HOME", "cluster/node-1");
    assert!(workspace.run(&["node", "config", "--check"], &[cluster, node]).status.success());
    assert!(include_str!("../../deploy/image/Dockerfile").contains(node.0));
}

#[test]
fn dev_refuses_the_cluster_of_init() {
    let (exit, line, _) = Workspace::new().fails(&["dev", "--dir", "cluster"], &[]);
    assert!(exit == 2 && line.contains("has no dev.json"), "{line}");
}

#[test]
fn a_closed_pipe_ends_a_command_quietly() {
    let workspace = Workspace::new();
    for line in ["node config --schema", "node config", "--completions bash", "--reference"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        // A process that another test is starting can inherit the reader for a moment.
        until("the pipe closes", || std::io::Write::write(&mut &writer, b"-").is_err());
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command.args(line.split(' ')).current_dir(workspace.home(1)).stdout(writer.try_clone().unwrap());
        let output = command.output().unwrap();
        assert!(output.status.code() == Some(141) && output.stderr.is_empty(), "{line}: {output:?}");
        assert_eq!(command.stderr(writer).status().unwrap().code(), Some(141), "{line} 2>&1");
    }
}

#[test]
fn one_passphrase_for_nodes_and_administrators_is_refused() {
    let workspace = Workspace::new();
    fs::write(workspace.folder.path().join("one"), "four words at least\n").unwrap();
    let init =
        ["cluster", "init", "--dir", "net", "--passphrase-file", "one", "--admin-passphrase-file", "one"];
    assert_eq!(workspace.fails(&init, &[]).1, "nodes and administrators have the same passphrase");
}
