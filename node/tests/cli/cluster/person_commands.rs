//! Commands translate the names of persons, and `gateway erase` ends that.

use std::fs;

use cybermesh_harness::{Dev, TWO_KEYS};
use cybermesh_stores::persons::{PersonSettings, PersonStore};
use insta::assert_snapshot;
use serde_json::{Value, json};

const POLICY: &str = r#"# A comment about person:nobody.
policy:
  name: watch
  version: 1.0.0
  tenant: acme
  rules:
    - {name: carol, condition: 'event.labels.user == "person:Carol Jones"', action: reject, message: Not this user}
  tests:
    - name: the name is rejected
      event: {type: Login.Fail.v1, entity_kind: ip, entity_value: 203.0.113.7, labels: {user: "person:Carol Jones"}}
      expect: reject
"#;

fn pseudonym(store: &PersonStore, name: &str) -> String {
    store
        .by_name("acme", name)
        .unwrap()
        .unwrap()
        .secret
        .pseudonym()
}

fn events(dev: &Dev, filter: &str) -> Value {
    let list = dev.cli(format!("event list --tenant acme {filter}"));
    list.until_json(|answer| answer["events"][0].is_object())["events"].take()
}

#[test]
fn names_reach_the_chain_only_as_pseudonyms_until_their_erasure() {
    let dev = Dev::start_with("--bus none");
    fs::write(dev.path("watch.yaml"), POLICY).unwrap();
    dev.cli("rule deny person:alice --reason test")
        .json_exits(2);
    dev.cli(format!("policy add watch.yaml {TWO_KEYS}"))
        .json_exits(2);
    let without_store = dev
        .cli("rule deny person:alice --reason test --persons persons")
        .as_json()
        .run();
    assert_eq!(
        without_store.json()["code"],
        "person.store",
        "{without_store}"
    );
    let store = PersonStore::open(&PersonSettings::default(), &dev.path("")).unwrap();

    // Three processes meet a new name at once.
    let answers = std::thread::scope(|scope| {
        let dev = &dev;
        [
            "deny person:Alice",
            "deny --quarantine person:alice",
            "allow person:ALICE --priority 1",
        ]
        .map(|rule| {
            scope.spawn(move || {
                dev.cli(format!("rule {rule} --reason test --persons persons"))
                    .json()
            })
        })
        .map(|thread| thread.join().unwrap())
    });
    let alice = pseudonym(&store, "alice");
    assert!(
        answers
            .iter()
            .all(|answer| answer.to_string().contains(&alice)),
        "{answers:?}"
    );
    assert!(answers[0]["unenforced"].is_string(), "{answers:?}");
    operators_act_on_names(&dev, &alice);
    policy_and_events_have_only_pseudonyms(&dev, &store, &alice);
    erasure_is_recorded_at_the_second_attempt(&dev, &store, &alice);
}

fn operators_act_on_names(dev: &Dev, alice: &str) {
    let volatile = [(alice, "[ALICE]")];
    let denied = dev
        .cli("rule deny mallory --kind user --reason test --persons persons")
        .ok();
    assert_snapshot!(denied.masked_with(&volatile), @"
    rule created: deny user mallory, for tenant acme, expires in 60 min
      outcome  event.applied
      meaning  The event was decided and applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      event id  [ID]
    ");
    let lifted = dev
        .cli("rule lift person:alice --action allow --reason test --persons persons")
        .ok();
    assert_snapshot!(lifted.masked_with(&volatile), @"
    rule lifted: allow user p-[ID], for tenant acme
      outcome  event.applied
      meaning  The event was decided and applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      event id  [ID]
      still active  deny user p-[ID], for tenant acme, priority 500
    ");
    let explain = dev.cli("rule explain person:alice --scope acme --persons persons");
    explain.until_json(|answer| answer["blocked"] == true);
    dev.cli("rule explain person:alice --persons persons")
        .json_exits(2);
    dev.cli("rule history person:bob --tenant acme --persons persons")
        .json_exits(5);
    assert_eq!(
        events(dev, "--subject person:alice --persons persons")[0]["event"]["entity_value"],
        "alice"
    );
}

fn policy_and_events_have_only_pseudonyms(dev: &Dev, store: &PersonStore, alice: &str) {
    fs::write(dev.path("store.toml"), "[persons]\nstore = 'persons'").unwrap();
    dev.govern("policy add watch.yaml --persons store.toml");
    let carol = pseudonym(store, "carol jones");
    let shown = dev
        .cli("policy show acme/watch")
        .until_json(|policy| policy.to_string().contains(&carol));
    assert!(
        !shown.to_string().contains("Jones") && store.by_name("acme", "nobody.").unwrap().is_none()
    );

    let login = json!({
        "type": "Anomaly.Detected.v1", "network": "cybermesh", "tenant": "acme", "seq": 1, "confidence": 0, "entity_kind": "ip",
        "entity_value": "203.0.113.7", "labels": { "user": alice },
    });
    fs::write(dev.path("login.json"), login.to_string()).unwrap();
    dev.cli("event sign login.json --key producers/sensor.key --out login.bin")
        .ok();
    assert_eq!(
        dev.cli("event send login.bin").json()["outcome"],
        "event.applied"
    );
    assert_eq!(
        events(dev, "--label user=person:alice --persons persons")[0]["event"]["labels"]["user"],
        "alice"
    );
    assert!(!events(dev, "").to_string().to_lowercase().contains("alice"));
}

fn erasure_is_recorded_at_the_second_attempt(dev: &Dev, store: &PersonStore, alice: &str) {
    let failed = "gateway erase alice --tenant acme --persons persons --key absent.key";
    assert_snapshot!(dev.cli(failed).run(), @"
    --- stderr
    error: 1 erasure still to be recorded: no operator key at absent.key
      do       pass a registered key with --key; `cybermesh dev` and `cybermesh cluster init --operator` create one; then run `cybermesh gateway erase --tenant acme` without a name
    --- exit code 5
    ");
    assert!(store.by_name("acme", "alice").unwrap().is_none());
    let erased = dev.cli("gateway erase --persons persons").json();
    assert_eq!(erased["result"], "1 person erased");
    assert_eq!(
        (
            &erased["erasures"][0]["pseudonym"],
            erased["rules"].as_array().unwrap().len()
        ),
        (&json!(alice), 2)
    );
    assert_eq!(
        events(dev, "--type Person.Erase.v1 --persons persons")[0]["event"]["entity_value"],
        alice
    );
    dev.cli("gateway erase alice --persons persons")
        .json_exits(5);
}
