//! Runs the commands that a new user tries after the demo, all on one cluster.

use std::process::Command;

use cybermesh_harness::{Dev, Output, Request, TIMEOUT, Wait};
use insta::assert_snapshot;
use serde_json::json;

use super::column;
use super::{VOLATILE, explanation, lifetime_ms, status_of};

const SUBJECT: &str = "203.0.113.7";

/// Returns the output of a command that every node refuses. The command must fail before its timeout.
fn refusal(dev: &Dev, line: &str) -> Output {
    let wait = Wait::begin();
    let output = dev.cli(format!("{line} --within {}", TIMEOUT.as_secs())).run();
    wait.pause(format_args!("the command kept trying: {output:?}"));
    output
}

/// Signs and sends a critical finding about [`SUBJECT`], and returns its id.
pub(super) fn report(dev: &Dev, producer: &str, tenant: &str) -> String {
    let event = json!({
        "type": "Anomaly.Detected.v1", "network": "cybermesh", "tenant": tenant, "seq": 1, "entity_kind": "ip",
        "entity_value": SUBJECT, "severity_id": 5, "confidence_bp": 9000, "payload_text": "port scan",
    });
    std::fs::write(dev.path("event.json"), event.to_string()).unwrap();
    let sign = format!("event sign event.json --key producers/{producer}.key --out event.bin --force");
    let signed = dev.cli(sign).json();

    let sent = dev.cli("event send event.bin").json();
    assert_eq!(sent["outcome"], "event.applied");
    assert_eq!(sent["event_id"], signed["id"]);
    sent["event_id"].as_str().unwrap().to_owned()
}

#[test]
fn operator_creates_rules_and_reviews_findings_after_demo() {
    let dev = Dev::start_with("--demo");
    // The demo shows connections where this machine allows a network namespace, and otherwise the agent's list.
    let setup =
        "PATH=$PATH:/usr/sbin:/sbin; unshare -Urn sh -ec 'ip link set lo up; nft add table inet test'";
    let has_namespaces = Command::new("sh").args(["-c", setup]).output().unwrap().status.success();
    let blocks = if has_namespaces {
        ["203.0.113.66 → 192.168.0.5:80  no connection", "203.0.113.99 → 192.168.0.5:80  no connection"]
    } else {
        ["cat denied.txt\n    203.0.113.66\n", "203.0.113.66\n    203.0.113.99\n"]
    };
    let story =
        ["suricata on fw-1, key sensor", "policy */suricata", "acme/dev (enforcing)", "takes part again"];
    let printed = dev.process.log();
    for part in blocks.into_iter().chain(story) {
        assert!(printed.contains(part), "{part}: {printed}");
    }
    let verify =
        dev.cli("proof verify event.cmr").env("CYBERMESH_GENESIS", dev.endpoints.genesis.0.to_string());
    let verified = verify.json();
    assert!(verified["result"].as_str().unwrap().contains("verified"), "{verified}");

    super::questions::demo_has_an_answer_to_each_question(&dev);
    suggested_commands_have_an_answer(&dev);
    rules_are_created_and_lifted(&dev);
    priority_and_scope_decide_between_rules(&dev);
    mistakes_are_explained(&dev);
    concurrent_commands_all_take_effect(&dev);
    let findings = findings_of_two_producers_of_one_tenant_make_a_rule(&dev);
    false_positive_ends_the_rule_and_leaves_the_score(&dev, findings);
}

fn suggested_commands_have_an_answer(dev: &Dev) {
    let printed = dev.process.log();
    let suggested = printed.lines().filter_map(|line| line.strip_prefix("  cybermesh rule "));
    let headline = |line: &str| {
        let output = dev.cli(format!("rule {}", line.split("  ").next().unwrap())).ok();
        output.stdout.lines().next().unwrap().to_owned()
    };
    let expected = [
        "ip 203.0.113.66 is blocked",
        "rule created: deny ip 198.51.100.7, for tenant acme, expires in 60 min",
        "rule lifted: deny ip 198.51.100.7, for tenant acme",
    ];
    let mut results: Vec<_> = suggested.map(headline).collect();
    // The demo has stopped its agent, which is now either pending or silent.
    let coverage = results.remove(2);
    assert!(coverage.contains("is blocked by 0 of 1 bound agent"), "{coverage}");
    assert_eq!(results, expected);
    assert_eq!(status_of(dev, "198.51.100.7"), "ip 198.51.100.7 is not blocked");
}

fn rules_are_created_and_lifted(dev: &Dev) {
    assert_snapshot!(dev.cli("rule deny --quarantine eve --kind user --scope * --ttl 2d --reason theft").run().masked_with(VOLATILE), @"created");
    let eve = "eve --kind user --scope globex";
    assert_snapshot!(explanation(dev, eve), @"in quarantine|theft");
    assert_eq!(lifetime_ms(&dev.cli(format!("rule explain {eve}")).json()["rule"]), 2 * 86_400_000);
    assert_snapshot!(dev.cli("rule lift eve --kind user --scope * --reason done").run().masked_with(VOLATILE), @"lifted: quarantine");
}

/// The demo has already created an automatic rule for its attacker.
fn priority_and_scope_decide_between_rules(dev: &Dev) {
    assert_snapshot!(dev.cli("rule lift 203.0.113.66 --scope acme/edge --reason ours").run().masked_with(VOLATILE), @"has no rule");
    assert_snapshot!(dev.cli("rule allow 203.0.113.66 --reason ours").run().masked_with(VOLATILE), @"created|NOT overridden by");
    assert_snapshot!(dev.cli("rule deny 203.0.113.66 --priority 499 --reason weaker").run().masked_with(VOLATILE), @"allow ip");
    assert_eq!(status_of(dev, "203.0.113.66 --scope globex"), "ip 203.0.113.66 is not blocked");
    assert_snapshot!(dev.cli("rule deny 203.0.113.66 --scope globex --priority 1 --reason theirs").run().masked_with(VOLATILE), @"created");
    assert_eq!(status_of(dev, "203.0.113.66"), "ip 203.0.113.66 is allowed, but not for globex");
    assert_eq!(status_of(dev, "203.0.113.66 --scope globex"), "ip 203.0.113.66 is blocked");
    assert_snapshot!(dev.cli("rule lift 203.0.113.66 --reason done").run().masked_with(VOLATILE), @"--action");
    assert_snapshot!(dev.cli("rule lift 203.0.113.66 --action allow --reason done").run().masked_with(VOLATILE), @"priority 499");
    assert_eq!(status_of(dev, "203.0.113.66"), "ip 203.0.113.66 is blocked");
}

fn mistakes_are_explained(dev: &Dev) {
    let mut transcript = String::new();
    for line in [
        "rule explain 203.0.113.300",
        "event send endpoints.json",
        "event show 09db243",
        "event show 09db24380a14cc9e",
        "rule deny 127.0.0.1 --reason test",
        "rule deny 192.0.2.1 --reason test --ttl 31d",
        "rule deny 192.0.2.1 --reason=",
    ] {
        transcript += &format!("$ {line}\n{}", dev.cli(line).run().masked_with(VOLATILE));
    }
    assert_snapshot!(transcript, @"not a valid address|event sign|at least 8 hex digits|exit code 5|ended with rule.protected|at most 30 days|reason");

    let detector = refusal(dev, "rule deny 192.0.2.1 --reason test --key producers/edge-1.key");
    assert_snapshot!(detector.masked_with(VOLATILE), @"authz.deny.type");
}

fn concurrent_commands_all_take_effect(dev: &Dev) {
    std::thread::scope(|scope| {
        for net in 1..=3 {
            let deny = dev.cli(format!("rule deny 10.{net}.0.0/16 --reason test --yes"));
            let created =
                format!("rule created: deny cidr 10.{net}.0.0/16, for tenant acme, expires in 60 min");
            scope.spawn(move || assert_eq!(deny.json()["result"], created));
        }
    });
}

/// Returns the ids of the two findings of acme.
fn findings_of_two_producers_of_one_tenant_make_a_rule(dev: &Dev) -> [String; 2] {
    let subject = format!("{SUBJECT} --scope acme");
    let first = report(dev, "edge-1", "acme");
    let after_one = explanation(dev, &subject);
    assert_snapshot!(after_one, @"is not blocked|producers  1");

    // The command reports a reused sequence number immediately, despite a long timeout and one unreachable
    // node.
    let mut endpoints = dev.endpoints.clone();
    endpoints.nodes.last_mut().unwrap().grpc = "127.0.0.1:1".into();
    endpoints.write(&dev.path("")).unwrap();
    dev.cli("event sign event.json --key producers/edge-1.key --out again.bin").ok();
    let again = refusal(dev, "event send again.bin");
    assert!(again.to_string().contains("event.seq_"), "{again}");

    report(dev, "mail-1", "globex");
    assert_eq!(explanation(dev, &subject), after_one);
    let second = report(dev, "edge-2", "acme");
    let confirmed = dev.cli(format!("event judge {second} confirm")).json();
    assert_eq!(confirmed["result"], format!("finding {second} is confirmed; nothing else changed"));
    assert_snapshot!(explanation(dev, &subject), @"policy */score|producers  2");
    [first, second]
}

fn false_positive_ends_the_rule_and_leaves_the_score(dev: &Dev, [first, second]: [String; 2]) {
    let judge = dev.cli(format!("event judge {first} false-positive"));
    let judged = judge.json();
    assert_eq!(judged["result"], format!("finding {first} is a false positive"));
    assert!(judged["now"].as_str().unwrap().contains("is not blocked"), "{judged}");
    assert_eq!(judge.json()["result"], format!("finding {first} is a false positive; nothing else changed"));
    assert_snapshot!(dev.cli(format!("event show {first}")).ok().masked_with(VOLATILE), @"weighs  nothing");

    let explained = dev.cli(format!("rule explain {SUBJECT} --scope acme")).ok();
    assert_snapshot!(explained.masked_with(VOLATILE), @"a verdict has refuted its event");
    let state = Request::get(format!("/v1/state/ip/{SUBJECT}?tenant=acme")).send(dev.http(0)).json();
    assert_eq!(column(&state["score"], "findings", "event"), [second]);

    // The score decays, so the row agrees with the explanation only at the same height.
    let height = field(&explained, "proven").split([' ', ',']).nth(1).unwrap();
    let show = format!("proof show ip {SUBJECT} --at-height {height}");
    let row = dev.cli(format!("{show} --tenant acme")).ok();
    assert!(field(&row, "score").contains(field(&explained, "score")), "{row}{explained}");
    assert_eq!(field(&dev.cli(show).ok(), "searched tenants"), "acme, globex");
}

/// Returns the value of a field that differs from run to run.
fn field<'a>(output: &'a Output, name: &str) -> &'a str {
    let value = output.stdout.lines().find_map(|line| line.strip_prefix(&format!("  {name}  ")));
    value.unwrap_or_else(|| panic!("{output:?} has no {name}")).trim()
}
