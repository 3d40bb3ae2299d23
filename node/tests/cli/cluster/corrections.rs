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
        Event {
            entity_kind: kind.into(),
            severity_id: 5,
            ..finding(subject, 0)
        }
    });
    fs::write(
        dev.path("bundle.bin"),
        producer.sign_bundle(events).unwrap(),
    )
    .unwrap();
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
    administer(
        &dev,
        "auth register probe --role producer --tenant acme --signs --group sshd,anomalies",
    );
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
    assert_snapshot!(transcript, @"
    --- stderr
    error: percent.yaml: subject.score is in basis points, so 80 looks like a mistake
      do  write 8000 for 80 %
    --- exit code 2
    --- stderr
    error: percent.yaml: subject.score is in basis points, so 80000 looks like a mistake
      do  write 8000 for 80 %
    --- exit code 2
    ");
}

/// Each family gets one rule. The budget holds back 55 addresses and 15 networks. A second network
/// in the first /48 crowds it.
fn approval_of_a_policy_covers_two_bundles_and_never_the_48(dev: &Dev) {
    let addresses = (1..=56).map(|host| format!("203.0.113.{host}"));
    let networks = [7]
        .into_iter()
        .chain(101..=115)
        .map(|site| format!("2001:db8:{site}:1::/64"))
        .chain(["2001:db8:7:2::/64".into()]);
    accuse(
        dev,
        &mut dev.producer("producers/edge-2.key"),
        &addresses.chain(networks).collect::<Vec<_>>(),
    );

    let shown = dev.cli("rule approve --policy flood --dry-run").json();
    assert!(
        shown["result"]
            .as_str()
            .unwrap()
            .contains("holds back 70 rules"),
        "{shown}"
    );
    assert_eq!(
        column(&shown, "pending_rules", "held"),
        ["beyond max_blocks"; 70]
    );
    until_all(dev, &[("rules_held_back", 71.0)], f64::eq);
    assert_eq!(
        dev.cli("rule list").ok().stdout.lines().next(),
        Some("2 active rules")
    );
    dev.cli("rule approve --policy flod").exits(5);
    assert_snapshot!(dev.cli("rule approve 2001:db8:7::/48 --dry-run").run().masked_with(VOLATILE), @"
    would approve: deny cidr 2001:db8:7::/48, for tenant acme, priority 100, lasting [DURATION]
      addresses  [ID]
      proposed by  policy acme/flood
      reason  policy acme/flood revision 1, clause all: 1 event, offence 1
      pending because  too many in one /48
      open until  [TIME]
      id  [ID]
      next  cybermesh rule approve --id [ID] --scope 'acme' 2001:db8:7::/48
    ");

    // The order of the table follows the random ids.
    let approved = dev
        .cli("rule approve --policy flood")
        .ok()
        .masked_with(VOLATILE);
    let (summary, table) = approved.split_once("\n\n").unwrap();
    assert_snapshot!(summary, @"
    approved 70 of 70 rules of the policy flood
      left pending  1 rule with other reasons; see `cybermesh rule list --pending`
    ");
    assert_eq!(table.matches("beyond max_blocks").count(), 70, "{table}");
    assert_eq!(
        dev.cli("rule list").ok().stdout.lines().next(),
        Some("72 active rules")
    );

    dev.cli("rule approve --policy acme/flood").ok();
    let left = dev.cli("rule list --pending").json();
    assert_eq!(
        column(&left, "pending_rules", "held"),
        ["too many in one /48"]
    );
    until_all(dev, &[("rules_held_back", 1.0)], f64::eq);
    assert_eq!(left["pending_rules"][0]["rule"]["value"], "2001:db8:7::/48");
}

fn lift_of_a_false_positive_refutes_and_allows(dev: &Dev, detector: &mut Producer) {
    for (blocked, address) in [
        ("198.51.100.1", "198.51.100.1"),
        ("2001:db8:8:1::/64", "2001:db8:8:1::9"),
    ] {
        accuse(dev, detector, &[blocked]);
        until_blocked(dev, address, true);

        let lifted = dev
            .cli(format!("rule lift {address} --false-positive --allow 24h"))
            .json();
        assert_eq!(
            column(&lifted, "steps", "result"),
            ["done", "done", "none was left"]
        );

        let after = until_blocked(dev, address, false);
        assert_eq!(
            [&after["rule"]["action"], &after["rule"]["value"]],
            ["allow", blocked]
        );
        assert_eq!(after["other_rules"], json!([]));
        assert_eq!(lifetime_ms(&after["rule"]), 86_400_000);
    }
    assert_snapshot!(dev.cli("rule lift 198.51.100.99 --false-positive --allow 24h").run().masked_with(VOLATILE), @"
    --- stderr
    error: 198.51.100.99 has no rule for tenant acme that a lift ends
      do  `cybermesh rule explain` shows the rules that cover it; name a rule's prefix instead, or its scope with --scope
    --- exit code 5
    ");
}

/// The detector begins with two refuted rules.
fn tenth_refuted_rule_casts_doubt_on_the_key(dev: &Dev, detector: &mut Producer) {
    let addresses: Vec<_> = (3..=10).map(|host| format!("198.51.100.{host}")).collect();
    accuse(dev, detector, &addresses);
    let conduct = format!("proof show conduct {}", detector.keys.key_list().kid());
    until_all(dev, &[("policy_doubted_keys", 0.0)], f64::eq);

    for (refuted, address) in (2..).zip(&addresses) {
        let numbers = &dev.cli(&conduct).json()["numbers"];
        assert_eq!(
            [&numbers["refuted_rules"], &numbers["conduct_bp"]],
            [refuted, 10_000]
        );
        let rule = &until_blocked(dev, address, true)["rule"];
        let judge = dev.cli(format!(
            "event judge {} refute",
            rule["rests_on"][0].as_str().unwrap()
        ));
        assert_eq!(judge.json()["outcome"], "event.applied");
        if refuted == 2 {
            let again = judge.json();
            assert!(
                again["next"].as_str().unwrap().contains("--false-positive"),
                "{again}"
            );
        }
    }
    until_all(dev, &[("policy_doubted_keys", 1.0)], f64::eq);
    assert_snapshot!(listed_producer(dev, "detector"), @"detector  acme  doubted  [AGE] ago  10  [RATE]  0  8  2  0 %  –");

    accuse(dev, detector, &["198.51.100.11"]);
    assert_snapshot!(explanation(dev, "198.51.100.11"), @"
    ip 198.51.100.11 is not blocked
      because  its rule is pending (propose_if holds); see `cybermesh rule approve`
      score  [SCORE]
      producers  0
      score of  tenant acme
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      policy  clause  counted  within  last rule ended
      */anomalies  critical  0 of 1  –

      id  pending rule  because  proposed by
      [ID]  deny ip 198.51.100.11, for tenant acme, priority 100, lasting [DURATION]  propose_if holds  policy */anomalies
    ");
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
    assert_eq!(
        [&after["scores"][0]["findings"], &after["pending_rules"]],
        [&json!([]); 2]
    );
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
    assert_eq!(
        (&score["findings"], &score["score_bp"]),
        (&json!([]), &json!(0))
    );
    assert_snapshot!(explanation(dev, "198.51.100.20"), @"
    ip 198.51.100.20 is not blocked
      because  no operator and no policy blocks the subject now; a rule or pending rule was lifted at [TIME]
      score  [SCORE]
      producers  0
      score of  tenant acme
      counts from  [TIME]; a lift has made earlier events void
      last rule  deny ip 198.51.100.20, for tenant acme; lifted by the administrators at [TIME]: a key behind it was revoked as stolen (reported by [NODE], and not verified)
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      policy  clause  counted  within  last rule ended
      */anomalies  critical  0 of 1  [TIME]
    ");
    assert_snapshot!(dev.cli("key revoke probe --reason lost").run().masked_with(VOLATILE), @"
    --- stderr
    error: probe is neither a key's id nor a public key file
      do  give 16 digits from `cybermesh key list`; --offline needs all 64, as in `-o csv`
    --- exit code 2
    ");
    until_blocked(dev, "203.0.113.1", true);
    let key = dev.cli(format!("proof show key {kid}")).ok();
    assert_snapshot!(key.masked_with(&[(r"(?m)^  \d+  ", "  [N]  ")]), @"
    key [ID]
      role  producer
      tenant  acme
      owner  probe
      ended  at height [N]
      stolen  yes
      proven  height [N], [TIME] ([AGE] ago)

      from height  may sign  standing  signatures  all tenants  groups
      [N]  *  100 %  all keys  false  anomalies, sshd
    ");
}

fn gateway_warns_only_of_the_preset_whose_group_its_key_lacks(dev: &Dev) {
    for log in ["auth.log", "eve.json"] {
        fs::write(dev.path(log), "").unwrap();
    }
    let sources = "--sshd auth.log --suricata eve.json --home-network 192.168.0.0/16";
    let mut gateway = dev
        .cli(format!("gateway {sources} --key producers/edge-1.key"))
        .spawn();

    // The gateway checks the presets in the order of the alphabet, so a warning about sshd would
    // come first.
    let warning = gateway.until_record(&json!({ "event": "gateway_no_policy" }));
    assert_eq!(
        [&warning["preset"], &warning["key"]],
        ["suricata", "edge-1"]
    );
    let remedy = warning["remedy"].as_str().unwrap();
    assert!(
        remedy.contains("--type '*' --standing-bp 10000 --group sshd --group suricata")
            && !remedy.contains("policy add"),
        "{remedy}"
    );
}
