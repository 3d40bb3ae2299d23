//! Tests the way of a motion from its first signature to its outcome, and the short spellings of rights.

use std::fs;

use serde_json::Value;

use super::Dev;

const FIRST: &str = "--key administrators/admin-1.key";
const SECOND: &str = "--key administrators/admin-2.key";

/// Asks always the same node, which thus knows every earlier change.
fn ask(dev: &Dev, exit: i32, line: &str) -> Value {
    dev.exits(exit, &format!("{line} --node node-1"))
}

fn change(dev: &Dev, line: &str) -> Value {
    ask(dev, 0, &format!("{line} {FIRST} {SECOND}"))
}

fn row(list: &Value, column: &str, value: &str) -> Value {
    list.as_array().unwrap().iter().find(|row| row[column] == value).unwrap().clone()
}

#[test]
fn every_change_is_submitted_once_its_signatures_suffice() {
    let dev = Dev::start();
    last_signature_submits_the_motion(&dev);
    motion_of_another_chain_is_neither_signed_nor_submitted(&dev);
    signature_is_saved_although_no_node_answers(&dev);
    key_is_revoked_by_the_start_of_its_id(&dev);
    client_begins_without_rights(&dev);
}

fn last_signature_submits_the_motion(dev: &Dev) {
    let written = ask(dev, 8, &format!("gov set rules_max=9000 {FIRST}"));
    assert_eq!(written["result"], "not in force yet: set rules_max = 9000");
    let file = written["motion"].as_str().unwrap();
    assert_eq!(ask(dev, 8, &format!("gov submit {file}"))["agreement"], "1 of 2 required signatures");
    assert!(ask(dev, 8, &format!("gov sign {file} {FIRST}"))["note"].to_string().contains("counts once"));

    assert!(ask(dev, 2, &format!("gov sign - {FIRST}")).to_string().contains("standard input"));
    dev.exits(0, "key create stranger.key --role administrator --open-keys");
    ask(dev, 2, &format!("gov sign {file} --key stranger.key"));

    ask(dev, 2, &format!("gov sign {file} {SECOND} --id {:.16}", written["id"].as_str().unwrap()));
    let sign = format!("gov sign {file} {SECOND} --id {}", written["id"].as_str().unwrap());
    assert_eq!(ask(dev, 0, &sign)["result"], "applied: set rules_max = 9000");
    for line in [sign, format!("gov submit {file}")] {
        assert_eq!(ask(dev, 0, &line)["result"], "already applied: set rules_max = 9000");
    }
}

fn motion_of_another_chain_is_neither_signed_nor_submitted(dev: &Dev) {
    let terms = format!("--offline --until-height 9000 --genesis {}", "ab".repeat(32));
    dev.exits(0, &format!("gov set rules_max=8000 {terms} {FIRST} --motion other.gov"));
    let before = fs::read(dev.path("other.gov")).unwrap();

    for line in [format!("gov sign other.gov {SECOND}"), "gov submit other.gov".into()] {
        assert_eq!(ask(dev, 6, &line)["code"], "chain.other");
    }
    assert_eq!(fs::read(dev.path("other.gov")).unwrap(), before);
}

fn signature_is_saved_although_no_node_answers(dev: &Dev) {
    ask(dev, 8, "gov set rules_max=7000 --motion later.gov");
    dev.exits(3, &format!("gov sign later.gov {FIRST} {SECOND} --node 127.0.0.1:1"));
    assert_eq!(ask(dev, 0, "gov submit later.gov")["outcome"], "governance.applied");
}

fn key_is_revoked_by_the_start_of_its_id(dev: &Dev) {
    dev.exits(0, "key create probe.key --open-keys");
    change(dev, "key register probe.key.pub --tenant acme --owner probe --type *");
    let listed = || row(&ask(dev, 0, "key list")["keys"], "owner", "probe");
    assert_eq!(listed()["state"], "active");

    let id = listed()["id"].as_str().unwrap()[..16].to_owned();
    ask(dev, 0, &format!("event list --producer {id}"));
    assert!(ask(dev, 5, "event top --producer 0123456789").to_string().contains("found no key"));
    for command in ["key revoke", "agent remove --ticket"] {
        assert!(ask(dev, 2, &format!("{command} {id:.15}"))["do"].to_string().contains("16"));
    }

    // A file with the name of the id redirects nothing.
    fs::copy(dev.path("stranger.key.pub"), dev.path(&id)).unwrap();
    assert!(ask(dev, 2, &format!("key register --amend {id}")).to_string().contains("at least one --type"));
    change(dev, &format!("key revoke {id} --stolen"));
    assert_eq!(listed()["state"], "revoked as stolen");
}

fn client_begins_without_rights(dev: &Dev) {
    change(dev, "auth register ci --token");
    ask(dev, 4, "authz check ci chain");
    // This chain has two tenants, so no tenant is the default.
    ask(dev, 2, "authz grant ci viewer");
    change(dev, "authz grant ci viewer --tenant acme");
    ask(dev, 0, "authz check ci events --tenant acme");
    ask(dev, 4, "authz check ci events --tenant globex");
    change(dev, "authz revoke ci viewer");

    assert_eq!(change(dev, "auth renew ci")["folder"], "ci-2");
    let verify = format!("auth verify {}", fs::read_to_string(dev.path("ci-2/client.token")).unwrap());
    assert_eq!(ask(dev, 0, &verify)["principal"], "key:ci");

    change(dev, "auth revoke ci");
    assert!(ask(dev, 4, &verify).to_string().contains("key:ci is revoked"));
    let state = || row(&ask(dev, 0, "auth list")["principals"], "principal", "key:ci")["state"].clone();
    assert_eq!(state(), "revoked or suspended");
    for (command, expected) in [("auth resume ci", "active"), ("auth suspend ci", "revoked or suspended")] {
        change(dev, command);
        assert_eq!(state(), expected);
    }
}
