//! Tests the offline commands: their output, the files they write, and their exit codes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use cybermesh_fixtures::events::signed_events;
use cybermesh_fixtures::scenario::Scenario;
use cybermesh_proto::keys::Scheme;
use cybermesh_proto::wire::encode_canonical;
use serde_json::Value;

use crate::common::as_read;

const PASSPHRASE: &str = "four words at least please";

struct Home {
    folder: tempfile::TempDir,
}

impl Home {
    fn new() -> Self {
        let home = Self { folder: tempfile::tempdir().unwrap() };
        fs::write(home.path("passphrase"), format!("{PASSPHRASE}\n")).unwrap();
        home
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn run(&self, arguments: &[&str]) -> Output {
        Command::new(env!("CARGO_BIN_EXE_cybermesh"))
            .args(arguments)
            .current_dir(self.folder.path())
            .env("CYBERMESH_PASSPHRASE_FILE", "passphrase")
            .env("XDG_STATE_HOME", self.folder.path())
            .output()
            .unwrap()
    }

    fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(&[&["--output", "json"], arguments].concat());
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Runs a command that must fail, and returns its exit code and error code.
    fn fails(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.run(&[&["--output", "json"], arguments].concat());
        let error: Value = serde_json::from_slice(&output.stderr).unwrap_or_else(|_| {
            panic!("{arguments:?} printed {:?}", String::from_utf8_lossy(&output.stderr))
        });
        let code = error["code"].as_str().unwrap_or_default().to_owned();
        (output.status.code().unwrap(), code)
    }

    fn with_event(&self) {
        self.json(&["key", "create", "det-1.key"]);
        self.draft("event.json", r#""seq": 1"#);
        self.json(&["event", "sign", "event.json", "--key", "det-1.key", "--out", "event.bin"]);
    }

    fn draft(&self, name: &str, more: &str) {
        let base = r#""type": "Anomaly.Detected.v1", "network": "lab", "tenant": "acme", "entity_kind": "ip",
            "entity_value": "203.0.113.9", "severity_id": 4, "payload_text": "ports 22 and 23""#;
        fs::write(self.path(name), format!("{{{base}, {more}}}")).unwrap();
    }
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn new_keys_are_private_encrypted_and_never_overwritten() {
    let home = Home::new();
    let created = home.json(&["key", "create", "det-1.key"]);
    assert_eq!(created["keys"], serde_json::json!(["Ed25519", "ML-DSA-44"]));
    assert_eq!(mode(&home.path("det-1.key")), 0o600);
    let text = fs::read_to_string(home.path("det-1.key")).unwrap();
    assert_eq!(text.matches("BEGIN ENCRYPTED PRIVATE KEY").count(), 2);
    assert_eq!(home.json(&["key", "show", "det-1.key"])["kid"], created["kid"]);
    assert_eq!(home.json(&["key", "show", "det-1.key.pub"])["kid"], created["kid"]);
    assert_eq!(home.fails(&["key", "create", "det-1.key"]).0, 1);
    assert_eq!(fs::read_to_string(home.path("det-1.key")).unwrap(), text);
}

#[test]
fn every_role_gets_its_keys() {
    let home = Home::new();
    let created = home.json(&["key", "create", "node.key", "--role", "validator"]);
    assert_eq!(created["keys"], serde_json::json!(["Ed25519", "ML-DSA-65", "Ed25519"]));
    let created = home.json(&["key", "create", "p.key", "--ml-dsa", "87"]);
    assert_eq!(created["keys"], serde_json::json!(["Ed25519", "ML-DSA-87"]));
    let created = home.json(&["key", "create", "admin.key", "--role", "administrator"]);
    assert_eq!(created["keys"], serde_json::json!(["Ed25519", "ML-DSA-65"]));
}

#[test]
fn a_key_file_that_others_may_read_is_refused() {
    let home = Home::new();
    home.json(&["key", "create", "det-1.key"]);
    fs::set_permissions(home.path("det-1.key"), fs::Permissions::from_mode(0o640)).unwrap();
    assert_eq!(home.fails(&["key", "show", "det-1.key"]), (1, "key_file.mode".into()));
}

#[test]
fn a_wrong_passphrase_or_an_altered_key_file_is_refused() {
    let home = Home::new();
    home.json(&["key", "create", "det-1.key"]);
    fs::write(home.path("passphrase"), "some other words entirely\n").unwrap();
    assert_eq!(home.fails(&["key", "show", "det-1.key"]), (1, "key_file.passphrase".into()));
    fs::write(home.path("passphrase"), PASSPHRASE).unwrap();
    home.json(&["key", "create", "det-2.key"]);
    let (one, two) =
        ["det-1.key", "det-2.key"].map(|name| fs::read_to_string(home.path(name)).unwrap()).into();
    let head = |text: &str| text.split_once("\n\n").unwrap().0.to_owned();
    fs::write(home.path("det-1.key"), one.replace(&head(&one), &head(&two))).unwrap();
    assert_eq!(home.fails(&["key", "show", "det-1.key"]), (1, "key_file.format".into()));
}

#[test]
fn a_short_passphrase_is_refused() {
    let home = Home::new();
    fs::write(home.path("passphrase"), "short\n").unwrap();
    assert_eq!(home.fails(&["key", "create", "det-1.key"]).0, 2);
    assert!(!home.path("det-1.key").exists());
}

#[test]
fn a_signed_event_is_verified_and_shown() {
    let home = Home::new();
    home.with_event();
    let verified =
        as_read(&home.run(&["event", "show", "--offline", "event.bin", "--key", "det-1.key.pub"]).stdout);
    assert!(verified["result"].as_str().unwrap().starts_with("verified: event "));
    assert_eq!(verified["signatures"], "Ed25519 and ML-DSA-44");
    let shown = as_read(&home.run(&["event", "show", "--offline", "event.bin"]).stdout);
    assert!(shown["result"].as_str().unwrap().starts_with("not verified: event "));
    assert_eq!(shown["subject"], "ip 203.0.113.9");
}

#[test]
fn events_of_one_file_share_a_bundle_if_their_numbers_follow_each_other() {
    let home = Home::new();
    home.json(&["key", "create", "det-1.key", "--open-keys"]);
    let write = |numbers: [u64; 3]| {
        let events = numbers.map(|seq| {
            home.draft("event.json", &format!(r#""seq": {seq}"#));
            fs::read_to_string(home.path("event.json")).unwrap()
        });
        fs::write(home.path("events.json"), events.join("\n")).unwrap();
    };
    let sign = ["event", "sign", "events.json", "--key", "det-1.key", "--out", "bundle.bin"];
    write([1, 2, 4]);
    assert_eq!(home.fails(&sign).1, "event.bundle");
    write([1, 2, 3]);
    let signed = home.json(&sign);
    let verified = home.json(&["event", "show", "--offline", "bundle.bin", "--key", "det-1.key.pub"]);
    assert_eq!(verified["result"], "verified: a bundle of 3 events is signed by its producer");
    assert_eq!(home.json(&["event", "show", "--offline", "bundle.bin"])["events"], signed["events"]);

    let mut bytes = fs::read(home.path("bundle.bin")).unwrap();
    fs::write(home.path("last.bin"), signed_events(&bytes)[2].encode()).unwrap();
    let last = home.json(&["event", "show", "--offline", "last.bin", "--key", "det-1.key.pub"]);
    assert_eq!(last["id"], signed["events"][2]["id"]);
    let at = bytes.windows(11).rposition(|text| text == b"203.0.113.9").unwrap();
    bytes[at] ^= 1;
    fs::write(home.path("altered.bin"), bytes).unwrap();
    let refused = home.fails(&["event", "show", "--offline", "altered.bin", "--key", "det-1.key.pub"]);
    assert_eq!(refused, (6, "authn.deny.signature".into()));
}

#[test]
fn title_and_labels_are_signed_and_shown() {
    let home = Home::new();
    home.json(&["key", "create", "det-1.key", "--open-keys"]);
    let sign = ["event", "sign", "event.json", "--key", "det-1.key", "--out", "event.bin"];
    home.draft("event.json", r#""seq": 1, "labels": {"User": "root"}"#);
    assert_eq!(home.fails(&sign).1, "event.field");
    home.draft("event.json", r#""seq": 1, "title": "Login", "labels": {"user": "root", "port": "22"}"#);
    home.json(&sign);
    let shown = home.json(&["event", "show", "--offline", "event.bin"]);
    assert_eq!(shown["title"], "Login");
    assert_eq!(shown["labels"], serde_json::json!({ "port": "22", "user": "root" }));
}

#[test]
fn a_finding_without_confidence_gets_a_warning_and_force_replaces_it() {
    let home = Home::new();
    home.json(&["key", "create", "det-1.key", "--open-keys"]);
    let sign = ["event", "sign", "event.json", "--key", "det-1.key", "--out", "event.bin"];
    let force = [&sign[..], &["--force"]].concat();
    let stderr = |arguments: &[&str]| String::from_utf8(home.run(arguments).stderr).unwrap();
    home.draft("event.json", r#""seq": 1"#);
    assert!(stderr(&sign).contains("confidence_bp"));
    home.draft("event.json", r#""seq": 1, "confidence_bp": 9000"#);
    assert!(stderr(&sign).contains("--force"));
    assert_eq!(home.json(&["event", "show", "--offline", "event.bin"])["confidence_bp"], 0);
    assert_eq!(stderr(&force), "");
    let signed = home.json(&force);
    assert_eq!((&signed["file"], &signed["seq"]), (&"event.bin".into(), &1.into()));
    assert_eq!(home.json(&["event", "show", "--offline", "event.bin"])["id"], signed["id"].as_str().unwrap());
}

#[test]
fn the_operator_key_of_init_opens_with_the_passphrase_in_the_folder_of_the_cluster() {
    let home = Home::new();
    let created = home.json(&["cluster", "init", "--dir", "net", "--operator", "--open-keys"]);
    assert_eq!(created["operator"], "net/operator.key");
    // One encrypted key is enough here; encrypting all keys of a cluster takes seconds.
    home.json(&["key", "create", "encrypted.key"]);
    fs::rename(home.path("encrypted.key"), home.path("net/operator.key")).unwrap();
    fs::rename(home.path("passphrase"), home.path("net/passphrase")).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
    command.args(["rule", "deny", "192.0.2.1", "--reason", "test", "--node", "127.0.0.1:1"]);
    let output = command.env("CYBERMESH_HOME", home.path("net")).output().unwrap();
    assert_eq!(output.status.code(), Some(3), "only the node is missing: {output:?}");
}

#[test]
fn an_altered_event_is_refused_with_exit_code_6() {
    let home = Home::new();
    home.with_event();
    let mut bytes = fs::read(home.path("event.bin")).unwrap();
    let at = bytes.windows(4).position(|text| text == b"acme").unwrap();
    bytes[at] ^= 1;
    fs::write(home.path("altered.bin"), bytes).unwrap();
    let refused = home.fails(&["event", "show", "--offline", "altered.bin", "--key", "det-1.key.pub"]);
    assert_eq!(refused, (6, "authn.deny.signature".into()));
    home.json(&["key", "create", "det-2.key"]);
    let other_key = home.fails(&["event", "show", "--offline", "event.bin", "--key", "det-2.key.pub"]);
    assert_eq!(other_key, (6, "authn.deny.unknown_key".into()));
}

#[test]
fn an_event_that_breaks_a_rule_is_not_signed() {
    let home = Home::new();
    home.json(&["key", "create", "det-1.key"]);
    home.draft("zero.json", r#""seq": 0"#);
    let sign =
        |draft: &str| home.fails(&["event", "sign", draft, "--key", "det-1.key", "--out", "event.bin"]);
    assert_eq!(sign("zero.json"), (6, "event.field".into()));
    home.draft("unknown.json", r#""seq": 1, "sequence": 2"#);
    assert_eq!(sign("unknown.json").0, 2);
    assert_eq!(sign("missing.json").0, 5);
    assert!(!home.path("event.bin").exists());
}

fn with_receipts(home: &Home) -> (Scenario, String) {
    let scenario = Scenario::new(Scheme::Hybrid, 4, 1);
    fs::write(home.path("old.cmr"), encode_canonical(&scenario.chain.receipt(1, 0))).unwrap();
    fs::write(home.path("new.cmr"), encode_canonical(&scenario.chain.receipt_under_newest(1, 0))).unwrap();
    let chain = scenario.chain.genesis.chain().to_string();
    (scenario, chain)
}

#[test]
fn a_receipt_is_verified_from_the_genesis_hash_alone() {
    let home = Home::new();
    let (_, chain) = with_receipts(&home);
    let verified = home.json(&["proof", "verify", "new.cmr", "--genesis", &chain]);
    assert!(verified["result"].as_str().unwrap().starts_with("verified: event "));
    assert_eq!(verified["outcome"], "event.applied");
    assert_eq!(verified["height"], 1);
    let other = "00".repeat(32);
    let refused = home.fails(&["proof", "verify", "new.cmr", "--genesis", &other]);
    assert_eq!(refused, (6, "genesis.other".into()));
    assert_eq!(home.fails(&["proof", "verify", "new.cmr", "--genesis", "00"]).0, 2);
    assert_eq!(home.fails(&["proof", "verify", "none.cmr", "--genesis", &chain]).0, 5);
}

#[test]
fn an_altered_receipt_is_refused_with_exit_code_6() {
    let home = Home::new();
    let (_, chain) = with_receipts(&home);
    let mut bytes = fs::read(home.path("new.cmr")).unwrap();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    fs::write(home.path("altered.cmr"), bytes).unwrap();
    let refused = home.fails(&["proof", "verify", "altered.cmr", "--genesis", &chain]);
    assert_eq!(refused, (6, "receipt.history".into()));
}

#[test]
fn memory_turns_an_old_receipt_into_one_that_rests_on_retired_keys() {
    let home = Home::new();
    let (_, chain) = with_receipts(&home);
    let verify = |file: &'static str, more: &[&str]| {
        home.run(&[&["proof", "verify", file, "--genesis", &chain, "--memory", "epochs"], more].concat())
    };
    assert_eq!(verify("old.cmr", &[]).status.code(), Some(0), "the memory file knows no later epoch yet");
    assert_eq!(verify("new.cmr", &[]).status.code(), Some(0));
    let old = verify("old.cmr", &[]);
    assert_eq!(old.status.code(), Some(6));
    assert!(String::from_utf8_lossy(&old.stdout).starts_with("rests on retired keys of epoch 0: "));
    assert_eq!(verify("old.cmr", &["--accept-retired-keys"]).status.code(), Some(0));
    fs::write(home.path("epochs"), b"rotten").unwrap();
    assert_eq!(
        home.fails(&["proof", "verify", "new.cmr", "--genesis", &chain, "--memory", "epochs"]),
        (6, "receipt.memory".into())
    );
}

#[test]
fn completions_are_printed_for_each_shell() {
    let home = Home::new();
    for shell in ["bash", "zsh", "fish"] {
        let output = home.run(&["--completions", shell]);
        assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains("cybermesh"));
    }
}

#[test]
fn reference_is_current_and_man_pages_are_written() {
    let home = Home::new();
    let shown = String::from_utf8(home.run(&["--reference"]).stdout).unwrap();
    let document = include_str!("../../docs/reference/commands.md");
    assert!(
        shown == document,
        "docs/reference/commands.md is out of date: `make bless`, or `cybermesh --reference` into it"
    );
    home.json(&["--man", "pages"]);
    let page = fs::read_to_string(home.path("pages/cybermesh-event-show.1")).unwrap();
    assert!(page.contains("Common options") && !page.contains("CYBERMESH_TLS_KEY"), "{page}");
    assert!(fs::read_to_string(home.path("pages/cybermesh.1")).unwrap().contains("CYBERMESH_TLS_KEY"));
}

#[test]
fn unknown_command_is_a_usage_error() {
    let home = Home::new();
    assert_eq!(home.run(&["key", "lose"]).status.code(), Some(2));
    assert_eq!(home.run(&[]).status.code(), Some(2));
}

#[test]
fn program_exports_no_compression_function_that_rocksdb_would_call() {
    let mut list = std::process::Command::new("nm");
    let output =
        list.args(["--dynamic", "--defined-only", env!("CARGO_BIN_EXE_cybermesh")]).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let symbols = String::from_utf8(output.stdout).unwrap();
    assert!(!symbols.contains(" LZ4") && !symbols.contains(" ZSTD"), "{symbols}");
}

#[test]
fn folder_with_an_issuer_uses_its_login_and_never_its_api_key() {
    let home = Home::new();
    let endpoints = serde_json::json!({
        "genesis": "07".repeat(32),
        "nodes": [{ "name": "node-1", "grpc": "127.0.0.1:1" }],
        "login": { "issuer": "http://127.0.0.1:1", "client": "cli" },
    });
    fs::write(home.path("endpoints.json"), endpoints.to_string()).unwrap();
    fs::write(home.path("client.token"), "secret").unwrap();
    assert_eq!(home.fails(&["rule", "list"]), (4, "authn.deny.expired".to_owned()));

    // These commands do not ask for the login, so they find that the node is down.
    assert_eq!(home.fails(&["rule", "list", "--token-file", "client.token"]).0, 3);
    assert_eq!(home.fails(&["rule", "list", "--genesis", &"08".repeat(32)]).0, 3);
}
