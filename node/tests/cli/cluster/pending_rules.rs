//! Proposes, approves and lifts rules, and retries a rejected event, all on one cluster.

use cybermesh_harness::{Dev, Request};
use cybermesh_keys::Signer as _;
use insta::assert_snapshot;
use serde_json::{Value, json};

use super::{VOLATILE, explanation, lifetime_ms, start_for_redrives, status_of};

const SSH: &str = r#"policy:
  name: ssh
  version: 1.0.0
  tenant: acme
  never_block: [192.0.2.0/28]
  max_blocks: 1
  rules:
    - {name: guessing, condition: event.labels.service == "ssh", count: 2, within: 1h, action: block, for: 1h}
    - {name: pii, condition: event.labels.service == "crm", action: reject, message: No personal data}
"#;

const TRIAL: &str = r#"policy:
  name: trial
  version: 1.0.0
  tenant: acme
  rules:
    - {name: any, condition: event.labels.service == "ssh", action: block, for: 10m}
"#;

/// Sends a finding of `edge-1` with the label `service`, and returns its outcome.
pub(super) fn send_finding(dev: &Dev, seq: u64, subject: &str, service: &str) -> Value {
    let kind = if subject.contains('/') { "cidr" } else { "ip" };
    let event = json!({
        "type": "Login.Fail.v1", "network": "cybermesh", "tenant": "acme", "seq": seq,
        "entity_kind": kind, "entity_value": subject, "labels": {"service": service},
    });
    std::fs::write(dev.path("event.json"), event.to_string()).unwrap();
    dev.cli(format!(
        "event sign event.json --key producers/edge-1.key --out {seq}.bin"
    ))
    .ok();
    // The exit code is 1 if a policy rejects the event.
    settled(
        dev,
        dev.cli(format!("event send {seq}.bin"))
            .as_json()
            .run()
            .json(),
    )
}

/// Waits until the node that answers queries has reached the height of an outcome.
fn settled(dev: &Dev, outcome: Value) -> Value {
    assert!(outcome["height"].is_u64(), "{outcome}");
    dev.cli("rule list")
        .until_json(|list| list["as_of"]["height"].as_u64() >= outcome["height"].as_u64());
    outcome
}

/// Runs a command that sends an item, and checks its headline.
#[track_caller]
pub(super) fn act(dev: &Dev, line: &str, headline: &str) -> Value {
    let answer = dev.cli(line).as_json().run().json();
    assert!(
        answer["result"]
            .as_str()
            .is_some_and(|result| result.contains(headline)),
        "{line}: {answer}"
    );
    settled(dev, answer)
}

/// Looks at the only pending rule of a subject, and approves it by its id.
pub(super) fn approve(dev: &Dev, subject: &str, headline: &str) {
    let shown = dev.cli(format!("rule approve {subject}")).json_exits(2);
    act(
        dev,
        &format!(
            "rule approve {subject} --id {}",
            shown["id"].as_str().unwrap()
        ),
        headline,
    );
}

/// Applies a change, and waits until queries see it.
pub(super) fn administer(dev: &Dev, line: &str) {
    settled(dev, dev.govern(line));
}

/// Returns a member of the pending rules about one subject, sorted.
fn proposed(dev: &Dev, subject: &str, member: &str) -> Vec<String> {
    let list = dev.cli("rule list --pending").json();
    let rows = list["pending_rules"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|row| row["rule"]["value"] == subject);
    let mut values: Vec<_> = rows
        .map(|row| row[member].as_str().unwrap().to_owned())
        .collect();
    values.sort();
    values
}

/// Returns the whole text of `rule history`, for a snapshot.
fn story(dev: &Dev, arguments: &str) -> String {
    dev.cli(format!("rule history {arguments}"))
        .ok()
        .masked_with(VOLATILE)
}

/// Creates the key `name.key`, and registers it for acme.
pub(super) fn register(dev: &Dev, name: &str, role: &str, terms: &str) {
    dev.cli(format!("key create {name}.key --role {role} --open-keys"))
        .ok();
    dev.govern(format!("key register {name}.key.pub --tenant acme {terms}"));
}

#[test]
fn policies_propose_and_deny_and_two_operators_approve() {
    let dev = start_for_redrives();
    std::fs::write(dev.path("ssh.yaml"), SSH).unwrap();
    std::fs::write(dev.path("trial.yaml"), TRIAL).unwrap();
    register(
        &dev,
        "bob",
        "producer",
        "--owner bob --type Rule.* --all-tenants",
    );
    register(
        &dev,
        "spare",
        "producer",
        "--owner operator --type Rule.* --all-tenants",
    );
    register(&dev, "ops", "service", "--owner ops");
    administer(&dev, "policy remove */sshd");
    administer(&dev, "policy add ssh.yaml");
    administer(&dev, "policy add trial.yaml --shadow");
    administer(&dev, "auth register globex --role viewer --tenant globex");
    administer(&dev, "auth register firewall --role agent --tenant acme");

    rule_of_a_policy_names_its_cause_and_can_be_lifted(&dev);
    limits_only_propose_and_one_operator_approves(&dev);
    absent_rule_is_explained_by_the_policies(&dev);
    dev.govern("gov set approvals=2");
    dev.cli("proof show parameters")
        .until_json(|shown| shown["numbers"]["approvals"] == 2);
    rule_for_all_needs_the_key_of_another_owner(&dev);
    lift_of_a_wide_allow_needs_a_second_operator(&dev);
    wide_automatic_rule_needs_two_operators(&dev);
    narrow_rules_and_the_kill_switch_need_no_approval(&dev);
    denied_event_shows_its_message_and_is_retried_after_the_policy_ends(&dev);
}

fn rule_of_a_policy_names_its_cause_and_can_be_lifted(dev: &Dev) {
    send_finding(dev, 1, "203.0.113.7", "ssh");
    assert_snapshot!(explanation(dev, "203.0.113.7"), @"
    ip 203.0.113.7 is not blocked
      because  its rule is pending (shadow); see `cybermesh rule approve`
      score  [SCORE]
      producers  0
      score of  tenant acme
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      policy  clause  counted  within  last rule ended
      acme/ssh  guessing  1 of 2  1h  –
      acme/trial  any  0 of 1  –

      id  pending rule  because  proposed by
      [ID]  deny ip 203.0.113.7, for tenant acme, priority 100, lasting [DURATION]  shadow  policy acme/trial
    ");
    let second = send_finding(dev, 2, "203.0.113.7", "ssh");
    let explained = dev.cli("rule explain 203.0.113.7").ok();
    assert_snapshot!(explained.masked_with(VOLATILE), @"
    ip 203.0.113.7 is blocked
      rule  deny ip 203.0.113.7, for tenant acme
      made by  policy acme/ssh
      reason  policy acme/ssh revision 1, clause guessing: 2 events in [DURATION], offence 1
      since  [TIME]
      until  [TIME] (in [DURATION])
      score  [SCORE]
      producers  0
      score of  tenant acme
      agents  acme/dev ([STATE])
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      event  title  detector  severity  decided at
      [ID]  Login.Fail.v1  key edge-1  unknown  [TIME]

      id  pending rule  because  proposed by
      [ID]  deny ip 203.0.113.7, for tenant acme, priority 100, lasting [DURATION]  shadow  policy acme/trial
    ");
    let short_id = &second["event_id"].as_str().unwrap()[..16];
    assert!(
        explained.stdout.contains(&format!("\n  {short_id}  ")),
        "the rule rests on {short_id}: {explained}"
    );
    let list = dev.cli("rule list").json();
    let reason = list["rules"][0]["reason"].as_str().unwrap();
    assert!(
        explained.stdout.contains(&format!("  {reason}\n")),
        "{reason}: {explained}"
    );

    let listed = &Request::get("/v1/rules").send(dev.http(0)).json()["rules"][0];
    let kid = dev
        .producer("producers/edge-1.key")
        .keys
        .key_list()
        .kid()
        .to_string();
    let cause = json!({
        "policy": "acme/ssh", "revision": 1, "clause": "guessing", "count": 2, "offence": 1, "keys": [kid],
        "partners": [],
    });
    assert_eq!(
        (&listed["origin"], &listed["cause"]),
        (&json!("policy"), &cause)
    );

    act(
        dev,
        "rule lift 203.0.113.7 --reason ours",
        "rule lifted: deny ip 203.0.113.7",
    );
    assert_snapshot!(explanation(dev, "203.0.113.7"), @"
    ip 203.0.113.7 is not blocked
      because  no operator and no policy blocks the subject now; a rule or pending rule was lifted at [TIME]
      score  [SCORE]
      producers  0
      score of  tenant acme
      counts from  [TIME]; a lift has made earlier events void
      last rule  deny ip 203.0.113.7, for tenant acme; lifted by operator at [TIME]: ours (reported by [NODE], and not verified)
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant
    ");
    assert_snapshot!(story(dev, "203.0.113.7"), @"
    4 changes of rules about ip 203.0.113.7, newest first
      proven  nothing; `rule explain` proves what is active now
      completeness  reported by [NODE] and not verified, up to height [N], [TIME]

      time  change  action  subject  for  by  until  reason
      [TIME]  withdrawn  deny  ip 203.0.113.7  tenant acme  operator  –  ours
      [TIME]  lifted  deny  ip 203.0.113.7  tenant acme  operator  –  ours
      [TIME]  made  deny  ip 203.0.113.7  tenant acme  policy acme/ssh  [TIME]  policy acme/ssh revision 1, clause guessing: 2 events in [DURATION], offence 1
      [TIME]  proposed  deny  ip 203.0.113.7  tenant acme  policy acme/trial  –  shadow: policy acme/trial revision 2, clause any: 1 event, offence 1
    ");
    assert_snapshot!(story(dev, "203.0.113.7 --token-file firewall/client.token"), @"
    2 changes of rules about ip 203.0.113.7, newest first
      proven  nothing; `rule explain` proves what is active now
      completeness  reported by [NODE] and not verified, up to height [N], [TIME]

      time  change  action  subject  for  by  until  reason
      [TIME]  lifted  deny  ip 203.0.113.7  tenant acme  operator  –  ours
      [TIME]  made  deny  ip 203.0.113.7  tenant acme  policy acme/ssh  [TIME]  policy acme/ssh revision 1, clause guessing: 2 events in [DURATION], offence 1
    ");
    assert_eq!(
        Request::get("/v1/rules/history").send(dev.http(0)).json()["changes"][2]["rule"]["cause"],
        cause
    );
    assert_eq!(
        proposed(dev, "203.0.113.7", "id"),
        [""; 0],
        "the lift also ends the shadow's pending rule"
    );
}

fn limits_only_propose_and_one_operator_approves(dev: &Dev) {
    for (seq, subject) in (3..).zip([
        "203.0.113.8",
        "203.0.113.8",
        "198.18.0.0/15",
        "198.18.0.0/15",
    ]) {
        send_finding(dev, seq, subject, "ssh");
    }
    assert_eq!(
        proposed(dev, "203.0.113.8", "held"),
        ["beyond max_blocks", "shadow"]
    );
    assert_eq!(
        proposed(dev, "198.18.0.0/15", "held"),
        ["shadow", "too wide"]
    );
    assert_snapshot!(dev.cli("rule list").run().masked_with(VOLATILE), @"
    0 active rules
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant
    ");
    assert_snapshot!(dev.cli("rule list --pending --token-file globex/client.token").run().masked_with(VOLATILE), @"
    0 pending rules
      proven  height [N], [TIME] ([AGE] ago)
      not readable  Pending of *
      complete for  tenant globex
    ");
    let foreign = dev.cli("rule list --pending --scope acme --token-file globex/client.token");
    assert_eq!(foreign.json_exits(4)["code"], "authz.deny.limits");
    let of_agent = dev.cli("rule list --pending --token-file firewall/client.token");
    assert_eq!(of_agent.json_exits(4)["code"], "authz.deny.permission");
    assert_snapshot!(explanation(dev, "203.0.113.8 --token-file firewall/client.token"), @"
    ip 203.0.113.8 is not blocked (the answer covers only acme)
      because  no operator and no policy blocks the subject now
      score  [SCORE]
      producers  0
      score of  tenant acme
      proven  height [N], [TIME] ([AGE] ago)
      not readable  Pending of *, Pending of acme
      complete for  tenant acme

      policy  clause  counted  within  last rule ended
      acme/ssh  guessing  0 of 2  1h  –
      acme/trial  any  0 of 1  –
    ");

    // The error lists the two rules in the order of their random ids.
    let ambiguous = dev.cli("rule approve 203.0.113.8").json_exits(2);
    assert!(
        ambiguous["error"]
            .as_str()
            .unwrap()
            .contains("has 2 pending rules"),
        "{ambiguous}"
    );
    assert_snapshot!(dev.cli("rule approve 203.0.113.9").run().masked_with(VOLATILE), @"
    --- stderr
    error: 203.0.113.9 for tenant acme has no such pending rule
      do  take --scope and --id from `cybermesh rule list --pending`
    --- exit code 5
    ");
    assert_snapshot!(dev.cli("rule approve 203.0.113.8 --action allow").run().masked_with(VOLATILE), @"
    --- stderr
    error: 203.0.113.8 for tenant acme has no such pending rule
      do  take --scope and --id from `cybermesh rule list --pending`
    --- exit code 5
    ");
    let id = id_of(dev, "203.0.113.8", "shadow");
    act(
        dev,
        &format!("rule approve 203.0.113.8 --id {id}"),
        "approved: deny ip 203.0.113.8, for tenant acme",
    );
    let explained = dev.cli("rule explain 203.0.113.8").json();
    assert_eq!(explained["summary"], "ip 203.0.113.8 is blocked");
    let rule = &explained["rule"];
    assert!(
        rule["origin"] == "requested" && rule["reason"].to_string().contains("acme/trial"),
        "{rule}"
    );
    assert_eq!(proposed(dev, "203.0.113.8", "held"), ["beyond max_blocks"]);
}

fn id_of(dev: &Dev, subject: &str, because: &str) -> String {
    let explained = dev.cli(format!("rule explain {subject}")).json();
    let found = explained["pending_rules"]
        .as_array()
        .unwrap()
        .iter()
        .find(|row| row["held"] == because);
    found.unwrap_or_else(|| panic!("{explained}"))["id"]
        .as_str()
        .unwrap()
        .to_owned()
}

fn absent_rule_is_explained_by_the_policies(dev: &Dev) {
    let cases = [
        "10.1.2.3",
        "192.0.2.3 --scope acme",
        "192.0.2.99 --scope acme",
        "192.0.2.3 --scope globex",
    ];
    let transcript =
        cases.map(|arguments| format!("$ {arguments}\n{}", explanation(dev, arguments)));
    assert_snapshot!(transcript.concat(), @"
    $ 10.1.2.3
    ip 10.1.2.3 is not blocked
      because  policy */defaults revision 1 has the subject in never_block
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant
    $ 192.0.2.3 --scope acme
    ip 192.0.2.3 is not blocked
      because  policy acme/ssh revision 1 has the subject in never_block
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant acme
    $ 192.0.2.99 --scope acme
    ip 192.0.2.99 is not blocked
      because  no operator and no policy blocks the subject now
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant acme
    $ 192.0.2.3 --scope globex
    ip 192.0.2.3 is not blocked
      because  no operator and no policy blocks the subject now
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant globex
    ");
}

/// Returns the command that the answer about a pending rule suggests.
fn next_command(request: &Value) -> String {
    request["next"]
        .as_str()
        .unwrap()
        .strip_prefix("cybermesh ")
        .unwrap()
        .replace('\'', "")
}

fn rule_for_all_needs_the_key_of_another_owner(dev: &Dev) {
    let deny = "rule deny 198.51.100.7 --scope * --reason worm";
    let first = act(
        dev,
        deny,
        "pending, not active: deny ip 198.51.100.7, for all tenants",
    );
    assert_snapshot!(explanation(dev, "198.51.100.7"), @"
    ip 198.51.100.7 is not blocked
      because  its rule is pending (needs a second operator); see `cybermesh rule approve`
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      id  pending rule  because  proposed by
      [ID]  deny ip 198.51.100.7, for all tenants, priority 500, lasting 60 min  needs a second operator  operator
    ");

    for key in ["operator.key", "spare.key"] {
        let own = dev
            .cli(format!("{} --key {key}", next_command(&first)))
            .json_exits(1);
        assert_eq!(own["outcome"], "rule.own_request");
    }
    let second = act(dev, &format!("{deny} --ttl 2d"), "lasting 2 days");
    assert_snapshot!(dev.cli(format!("{} --key bob.key", next_command(&first))).run().masked_with(VOLATILE), @"
    --- stderr
    error: 198.51.100.7 for all tenants has no such pending rule
      do  take --scope and --id from `cybermesh rule list --pending`
    --- exit code 5
    ");
    act(
        dev,
        &format!("{} --key bob.key", next_command(&second)),
        "approved: deny ip 198.51.100.7",
    );
    let explained = dev.cli("rule explain 198.51.100.7 --scope globex").json();
    assert_eq!(explained["summary"], "ip 198.51.100.7 is blocked");
    assert_eq!(lifetime_ms(&explained["rule"]), 2 * 86_400_000);
    act(
        dev,
        "rule lift 198.51.100.7 --scope * --reason over",
        "rule lifted",
    );

    act(
        dev,
        "rule deny --quarantine eve --kind user --scope * --reason typo",
        "pending, not active",
    );
    act(
        dev,
        "rule lift eve --kind user --scope * --reason typo",
        "lifted: quarantine",
    );
    assert_eq!(proposed(dev, "eve", "id"), [""; 0]);
}

fn lift_of_a_wide_allow_needs_a_second_operator(dev: &Dev) {
    let allow = act(
        dev,
        "rule allow 100.64.0.0/10 --reason carrier",
        "pending, not active",
    );
    approval_without_a_long_id_only_shows_the_rule(dev, &allow);
    act(
        dev,
        &format!("{} --key bob.key", next_command(&allow)),
        "approved: allow",
    );
    let lift = act(
        dev,
        "rule lift 100.64.0.0/10 --reason over",
        "pending, not active: lift allow",
    );
    assert_eq!(status_of(dev, "100.64.0.1"), "ip 100.64.0.1 is allowed");
    act(
        dev,
        &format!("{} --key bob.key", next_command(&lift)),
        "approved: lift allow",
    );
    assert_eq!(status_of(dev, "100.64.0.1"), "ip 100.64.0.1 is not blocked");
    assert_snapshot!(story(dev, "100.64.0.1"), @"
    6 changes of rules about ip 100.64.0.1, newest first
      proven  nothing; `rule explain` proves what is active now
      completeness  reported by [NODE] and not verified, up to height [N], [TIME]

      time  change  action  subject  for  by  until  reason
      [TIME]  lifted  allow  cidr 100.64.0.0/10  tenant acme  operator  –  over
      [TIME]  approved  lift allow  cidr 100.64.0.0/10  tenant acme  bob  –  approved
      [TIME]  proposed  lift allow  cidr 100.64.0.0/10  tenant acme  operator  –  lift needs a second operator: over
      [TIME]  made  allow  cidr 100.64.0.0/10  tenant acme  operator  [TIME]  carrier
      [TIME]  approved  allow  cidr 100.64.0.0/10  tenant acme  bob  –  approved
      [TIME]  proposed  allow  cidr 100.64.0.0/10  tenant acme  operator  –  needs a second operator: carrier
    ");
}

fn approval_without_a_long_id_only_shows_the_rule(dev: &Dev, request: &Value) {
    let approve = "rule approve 100.64.0.0/10 --key bob.key";
    assert_snapshot!(dev.cli(approve).exits(2).masked_with(VOLATILE), @"
    not approved without --id: allow cidr 100.64.0.0/10, for tenant acme, priority 500, lasting 60 min
      addresses  4194304
      proposed by  operator
      reason  carrier
      pending because  needs a second operator
      open until  [TIME]
      id  [ID]
      next  cybermesh rule approve --id [ID] --scope 'acme' 100.64.0.0/10
    --- exit code 2
    ");
    let shown = dev.cli(approve).json_exits(2);
    assert_eq!(shown["next"], request["next"]);

    let id = shown["id"].as_str().unwrap();
    assert_snapshot!(dev.cli(format!("{approve} --id {id:.31}")).exits(2).masked(), @"
    --- stderr
    error: invalid value '[ID]' for '--id <ID>': write at least the first 32 hex digits of the id

    For more information, try '--help'.
    --- exit code 2
    ");
    let pending = proposed(dev, "100.64.0.0/10", "id");
    assert!(
        pending.len() == 1 && pending[0].starts_with(id),
        "{pending:?}"
    );
    // A person copies the id from the table.
    let listed = dev.cli("rule list --pending").ok();
    assert!(listed.stdout.contains(&format!("\n  {id}  ")), "{listed}");
}

fn wide_automatic_rule_needs_two_operators(dev: &Dev) {
    let id = id_of(dev, "198.18.0.0/15", "too wide");
    let first = act(
        dev,
        &format!("rule approve 198.18.0.0/15 --id {id}"),
        "pending, not active",
    );
    assert_eq!(status_of(dev, "198.18.0.1"), "ip 198.18.0.1 is not blocked");
    act(
        dev,
        &format!("{} --key bob.key", next_command(&first)),
        "approved: deny cidr 198.18.0.0/15",
    );
    assert_eq!(status_of(dev, "198.18.0.1"), "ip 198.18.0.1 is blocked");
}

fn narrow_rules_and_the_kill_switch_need_no_approval(dev: &Dev) {
    act(
        dev,
        "rule deny 172.32.0.0/16 --reason scans",
        "rule created",
    );
    act(
        dev,
        "rule suspend --scope *",
        "automatic rules and deny lists are suspended for all tenants",
    );
    let rules = dev.cli("rule list --scope *").json();
    assert_eq!(rules["rules"][0]["action"], "suspend", "{rules}");
    act(dev, "rule resume --scope *", "kill switch lifted");
}

fn denied_event_shows_its_message_and_is_retried_after_the_policy_ends(dev: &Dev) {
    const MESSAGE: &str = "policy acme/ssh revision 1, clause pii: No personal data";
    let denied = send_finding(dev, 7, "203.0.113.20", "crm");
    assert_eq!(denied["outcome"], "policy.denied");
    let listed = dev
        .cli("dlq list --code policy.denied")
        .until_json(|list| list["result"] == "1 dead letter");
    assert_eq!(listed["dead_letters"][0]["message"], MESSAGE);
    let name = listed["dead_letters"][0]["name"].as_str().unwrap();
    let shown = dev.cli(format!("dlq show {name}")).json();
    assert!(
        shown["because"].as_str().unwrap().contains(MESSAGE),
        "{shown}"
    );
    assert_snapshot!(dev.cli("event show 7.bin").run().masked_with(VOLATILE), @r#"
    event [ID] ended with policy.denied
      outcome  policy.denied
      meaning  A policy rejects the event.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      do  Read the message in the dead letter. Correct the event, or change the policy and retry the dead letter.
      type  Login.Fail.v1
      subject  ip 203.0.113.20
      producer  edge-1 ([ID])
      labels  service="crm"
      proven  height [N], [TIME] ([AGE] ago)
      weighs  nothing in its subject's score, which has each producer's strongest unrefuted finding
      because  policy acme/ssh revision 1, clause pii: No personal data (from the broker, not proven)
    --- exit code 1
    "#);

    let page = Request::get(format!(
        "/v1/events/{}?records=true",
        denied["event_id"].as_str().unwrap()
    ))
    .send(dev.http(0))
    .json();
    let mut topics: Vec<_> = page["records"]
        .as_array()
        .unwrap()
        .iter()
        .map(|record| record["topic"].to_string())
        .collect();
    topics.sort();
    assert_eq!(topics, [r#""control.dlq.v1""#, r#""control.events.v1""#]);

    let retry = |name: &str, exit| {
        dev.cli(format!("dlq retry {name} --key ops.key"))
            .json_exits(exit)["redrives"][0]
            .take()
    };
    assert_eq!(retry(name, 1)["outcome"], "redrive.rejected");
    administer(dev, "policy disable acme/ssh");
    assert_eq!(retry(name, 0)["outcome"], "redrive.applied");

    let refused = dev
        .cli("dlq list --code rule.own_request")
        .until_json(|list| list["result"] == "2 dead letters");
    let command = refused["dead_letters"][0]["name"].as_str().unwrap();
    assert!(
        !dev.cli(format!("dlq show {command}")).json()["do"]
            .as_str()
            .unwrap()
            .contains("retry")
    );
    let again = retry(command, 1);
    assert!(
        again["outcome"] == "not redriven"
            && again["because"].to_string().contains("never retries"),
        "{again}"
    );
}
