//! Follows a reader from its first keys to their destruction.

use std::path::Path;

use serde_json::{Value, json};

use super::{Dev, finding};
use crate::common::run;

const DAY_MS: u64 = 86_400_000;
const MARKER: &str = "marker-7f3a9c";
const ADMINISTRATORS: &str =
    "--tenant acme --key administrators/admin-1.key --key administrators/admin-2.key";

impl Dev {
    fn attempt(&self, line: &str) -> (Option<i32>, Value) {
        self.ask_with_exit(&Vec::from_iter(line.split(' ')))
    }

    fn succeeds(&self, line: &str) -> Value {
        let (exit, answer) = self.attempt(line);
        assert_eq!(exit, Some(0), "{line}: {answer}");
        answer
    }

    fn refuses(&self, line: &str, exit: i32, code: &str) {
        let (found, answer) = self.attempt(line);
        assert_eq!(
            (found, answer["code"].as_str().unwrap_or_default()),
            (Some(exit), code),
            "{line}: {answer}"
        );
    }

    /// Writes an event as JSON, and returns the command that signs it into `SEQ.bin`.
    fn draft(&self, seq: u64, age_ms: u64, (form, payload): (&str, &str)) -> String {
        let event = json!({
            "type": "Anomaly.Found.v1", "network": "cybermesh", "tenant": "acme", "seq": seq,
            "created_at_ms": finding("", 0).created_at_ms - age_ms,
            "entity_kind": "ip", "entity_value": "203.0.113.7", "confidence_bp": 1000, form: payload,
        });
        std::fs::write(self.path("event.json"), event.to_string()).unwrap();
        format!("event sign event.json --key producers/edge-1.key --out {seq}.bin")
    }
}

fn contains(path: &Path, text: &str) -> bool {
    match std::fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| contains(&entry.unwrap().path(), text)),
        Err(_) => {
            path.is_file() && String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).contains(text)
        }
    }
}

/// A redrive keeps the event's number, to which the ciphertext is bound.
fn redriven_event_decrypts(dev: &Dev, sign: &str) {
    let rule = "{name: all, condition: event.encrypted, action: deny, message: closed}";
    let policy = format!("policy: {{name: closed, version: 1.0.0, tenant: acme, rules: [{rule}]}}");
    std::fs::write(dev.path("closed.yaml"), policy).unwrap();
    dev.succeeds(&format!("policy add closed.yaml {ADMINISTRATORS}"));
    dev.succeeds(sign);
    assert_eq!(dev.attempt("event send 4.bin").1["outcome"], "policy.denied");
    dev.succeeds(&format!(
        "policy remove acme/closed {}",
        ADMINISTRATORS.trim_start_matches("--tenant acme ")
    ));
    dev.until(&["dlq", "retry", "--all"], |answer| answer["redrives"][0]["outcome"] == "redrive.applied");
    let answer = dev
        .until(&["event", "show", "4.bin", "--reader-key", "soc.key"], |answer| answer["kind"] == "redrive");
    assert_eq!(answer["payload"], "again");
}

#[test]
fn payloads_decrypt_across_periods_until_their_keys_are_destroyed() {
    let dev = Dev::start();
    let text = format!("{MARKER}\u{1b}[2J\n  outcome  forged");
    let encrypt = |seq, age_ms, payload| format!("{} --encrypt-for soc", dev.draft(seq, age_ms, payload));
    dev.refuses(&encrypt(1, 0, ("payload_text", &text)), 5, "reader.no_key");
    assert!(!dev.path("1.bin").exists());

    // The first period ended an hour ago.
    dev.succeeds("key create soc.key --role reader --periods 2 --days 1 --from 25h --open-keys");
    dev.succeeds(&format!("key register --reader soc soc.key.pub {ADMINISTRATORS}"));
    let left = |count: &str| {
        dev.until(&["key", "list", "--readers", "--tenant", "acme"], |list| {
            list["readers"][0]["periods_left"] == count
        })
    };
    left("1");
    let misspelt = encrypt(1, 0, ("payload_text", &text)).replace("for soc", "for sco");
    for line in [misspelt, format!("key revoke --reader sco {ADMINISTRATORS}")] {
        let (_, answer) = dev.attempt(&line);
        assert!(answer.to_string().contains("the tenant's readers are soc"), "{line}: {answer}");
    }
    for (seq, age_ms, payload) in
        [(1, DAY_MS / 12, ("payload_text", text.as_str())), (2, 0, ("payload_hex", "ff00"))]
    {
        dev.succeeds(&encrypt(seq, age_ms, payload));
        dev.succeeds(&format!("event send {seq}.bin"));
    }
    assert_eq!(dev.succeeds("event show 1.bin --reader-key soc.key")["payload"], text);
    assert_eq!(dev.succeeds("event show 2.bin --reader-key soc.key")["payload_hex"], "ff00");
    let printed = run(&dev.path(""), &["event", "show", "1.bin", "--reader-key", "soc.key"], &[]).stdout;
    assert!(String::from_utf8(printed).unwrap().contains(&format!("{MARKER}\u{fffd}[2J\u{fffd}  outcome")));
    let without_key = dev.succeeds("event show 1.bin");
    assert_eq!(
        (&without_key["event"]["encryption"]["reader"], &without_key["payload"]),
        (&json!("soc"), &Value::Null)
    );
    dev.succeeds("key create other.key --role reader --open-keys");
    dev.refuses("event show 1.bin --reader-key other.key", 6, "payload.unreadable");

    // The search finds a payload that was sent in clear, so it would find the other too.
    dev.succeeds(&dev.draft(3, 0, ("payload_text", "clear-5b1e0d")));
    dev.succeeds("event send 3.bin");
    for file in ["event.json", "3.bin"] {
        std::fs::remove_file(dev.path(file)).unwrap();
    }
    assert!(contains(&dev.path(""), "clear-5b1e0d") && !contains(&dev.path(""), MARKER));

    redriven_event_decrypts(&dev, &encrypt(4, 0, ("payload_text", "again")));

    dev.succeeds("key extend soc.key --periods 3");
    dev.succeeds(&format!("key register --reader soc soc.key.pub {ADMINISTRATORS}"));
    left("4");
    std::fs::copy(dev.path("soc.key"), dev.path("backup.key")).unwrap();
    let old_version = std::fs::File::open(dev.path("soc.key")).unwrap();
    dev.refuses("key destroy soc.key --before 2999-01-01T00:00:00Z", 2, "");
    let destroyed = dev.succeeds("key destroy soc.key --before 1s");
    assert!(destroyed["result"] == "destroyed 1 key" && destroyed["warning"].is_string(), "{destroyed}");
    assert!(std::io::read_to_string(old_version).unwrap().bytes().all(|byte| byte == 0));
    dev.refuses("event show 1.bin --reader-key soc.key", 6, "payload.unreadable");
    dev.succeeds("event show 2.bin --reader-key soc.key");
    assert_eq!(dev.succeeds("event show 1.bin --reader-key backup.key")["payload"], text);

    dev.succeeds(&format!("key revoke --reader soc {ADMINISTRATORS}"));
    dev.until(&["key", "list", "--readers", "--tenant", "acme"], |list| list["readers"] == json!([]));
    dev.refuses(&encrypt(5, 0, ("payload_text", &text)), 5, "reader.no_key");
}

#[test]
fn changed_key_file_keeps_its_passphrase_and_is_never_overwritten() {
    let folder = tempfile::TempDir::new().unwrap();
    std::fs::write(folder.path().join("right"), "four words are enough").unwrap();
    std::fs::write(folder.path().join("wrong"), "these four are not").unwrap();
    let succeeds = |line: &str, passphrase| {
        let arguments = Vec::from_iter(line.split(' ').chain(["--passphrase-file", passphrase]));
        run(folder.path(), &arguments, &[]).status.success()
    };
    assert!(succeeds("key create soc.key --role reader", "right"));
    assert!(succeeds("key extend soc.key", "right"));
    assert!(!succeeds("key create soc.key --role reader --open-keys", "right"));
    assert!(!succeeds("key show soc.key", "wrong"));
    assert!(succeeds("key show soc.key", "right"));
    assert_eq!(cybermesh_keys::read_reader_periods(&folder.path().join("soc.key.pub")).unwrap().len(), 24);
}

#[test]
fn key_file_of_the_wrong_kind_is_named_before_any_passphrase() {
    let folder = tempfile::TempDir::new().unwrap();
    let said = |line: &str| {
        String::from_utf8(run(folder.path(), &Vec::from_iter(line.split(' ')), &[]).stderr).unwrap()
    };
    said("key create soc.key --role reader --open-keys --periods 1");
    said("key create edge.key --open-keys");
    std::fs::write(
        folder.path().join("event.json"),
        r#"{"type": "A.B.v1", "network": "n", "tenant": "t", "seq": 1,
        "entity_kind": "ip", "entity_value": "203.0.113.7"}"#,
    )
    .unwrap();
    said("event sign event.json --out any.bin --key edge.key");
    for (line, words) in [
        (
            "event sign event.json --out 1.bin --key soc.key",
            "has the private keys of a reader, but private keys that sign",
        ),
        (
            "event sign event.json --out 1.bin --key edge.key.pub",
            "has the public keys (.pub) of a signer, but",
        ),
        ("event show --offline any.bin --key soc.key.pub", "has the public keys (.pub) of a reader, but"),
        ("key extend edge.key", "has private keys that sign, but the private keys of a reader"),
        (
            "key register --reader soc soc.key --tenant acme --key edge.key",
            "but the public keys (.pub) of a reader are needed",
        ),
    ] {
        assert!(said(line).contains(words), "{line}: {}", said(line));
    }
}
