//! Operators answer a flood, false positives, a stolen key and a missing group, all on one cluster.

use std::fs;

use cybermesh_harness::Dev;
use cybermesh_keys::Signer as _;
use cybermesh_local::produce::Producer;
use cybermesh_proto::message::pb::event::v1::Event;
use insta::assert_snapshot;
use serde_json::{Value, json};

use super::column;
use super::pending_rules::administer;
use super::security_metrics::until_all;
use super::{VOLATILE, explanation, finding, lifetime_ms, listed_producer};

const FLOOD: &str = r#"policy:
  name: flood
  version: 1.0.0
  tenant: acme
  max_blocks: 1
  rules:
    - {name: all, condition: '"zeek" in producer.groups', action: block, for: 1h}
"#;

/// Sends one bundle with a critical anomaly about each subject.
fn accuse(dev: &Dev, producer: &mut Producer, subjects: &[impl AsRef<str>]) {
    let events = subjects.iter().map(AsRef::as_ref).map(|subject| {
        let kind = if subject.contains('/') { "cidr" } else { "ip" };
        Event { entity_kind: kind.into(), severity_id: 5, ..finding(subject, 0) }
    });
    fs::write(dev.path("bundle.bin"), producer.sign_bundle(events).unwrap()).unwrap();
    dev.cli("event send bundle.bin --node node-1").ok();
}

/// Waits until a subject is blocked in acme, or no longer, and returns the explanation.
fn until_blocked(dev: &Dev, subject: &str, is_blocked: bool) -> Value {
    dev.cli(format!("rule explain {subject} --scope acme"))
        .until_json(|answer| answer["blocked"] == is_blocked)
}

#[test]
fn operators_approve_a_flood_and_take_back_the_rules_of_wrong_and_stolen_keys() {
    let dev = Dev::start_with("--bus none");
    fs::write(dev.path("flood.yaml"), FLOOD).unwrap();
    administer(&dev, "auth register probe --role producer --tenant acme --signs --group sshd,anomalies");
    administer(&dev, "policy add flood.yaml");
    score_in_percent_is_refused(&dev);
    let mut detector = dev.producer("producers/detector.key");

    approval_of_a_policy_covers_two_bundles_and_never_the_48(&dev);
    lift_of_a_false_positive_refutes_and_allows(&dev, &mut detector);
    tenth_refuted_rule_casts_doubt_on_the_key(&dev, &mut detector);
    lift_of_a_false_positive_frees_an_address_and_its_64_and_empties_the_score(&dev, &mut detector);
    stolen_key_loses_its_rule_and_its_entry(&dev);
    gateway_warns_only_of_the_preset_whose_group_its_key_lacks(&dev);
}

fn score_in_percent_is_refused(dev: &Dev) {
    let mut transcript = String::new();
    for number in [80, 80_000] {
        let policy = FLOOD.replace("groups'", &format!("groups && subject.score >= {number}'"));
        fs::write(dev.path("percent.yaml"), policy).unwrap();
        transcript += &dev.cli("policy validate percent.yaml").run().masked();
    }
    assert_snapshot!(transcript, @"basis points|basis points");
}

/// Each family gets one rule. The budget holds back 55 addresses and 15 networks, and the 17th network crowds the /48.
fn approval_of_a_policy_covers_two_bundles_and_never_the_48(dev: &Dev) {
    let addresses = (1..=56).map(|host| format!("203.0.113.{host}"));
    let networks = (1..=17).map(|network| format!("2001:db8:7:{network}::/64"));
    accuse(dev, &mut dev.producer("producers/edge-2.key"), &Vec::from_iter(addresses.chain(networks)));

    let shown = dev.cli("rule approve --policy flood --dry-run").json();
    assert!(shown["result"].as_str().unwrap().contains("holds back 70 rules"), "{shown}");
    assert_eq!(column(&shown, "pending_rules", "held"), ["beyond max_blocks"; 70]);
    assert_eq!(dev.cli("rule list").ok().stdout.lines().next(), Some("2 active rules"));
    dev.cli("rule approve --policy flod").exits(5);
    assert_snapshot!(dev.cli("rule approve 2001:db8:7::/48 --dry-run").run().masked_with(VOLATILE), @"would approve");

    assert_snapshot!(dev.cli("rule approve --policy flood").run().masked_with(VOLATILE), @"approved 70 of 70 rules|1 rule with other reasons");
    assert_eq!(dev.cli("rule list").ok().stdout.lines().next(), Some("72 active rules"));

    dev.cli("rule approve --policy acme/flood").ok();
    let left = dev.cli("rule list --pending").json();
    assert_eq!(column(&left, "pending_rules", "held"), ["too many in one /48"]);
    assert_eq!(left["pending_rules"][0]["rule"]["value"], "2001:db8:7::/48");
}

fn lift_of_a_false_positive_refutes_and_allows(dev: &Dev, detector: &mut Producer) {
    for (blocked, address) in [("198.51.100.1", "198.51.100.1"), ("2001:db8:8:1::/64", "2001:db8:8:1::9")] {
        accuse(dev, detector, &[blocked]);
        until_blocked(dev, address, true);

        let lifted = dev.cli(format!("rule lift {address} --false-positive --allow 24h")).json();
        assert_eq!(column(&lifted, "steps", "result"), ["done", "done", "none was left"]);

        let after = until_blocked(dev, address, false);
        assert_eq!([&after["rule"]["action"], &after["rule"]["value"]], ["allow", blocked]);
        assert_eq!(after["other_rules"], json!([]));
        assert_eq!(lifetime_ms(&after["rule"]), 86_400_000);
    }
    assert_snapshot!(dev.cli("rule lift 198.51.100.99 --false-positive --allow 24h").run().masked_with(VOLATILE), @"has no rule");
}

/// The detector begins with two refuted rules.
fn tenth_refuted_rule_casts_doubt_on_the_key(dev: &Dev, detector: &mut Producer) {
    let addresses = Vec::from_iter((3..=10).map(|host| format!("198.51.100.{host}")));
    accuse(dev, detector, &addresses);
    let conduct = format!("proof show conduct {}", detector.keys.key_list().kid());
    until_all(dev, &[("policy_doubted_keys", 0.0)], f64::eq);

    for (refuted, address) in (2..).zip(&addresses) {
        let numbers = &dev.cli(&conduct).json()["numbers"];
        assert_eq!([&numbers["refuted_rules"], &numbers["conduct_bp"]], [refuted, 10_000]);
        let rule = &until_blocked(dev, address, true)["rule"];
        let judge = dev.cli(format!("event judge {} refute", rule["rests_on"][0].as_str().unwrap()));
        assert_eq!(judge.json()["outcome"], "event.applied");
        if refuted == 2 {
            let again = judge.json();
            assert!(again["next"].as_str().unwrap().contains("--false-positive"), "{again}");
        }
    }
    until_all(dev, &[("policy_doubted_keys", 1.0)], f64::eq);
    assert_snapshot!(listed_producer(dev, "detector"), @"doubted|0 %");

    accuse(dev, detector, &["198.51.100.11"]);
    assert_snapshot!(explanation(dev, "198.51.100.11"), @"is pending (propose_if holds)");
}

fn lift_of_a_false_positive_frees_an_address_and_its_64_and_empties_the_score(
    dev: &Dev,
    detector: &mut Producer,
) {
    let subjects = ["2001:db8:9::1", "2001:db8:9::/64"];
    accuse(dev, &mut dev.producer("producers/edge-1.key"), &subjects);
    accuse(dev, detector, &subjects);
    dev.cli("rule deny 2001:db8:9::/64 --reason mistake").ok();
    until_blocked(dev, subjects[0], true);
    dev.cli("rule lift 2001:db8:9::1 --false-positive").ok();
    let after = until_blocked(dev, subjects[0], false);
    assert_eq!([&after["scores"][0]["findings"], &after["pending_rules"]], [&json!([]); 2]);
}

fn stolen_key_loses_its_rule_and_its_entry(dev: &Dev) {
    let mut probe = dev.producer("probe/producers/probe.key");
    let kid = probe.keys.key_list().kid().to_string();
    accuse(dev, &mut probe, &["198.51.100.20"]);
    let before = until_blocked(dev, "198.51.100.20", true);
    assert_eq!(before["rule"]["cause"]["keys"], json!([kid]));
    assert_eq!(column(&before["scores"][0], "findings", "producer"), [&kid]);

    dev.govern(format!("key revoke {kid} --stolen"));
    let score = &until_blocked(dev, "198.51.100.20", false)["scores"][0];
    assert_eq!((&score["findings"], &score["score_bp"]), (&json!([]), &json!(0)));
    assert_snapshot!(explanation(dev, "198.51.100.20"), @"lifted by the administrators");
    assert_snapshot!(dev.cli("key revoke probe --reason lost").run().masked_with(VOLATILE), @"neither a key's id");
    until_blocked(dev, "203.0.113.1", true);
    assert_snapshot!(dev.cli(format!("proof show key {kid}")).run().masked_with(VOLATILE), @"stolen  yes|anomalies, sshd");
}

fn gateway_warns_only_of_the_preset_whose_group_its_key_lacks(dev: &Dev) {
    for log in ["auth.log", "eve.json"] {
        fs::write(dev.path(log), "").unwrap();
    }
    let sources = "--sshd auth.log --suricata eve.json --home-network 192.168.0.0/16";
    let mut gateway = dev.cli(format!("gateway {sources} --key producers/edge-1.key")).spawn();

    // The gateway checks the presets in the order of the alphabet, so a warning about sshd would come first.
    let warning = gateway.until_record(&json!({ "event": "gateway_no_policy" }));
    assert_eq!([&warning["preset"], &warning["key"]], ["suricata", "edge-1"]);
    let remedy = warning["remedy"].as_str().unwrap();
    assert!(
        remedy.contains("--type '*' --standing-bp 10000 --group sshd --group suricata")
            && !remedy.contains("policy add"),
        "{remedy}"
    );
}
