//! Tests `rule history`, `event list --timeline`, and what `rule explain` says about a rule that
//! has ended.

use std::path::Path;

use cybermesh_effects::{Account, items, system_items};
use cybermesh_fixtures::cluster::{GENESIS_TIME_US, producer};
use cybermesh_harness::cli;
use cybermesh_keys::Signer as _;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest, Trace};
use insta::assert_snapshot;
use serde_json::Value;

use crate::api::test_node::{Node, serve_grpc};
use crate::cli::queries::directory;

/// The blocks of these tests are dated long ago, which each answer says.
const OLD_CHAIN: &[(&str, &str)] = &[
    (r" \(as of \[AGE\] ago\)", ""),
    (r"--- stderr\nwarning: the newest proven state .*\n", ""),
];
const EVE: &str = "203.0.113.7";
const BEGIN_MS: u64 = GENESIS_TIME_US / 1000;

/// A person of `acme` who may sign findings and requests.
struct Person {
    account: Account,
    seq: u64,
}

impl Person {
    fn register(node: &mut Node, name: &str) -> Self {
        let mut account =
            Account::new(name, "acme", Role::Producer, &["*", "Rule.*"]).ed25519_only();
        account.key.key_list = producer(name, Algorithm::MlDsa44).key_list().clone();
        node.govern(vec![system_items::register(&account)]);
        Self { account, seq: 0 }
    }

    fn sign(&mut self, change: impl FnOnce(Event) -> Event) -> Item {
        self.seq += 1;
        let event = items::event(&self.account, 0, self.seq, BEGIN_MS, "ip", EVE);
        let event = change(Event {
            network: "vectors".into(),
            ..event
        });
        items::signed_with(&self.account, &event, &[Algorithm::Ed25519])
    }

    fn deny(&mut self, ttl_ms: u64) -> Item {
        let request = RuleRequest {
            ttl_ms,
            reason: "scans".into(),
            ..RuleRequest::default()
        };
        self.sign(|event| items::with_rule_request(event, "Rule.Deny.v1", &request))
    }

    fn lift(&mut self) -> Item {
        let request = RuleRequest {
            action: 1,
            reason: "our scanner".into(),
            ..RuleRequest::default()
        };
        self.sign(|event| items::with_rule_request(event, "Rule.Lift.v1", &request))
    }

    /// Returns an event of the case `INC-1` about `urn:acme:RESOURCE`, dated `at_ms` after the
    /// genesis.
    fn step(
        &mut self,
        action: &str,
        resource: &str,
        at_ms: u64,
        change: impl FnOnce(Event) -> Event,
    ) -> Item {
        self.sign(|event| {
            change(Event {
                r#type: format!("Workflow.{action}.v1"),
                resource: format!("urn:acme:{resource}"),
                created_at_ms: BEGIN_MS + at_ms,
                trace: Some(Trace {
                    correlation_id: "INC-1".into(),
                    ..Trace::default()
                }),
                ..event
            })
        })
    }
}

/// Returns some cells of each row of a table, joined by spaces.
fn rows(answer: &Value, table: &str, columns: &[&str]) -> Vec<String> {
    let cells = |row: &Value| {
        columns
            .iter()
            .map(|name| row[name].as_str().unwrap_or("–"))
            .collect::<Vec<_>>()
            .join(" ")
    };
    answer[table]
        .as_array()
        .unwrap_or_else(|| panic!("{answer}"))
        .iter()
        .map(cells)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn history_and_explanation_name_the_people_behind_a_block_and_its_end() {
    let mut node = Node::new();
    let [mut alice, mut bob] = ["alice", "bob"].map(|name| Person::register(&mut node, name));
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let directory = directory(&endpoint.grpc, node.chain_id());
    let explain = cli(&directory, format!("rule explain {EVE}"));

    node.decide(vec![node.event(1)]);
    let lift = alice.lift();
    node.decide(vec![lift.clone()]);
    assert_snapshot!(explain.ok().masked_with(OLD_CHAIN), @"
    ip 203.0.113.7 is not blocked
      because  no operator and no policy blocks the subject now; a rule or pending rule was lifted at [TIME]
      score  0 %
      producers  0
      score of  tenant acme
      counts from  [TIME]; a lift has made earlier events void
      last rule  deny ip 203.0.113.7, for tenant acme; lifted by alice at [TIME]: our scanner (reported by node-1, and not verified)
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant
    ");
    assert_snapshot!(cli(&directory, "rule explain 203.0.113.8").ok().masked_with(OLD_CHAIN), @"
    ip 203.0.113.8 is not blocked
      because  no operator and no policy blocks the subject now
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant
    ");
    assert_snapshot!(explain.clone().args(["--scope", "*"]).ok().masked_with(OLD_CHAIN), @"
    ip 203.0.113.7 is not blocked
      because  only an operator makes a rule for all tenants
      proven  height [N], [TIME] ([AGE] ago)
      complete for  the scope *
    ");

    node.decide(vec![alice.deny(60_000), bob.deny(1000)]);
    assert_snapshot!(explain.ok().masked_with(OLD_CHAIN), @"
    ip 203.0.113.7 is blocked
      rule  deny ip 203.0.113.7, for tenant acme
      made by  bob
      reason  scans
      since  [TIME]
      until  [TIME] (in 1 s)
      score  0 %
      producers  0
      score of  tenant acme
      agents  none is bound
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      event  title  detector  severity  decided at
      [ID]  Rule.Deny.v1  key bob  high  [TIME]
    ");
    assert_snapshot!(cli(&directory, "rule list").ok().masked_with(OLD_CHAIN), @"
    1 active rule
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant

      subject  action  for  priority  made by  until  reason  suspended for
      ip 203.0.113.7  deny  tenant acme  0  bob  [TIME]  scans
    ");
    node.decide(Vec::new());
    assert_snapshot!(explain.ok().masked_with(OLD_CHAIN), @"
    ip 203.0.113.7 is not blocked
      because  no operator and no policy blocks the subject now; a rule or pending rule was lifted at [TIME]
      score  0 %
      producers  0
      score of  tenant acme
      counts from  [TIME]; a lift has made earlier events void
      last rule  deny ip 203.0.113.7, for tenant acme; expired at [TIME] (reported by node-1, and not verified)
      proven  height [N], [TIME] ([AGE] ago)
      complete for  every tenant
    ");

    history_tells_each_change_as_far_as_the_node_has_it(&mut node, directory.path(), &lift);
}

fn history_tells_each_change_as_far_as_the_node_has_it(
    node: &mut Node,
    directory: &Path,
    lift: &Item,
) {
    let history = cli(directory, format!("rule history {EVE}")).ok();
    assert_snapshot!(history.masked_with(OLD_CHAIN), @"
    5 changes of rules about ip 203.0.113.7, newest first
      proven  nothing; `rule explain` proves what is active now
      completeness  reported by node-1 and not verified, up to height [N], [TIME]

      time  change  action  subject  for  by  until  reason
      [TIME]  expired  deny  ip 203.0.113.7  tenant acme  –  –  its time is over
      [TIME]  renewed  deny  ip 203.0.113.7  tenant acme  bob  [TIME]  scans
      [TIME]  made  deny  ip 203.0.113.7  tenant acme  alice  [TIME]  scans
      [TIME]  lifted  deny  ip 203.0.113.7  tenant acme  alice  –  our scanner
      [TIME]  made  deny  ip 203.0.113.7  tenant acme  policy */trusted  [TIME]  policy */trusted revision 3, clause address: 1 event at a score of 100 % by 1 producer, offence 1
    ");
    let all = cli(directory, "rule history");
    assert_eq!(
        all.json()["changes"][3]["event"],
        lift.identity().unwrap().to_string()
    );
    let first = cli(directory, "rule history --limit 2").json();
    let rest =
        cli(directory, "rule history --from").arg(first["next_page_token"].as_str().unwrap());
    assert_snapshot!(rest.ok().masked_with(OLD_CHAIN), @"
    3 changes of rules, newest first
      proven  nothing; `rule explain` proves what is active now
      completeness  reported by node-1 and not verified, up to height [N], [TIME]

      time  change  action  subject  for  by  until  reason
      [TIME]  made  deny  ip 203.0.113.7  tenant acme  alice  [TIME]  scans
      [TIME]  lifted  deny  ip 203.0.113.7  tenant acme  alice  –  our scanner
      [TIME]  made  deny  ip 203.0.113.7  tenant acme  policy */trusted  [TIME]  policy */trusted revision 3, clause address: 1 event at a score of 100 % by 1 producer, offence 1
    ");
    assert_eq!(
        cli(directory, "rule history 203.0.113.8").json()["changes"],
        Value::Array(Vec::new())
    );

    node.prune(5, 5);
    assert_snapshot!(all.ok().masked_with(OLD_CHAIN), @"
    3 changes of rules, newest first
      proven  nothing; `rule explain` proves what is active now
      completeness  reported by node-1 and not verified, up to height [N], [TIME]
      complete since  [TIME]; the answer lacks the older part of the range

      time  change  action  subject  for  by  until  reason
      [TIME]  expired  deny  ip 203.0.113.7  tenant acme  –  –  its time is over
      [TIME]  renewed  deny  ip 203.0.113.7  tenant acme  bob  [TIME]  scans
      [TIME]  made  deny  ip 203.0.113.7  tenant acme  alice  [TIME]  scans
    ");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_of_a_resource_comes_from_its_newest_applied_event() {
    let mut node = Node::new();
    let mut alice = Person::register(&mut node, "alice");
    let labelled = |event| items::with_labels(event, &[("status", "isolated")]);
    let in_payload = |event| {
        items::with_payload(
            event,
            "application/json",
            br#"{"status": "waiting"}"#.to_vec(),
        )
    };
    node.decide(vec![
        alice.step("Completed", "delayed", 2, |event| event),
        alice.step("Started", "labelled", 1, |event| event),
        alice.step("Started", "rejected", 1, |event| event),
    ]);
    node.decide(vec![
        alice.step("Started", "delayed", 1, |event| event),
        alice.step("StatusUpdated", "labelled", 1, labelled),
        alice.step("StatusUpdated", "payload", 1, in_payload),
        alice.step("Failed", "rejected", 86_400_000, |event| event),
        alice.step("Error", "none", 1, |event| Event {
            resource: String::new(),
            ..event
        }),
        alice.step("Failed", "delayed", 3, |event| Event {
            trace: None,
            ..event
        }),
    ]);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let directory = directory(&endpoint.grpc, node.chain_id());

    let case = cli(&directory, "event list --timeline INC-1").json();
    assert_eq!(case["result"], "case INC-1: 8 events about 5 resources");
    let timeline = [
        "Completed",
        "Started",
        "Started",
        "Started",
        "isolated",
        "waiting",
        "Failed",
        "Error",
    ];
    assert_eq!(rows(&case, "timeline", &["status"]), timeline);
    let statuses = [
        "ip 203.0.113.7 Error alice",
        "urn:acme:delayed Completed alice",
        "urn:acme:labelled isolated alice",
        "urn:acme:payload waiting alice",
        "urn:acme:rejected Started alice",
    ];
    assert_eq!(
        rows(&case, "resources", &["resource", "newest_status", "by"]),
        statuses
    );
    let cut = cli(&directory, "event list --timeline INC-1 --limit 2").json();
    assert_eq!(rows(&cut, "timeline", &["status"]), timeline[6..]);
    assert!(
        cut["left_out"].is_string() && case["left_out"].is_null(),
        "{cut}"
    );
    cli(&directory, "event list --timeline INC-2").exits(5);
}
