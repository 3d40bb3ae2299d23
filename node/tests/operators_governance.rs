//! Tests how administrators write, review and sign motions offline.

use std::fs;

use cybermesh_keys::Fast;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::{Administrators, SignedGovernance};

use crate::common::Workspace;

const ADMIN: [&str; 3] = [
    "cluster/administrators/admin-1.key",
    "cluster/administrators/admin-2.key",
    "cluster/administrators/admin-3.key",
];
const GENESIS: [&str; 2] = ["--genesis-file", "cluster/genesis.cbor"];
const OFFLINE: [&str; 5] = ["--offline", "--reason", "a test", "--until-height", "1000"];

impl Workspace {
    fn propose(&self, command: &[&str], file: &str) {
        self.json(&[command, &OFFLINE, &["--genesis", &self.genesis(), "--motion", file]].concat());
    }

    /// Returns the failure of a change that would be written to `a.gov`.
    fn refusal_of(&self, command: &[&str]) -> (i32, String, String) {
        self.fails(&[command, &OFFLINE, &["--genesis", &self.genesis(), "--motion", "a.gov"]].concat(), &[])
    }

    fn decoded(&self, file: &str) -> SignedGovernance {
        SignedGovernance::decode(&fs::read(self.folder.path().join(file)).unwrap()).unwrap()
    }

    /// Returns whether the motion has enough valid signatures.
    fn is_valid(&self, file: &str) -> bool {
        let registered = &self.cluster.genesis.genesis().administrators;
        let administrators =
            Administrators { threshold: usize::from(registered.threshold), keys: &registered.keys };
        self.decoded(file).verify(self.cluster.genesis.chain(), administrators, &Fast).is_ok()
    }
}

#[test]
fn two_of_three_signatures_are_valid_in_any_order() {
    let workspace = Workspace::new();
    workspace.json(&["key", "create", "det-9.key", "--open-keys"]);
    let register =
        ["key", "register", "det-9.key.pub", "--tenant", "acme", "--owner", "det-9", "--type", "Anomaly.*"];
    for (file, order) in [("a.gov", [2, 0]), ("b.gov", [0, 2]), ("c.gov", [1, 2])] {
        workspace.propose(&register, file);
        let shown = workspace.json(&[&["gov", "show", file][..], &GENESIS].concat());
        assert!(shown["result"].as_str().unwrap().starts_with("not enough signatures yet"), "{shown}");
        for (signed, admin) in order.into_iter().enumerate() {
            assert!(signed == 0 || !workspace.is_valid(file), "one signature is not enough");
            workspace.json(&["gov", "sign", "--offline", file, "--key", ADMIN[admin]]);
        }
        assert!(workspace.is_valid(file));
        let shown = workspace.json(&[&["gov", "show", file][..], &GENESIS].concat());
        assert_eq!(shown["result"], "agreed: register the key of det-9 for acme");
        assert_eq!(shown["may_sign"], serde_json::json!(["Anomaly.*"]));
    }
}

#[test]
fn signing_twice_counts_once() {
    let workspace = Workspace::new();
    workspace.propose(&["gov", "set", "rules_max=9000"], "a.gov");
    workspace.json(&["gov", "sign", "--offline", "a.gov", "--key", ADMIN[0]]);
    workspace.json(&["gov", "sign", "--offline", "a.gov", "--key", ADMIN[0]]);
    assert_eq!(workspace.decoded("a.gov").signers().len(), 1);
    assert!(!workspace.is_valid("a.gov"));
}

#[test]
fn signature_of_a_non_administrator_is_refused() {
    let workspace = Workspace::new();
    workspace.propose(&["gov", "set", "rules_max=9000"], "a.gov");
    let node = workspace
        .fails(&["gov", "sign", "--offline", "a.gov", "--key", "cluster/node-1/keys/validator.key"], &[]);
    assert_eq!(node.0, 2);
    workspace.json(&["key", "create", "other.key", "--role", "administrator", "--open-keys"]);
    workspace.json(&["gov", "sign", "--offline", "a.gov", "--key", "other.key"]);
    let refused = workspace.fails(&[&["gov", "show", "a.gov"][..], &GENESIS].concat(), &[]);
    assert_eq!((refused.0, refused.2.as_str()), (6, "authn.deny.unknown_key"));
}

#[test]
fn a_motion_that_breaks_a_rule_is_not_written() {
    let workspace = Workspace::new();
    assert_eq!(workspace.refusal_of(&["gov", "validators"]).2, "governance.field");
    assert_eq!(workspace.refusal_of(&["gov", "set", "rules_max=1", "rules_max=2"]).2, "governance.field");
    workspace.json(&["key", "create", "det-9.key", "--open-keys"]);
    workspace.json(&["key", "create", "ops.key", "--role", "service", "--open-keys"]);
    for (change, named) in [
        ("key register det-9.key.pub --tenant acme --owner det-9", "at least one --type"),
        ("key register ops.key.pub --tenant acme --owner ops --ed25519-only", "--ed25519-only"),
        ("key register --amend det-9.key.pub", "at least one --type"),
        (&format!("key register --amend {}", "ab".repeat(32)), "at least one --type"),
        ("key register --amend det-9.key.pub --type anomaly", "--type anomaly"),
        ("key register --amend det-9.key.pub --type * --standing-bp 10001", "--standing-bp"),
        ("gov set rules_ma=7000", "rules_ma is not a parameter"),
        ("gov set weight_floor=0", "weight_floor=0 is out of bounds"),
    ] {
        let (exit, line, _) = workspace.refusal_of(&change.split(' ').collect::<Vec<_>>());
        assert!(exit == 2 && line.contains(named), "{change}: {line}");
    }
    assert!(!workspace.folder.path().join("a.gov").exists());
}

#[test]
fn every_other_change_can_be_proposed() {
    let workspace = Workspace::new();
    let admins = ADMIN.map(|file| format!("{file}.pub"));
    for name in ["old.key", "new.key"] {
        workspace.json(&["key", "create", name, "--open-keys"]);
    }
    workspace.json(&["key", "create", "node-5.key", "--role", "validator", "--open-keys"]);
    let change = |command: &[&str]| {
        workspace.propose(command, "x.gov");
        workspace.json(&["gov", "sign", "--offline", "x.gov", "--key", ADMIN[0]]);
        let action = workspace.decoded("x.gov").transaction().action.clone().unwrap();
        fs::remove_file(workspace.folder.path().join("x.gov")).unwrap();
        action
    };
    assert!(matches!(
        change(&["key", "register", "--replaces", "old.key.pub", "new.key.pub"]),
        Action::RenewKey(_)
    ));
    let revoke = ["key", "revoke", "old.key.pub", "--stolen"];
    assert!(matches!(change(&revoke[..3]), Action::RevokeKey(key) if !key.stolen));
    assert!(matches!(change(&revoke), Action::RevokeKey(key) if key.stolen));
    let amend = ["key", "register", "--amend", "old.key.pub", "--type", "Anomaly.*", "--standing-bp", "1"];
    assert!(matches!(change(&amend), Action::AmendKey(key) if key.standing_bp == 1));
    let members = ["gov", "validators", "--add", "node-5=node-5.key.pub", "--remove", "node-2"];
    assert!(matches!(change(&members), Action::ChangeValidators(set) if set.add.len() == 1));
    let registered = ["gov", "administrators", "--threshold", "1", &admins[0], &admins[1]];
    assert!(matches!(change(&registered), Action::ChangeAdministrators(set) if set.key_lists.len() == 2));
}

#[test]
fn review_covers_every_key_of_a_new_validator() {
    let workspace = Workspace::new();
    workspace.json(&["key", "create", "node-5.key", "--role", "validator", "--open-keys"]);
    workspace.propose(&["gov", "validators", "--add", "node-5=node-5.key.pub"], "a.gov");
    let shown = workspace.json(&["gov", "show", "a.gov"])["join"].to_string();

    let public = fs::read(workspace.folder.path().join("node-5.key.pub")).unwrap();
    let public: serde_json::Value = serde_json::from_slice(&public).unwrap();
    assert_eq!(public["keys"][2]["use"], "network");
    for value in [&public["kid"], &public["keys"][2]["key"]] {
        assert!(shown.contains(value.as_str().unwrap()), "{shown}");
    }
}

#[test]
fn producer_key_is_refused_as_administrator() {
    let workspace = Workspace::new();
    workspace.json(&["key", "create", "det-9.key", "--open-keys"]);
    let change = ["gov", "administrators", "--threshold", "1", "det-9.key.pub"];
    let refused = workspace.refusal_of(&change);
    assert_eq!((refused.0, refused.1.as_str()), (2, "det-9.key.pub contains producer keys"));
}

#[test]
fn sign_with_the_id_of_another_motion_is_refused() {
    let workspace = Workspace::new();
    workspace.propose(&["gov", "set", "rules_max=9000"], "a.gov");
    workspace.propose(&["gov", "set", "rules_max=1000"], "b.gov");
    let id = workspace.json(&["gov", "show", "a.gov"])["id"].as_str().unwrap().to_owned();
    let sign = |file| ["gov", "sign", "--offline", file, "--key", ADMIN[0], "--id", &id].map(str::to_owned);
    let before = fs::read(workspace.folder.path().join("b.gov")).unwrap();
    let other = sign("b.gov");
    assert_eq!(workspace.fails(&other.each_ref().map(String::as_str), &[]).0, 2);
    assert_eq!(fs::read(workspace.folder.path().join("b.gov")).unwrap(), before);
    workspace.json(&sign("a.gov").each_ref().map(String::as_str));
}
