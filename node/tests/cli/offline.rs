//! Tests the offline commands: their output, the files they write, and their exit codes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use cybermesh_fixtures::events::signed_events;
use cybermesh_fixtures::scenario::Scenario;
use cybermesh_harness::{Cli, Workspace, binary, cli, start_node};
use cybermesh_proto::keys::Scheme;
use cybermesh_proto::wire::encode_canonical;
use insta::assert_snapshot;

const PASSPHRASE: &str = "four words at least please";

struct Home {
    directory: tempfile::TempDir,
}

impl Home {
    fn new() -> Self {
        let home = Self {
            directory: tempfile::tempdir().unwrap(),
        };
        fs::write(home.path("passphrase"), format!("{PASSPHRASE}\n")).unwrap();
        home
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Prepares a command that finds the passphrase.
    fn cli(&self, line: impl AsRef<str>) -> Cli {
        cli(&self.directory, line).env("CYBERMESH_PASSPHRASE_FILE", "passphrase")
    }

    /// Creates a home with `det-1.key`. The key is unencrypted, because scrypt would take most of a
    /// test's time.
    fn with_key() -> Self {
        let home = Self::new();
        home.cli("key create det-1.key --open-keys").ok();
        home
    }

    fn sign_event(&self) {
        self.draft("event.json", r#""seq": 1"#);
        self.cli("event sign event.json --key det-1.key --out event.bin")
            .ok();
    }

    fn draft(&self, name: &str, more: &str) {
        let base = r#""type": "Anomaly.Detected.v1", "network": "lab", "tenant": "acme", "entity_kind": "ip",
            "entity_value": "203.0.113.9", "severity_id": 4, "payload_text": "ports 22 and 23""#;
        let confidence = if more.contains("confidence") {
            ""
        } else {
            r#""confidence": 0,"#
        };
        fs::write(self.path(name), format!("{{{base}, {confidence} {more}}}")).unwrap();
    }
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn new_keys_are_private_encrypted_and_never_overwritten() {
    let home = Home::new();
    let created = home.cli("key create det-1.key").json();
    assert_eq!(created["keys"], serde_json::json!(["Ed25519", "ML-DSA-44"]));
    assert_eq!(mode(&home.path("det-1.key")), 0o600);
    let text = fs::read_to_string(home.path("det-1.key")).unwrap();
    assert_eq!(text.matches("BEGIN ENCRYPTED PRIVATE KEY").count(), 2);
    assert_eq!(home.cli("key show det-1.key").json()["kid"], created["kid"]);
    assert_eq!(
        home.cli("key show det-1.key.pub").json()["kid"],
        created["kid"]
    );
    home.cli("key create det-1.key").json_exits(1);
    assert_eq!(fs::read_to_string(home.path("det-1.key")).unwrap(), text);
}

#[test]
fn every_role_gets_its_keys() {
    let home = Home::new();
    let created = home
        .cli("key create node.key --role validator --open-keys")
        .json();
    assert_eq!(
        created["keys"],
        serde_json::json!(["Ed25519", "ML-DSA-65", "Ed25519"])
    );
    let created = home.cli("key create p.key --ml-dsa 87").json();
    assert_eq!(created["keys"], serde_json::json!(["Ed25519", "ML-DSA-87"]));
    let created = home
        .cli("key create admin.key --role administrator --open-keys")
        .json();
    assert_eq!(created["keys"], serde_json::json!(["Ed25519", "ML-DSA-65"]));
}

#[test]
fn a_key_file_that_others_may_read_is_refused() {
    let home = Home::new();
    home.cli("key create det-1.key").json();
    fs::set_permissions(home.path("det-1.key"), fs::Permissions::from_mode(0o640)).unwrap();

    let refusal = home.cli("key show det-1.key").as_json().exits(1);
    assert_eq!(refusal.json()["code"], "key_file.mode");
    assert_eq!(refusal.stdout, "", "an error belongs on the standard error");
}

#[test]
fn a_wrong_passphrase_or_an_altered_key_file_is_refused() {
    let home = Home::new();
    home.cli("key create det-1.key").json();
    fs::write(home.path("passphrase"), "some other words entirely\n").unwrap();
    assert_eq!(
        home.cli("key show det-1.key").json_exits(1)["code"],
        "key_file.passphrase"
    );
    fs::write(home.path("passphrase"), PASSPHRASE).unwrap();
    home.cli("key create det-2.key").json();
    let (first, second) = ["det-1.key", "det-2.key"]
        .map(|name| fs::read_to_string(home.path(name)).unwrap())
        .into();
    let head = |text: &str| text.split_once("\n\n").unwrap().0.to_owned();
    fs::write(
        home.path("det-1.key"),
        first.replace(&head(&first), &head(&second)),
    )
    .unwrap();
    assert_eq!(
        home.cli("key show det-1.key").json_exits(1)["code"],
        "key_file.format"
    );
}

#[test]
fn file_that_is_no_key_is_refused_before_a_passphrase_is_needed() {
    let home = Home::new();
    fs::write(home.path("junk.key"), "junk\n").unwrap();
    fs::remove_file(home.path("passphrase")).unwrap();

    let refusal = home.cli("key show junk.key").json_exits(1);

    assert_eq!(refusal["code"], "key_file.format");
}

#[test]
fn invalid_endpoints_are_a_usage_error_with_their_own_remedy() {
    let home = Home::new();
    fs::write(home.path("endpoints.json"), "{}").unwrap();

    let refusal = home.cli("status").json_exits(2).to_string();

    assert!(
        refusal.contains("copy it again from the cluster"),
        "{refusal}"
    );
}

#[test]
fn a_short_passphrase_is_refused() {
    let home = Home::new();
    fs::write(home.path("passphrase"), "short\n").unwrap();
    home.cli("key create det-1.key").json_exits(2);
    assert!(!home.path("det-1.key").exists());
}

#[test]
fn a_signed_event_is_verified_and_shown() {
    let home = Home::new();
    home.cli("key create det-1.key").ok();
    home.sign_event();
    let verified = home
        .cli("event show --offline event.bin --key det-1.key.pub")
        .ok();
    assert_snapshot!(verified.masked(), @"
    verified: event [ID] is signed by its producer
      type  Anomaly.Detected.v1
      subject  ip 203.0.113.9
      severity  high
      confidence  0 %
      seq  1
      created at  [TIME]
      marking  none
      payload  15 bytes text/plain
      network  lab
      tenant  acme
      producer  [ID]
      stream  0
      signatures  Ed25519 and ML-DSA-44
    ");
    let shown = home.cli("event show --offline event.bin").ok();
    assert_snapshot!(shown.masked(), @"
    not verified: event [ID]
      type  Anomaly.Detected.v1
      subject  ip 203.0.113.9
      severity  high
      confidence  0 %
      seq  1
      created at  [TIME]
      marking  none
      payload  15 bytes text/plain
      network  lab
      tenant  acme
      producer  [ID]
      stream  0
      signatures  Ed25519 and ML-DSA-44
    ");
}

#[test]
fn events_of_one_file_share_a_bundle_if_their_numbers_follow_each_other() {
    let home = Home::with_key();
    let write = |numbers: [u64; 3]| {
        let events = numbers.map(|seq| {
            home.draft("event.json", &format!(r#""seq": {seq}"#));
            fs::read_to_string(home.path("event.json")).unwrap()
        });
        fs::write(home.path("events.json"), events.join("\n")).unwrap();
    };
    let sign = home.cli("event sign events.json --key det-1.key --out bundle.bin");
    write([1, 2, 4]);
    assert_eq!(sign.json_exits(6)["code"], "event.bundle");
    write([1, 2, 3]);
    let signed = sign.json();
    let verified = home
        .cli("event show --offline bundle.bin --key det-1.key.pub")
        .json();
    assert_eq!(
        verified["result"],
        "verified: a bundle of 3 events is signed by its producer"
    );
    assert_eq!(
        home.cli("event show --offline bundle.bin").json()["events"],
        signed["events"]
    );

    let mut bytes = fs::read(home.path("bundle.bin")).unwrap();
    fs::write(home.path("last.bin"), signed_events(&bytes)[2].encode()).unwrap();
    let last = home
        .cli("event show --offline last.bin --key det-1.key.pub")
        .json();
    assert_eq!(last["id"], signed["events"][2]["id"]);
    let at = bytes
        .windows(11)
        .rposition(|text| text == b"203.0.113.9")
        .unwrap();
    bytes[at] ^= 1;
    fs::write(home.path("altered.bin"), bytes).unwrap();
    let refused = home
        .cli("event show --offline altered.bin --key det-1.key.pub")
        .json_exits(6);
    assert_eq!(refused["code"], "authn.deny.signature");
}

#[test]
fn title_and_labels_are_signed_and_shown() {
    let home = Home::with_key();
    let sign = home.cli("event sign event.json --key det-1.key --out event.bin");
    home.draft("event.json", r#""seq": 1, "labels": {"User": "root"}"#);
    assert_eq!(sign.json_exits(6)["code"], "event.field");
    home.draft(
        "event.json",
        r#""seq": 1, "title": "Login", "labels": {"user": "root", "port": "22"}"#,
    );
    sign.json();
    let shown = home.cli("event show --offline event.bin").json();
    assert_eq!(shown["title"], "Login");
    assert_eq!(
        shown["labels"],
        serde_json::json!({ "port": "22", "user": "root" })
    );
}

#[test]
fn a_finding_without_confidence_gets_a_warning_and_force_replaces_it() {
    let home = Home::with_key();
    let sign = home.cli("event sign event.json --key det-1.key --out event.bin");
    let force = sign.clone().arg("--force");
    home.draft("event.json", r#""seq": 1"#);
    assert_snapshot!(sign.ok().stderr, @"warning: this finding has confidence 0 and changes no score; set `confidence` (0 to 1)");
    home.draft("event.json", r#""seq": 1, "confidence_bp": 9000"#);
    assert_snapshot!(sign.run(), @"
    --- stderr
    error: event.bin already exists
      do       pass --force to overwrite the file, or choose another name
    --- exit code 2
    ");
    assert_eq!(
        home.cli("event show --offline event.bin").json()["confidence_bp"],
        0
    );
    assert_eq!(force.ok().stderr, "");
    let signed = force.json();
    assert_eq!(
        (&signed["file"], &signed["seq"]),
        (&"event.bin".into(), &1.into())
    );
    assert_eq!(
        home.cli("event show --offline event.bin").json()["id"],
        signed["id"].as_str().unwrap()
    );
}

#[test]
fn the_operator_key_of_init_opens_with_the_passphrase_in_the_directory_of_the_cluster() {
    let home = Home::new();
    let created = home
        .cli("cluster init --dir net --operator --open-keys")
        .json();
    assert_eq!(created["operator"], "net/operator.key");
    // One encrypted key is enough here; encrypting all keys of a cluster takes seconds.
    home.cli("key create encrypted.key").json();
    fs::rename(home.path("encrypted.key"), home.path("net/operator.key")).unwrap();
    fs::rename(home.path("passphrase"), home.path("net/passphrase")).unwrap();

    // Only the node is missing.
    let deny = cli(
        &home.directory,
        "rule deny 192.0.2.1 --reason test --node 127.0.0.1:1",
    );
    deny.env("CYBERMESH_HOME", home.path("net")).exits(3);
}

#[test]
fn init_passes_its_passphrase_command_to_the_node_and_a_failing_command_stops_it() {
    let workspace = Workspace::new();
    fs::write(workspace.path("vault"), "a passphrase, from a vault\n").unwrap();
    let command = format!("cat \"{}\"", workspace.path("vault").display());
    let init = workspace
        .cli("cluster init --dir new --name node-5 --port 7440 --peer node-1=127.0.0.1:7400");
    let init = init
        .arg("--join")
        .arg(workspace.home(1).join("genesis.cbor"));
    init.args([
        "--genesis",
        &workspace.genesis(),
        "--passphrase-command",
        &command,
    ])
    .ok();
    let check = workspace.cli("node config --check --home new");
    check.json();

    fs::remove_file(workspace.path("vault")).unwrap();
    // The message of `cat` comes first, in the language of the machine.
    let failed = start_node(&workspace.directory, "new").run();
    assert!(
        !failed.is_ok() && failed.stderr.contains("the passphrase command has failed"),
        "{failed:?}"
    );
    let both = check.env("CYBERMESH_KEYS__PASSPHRASE_FILE", "vault");
    assert_eq!(both.json_exits(1)["code"], "config.home");
}

#[test]
fn an_altered_event_is_refused_with_exit_code_6() {
    let home = Home::with_key();
    home.sign_event();
    let mut bytes = fs::read(home.path("event.bin")).unwrap();
    let at = bytes.windows(4).position(|text| text == b"acme").unwrap();
    bytes[at] ^= 1;
    fs::write(home.path("altered.bin"), bytes).unwrap();
    let refused = home
        .cli("event show --offline altered.bin --key det-1.key.pub")
        .json_exits(6);
    assert_eq!(refused["code"], "authn.deny.signature");
    home.cli("key create det-2.key --open-keys").json();
    let other_key = home
        .cli("event show --offline event.bin --key det-2.key.pub")
        .json_exits(6);
    assert_eq!(other_key["code"], "authn.deny.unknown_key");
}

#[test]
fn an_event_that_breaks_a_rule_is_not_signed() {
    let home = Home::with_key();
    home.draft("zero.json", r#""seq": 0"#);
    let sign = |draft: &str| {
        home.cli("event sign --key det-1.key --out event.bin")
            .arg(draft)
    };
    assert_eq!(sign("zero.json").json_exits(6)["code"], "event.field");
    home.draft("unknown.json", r#""seq": 1, "sequence": 2"#);
    sign("unknown.json").json_exits(2);
    sign("missing.json").json_exits(5);
    assert!(!home.path("event.bin").exists());
}

fn with_receipts(home: &Home) -> (Scenario, String) {
    let scenario = Scenario::new(Scheme::Hybrid, 4, 1);
    fs::write(
        home.path("old.cmr"),
        encode_canonical(&scenario.chain.receipt(1, 0)),
    )
    .unwrap();
    fs::write(
        home.path("new.cmr"),
        encode_canonical(&scenario.chain.receipt_under_newest(1, 0)),
    )
    .unwrap();
    let chain = scenario.chain.genesis.chain().to_string();
    (scenario, chain)
}

#[test]
fn a_receipt_is_verified_from_the_genesis_hash_alone() {
    let home = Home::new();
    let (_, chain) = with_receipts(&home);
    let verified = home
        .cli(format!("proof verify new.cmr --genesis {chain}"))
        .json();
    assert!(
        verified["result"]
            .as_str()
            .unwrap()
            .starts_with("verified: event ")
    );
    assert_eq!(verified["outcome"], "event.applied");
    assert_eq!(verified["height"], 1);
    let other = "00".repeat(32);
    let refused = home
        .cli(format!("proof verify new.cmr --genesis {other}"))
        .json_exits(6);
    assert_eq!(refused["code"], "genesis.other");
    home.cli("proof verify new.cmr --genesis 00").json_exits(2);
    home.cli(format!("proof verify none.cmr --genesis {chain}"))
        .json_exits(5);
}

#[test]
fn receipt_fails_with_the_keys_of_another_producer() {
    let home = Home::new();
    let (_, chain) = with_receipts(&home);
    home.cli("key create other.key --open-keys").ok();

    let verify = format!("proof verify new.cmr --genesis {chain} --producer other.key.pub");
    assert_eq!(
        home.cli(verify).json_exits(6)["code"],
        "authn.deny.other_key"
    );
}

#[test]
fn an_altered_receipt_is_refused_with_exit_code_6() {
    let home = Home::new();
    let (_, chain) = with_receipts(&home);
    let mut bytes = fs::read(home.path("new.cmr")).unwrap();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    fs::write(home.path("altered.cmr"), bytes).unwrap();
    let refused = home
        .cli(format!("proof verify altered.cmr --genesis {chain}"))
        .json_exits(6);
    assert_eq!(refused["code"], "receipt.history");
}

#[test]
fn memory_turns_an_old_receipt_into_one_that_rests_on_retired_keys() {
    let home = Home::new();
    let (_, chain) = with_receipts(&home);
    let verify = |file: &str| {
        home.cli(format!(
            "proof verify {file} --genesis {chain} --memory epochs"
        ))
    };
    // The memory file knows no later epoch yet.
    verify("old.cmr").ok();
    verify("new.cmr").ok();
    assert_snapshot!(verify("old.cmr").exits(6).masked(), @"
    rests on retired keys of epoch 0: event [ID] ended with event.applied
      outcome  event.applied
      meaning  The event was decided and applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      item  [ID]
      epoch  0
      proven by  the certificate of height [N], epoch 0
      producer's own signature  not checked
      memory  updated; ended epochs: 1
    --- exit code 6
    ");
    verify("old.cmr").arg("--accept-retired-keys").ok();
    fs::write(home.path("epochs"), b"rotten").unwrap();
    assert_eq!(verify("new.cmr").json_exits(6)["code"], "receipt.memory");
}

#[test]
fn completions_are_printed_for_each_shell() {
    let home = Home::new();
    for shell in ["bash", "zsh", "fish"] {
        assert!(
            home.cli("--completions")
                .arg(shell)
                .ok()
                .stdout
                .contains("cybermesh"),
            "{shell}"
        );
    }
}

#[test]
fn version_names_the_test_hooks_of_this_build() {
    let version = Home::new().cli("--version").ok().stdout;
    let (first_line, warning) = version.split_once('\n').unwrap();
    assert_eq!(
        first_line,
        format!("cybermesh {}", cybermesh_service::process::VERSION)
    );
    assert_snapshot!(warning, @"
    test hooks: test-versions, simulation, failpoints, fixtures
    This binary was built for tests. Do not deploy it; `cargo build --release` builds one without hooks.
    ");
}

#[test]
fn reference_is_current_and_man_pages_are_written() {
    let home = Home::new();
    let shown = home.cli("--reference").ok().stdout;
    let document = include_str!("../../../docs/reference/commands.md");
    assert!(
        shown == document,
        "docs/reference/commands.md is out of date: `make bless`, or `cybermesh --reference` into it"
    );
    home.cli("--man pages").json();
    let page = fs::read_to_string(home.path("pages/cybermesh-event-show.1")).unwrap();
    assert!(
        page.contains("Common options") && !page.contains("CYBERMESH_TLS_KEY"),
        "{page}"
    );
    assert!(
        fs::read_to_string(home.path("pages/cybermesh.1"))
            .unwrap()
            .contains("CYBERMESH_TLS_KEY")
    );
}

#[test]
fn unknown_command_is_a_usage_error() {
    let home = Home::new();
    home.cli("key lose").exits(2);
    home.cli("").exits(2);
}

#[test]
fn binary_exports_no_compression_function_that_rocksdb_would_call() {
    let output = Command::new("nm")
        .args(["--dynamic", "--defined-only"])
        .arg(binary::path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let symbols = String::from_utf8(output.stdout).unwrap();
    assert!(
        !symbols.contains(" LZ4") && !symbols.contains(" ZSTD"),
        "{symbols}"
    );
}

#[test]
fn directory_with_an_issuer_uses_its_login_and_never_its_api_key() {
    let home = Home::new();
    let endpoints = serde_json::json!({
        "genesis": "07".repeat(32),
        "nodes": [{ "name": "node-1", "grpc": "127.0.0.1:1" }],
        "login": { "issuer": "http://127.0.0.1:1", "client": "cli" },
    });
    fs::write(home.path("endpoints.json"), endpoints.to_string()).unwrap();
    fs::write(home.path("client.token"), "secret").unwrap();
    assert_eq!(
        home.cli("rule list").json_exits(4)["code"],
        "authn.deny.expired"
    );

    // These commands do not ask for the login, so they find that the node is down.
    let other = "08".repeat(32);
    home.cli("rule list --token-file client.token")
        .json_exits(3);
    home.cli(format!("rule list --genesis {other}"))
        .json_exits(3);
}
