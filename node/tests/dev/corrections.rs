//! Operators answer a flood, false positives, a stolen key and a missing group, all on one cluster.

use std::fs;

use cybermesh_keys::Signer as _;
use cybermesh_local::produce::Producer;
use cybermesh_proto::message::pb::event::v1::Event;
use serde_json::{Value, json};

use super::agents::column;
use super::gateway_policies::Gateway;
use super::security_metrics::until_all;
use super::{Dev, finding};

const FLOOD: &str = r#"policy:
  name: flood
  version: 1.0.0
  tenant: acme
  max_blocks: 1
  rules:
    - {name: all, condition: '"zeek" in producer.groups', action: block, for: 1h}
"#;

impl Dev {
    /// Sends one bundle with a critical anomaly about each subject.
    fn accuse(&self, producer: &mut Producer, subjects: &[impl AsRef<str>]) {
        let events = subjects.iter().map(AsRef::as_ref).map(|subject| {
            let kind = if subject.contains('/') { "cidr" } else { "ip" };
            Event { entity_kind: kind.into(), severity_id: 5, ..finding(subject, 0) }
        });
        fs::write(self.path("bundle.bin"), producer.sign_bundle(events).unwrap()).unwrap();
        self.exits(0, "event send bundle.bin --node node-1");
    }

    /// Waits until a subject is blocked in acme, or no longer, and returns the explanation.
    fn until_blocked(&self, subject: &str, is_blocked: bool) -> Value {
        self.until_line(&format!("rule explain {subject} --scope acme"), |answer| {
            answer["blocked"] == is_blocked
        })
    }
}

#[test]
fn operators_approve_a_flood_and_take_back_the_rules_of_wrong_and_stolen_keys() {
    let dev = Dev::start_with(&["--bus", "none"]);
    fs::write(dev.path("flood.yaml"), FLOOD).unwrap();
    dev.administer("auth register probe --role producer --tenant acme --signs --group sshd,anomalies");
    dev.administer("policy add flood.yaml");
    for number in [80, 80_000] {
        fs::write(
            dev.path("percent.yaml"),
            FLOOD.replace("groups'", &format!("groups && subject.score >= {number}'")),
        )
        .unwrap();
        dev.expect("policy validate percent.yaml", "error", "basis points");
    }
    let mut detector = dev.producer("producers/detector.key");

    approval_of_a_policy_covers_two_bundles_and_never_the_48(&dev);
    lift_of_a_false_positive_refutes_and_allows(&dev, &mut detector);
    tenth_refuted_rule_casts_doubt_on_the_key(&dev, &mut detector);
    lift_of_a_false_positive_frees_an_address_and_its_64_and_empties_the_score(&dev, &mut detector);
    stolen_key_loses_its_rule_and_its_entry(&dev);
    gateway_warns_only_of_the_preset_whose_group_its_key_lacks(&dev);
}

/// Each family gets one rule. The budget holds back 55 addresses and 15 networks, and the 17th network crowds the /48.
fn approval_of_a_policy_covers_two_bundles_and_never_the_48(dev: &Dev) {
    let addresses = (1..=56).map(|host| format!("203.0.113.{host}"));
    let networks = (1..=17).map(|network| format!("2001:db8:7:{network}::/64"));
    dev.accuse(&mut dev.producer("producers/edge-2.key"), &Vec::from_iter(addresses.chain(networks)));

    let shown = dev.expect("rule approve --policy flood --dry-run", "result", "holds back 70 rules");
    assert_eq!(column(&shown, "pending_rules", "held"), ["beyond max_blocks"; 70]);
    assert_eq!(dev.read("rule list")["result"], "2 active rules");
    dev.exits(5, "rule approve --policy flod");
    dev.expect("rule approve 2001:db8:7::/48 --dry-run", "result", "would approve");

    let approved = dev.expect("rule approve --policy flood", "result", "approved 70 of 70 rules");
    assert!(approved["left_pending"].to_string().contains("1 rule with other reasons"), "{approved}");
    assert_eq!(dev.read("rule list")["result"], "72 active rules");

    dev.exits(0, "rule approve --policy acme/flood");
    let left = dev.line("rule list --pending");
    assert_eq!(column(&left, "pending_rules", "held"), ["too many in one /48"]);
    assert_eq!(left["pending_rules"][0]["rule"]["value"], "2001:db8:7::/48");
}

fn lift_of_a_false_positive_refutes_and_allows(dev: &Dev, detector: &mut Producer) {
    for (blocked, address) in [("198.51.100.1", "198.51.100.1"), ("2001:db8:8:1::/64", "2001:db8:8:1::9")] {
        dev.accuse(detector, &[blocked]);
        dev.until_blocked(address, true);

        let lifted = dev.exits(0, &format!("rule lift {address} --false-positive --allow 24h"));
        assert_eq!(column(&lifted, "steps", "result"), ["done", "done", "none was left"]);

        let after = dev.until_blocked(address, false);
        assert_eq!([&after["rule"]["action"], &after["rule"]["value"]], ["allow", blocked]);
        assert_eq!(after["other_rules"], json!([]));
        let [made_ms, expires_ms] = ["made_at", "expires_at"].map(|name| {
            cybermesh_service::time::ms_from_rfc3339(after["rule"][name].as_str().unwrap()).unwrap()
        });
        assert_eq!(expires_ms - made_ms, 86_400_000);
    }
    dev.expect("rule lift 198.51.100.99 --false-positive --allow 24h", "error", "has no rule");
}

/// The detector begins with two refuted rules.
fn tenth_refuted_rule_casts_doubt_on_the_key(dev: &Dev, detector: &mut Producer) {
    let addresses = Vec::from_iter((3..=10).map(|host| format!("198.51.100.{host}")));
    dev.accuse(detector, &addresses);
    let conduct = format!("proof show conduct {}", detector.keys.key_list().kid());
    until_all(dev, &[("policy_doubted_keys", 0.0)], f64::eq);

    for (refuted, address) in (2..).zip(&addresses) {
        let numbers = &dev.line(&conduct)["numbers"];
        assert_eq!([&numbers["refuted_rules"], &numbers["conduct_bp"]], [refuted, 10_000]);
        let rule = &dev.until_blocked(address, true)["rule"];
        let judge = format!("event judge {} refute", rule["rests_on"][0].as_str().unwrap());
        dev.expect(&judge, "outcome", "event.applied");
        if refuted == 2 {
            dev.expect(&judge, "next", "--false-positive");
        }
    }
    until_all(dev, &[("policy_doubted_keys", 1.0)], f64::eq);
    let producers = dev.read("gateway list");
    let listed = producers["rows"].as_array().unwrap().iter().find(|row| row["producer"] == "detector");
    assert_eq!([&listed.unwrap()["conduct"], &listed.unwrap()["state"]], ["0 %", "doubted"]);

    dev.accuse(detector, &["198.51.100.11"]);
    dev.says("rule explain 198.51.100.11", "because", "is pending (propose_if holds)");
}

fn lift_of_a_false_positive_frees_an_address_and_its_64_and_empties_the_score(
    dev: &Dev,
    detector: &mut Producer,
) {
    let subjects = ["2001:db8:9::1", "2001:db8:9::/64"];
    dev.accuse(&mut dev.producer("producers/edge-1.key"), &subjects);
    dev.accuse(detector, &subjects);
    dev.exits(0, "rule deny 2001:db8:9::/64 --reason mistake");
    dev.until_blocked(subjects[0], true);
    dev.exits(0, "rule lift 2001:db8:9::1 --false-positive");
    let after = dev.until_blocked(subjects[0], false);
    assert_eq!([&after["scores"][0]["findings"], &after["pending_rules"]], [&json!([]); 2]);
}

fn stolen_key_loses_its_rule_and_its_entry(dev: &Dev) {
    let mut probe = dev.producer("probe/producers/probe.key");
    let kid = probe.keys.key_list().kid().to_string();
    dev.accuse(&mut probe, &["198.51.100.20"]);
    let before = dev.until_blocked("198.51.100.20", true);
    assert_eq!(before["rule"]["cause"]["keys"], json!([kid]));
    assert_eq!(column(&before["scores"][0], "findings", "producer"), [&kid]);

    dev.govern(&["key", "revoke", &kid, "--stolen"]);
    let score = &dev.until_blocked("198.51.100.20", false)["scores"][0];
    assert_eq!((&score["findings"], &score["score_bp"]), (&json!([]), &json!(0)));
    dev.says("rule explain 198.51.100.20", "last_rule", "lifted by the administrators");
    dev.expect("key revoke probe --reason lost", "error", "neither a key's id");
    dev.until_blocked("203.0.113.1", true);
    let key = dev.says(&format!("proof show key {kid}"), "stolen", "yes");
    assert_eq!(column(&key, "rows", "groups"), ["anomalies, sshd"]);
}

fn gateway_warns_only_of_the_preset_whose_group_its_key_lacks(dev: &Dev) {
    for log in ["auth.log", "eve.json"] {
        fs::write(dev.path(log), "").unwrap();
    }
    let sources = "--sshd auth.log --suricata eve.json --home-network 192.168.0.0/16";
    let mut gateway = Gateway::run(dev, &format!("gateway {sources} --key producers/edge-1.key"));

    // The gateway checks the presets in the order of the alphabet, so a warning about sshd would come first.
    let warning = gateway.logged(json!({ "event": "gateway_no_policy" }));
    assert_eq!([&warning["preset"], &warning["key"]], ["suricata", "edge-1"]);
    let remedy = warning["remedy"].as_str().unwrap();
    assert!(
        remedy.contains("--type '*' --standing-bp 10000 --group sshd --group suricata")
            && !remedy.contains("policy add"),
        "{remedy}"
    );
}
