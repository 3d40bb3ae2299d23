//! Commands translate the names of persons, and `gateway erase` ends that.

use std::fs;

use cybermesh_service::persons::{PersonSettings, PersonStore};
use serde_json::{Value, json};

use super::Dev;

const POLICY: &str = r#"# A comment about person:nobody.
policy:
  name: watch
  version: 1.0.0
  tenant: acme
  rules:
    - {name: carol, condition: 'event.labels.user == "person:Carol Jones"', action: deny, message: Not this user}
  tests:
    - name: the name is denied
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {user: "person:Carol Jones"}}
      expect: deny
"#;
const ADD: &str = "policy add watch.yaml --key administrators/admin-1.key --key administrators/admin-2.key";

fn exit(dev: &Dev, line: &str) -> Option<i32> {
    dev.ask_with_exit(&Vec::from_iter(line.split_whitespace())).0
}

fn pseudonym(store: &PersonStore, name: &str) -> String {
    store.by_name("acme", name).unwrap().unwrap().secret.pseudonym()
}

fn events(dev: &Dev, filter: &str) -> Value {
    let line = format!("event list --tenant acme {filter}");
    let is_found = |answer: &Value| answer["events"][0].is_object();
    dev.until(&Vec::from_iter(line.split_whitespace()), is_found)["events"].take()
}

#[test]
fn names_reach_the_chain_only_as_pseudonyms_until_their_erasure() {
    let dev = Dev::start();
    fs::write(dev.path("watch.yaml"), POLICY).unwrap();
    assert_eq!(exit(&dev, "rule deny person:alice --reason test"), Some(2));
    assert_eq!(exit(&dev, ADD), Some(2));
    dev.expect("rule deny person:alice --reason test --persons persons", "code", "person.store");
    let store = PersonStore::open(&PersonSettings::default(), &dev.path("")).unwrap();

    // Three processes meet a new name at once.
    let answers = std::thread::scope(|scope| {
        let dev = &dev;
        ["deny person:Alice", "deny --quarantine person:alice", "allow person:ALICE --priority 1"]
            .map(|rule| {
                scope.spawn(move || dev.line(&format!("rule {rule} --reason test --persons persons")))
            })
            .map(|thread| thread.join().unwrap())
    });
    let alice = pseudonym(&store, "alice");
    assert!(answers.iter().all(|answer| answer.to_string().contains(&alice)), "{answers:?}");
    assert!(answers[0]["unenforced"].is_string(), "{answers:?}");
    dev.expect("rule deny mallory --kind user --reason test --persons persons", "result", "mallory");
    dev.expect(
        "rule lift person:alice --action allow --reason test --persons persons",
        "result",
        "rule lifted",
    );
    dev.says("rule explain person:alice --scope acme --persons persons", "result", "is blocked");
    assert_eq!(exit(&dev, "rule explain person:alice --persons persons"), Some(2));
    assert_eq!(exit(&dev, "rule history person:bob --tenant acme --persons persons"), Some(5));
    assert_eq!(events(&dev, "--subject person:alice --persons persons")[0]["event"]["entity_value"], "alice");

    fs::write(dev.path("store.toml"), "[persons]\nstore = 'persons'").unwrap();
    dev.expect(&format!("{ADD} --persons store.toml"), "outcome", "governance.applied");
    let carol = pseudonym(&store, "carol jones");
    let shown = dev.until(&["policy", "show", "acme/watch"], |policy| policy.to_string().contains(&carol));
    assert!(!shown.to_string().contains("Jones") && store.by_name("acme", "nobody.").unwrap().is_none());

    let login = json!({
        "type": "Anomaly.Detected.v1", "network": "cybermesh", "tenant": "acme", "seq": 1, "entity_kind": "ip",
        "entity_value": "203.0.113.7", "labels": { "user": alice },
    });
    fs::write(dev.path("login.json"), login.to_string()).unwrap();
    dev.line("event sign login.json --key producers/sensor.key --out login.bin");
    dev.expect("event send login.bin", "outcome", "event.applied");
    assert_eq!(
        events(&dev, "--label user=person:alice --persons persons")[0]["event"]["labels"]["user"],
        "alice"
    );
    assert!(!events(&dev, "").to_string().to_lowercase().contains("alice"));

    let failed = "gateway erase alice --tenant acme --persons persons --key absent.key";
    dev.expect(failed, "error", "1 erasure still to be recorded");
    assert!(store.by_name("acme", "alice").unwrap().is_none());
    let erased = dev.expect("gateway erase --persons persons", "result", "1 person erased");
    assert_eq!(
        (&erased["erasures"][0]["pseudonym"], erased["rules"].as_array().unwrap().len()),
        (&json!(alice), 2)
    );
    assert_eq!(events(&dev, "--type Person.Erase.v1 --persons persons")[0]["event"]["entity_value"], alice);
    assert_eq!(exit(&dev, "gateway erase alice --persons persons"), Some(5));
}
