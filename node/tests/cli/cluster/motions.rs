//! Tests the way of a motion from its first signature to its outcome, and the short spellings of
//! rights.

use std::fs;

use cybermesh_harness::{Cli, Dev};
use cybermesh_operator::motion::Motion;
use insta::assert_snapshot;
use serde_json::Value;

use super::VOLATILE;

const FIRST: &str = "--key administrators/admin-1.key";
const SECOND: &str = "--key administrators/admin-2.key";

/// Prepares a command that always asks the same node, which thus knows every earlier change.
fn on_first_node(dev: &Dev, line: impl AsRef<str>) -> Cli {
    dev.cli(line).args(["--node", "node-1"])
}

/// Applies a change with the keys of two administrators.
fn change(dev: &Dev, line: &str) -> Value {
    on_first_node(dev, format!("{line} {FIRST} {SECOND}")).json()
}

fn row(list: &Value, column: &str, value: &str) -> Value {
    list.as_array()
        .unwrap()
        .iter()
        .find(|row| row[column] == value)
        .unwrap()
        .clone()
}

#[test]
fn every_change_is_submitted_once_its_signatures_suffice() {
    let dev = Dev::start_with("--bus none");
    last_signature_submits_the_motion(&dev);
    motion_of_another_chain_is_neither_signed_nor_submitted(&dev);
    signature_is_saved_although_no_node_answers(&dev);
    key_is_revoked_by_the_start_of_its_id(&dev);
    client_begins_without_rights(&dev);
    revocation_without_room_waits_for_a_quorum(&dev);
}

/// A motion that outlasts 90 days has no room, like every motion in a full state.
fn revocation_without_room_waits_for_a_quorum(dev: &Dev) {
    let unsigned = on_first_node(dev, "auth revoke user:sso/eve --motion eve.gov").json_exits(8);
    assert_eq!(unsigned["agreement"], "0 of 1 required signatures");
    let usual = Motion::read(&dev.path("eve.gov")).unwrap();
    let transaction = usual.signed.transaction().clone();
    let until_ms = transaction.valid_until_ms + 100 * 86_400_000;
    let lasting =
        Motion::new(usual.chain(), until_ms, "test", transaction.action.unwrap()).unwrap();
    fs::write(dev.path("eve.gov"), lasting.bytes).unwrap();

    let alone = on_first_node(dev, format!("gov sign eve.gov {FIRST}")).json_exits(8);
    assert_eq!(alone["agreement"], "1 of 2 required signatures");
}

fn last_signature_submits_the_motion(dev: &Dev) {
    let written = on_first_node(dev, format!("gov set rules_max=9000 {FIRST}")).json_exits(8);
    assert_eq!(written["result"], "not active yet: set rules_max = 9000");
    let file = written["motion"].as_str().unwrap();
    assert_eq!(
        on_first_node(dev, format!("gov submit {file}")).json_exits(8)["agreement"],
        "1 of 2 required signatures"
    );
    assert!(
        on_first_node(dev, format!("gov sign {file} {FIRST}")).json_exits(8)["note"]
            .to_string()
            .contains("counts once")
    );

    assert_snapshot!(on_first_node(dev, format!("gov sign - {FIRST}")).exits(2).masked_with(VOLATILE), @"
    --- stderr
    error: cannot add signatures to standard input
      do  save the motion as a file
    --- exit code 2
    ");
    dev.cli("key create stranger.key --role administrator --open-keys")
        .ok();
    on_first_node(dev, format!("gov sign {file} --key stranger.key")).exits(2);

    on_first_node(
        dev,
        format!(
            "gov sign {file} {SECOND} --id {:.16}",
            written["id"].as_str().unwrap()
        ),
    )
    .exits(2);
    let sign = format!(
        "gov sign {file} {SECOND} --id {}",
        written["id"].as_str().unwrap()
    );
    assert_eq!(
        on_first_node(dev, &sign).json()["result"],
        "applied: set rules_max = 9000"
    );
    for line in [sign, format!("gov submit {file}")] {
        assert_eq!(
            on_first_node(dev, &line).json()["result"],
            "already applied: set rules_max = 9000"
        );
    }
}

fn motion_of_another_chain_is_neither_signed_nor_submitted(dev: &Dev) {
    let terms = format!("--offline --genesis {}", "ab".repeat(32));
    dev.cli(format!(
        "gov set rules_max=8000 {terms} {FIRST} --motion other.gov"
    ))
    .ok();
    let before = fs::read(dev.path("other.gov")).unwrap();

    for line in [
        format!("gov sign other.gov {SECOND}"),
        "gov submit other.gov".into(),
    ] {
        assert_eq!(
            on_first_node(dev, &line).json_exits(6)["code"],
            "chain.other"
        );
    }
    assert_eq!(fs::read(dev.path("other.gov")).unwrap(), before);
}

fn signature_is_saved_although_no_node_answers(dev: &Dev) {
    on_first_node(dev, "gov set rules_max=7000 --motion later.gov").exits(8);
    dev.cli(format!(
        "gov sign later.gov {FIRST} {SECOND} --node 127.0.0.1:1"
    ))
    .exits(3);
    assert_eq!(
        on_first_node(dev, "gov submit later.gov").json()["outcome"],
        "governance.applied"
    );
}

fn key_is_revoked_by_the_start_of_its_id(dev: &Dev) {
    dev.cli("key create probe.key --open-keys").ok();
    change(
        dev,
        "key register probe.key.pub --tenant acme --owner probe --type *",
    );
    let listed = || {
        row(
            &on_first_node(dev, "key list").json()["keys"],
            "owner",
            "probe",
        )
    };
    assert_eq!(listed()["state"], "active");

    let id = listed()["id"].as_str().unwrap()[..16].to_owned();
    on_first_node(dev, format!("event list --producer {id}")).ok();
    assert_snapshot!(on_first_node(dev, "event top --producer 0123456789").exits(5).masked_with(VOLATILE), @"
    --- stderr
    error: found no key 0123456789
    --- exit code 5
    ");
    assert_snapshot!(on_first_node(dev, format!("key revoke {id:.15}")).exits(2).masked(), @"
    --- stderr
    error: [ID] is neither a key's id nor a public key file
      do  give 16 digits from `cybermesh key list`; --offline needs all 64, as in `-o csv`
    --- exit code 2
    ");
    assert_snapshot!(on_first_node(dev, format!("agent remove --ticket {id:.15}")).exits(2).masked(), @"
    --- stderr
    error: the id is too short
      do  write at least the first 16 hex digits of the id
    --- exit code 2
    ");

    // A file with the name of the id redirects nothing.
    fs::copy(dev.path("stranger.key.pub"), dev.path(&id)).unwrap();
    assert_snapshot!(on_first_node(dev, format!("key register --amend {id}")).exits(2).masked_with(VOLATILE), @"
    --- stderr
    error: a producer needs at least one --type
      do  list every event type that the key may sign, such as --type 'Anomaly.*'
    --- exit code 2
    ");
    change(dev, &format!("key revoke {id} --stolen"));
    assert_eq!(listed()["state"], "revoked as stolen");
}

fn client_begins_without_rights(dev: &Dev) {
    change(dev, "auth register ci --token");
    on_first_node(dev, "authz check ci chain").exits(4);
    // This chain has two tenants, so no tenant is the default.
    on_first_node(dev, "authz grant ci viewer").exits(2);
    change(dev, "authz grant ci viewer --tenant acme");
    on_first_node(dev, "authz check ci events --tenant acme").ok();
    on_first_node(dev, "authz check ci events --tenant globex").exits(4);
    change(dev, "authz revoke ci viewer");

    assert_eq!(change(dev, "auth renew ci")["folder"], "ci-2");
    let verify = format!(
        "auth verify {}",
        fs::read_to_string(dev.path("ci-2/client.token")).unwrap()
    );
    assert_eq!(on_first_node(dev, &verify).json()["principal"], "key:ci");

    change(dev, "auth revoke ci");
    assert_snapshot!(on_first_node(dev, &verify).exits(4).masked_with(VOLATILE), @"
    --- stderr
    error: [NODE] refused the request
      code  authn.deny.api_key (565)
      meaning  The API key is unknown or revoked.
      because  key:ci is revoked or suspended
      do  Ask an administrator for a new key from `cybermesh auth renew`.
    --- exit code 4
    ");
    let state = || {
        row(
            &on_first_node(dev, "auth list").json()["principals"],
            "principal",
            "key:ci",
        )["state"]
            .clone()
    };
    assert_eq!(state(), "revoked or suspended");
    for (command, expected) in [
        ("auth resume ci", "active"),
        ("auth suspend ci", "revoked or suspended"),
    ] {
        change(dev, command);
        assert_eq!(state(), expected);
    }
}
