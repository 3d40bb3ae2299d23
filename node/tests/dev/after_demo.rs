//! Runs the commands that a new user tries after the demo, all on one cluster.

use std::process::Command;

use cybermesh_support::Wait;
use serde_json::{Value, json};

use super::{Dev, TIMEOUT};
use crate::common::{as_read, run};

const SUBJECT: &str = "203.0.113.7";

impl Dev {
    pub(super) fn line(&self, line: &str) -> Value {
        self.ask(&line.split_whitespace().collect::<Vec<_>>())
    }

    #[track_caller]
    pub(super) fn expect(&self, line: &str, field: &str, part: &str) -> Value {
        let answer = self.line(line);
        assert!(answer[field].as_str().is_some_and(|text| text.contains(part)), "{line}: {answer}");
        answer
    }

    /// Returns the text of an answer, in the form of [`as_read`].
    pub(super) fn read(&self, line: &str) -> Value {
        as_read(&run(&self.path(""), &Vec::from_iter(line.split_whitespace()), &[]).stdout)
    }

    /// Works like [`Self::expect`] for the text.
    #[track_caller]
    pub(super) fn says(&self, line: &str, field: &str, part: &str) -> Value {
        let answer = self.read(line);
        assert!(answer[field].as_str().is_some_and(|text| text.contains(part)), "{line}: {answer}");
        answer
    }

    /// Returns the output of a command that every node refuses. The command must fail before its timeout.
    fn refusal(&self, line: &str) -> String {
        let wait = Wait::begin();
        let answer = self.line(&format!("{line} --within {}", TIMEOUT.as_secs()));
        wait.pause(format_args!("{line} kept trying: {answer}"));
        answer.to_string()
    }

    /// Signs and sends a critical finding about [`SUBJECT`].
    pub(super) fn report(&self, producer: &str, tenant: &str) -> String {
        let event = json!({
            "type": "Anomaly.Detected.v1", "network": "cybermesh", "tenant": tenant, "seq": 1, "entity_kind": "ip",
            "entity_value": SUBJECT, "severity_id": 5, "confidence_bp": 9000, "payload_text": "port scan",
        });
        std::fs::write(self.path("event.json"), event.to_string()).unwrap();
        let sign = format!("event sign event.json --key producers/{producer}.key --out event.bin --force");
        let signed = self.line(&sign);
        let sent = self.expect("event send event.bin", "outcome", "event.applied");
        assert_eq!(sent["event_id"], signed["id"]);
        sent["event_id"].as_str().unwrap().to_owned()
    }
}

#[test]
fn operator_creates_rules_and_reviews_findings_after_demo() {
    let dev = Dev::start_with(&["--demo"]);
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
    for part in blocks.into_iter().chain(story) {
        assert!(dev.printed.contains(part), "{part}: {}", dev.printed);
    }
    // The genesis hash comes from CYBERMESH_GENESIS.
    dev.expect("proof verify event.cmr", "result", "verified");
    super::questions::demo_has_an_answer_to_each_question(&dev);
    suggested_commands_have_an_answer(&dev);
    rules_are_created_and_lifted(&dev);
    mistakes_are_explained(&dev);
    concurrent_commands_all_take_effect(&dev);
    false_positive_ends_the_rule_and_leaves_the_score(&dev);
}

fn suggested_commands_have_an_answer(dev: &Dev) {
    let suggested = dev.printed.lines().filter_map(|line| line.strip_prefix("  cybermesh rule "));
    let run = |line: &str| dev.read(&format!("rule {}", line.split("  ").next().unwrap()))["result"].clone();
    let expected = [
        "ip 203.0.113.66 is blocked",
        "rule created: deny ip 198.51.100.7, for tenant acme, expires in 60 min",
        "rule lifted: deny ip 198.51.100.7, for tenant acme",
    ];
    let mut results: Vec<_> = suggested.map(run).collect();
    // The demo has stopped its agent, which is now either pending or silent.
    let coverage = results.remove(2);
    assert!(coverage.as_str().unwrap().contains("is blocked by 0 of 1 bound agent"), "{coverage}");
    assert_eq!(results, expected);
    dev.says("rule explain 198.51.100.7", "result", "is not blocked");
}

fn rules_are_created_and_lifted(dev: &Dev) {
    dev.expect(
        "rule deny --quarantine eve --kind user --scope * --ttl 2d --reason theft",
        "result",
        "created",
    );
    let rule = dev.says("rule explain eve --kind user --scope globex", "result", "in quarantine");
    let [since, until] = ["since", "until"]
        .map(|name| cybermesh_service::time::ms_from_rfc3339(&rule[name].as_str().unwrap()[..24]).unwrap());
    assert_eq!(until - since, 2 * 86_400_000);
    assert_eq!(rule["reason"], "theft");
    dev.expect("rule lift eve --kind user --scope * --reason done", "result", "lifted: quarantine");

    // The demo has already created an automatic rule for its attacker.
    dev.expect("rule lift 203.0.113.66 --scope acme/edge --reason ours", "error", "has no rule");
    let allowed = dev.expect("rule allow 203.0.113.66 --reason ours", "result", "created");
    assert!(allowed["overridden_by"].is_null(), "{allowed}");
    dev.expect("rule deny 203.0.113.66 --priority 499 --reason weaker", "overridden_by", "allow ip");
    dev.says("rule explain 203.0.113.66 --scope globex", "result", "is not blocked");
    dev.expect("rule deny 203.0.113.66 --scope globex --priority 1 --reason theirs", "result", "created");
    dev.says("rule explain 203.0.113.66", "result", "is allowed, but not for globex");
    dev.says("rule explain 203.0.113.66 --scope globex", "result", "is blocked");
    dev.expect("rule lift 203.0.113.66 --reason done", "do", "--action");
    dev.expect("rule lift 203.0.113.66 --action allow --reason done", "still_in_force", "priority 499");
    dev.says("rule explain 203.0.113.66", "result", "is blocked");
}

fn mistakes_are_explained(dev: &Dev) {
    dev.expect("rule explain 203.0.113.300", "error", "not a valid address");
    dev.expect("event send endpoints.json", "do", "event sign");
    dev.expect("event show 09db243", "do", "at least 8 hex digits");
    dev.exits(5, "event show 09db24380a14cc9e");
    dev.expect("rule deny 127.0.0.1 --reason test", "result", "ended with rule.protected");
    dev.expect("rule deny 192.0.2.1 --reason test --ttl 31d", "error", "at most 30 days");
    dev.expect("rule deny 192.0.2.1 --reason=", "error", "reason");
    let detector = dev.refusal("rule deny 192.0.2.1 --reason test --key producers/edge-1.key");
    assert!(detector.contains("authz.deny.type"), "{detector}");
}

fn concurrent_commands_all_take_effect(dev: &Dev) {
    std::thread::scope(|scope| {
        for net in 1..=3 {
            let line = format!("rule deny 10.{net}.0.0/16 --reason test --yes");
            scope.spawn(move || dev.expect(&line, "result", "rule created: deny cidr"));
        }
    });
}

fn false_positive_ends_the_rule_and_leaves_the_score(dev: &Dev) {
    let explain = format!("rule explain {SUBJECT} --scope acme");
    let first = dev.report("edge-1", "acme");
    assert_eq!(dev.says(&explain, "result", "is not blocked")["producers"], "1");
    // The command reports a reused sequence number immediately, despite a long timeout and one unreachable
    // node.
    let mut endpoints = dev.endpoints.clone();
    endpoints.nodes.last_mut().unwrap().grpc = "127.0.0.1:1".into();
    endpoints.write(&dev.path("")).unwrap();
    dev.line("event sign event.json --key producers/edge-1.key --out again.bin");
    let again = dev.refusal("event send again.bin");
    assert!(again.contains("event.seq_"), "{again}");
    dev.report("mail-1", "globex");
    assert_eq!(dev.says(&explain, "result", "is not blocked")["producers"], "1");
    let second = dev.report("edge-2", "acme");
    dev.expect(&format!("event judge {second} confirm"), "result", "is confirmed; nothing else changed");
    assert_eq!(dev.says(&explain, "made_by", "policy */score")["producers"], "2");

    let judge = format!("event judge {first} false-positive");
    let judged = dev.expect(&judge, "now", "is not blocked");
    assert_eq!(judged["result"], format!("finding {first} is a false positive"));
    let repeated = dev.exits(0, &judge);
    assert_eq!(repeated["result"], format!("finding {first} is a false positive; nothing else changed"));
    dev.says(&format!("event show {first}"), "weighs", "nothing");
    let rule = dev.says(&explain, "last_rule", "a verdict has refuted its event");
    let state = dev.get(&format!("/v1/state/ip/{SUBJECT}?tenant=acme"));
    assert_eq!(super::agents::column(&state["score"], "findings", "event"), [second]);

    let height = rule["proven"].as_str().unwrap().split([' ', ',']).nth(1).unwrap();
    let get = format!("proof show ip {SUBJECT} --at-height {height}");
    dev.says(&format!("{get} --tenant acme"), "score", rule["score"].as_str().unwrap());
    dev.says(&get, "searched_tenants", "acme, globex");
}
