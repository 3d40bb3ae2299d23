//! Proposes, approves and lifts rules, and retries a denied event, all on one cluster.

use cybermesh_keys::Signer as _;
use serde_json::{Value, json};

use super::Dev;

const TWO_KEYS: &str = "--key administrators/admin-1.key --key administrators/admin-2.key";

const SSH: &str = r#"policy:
  name: ssh
  version: 1.0.0
  tenant: acme
  never_block: [192.0.2.0/28]
  max_blocks: 1
  rules:
    - {name: guessing, condition: event.labels.service == "ssh", count: 2, within: 1h, action: block, for: 1h}
    - {name: pii, condition: event.labels.service == "crm", action: deny, message: No personal data}
"#;

const TRIAL: &str = r#"policy:
  name: trial
  version: 1.0.0
  tenant: acme
  rules:
    - {name: any, condition: event.labels.service == "ssh", action: block, for: 10m}
"#;

impl Dev {
    /// Sends a finding of `edge-1` with the label `service`, and returns its outcome.
    pub(super) fn send_finding(&self, seq: u64, subject: &str, service: &str) -> Value {
        let kind = if subject.contains('/') { "cidr" } else { "ip" };
        let event = json!({
            "type": "Login.Fail.v1", "network": "cybermesh", "tenant": "acme", "seq": seq,
            "entity_kind": kind, "entity_value": subject, "labels": {"service": service},
        });
        std::fs::write(self.path("event.json"), event.to_string()).unwrap();
        self.line(&format!("event sign event.json --key producers/edge-1.key --out {seq}.bin"));
        self.settled(self.line(&format!("event send {seq}.bin")))
    }

    /// Waits until the node that answers queries has reached the height of an outcome.
    fn settled(&self, outcome: Value) -> Value {
        assert!(outcome["height"].is_u64(), "{outcome}");
        self.until(&["rule", "list"], |list| list["as_of"]["height"].as_u64() >= outcome["height"].as_u64());
        outcome
    }

    /// Runs a command that sends an item, and checks its headline.
    #[track_caller]
    pub(super) fn act(&self, line: &str, headline: &str) -> Value {
        self.settled(self.expect(line, "result", headline))
    }

    /// Looks at the only pending rule of a subject, and approves it by its id.
    pub(super) fn approve(&self, subject: &str, headline: &str) {
        let shown = self.exits(2, &format!("rule approve {subject}"));
        self.act(&format!("rule approve {subject} --id {}", shown["id"].as_str().unwrap()), headline);
    }

    pub(super) fn administer(&self, line: &str) {
        self.settled(self.expect(&format!("{line} {TWO_KEYS}"), "outcome", "governance.applied"));
    }

    /// Returns a column of the pending rules about one subject, sorted.
    fn proposed(&self, subject: &str, column: &str) -> Vec<String> {
        let list = self.read("rule list --pending");
        let rows = list["rows"].as_array().unwrap_or_else(|| panic!("{list}")).iter();
        let rows = rows.filter(|row| row["pending_rule"].as_str().unwrap().contains(&format!(" {subject},")));
        let mut cells: Vec<_> = rows.map(|row| row[column].as_str().unwrap().to_owned()).collect();
        cells.sort();
        cells
    }

    /// Returns the kind and the author of each change in `rule history`.
    fn story(&self, arguments: &str) -> Vec<String> {
        let history = self.read(&format!("rule history {arguments}"));
        let changes = history["rows"].as_array().unwrap_or_else(|| panic!("{history}")).iter();
        changes.map(|change| ["change", "by"].map(|name| change[name].as_str().unwrap()).join(" ")).collect()
    }

    pub(super) fn register(&self, name: &str, role: &str, terms: &str) {
        self.line(&format!("key create {name}.key --role {role} --open-keys"));
        let line = format!("key register {name}.key.pub --tenant acme {terms}");
        self.govern(&Vec::from_iter(line.split_whitespace()));
    }
}

#[test]
fn policies_propose_and_deny_and_two_operators_approve() {
    let dev = Dev::start();
    std::fs::write(dev.path("ssh.yaml"), SSH).unwrap();
    std::fs::write(dev.path("trial.yaml"), TRIAL).unwrap();
    dev.register("bob", "producer", "--owner bob --type Rule.* --all-tenants");
    dev.register("spare", "producer", "--owner operator --type Rule.* --all-tenants");
    dev.register("ops", "service", "--owner ops");
    dev.administer("policy remove */sshd");
    dev.administer("policy add ssh.yaml");
    dev.administer("policy add trial.yaml --shadow");
    dev.administer("auth register globex --role viewer --tenant globex");
    dev.administer("auth register firewall --role agent --tenant acme");

    rule_of_a_policy_names_its_cause_and_can_be_lifted(&dev);
    limits_only_propose_and_one_operator_approves(&dev);
    absent_rule_is_explained_by_the_policies(&dev);
    dev.govern(&["gov", "set", "approvals=2"]);
    dev.until(&["proof", "show", "parameters"], |shown| shown["numbers"]["approvals"] == 2);
    rule_for_all_needs_the_key_of_another_owner(&dev);
    lift_of_a_wide_allow_needs_a_second_operator(&dev);
    wide_automatic_rule_needs_two_operators(&dev);
    narrow_rules_and_the_kill_switch_need_no_approval(&dev);
    denied_event_shows_its_message_and_is_retried_after_the_policy_ends(&dev);
}

fn rule_of_a_policy_names_its_cause_and_can_be_lifted(dev: &Dev) {
    dev.send_finding(1, "203.0.113.7", "ssh");
    dev.says("rule explain 203.0.113.7", "because", "is pending (shadow)");
    let second = dev.send_finding(2, "203.0.113.7", "ssh");
    let rule = dev.says("rule explain 203.0.113.7", "made_by", "policy acme/ssh");
    let reason = rule["reason"].as_str().unwrap();
    assert!(reason.starts_with("policy acme/ssh revision 1, clause guessing: 2 events in "), "{rule}");
    let short_id = &second["event_id"].as_str().unwrap()[..16];
    assert!(reason.ends_with("offence 1") && rule["rows"][0]["event"] == short_id, "{rule}");
    assert_eq!(dev.line("rule list")["rules"][0]["reason"], reason);
    let listed = &dev.get("/v1/rules")["rules"][0];
    let kid = dev.producer("producers/edge-1.key").keys.key_list().kid().to_string();
    let cause = json!({
        "policy": "acme/ssh", "revision": 1, "clause": "guessing", "count": 2, "offence": 1, "keys": [kid],
        "partners": [],
    });
    assert_eq!((&listed["origin"], &listed["cause"]), (&json!("policy"), &cause));

    dev.act("rule lift 203.0.113.7 --reason ours", "rule lifted: deny ip 203.0.113.7");
    dev.says("rule explain 203.0.113.7", "last_rule", "lifted by operator at");
    let story =
        ["withdrawn operator", "lifted operator", "made policy acme/ssh", "proposed policy acme/trial"];
    assert_eq!(dev.story("203.0.113.7"), story);
    assert_eq!(dev.story("203.0.113.7 --token-file firewall/client.token"), story[1..3]);
    assert_eq!(dev.get("/v1/rules/history")["changes"][2]["rule"]["cause"], cause);
    assert_eq!(dev.proposed("203.0.113.7", "id"), [""; 0], "the lift also ends the shadow's pending rule");
}

fn limits_only_propose_and_one_operator_approves(dev: &Dev) {
    for (seq, subject) in (3..).zip(["203.0.113.8", "203.0.113.8", "198.18.0.0/15", "198.18.0.0/15"]) {
        dev.send_finding(seq, subject, "ssh");
    }
    assert_eq!(dev.proposed("203.0.113.8", "because"), ["beyond max_blocks", "shadow"]);
    assert_eq!(dev.proposed("198.18.0.0/15", "because"), ["shadow", "too wide"]);
    assert_eq!(dev.read("rule list")["result"], "0 active rules");
    dev.says("rule list --pending --token-file globex/client.token", "result", "0 pending rules");
    dev.expect(
        "rule list --pending --scope acme --token-file globex/client.token",
        "code",
        "authz.deny.limits",
    );
    dev.expect("rule list --pending --token-file firewall/client.token", "code", "authz.deny.permission");
    let hidden =
        dev.says("rule explain 203.0.113.8 --token-file firewall/client.token", "result", "is not blocked");
    assert!(
        !hidden["rows"].to_string().contains("pending_rule") && hidden["not_readable"].is_string(),
        "{hidden}"
    );

    dev.expect("rule approve 203.0.113.8", "error", "has 2 pending rules");
    dev.expect("rule approve 203.0.113.9", "error", "no such pending rule");
    dev.expect("rule approve 203.0.113.8 --action allow", "error", "no such pending rule");
    let id = id_of(dev, "203.0.113.8", "shadow");
    dev.act(&format!("rule approve 203.0.113.8 --id {id}"), "approved: deny ip 203.0.113.8, for tenant acme");
    let rule = &dev.expect("rule explain 203.0.113.8", "summary", "is blocked")["rule"];
    assert!(rule["origin"] == "requested" && rule["reason"].to_string().contains("acme/trial"), "{rule}");
    assert_eq!(dev.proposed("203.0.113.8", "because"), ["beyond max_blocks"]);
}

fn id_of(dev: &Dev, subject: &str, because: &str) -> String {
    let explained = dev.line(&format!("rule explain {subject}"));
    let found = explained["pending_rules"].as_array().unwrap().iter().find(|row| row["held"] == because);
    found.unwrap_or_else(|| panic!("{explained}"))["id"].as_str().unwrap().to_owned()
}

fn absent_rule_is_explained_by_the_policies(dev: &Dev) {
    dev.says("rule explain 10.1.2.3", "because", "policy */defaults revision");
    let spared = "policy acme/ssh revision 1 has the subject in never_block";
    dev.says("rule explain 192.0.2.3 --scope acme", "because", spared);
    dev.says("rule explain 192.0.2.99 --scope acme", "because", "no operator and no policy blocks");
    dev.says("rule explain 192.0.2.3 --scope globex", "because", "no operator and no policy blocks");
}

/// Returns the command that the answer about a pending rule suggests.
fn next_command(proposed: &Value) -> String {
    proposed["next"].as_str().unwrap().strip_prefix("cybermesh ").unwrap().replace('\'', "")
}

fn rule_for_all_needs_the_key_of_another_owner(dev: &Dev) {
    let deny = "rule deny 198.51.100.7 --scope * --reason worm";
    let first = dev.act(deny, "pending, not in force: deny ip 198.51.100.7, for all tenants");
    dev.says("rule explain 198.51.100.7", "because", "needs a second operator");
    assert_eq!(dev.proposed("198.51.100.7", "proposed_by"), ["operator"]);
    for key in ["operator.key", "spare.key"] {
        dev.expect(&format!("{} --key {key}", next_command(&first)), "outcome", "rule.own_request");
    }
    let second = dev.act(&format!("{deny} --ttl 2d"), "lasting 2 days");
    dev.expect(&format!("{} --key bob.key", next_command(&first)), "error", "no such pending rule");
    dev.act(&format!("{} --key bob.key", next_command(&second)), "approved: deny ip 198.51.100.7");
    let rule = dev.says("rule explain 198.51.100.7 --scope globex", "result", "is blocked");
    let [since, until] = ["since", "until"]
        .map(|name| cybermesh_service::time::ms_from_rfc3339(&rule[name].as_str().unwrap()[..24]).unwrap());
    assert_eq!(until - since, 2 * 86_400_000);
    dev.act("rule lift 198.51.100.7 --scope * --reason over", "rule lifted");

    dev.act("rule deny --quarantine eve --kind user --scope * --reason typo", "pending, not in force");
    dev.act("rule lift eve --kind user --scope * --reason typo", "lifted: quarantine");
    assert_eq!(dev.proposed("eve", "id"), [""; 0]);
}

fn lift_of_a_wide_allow_needs_a_second_operator(dev: &Dev) {
    let allow = dev.act("rule allow 100.64.0.0/10 --reason carrier", "pending, not in force");
    approval_without_a_long_id_only_shows_the_rule(dev, &allow);
    dev.act(&format!("{} --key bob.key", next_command(&allow)), "approved: allow");
    let lift = dev.act("rule lift 100.64.0.0/10 --reason over", "pending, not in force: lift allow");
    dev.says("rule explain 100.64.0.1", "result", "is allowed");
    dev.act(&format!("{} --key bob.key", next_command(&lift)), "approved: lift allow");
    dev.says("rule explain 100.64.0.1", "result", "is not blocked");
    let story = [
        "lifted operator",
        "approved bob",
        "proposed operator",
        "made operator",
        "approved bob",
        "proposed operator",
    ];
    assert_eq!(dev.story("100.64.0.1"), story);
}

fn approval_without_a_long_id_only_shows_the_rule(dev: &Dev, proposed: &Value) {
    let approve = "rule approve 100.64.0.0/10 --key bob.key";
    let shown = dev.exits(2, approve);
    for part in ["not approved", "allow cidr 100.64.0.0/10", "tenant acme", "priority 500", "lasting "] {
        assert!(shown["result"].as_str().unwrap().contains(part), "{shown}");
    }
    let facts = ["addresses", "proposed_by", "reason"].map(|name| shown[name].as_str().unwrap());
    assert_eq!(facts, ["4194304", "operator", "carrier"]);
    assert_eq!(shown["next"], proposed["next"]);

    let id = shown["id"].as_str().unwrap();
    let too_short = format!("{approve} --id {id:.31}");
    let refused = crate::common::run(&dev.path(""), &Vec::from_iter(too_short.split(' ')), &[]);
    assert!(String::from_utf8_lossy(&refused.stderr).contains("32 hex digits"), "{refused:?}");
    assert_eq!(dev.proposed("100.64.0.0/10", "id"), [id]);
}

fn wide_automatic_rule_needs_two_operators(dev: &Dev) {
    let id = id_of(dev, "198.18.0.0/15", "too wide");
    let first = dev.act(&format!("rule approve 198.18.0.0/15 --id {id}"), "pending, not in force");
    dev.says("rule explain 198.18.0.1", "result", "is not blocked");
    dev.act(&format!("{} --key bob.key", next_command(&first)), "approved: deny cidr 198.18.0.0/15");
    dev.says("rule explain 198.18.0.1", "result", "is blocked");
}

fn narrow_rules_and_the_kill_switch_need_no_approval(dev: &Dev) {
    dev.act("rule deny 172.32.0.0/16 --reason scans", "rule created");
    dev.act("rule suspend --scope *", "automatic rules and deny lists are suspended for all tenants");
    let rules = dev.line("rule list --scope *");
    assert_eq!(rules["rules"][0]["action"], "suspend", "{rules}");
    dev.act("rule resume --scope *", "kill switch lifted");
}

fn denied_event_shows_its_message_and_is_retried_after_the_policy_ends(dev: &Dev) {
    const MESSAGE: &str = "policy acme/ssh revision 1, clause pii: No personal data";
    let denied = dev.send_finding(7, "203.0.113.20", "crm");
    assert_eq!(denied["outcome"], "policy.denied");
    let listed =
        dev.until(&["dlq", "list", "--code", "policy.denied"], |list| list["result"] == "1 dead letter");
    assert_eq!(listed["dead_letters"][0]["message"], MESSAGE);
    let name = listed["dead_letters"][0]["name"].as_str().unwrap();
    dev.expect(&format!("dlq show {name}"), "because", MESSAGE);
    dev.says("event show 7.bin", "because", MESSAGE);
    let page = dev.get(&format!("/v1/events/{}?records=true", denied["event_id"].as_str().unwrap()));
    let mut topics: Vec<_> =
        page["records"].as_array().unwrap().iter().map(|record| record["topic"].to_string()).collect();
    topics.sort();
    assert_eq!(topics, [r#""control.dlq.v1""#, r#""control.events.v1""#]);

    let retry = |name: &str| dev.line(&format!("dlq retry {name} --key ops.key"))["redrives"][0].clone();
    assert_eq!(retry(name)["outcome"], "redrive.rejected");
    dev.administer("policy disable acme/ssh");
    assert_eq!(retry(name)["outcome"], "redrive.applied");

    let refused =
        dev.until(&["dlq", "list", "--code", "rule.own_request"], |list| list["result"] == "2 dead letters");
    let command = refused["dead_letters"][0]["name"].as_str().unwrap();
    assert!(!dev.line(&format!("dlq show {command}"))["do"].as_str().unwrap().contains("retry"));
    let again = retry(command);
    assert!(
        again["outcome"] == "not redriven" && again["because"].to_string().contains("never retries"),
        "{again}"
    );
}
