//! Runs the commands that a new user tries after the demo, all on one cluster.

use cybermesh_harness::{Dev, Need, Output, Request, TIMEOUT, Wait, mask_with, needs};
use insta::assert_snapshot;
use serde_json::json;

use super::column;
use super::{VOLATILE, explanation, lifetime_ms, status_of};

const SUBJECT: &str = "203.0.113.7";

/// Returns the output of a command that every node refuses. The command must fail before its
/// timeout.
fn refusal(dev: &Dev, line: &str) -> Output {
    let wait = Wait::begin();
    let output = dev
        .cli(format!("{line} --within {}", TIMEOUT.as_secs()))
        .run();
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
    let sign =
        format!("event sign event.json --key producers/{producer}.key --out event.bin --force");
    let signed = dev.cli(sign).json();

    // The next query asks that node first, so it must not lag.
    let sent = dev.cli("event send event.bin --node node-1").json();
    assert_eq!(sent["outcome"], "event.applied");
    assert_eq!(sent["event_id"], signed["id"]);
    sent["event_id"].as_str().unwrap().to_owned()
}

#[test]
fn operator_creates_rules_and_reviews_findings_after_demo() {
    // Without a network namespace, the demo would show only the agent's list.
    needs(&[Need::Network]);
    let dev = Dev::start_with("--demo");
    demo_tells_its_story(&dev);
    let verify = dev
        .cli("proof verify event.cmr")
        .env("CYBERMESH_GENESIS", dev.endpoints.genesis.0.to_string());
    let verified = verify.json();
    assert!(
        verified["result"].as_str().unwrap().contains("verified"),
        "{verified}"
    );

    super::questions::demo_has_an_answer_to_each_question(&dev);
    suggested_commands_have_an_answer(&dev);
    rules_are_created_and_lifted(&dev);
    priority_and_scope_decide_between_rules(&dev);
    mistakes_are_explained(&dev);
    concurrent_commands_all_take_effect(&dev);
    let findings = findings_of_two_producers_of_one_tenant_make_a_rule(&dev);
    false_positive_ends_the_rule_and_leaves_the_score(&dev, findings);
}

fn demo_tells_its_story(dev: &Dev) {
    let printed = dev.process.log();
    let steps = &printed[printed.find("1 ▸").unwrap()..printed.find("11 ▸").unwrap()];
    // The answers of the commands are indented further. They have snapshots in the tests of those
    // commands.
    let (answers, story): (Vec<_>, Vec<_>) =
        steps.lines().partition(|line| line.starts_with("    "));
    let story = story
        .into_iter()
        .filter(|line| !line.is_empty())
        .collect::<Vec<_>>()
        .join("\n");
    assert_snapshot!(mask_with(&story, &[VOLATILE, &[(r"\d+ ms later", "[N] ms later")]].concat()), @r#"
    1 ▸ A gateway follows Suricata's log, and an agent guards the web server 192.168.0.5:80
      $ cybermesh gateway --suricata eve.json --home-network 192.168.0.0/16 &
      the server has a network namespace of its own, so the firewall of this machine stays as it is
      $ cybermesh agent --nftables &
      203.0.113.66 → 192.168.0.5:80  connected
    2 ▸ Suricata logs an attack, and the gateway signs the alert
      {"timestamp":"[TIME]","host":"fw-1","event_type":"alert","src_ip":"203.0.113.66","dest_ip":"192.168.0.5","proto":"TCP","app_proto":"http","http":{"status":404},"alert":{"signature":"ET EXPLOIT Log4j attempt","category":"Attempted Administrator Privilege Gain","severity":1}}
    3 ▸ The validators apply their policy, and agree on a rule
      $ cybermesh policy show suricata
    4 ▸ The agent enforces the rule, and signs that it does
      203.0.113.66 → 192.168.0.5:80  no connection, the kernel drops the packets
      203.0.113.67 → 192.168.0.5:80  connected
      $ cybermesh rule explain 203.0.113.66
    5 ▸ The leader is killed (SIGKILL), and the next attacker is blocked all the same
      [NODE] is down, and Suricata logs an attack from 203.0.113.99
      [N] ms later the other validators have certified the rule
      203.0.113.99 → 192.168.0.5:80  no connection, the kernel drops the packets
      203.0.113.67 → 192.168.0.5:80  connected
      [NODE] has restarted and takes part again
    6 ▸ The receipt of the first alert is verified offline, against the genesis hash alone
      $ cybermesh proof save [ID] --out event.cmr
      $ cybermesh proof verify event.cmr --genesis [ID] --producer producers/sensor.key.pub
    7 ▸ A model reports an anomaly through Kafka, and then its evidence
      {"type":"Anomaly.Detected.v1","entity_kind":"ip","entity_value":"203.0.113.150","severity_id":5,"confidence":0.93,"title":"Probes for hidden paths"}
      $ cybermesh event sign anomaly.json
      the signed event is on the topic ai.anomalies.v1, which the bridges read
      203.0.113.150 → 192.168.0.5:80  no connection, the kernel drops the packets
      203.0.113.67 → 192.168.0.5:80  connected
      {"type":"Evidence.Captured.v1","entity_kind":"ip","entity_value":"203.0.113.150","evidence":{"summary":"400 requests for paths that do not exist","supports":"[ID]"}}
      $ cybermesh event sign evidence.json
      the signed event is on the topic ai.evidence.v1, which the bridges read
      $ cybermesh event show [ID]
    8 ▸ Two more servers enrol with a ticket, and report from their own sshd logs
      $ cybermesh agent ticket --scope acme/web --count 2 --ttl 1h --detect sshd --out web.ticket --key administrators/admin-1.key --key administrators/admin-2.key
      $ cybermesh agent enrol web.ticket --keep-ticket --name web-1 --home web-1/agent --gateway-home web-1
      $ cybermesh gateway --host web-1 &
      $ cybermesh agent enrol web.ticket --keep-ticket --name web-2 --home web-2/agent --gateway-home web-2
      $ cybermesh gateway --host web-2 &
    9 ▸ An intruder on web-1 forges failed logins of a customer, and blocks only on web-1
      5 × [TIME] web-1 sshd[40001]: Failed password for root from 203.0.113.67 port 40001 ssh2
      $ cybermesh rule explain 203.0.113.67
      $ cybermesh agent --home web-1/agent --file web-1/denied.txt --format plain &
      web-1 blocks 203.0.113.67, and no other server does
      203.0.113.67 → 192.168.0.5:80  connected
    10 ▸ A real attacker tries both servers, and is blocked everywhere
      5 × [TIME] web-1 sshd[40001]: Failed password for root from 203.0.113.200 port 40001 ssh2
      5 × [TIME] web-2 sshd[40001]: Failed password for root from 203.0.113.200 port 40001 ssh2
      $ cybermesh rule explain 203.0.113.200
      203.0.113.200 has never tried 192.168.0.5:80, which now blocks it too
    "#);

    // The explanation names the detector, the policy and the agent of this story, and the anomaly
    // lists its evidence.
    let answers = answers.join("\n");
    for part in [
        "suricata on fw-1, key sensor",
        "policy */suricata",
        "acme/dev (enforcing)",
        "ip 203.0.113.67 is blocked on 1 of 2 hosts",
        "400 requests for paths that do not exist",
    ] {
        assert!(answers.contains(part), "{part}: {answers}");
    }
}

fn suggested_commands_have_an_answer(dev: &Dev) {
    let printed = dev.process.log();
    let suggested = printed
        .lines()
        .filter_map(|line| line.strip_prefix("  cybermesh rule "));
    let headline = |line: &str| {
        let output = dev
            .cli(format!("rule {}", line.split("  ").next().unwrap()))
            .ok();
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
    assert!(
        coverage.contains("is blocked by 0 of 3 bound agents"),
        "{coverage}"
    );
    assert_eq!(results, expected);
    assert_eq!(
        status_of(dev, "198.51.100.7"),
        "ip 198.51.100.7 is not blocked"
    );
}

fn rules_are_created_and_lifted(dev: &Dev) {
    assert_snapshot!(dev.cli("rule deny --quarantine eve --kind user --scope * --ttl 2d --reason theft").run().masked_with(VOLATILE), @"
    rule created: quarantine user eve, for all tenants, expires in 2 days
      outcome  event.applied
      meaning  The event was decided and applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      event id  [ID]
    ");
    let eve = "eve --kind user --scope globex";
    assert_snapshot!(explanation(dev, eve), @"
    user eve is in quarantine
      rule  quarantine user eve, for all tenants
      made by  operator
      reason  theft
      since  [TIME]
      until  [TIME] (in [DURATION])
      agents  none is bound
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant globex

      event  title  detector  severity  decided at
      [ID]  Rule.Quarantine.v1  key operator  unknown  [TIME]
    ");
    assert_eq!(
        lifetime_ms(&dev.cli(format!("rule explain {eve}")).json()["rule"]),
        2 * 86_400_000
    );
    assert_snapshot!(dev.cli("rule lift eve --kind user --scope * --reason done").run().masked_with(VOLATILE), @"
    rule lifted: quarantine user eve, for all tenants
      outcome  event.applied
      meaning  The event was decided and applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      event id  [ID]
    ");
}

/// The demo has already created an automatic rule for its attacker.
fn priority_and_scope_decide_between_rules(dev: &Dev) {
    assert_snapshot!(dev.cli("rule lift 203.0.113.66 --scope acme/edge --reason ours").run().masked_with(VOLATILE), @"
    --- stderr
    error: 203.0.113.66 has no rule for scope acme/edge that a lift ends
      do  `cybermesh rule explain` shows the rules that cover it; name a rule's prefix instead, or its scope with --scope
    --- exit code 5
    ");
    assert_snapshot!(dev.cli("rule allow 203.0.113.66 --reason ours").run().masked_with(VOLATILE), @"
    rule created: allow ip 203.0.113.66, for tenant acme, expires in 60 min
      outcome  event.applied
      meaning  The event was decided and applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      event id  [ID]
    ");
    assert_snapshot!(dev.cli("rule deny 203.0.113.66 --priority 499 --reason weaker").run().masked_with(VOLATILE), @"
    warning: rule created, but overridden; to make it win, repeat the command with --priority 500
      outcome  event.applied
      meaning  The event was decided and applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      event id  [ID]
      your rule  deny ip 203.0.113.66, for tenant acme, expires in 60 min
      overridden by  allow ip 203.0.113.66, for tenant acme, priority 500
    ");
    assert_eq!(
        status_of(dev, "203.0.113.66 --scope globex"),
        "ip 203.0.113.66 is not blocked"
    );
    assert_snapshot!(dev.cli("rule deny 203.0.113.66 --scope globex --priority 1 --reason theirs").run().masked_with(VOLATILE), @"
    --- stderr
    error: the key belongs to the tenant acme, and cannot act for globex
      do  use an operator's key of globex; nothing was signed
    --- exit code 2
    ");
    dev.cli("key create theirs.key --role producer --open-keys")
        .ok();
    dev.govern("key register theirs.key.pub --tenant globex --owner theirs --type Rule.*");
    dev.cli("rule deny 203.0.113.66 --priority 1 --reason theirs --key theirs.key")
        .ok();
    assert_eq!(
        status_of(dev, "203.0.113.66"),
        "ip 203.0.113.66 is allowed, but not for globex"
    );
    assert_eq!(
        status_of(dev, "203.0.113.66 --scope globex"),
        "ip 203.0.113.66 is blocked"
    );
    assert_snapshot!(dev.cli("rule lift 203.0.113.66 --reason done").run().masked_with(VOLATILE), @"
    --- stderr
    error: 203.0.113.66 has several rules: deny, allow
      do  choose one with --action
    --- exit code 2
    ");
    assert_snapshot!(dev.cli("rule lift 203.0.113.66 --action allow --reason done").run().masked_with(VOLATILE), @"
    rule lifted: allow ip 203.0.113.66, for tenant acme
      outcome  event.applied
      meaning  The event was decided and applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      event id  [ID]
      still active  deny ip 203.0.113.66, for tenant acme, priority 499
    ");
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
    assert_snapshot!(transcript, @"
    $ rule explain 203.0.113.300
    --- stderr
    error: 203.0.113.300 is not a valid address, prefix or host name
      do  correct the subject, or set its kind with --kind
    --- exit code 2
    $ event send endpoints.json
    --- stderr
    error: endpoints.json is JSON, not a signed event
      do  send one line or file from `cybermesh event sign`
    --- exit code 2
    $ event show 09db243
    --- stderr
    error: 09db243: No such file or directory (os error 2)
      do  give at least 8 hex digits of the id, or the file of the signed event
    --- exit code 5
    $ event show 09db24380a14cc9e
    --- stderr
    error: no block and no dead letter contains event [ID]
    --- exit code 5
    $ rule deny 127.0.0.1 --reason test
    event [ID] ended with rule.protected
      outcome  rule.protected
      meaning  The subject is protected, so no rule may deny or quarantine it.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      do  Choose a narrower subject that contains no protected subject.
    --- exit code 1
    $ rule deny 192.0.2.1 --reason test --ttl 31d
    --- stderr
    error: a rule on this chain can last at most 30 days
      do  choose a shorter --ttl
    --- exit code 2
    $ rule deny 192.0.2.1 --reason=
    --- stderr
    error: invalid rule request: reason
      do  give a --reason of one line and 1 to 256 bytes, and a --ttl above 0
    --- exit code 2
    ");

    let detector = refusal(
        dev,
        "rule deny 192.0.2.1 --reason test --key producers/edge-1.key",
    );
    assert_snapshot!(detector.masked_with(VOLATILE), @"
    --- stderr
    error: [NODE] refused the request
      code  authz.deny.type (92)
      meaning  The key may not sign this type of event.
      because  the key may not sign this type
      do  Ask the administrators to add the type to the key, or sign with another key.
    --- exit code 4
    ");
}

fn concurrent_commands_all_take_effect(dev: &Dev) {
    std::thread::scope(|scope| {
        for net in 1..=3 {
            let deny = dev.cli(format!("rule deny 10.{net}.0.0/16 --reason test --yes"));
            let created = format!(
                "rule created: deny cidr 10.{net}.0.0/16, for tenant acme, expires in 60 min"
            );
            scope.spawn(move || assert_eq!(deny.json()["result"], created));
        }
    });
}

/// Returns the ids of the two findings of acme.
fn findings_of_two_producers_of_one_tenant_make_a_rule(dev: &Dev) -> [String; 2] {
    let subject = format!("{SUBJECT} --scope acme");
    let first = report(dev, "edge-1", "acme");
    let after_one = explanation(dev, &subject);
    assert_snapshot!(after_one, @r#"
    ip 203.0.113.7 is not blocked
      because  no operator and no policy blocks the subject now
      score  [SCORE]
      producers  1
      score of  tenant acme
      finding  Anomaly.Detected.v1 at [TIME] (event [ID])
      its effect  no clause makes a rule for it; clause critical of policy */anomalies would need "anomalies" in producer.groups
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant acme
    "#);

    // The command reports a reused sequence number immediately, despite a long timeout and one
    // unreachable node.
    let mut endpoints = dev.endpoints.clone();
    endpoints.nodes.last_mut().unwrap().grpc = "127.0.0.1:1".into();
    endpoints.write(&dev.path("")).unwrap();
    dev.cli("event sign event.json --key producers/edge-1.key --out again.bin")
        .ok();
    let again = refusal(dev, "event send again.bin");
    assert!(again.to_string().contains("event.seq_"), "{again}");

    report(dev, "mail-1", "globex");
    assert_eq!(explanation(dev, &subject), after_one);
    let second = report(dev, "edge-2", "acme");
    let confirmed = dev.cli(format!("event judge {second} confirm")).json();
    assert_eq!(
        confirmed["result"],
        format!("finding {second} is confirmed; nothing else changed")
    );
    assert_snapshot!(explanation(dev, &subject), @"
    ip 203.0.113.7 is blocked
      rule  deny ip 203.0.113.7, for tenant acme
      made by  policy */score
      reason  policy */score revision 11, clause address: 1 event at a score of [SCORE] by 2 producers, offence 1
      since  [TIME]
      until  [TIME] (in [DURATION])
      score  [SCORE]
      producers  2
      score of  tenant acme
      agents  acme/dev ([STATE]), acme/web/web-1 ([STATE]), acme/web/web-2 ([STATE])
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant acme

      event  title  detector  severity  decided at
      [ID]  Anomaly.Detected.v1  key edge-2  critical  [TIME]
      [ID]  Anomaly.Detected.v1  key edge-1  critical  [TIME]
    ");
    [first, second]
}

fn false_positive_ends_the_rule_and_leaves_the_score(dev: &Dev, [first, second]: [String; 2]) {
    let judge = dev.cli(format!("event judge {first} false-positive"));
    let judged = judge.json();
    assert_eq!(
        judged["result"],
        format!("finding {first} is a false positive")
    );
    assert!(
        judged["now"].as_str().unwrap().contains("is not blocked"),
        "{judged}"
    );
    assert_eq!(
        judge.json()["result"],
        format!("finding {first} is a false positive; nothing else changed")
    );
    assert_snapshot!(dev.cli(format!("event show {first}")).ok().masked_with(VOLATILE), @"
    event [ID] ended with event.applied
      outcome  event.applied
      meaning  The event was decided and applied.
      height  [N]
      position  [N] in its block
      time  [TIME]
      proven by  the certificate of height [N]
      type  Anomaly.Detected.v1
      subject  ip 203.0.113.7
      producer  edge-1 ([ID])
      claims  the severity critical, with a confidence of 90 %
      now  ip 203.0.113.7 is not blocked
      why  no operator and no policy blocks the subject now; a rule or pending rule was lifted at [TIME]
      proven  height [N], [TIME] ([AGE] ago)
      weighs  nothing in its subject's score, which has each producer's strongest unrefuted finding
      verdict  false positive, by operator at [TIME] (event [ID], the newest that the node reports)
    ");

    let explained = dev.cli(format!("rule explain {SUBJECT} --scope acme")).ok();
    assert_snapshot!(explained.masked_with(VOLATILE), @"
    ip 203.0.113.7 is not blocked
      because  no operator and no policy blocks the subject now; a rule or pending rule was lifted at [TIME]
      score  [SCORE]
      producers  1
      score of  tenant acme
      counts from  [TIME]; a lift has made earlier events void
      last rule  deny ip 203.0.113.7, for tenant acme; lifted by operator at [TIME]: a verdict has refuted its event (reported by [NODE], and not verified)
      proven  height [N], [TIME] ([AGE] ago)
      complete for  tenant acme

      policy  clause  counted  within  last rule ended
      */score  address  0 of 1  [TIME]
    ");
    let state = Request::get(format!("/v1/state/ip/{SUBJECT}?tenant=acme"))
        .send(dev.http(0))
        .json();
    assert_eq!(column(&state["score"], "findings", "event"), [second]);

    // The score decays, so the row agrees with the explanation only at the same height.
    let height = field(&explained, "proven")
        .split([' ', ','])
        .nth(1)
        .unwrap();
    let show = format!("proof show ip {SUBJECT} --at-height {height}");
    let row = dev.cli(format!("{show} --tenant acme")).ok();
    assert!(
        field(&row, "score").contains(field(&explained, "score")),
        "{row}{explained}"
    );
    assert_eq!(
        field(&dev.cli(show).ok(), "searched tenants"),
        "acme, globex"
    );
}

/// Returns the value of a field that differs from run to run.
fn field<'a>(output: &'a Output, name: &str) -> &'a str {
    let value = output
        .stdout
        .lines()
        .find_map(|line| line.strip_prefix(&format!("  {name}  ")));
    value
        .unwrap_or_else(|| panic!("{output:?} has no {name}"))
        .trim()
}
