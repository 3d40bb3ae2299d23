//! Tests `rule history`, `event list --timeline`, and what `rule explain` says about a rule that has ended.

use cybermesh_effects::{Account, items, system_items};
use cybermesh_fixtures::cluster::{GENESIS_TIME_US, producer};
use cybermesh_keys::Signer as _;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest, Trace};
use serde_json::Value;

use crate::cli_queries::{answer, folder, run};
use crate::test_node::{Node, serve_grpc};

const EVE: &str = "203.0.113.7";
const BEGIN_MS: u64 = GENESIS_TIME_US / 1000;

/// A person of `acme` who may sign findings and requests.
struct Person {
    account: Account,
    seq: u64,
}

impl Person {
    fn register(node: &mut Node, name: &str) -> Self {
        let mut account = Account::new(name, "acme", Role::Producer, &["*", "Rule.*"]).ed25519_only();
        account.key.key_list = producer(name, Algorithm::MlDsa44).key_list().clone();
        node.govern(vec![system_items::register(&account)]);
        Self { account, seq: 0 }
    }

    fn sign(&mut self, change: impl FnOnce(Event) -> Event) -> Item {
        self.seq += 1;
        let event = items::event(&self.account, 0, self.seq, BEGIN_MS, "ip", EVE);
        let event = change(Event { network: "vectors".into(), ..event });
        items::signed_with(&self.account, &event, &[Algorithm::Ed25519])
    }

    fn deny(&mut self, ttl_ms: u64) -> Item {
        let request = RuleRequest { ttl_ms, reason: "scans".into(), ..RuleRequest::default() };
        self.sign(|event| items::with_rule_request(event, "Rule.Deny.v1", &request))
    }

    fn lift(&mut self) -> Item {
        let request = RuleRequest { action: 1, reason: "our scanner".into(), ..RuleRequest::default() };
        self.sign(|event| items::with_rule_request(event, "Rule.Lift.v1", &request))
    }

    /// Returns an event of the case `INC-1` about `urn:acme:RESOURCE`, dated `at_ms` after the genesis.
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
                trace: Some(Trace { correlation_id: "INC-1".into(), ..Trace::default() }),
                ..event
            })
        })
    }
}

/// Returns some cells of each row of a table, joined by spaces.
fn rows(answer: &Value, table: &str, columns: &[&str]) -> Vec<String> {
    let cells =
        |row: &Value| Vec::from_iter(columns.iter().map(|name| row[name].as_str().unwrap_or("–"))).join(" ");
    answer[table].as_array().unwrap_or_else(|| panic!("{answer}")).iter().map(cells).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn history_and_explanation_name_the_people_behind_a_block_and_its_end() {
    let mut node = Node::new();
    let [mut alice, mut bob] = ["alice", "bob"].map(|name| Person::register(&mut node, name));
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let folder = folder(&endpoint.grpc, node.chain_id());
    let ask = async |line: &str| crate::cli_queries::read(folder.path(), line).await;
    let json = async |line: &str| answer(folder.path(), &Vec::from_iter(line.split(' '))).await;
    let explain = format!("rule explain {EVE}");

    node.decide(vec![node.event(1)]);
    let lift = alice.lift();
    node.decide(vec![lift.clone()]);
    let lifted = ask(&explain).await;
    let last = lifted["last_rule"].as_str().unwrap_or_else(|| panic!("{lifted}"));
    assert!(last.starts_with("deny ip 203.0.113.7, for tenant acme; lifted by alice at "), "{last}");
    assert!(
        last.ends_with("our scanner (the word of node-1)") && lifted["counts_from"].is_string(),
        "{lifted}"
    );
    assert!(lifted["because"].as_str().unwrap().contains("was lifted at"), "{lifted}");
    for other in ["rule explain 203.0.113.8".to_owned(), format!("{explain} --scope *")] {
        assert!(ask(&other).await["last_rule"].is_null(), "{other}");
    }

    node.decide(vec![alice.deny(60_000), bob.deny(1000)]);
    assert_eq!(ask(&explain).await["made_by"], "bob");
    assert_eq!(rows(&ask("rule list").await, "rows", &["made_by"]), ["bob"]);
    node.decide(Vec::new());
    assert!(ask(&explain).await["last_rule"].as_str().unwrap().contains("; expired at "));

    let history = ask(&format!("rule history {EVE}")).await;
    let story = ["expired –", "renewed bob", "made alice", "lifted alice", "made policy */trusted"];
    assert_eq!(rows(&history, "rows", &["change", "by"]), story);
    assert_eq!(json("rule history").await["changes"][3]["event"], lift.identity().unwrap().to_string());
    assert!(
        history["completeness"].to_string().contains("only the word") && history["complete_since"].is_null(),
        "{history}"
    );
    let first = json("rule history --limit 2").await;
    let rest = ask(&format!("rule history --from {}", first["next_page_token"].as_str().unwrap())).await;
    assert_eq!(rows(&rest, "rows", &["change", "by"]), story[2..]);
    assert_eq!(json("rule history 203.0.113.8").await["changes"], Value::Array(Vec::new()));

    node.prune(5, 5);
    let pruned = ask("rule history").await;
    assert_eq!(rows(&pruned, "rows", &["change", "by"]), story[..3]);
    assert!(pruned["complete_since"].is_string(), "{pruned}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_of_a_resource_comes_from_its_newest_applied_event() {
    let mut node = Node::new();
    let mut alice = Person::register(&mut node, "alice");
    let labelled = |event| items::with_labels(event, &[("status", "isolated")]);
    let in_payload =
        |event| items::with_payload(event, "application/json", br#"{"status": "waiting"}"#.to_vec());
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
        alice.step("Error", "none", 1, |event| Event { resource: String::new(), ..event }),
        alice.step("Failed", "delayed", 3, |event| Event { trace: None, ..event }),
    ]);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let folder = folder(&endpoint.grpc, node.chain_id());

    let case = answer(folder.path(), &["event", "list", "--timeline", "INC-1"]).await;
    assert_eq!(case["result"], "case INC-1: 8 events about 5 resources");
    let timeline = ["Completed", "Started", "Started", "Started", "isolated", "waiting", "Failed", "Error"];
    assert_eq!(rows(&case, "timeline", &["status"]), timeline);
    let statuses = [
        "ip 203.0.113.7 Error alice",
        "urn:acme:delayed Completed alice",
        "urn:acme:labelled isolated alice",
        "urn:acme:payload waiting alice",
        "urn:acme:rejected Started alice",
    ];
    assert_eq!(rows(&case, "resources", &["resource", "newest_status", "by"]), statuses);
    let cut = answer(folder.path(), &["event", "list", "--timeline", "INC-1", "--limit", "2"]).await;
    assert_eq!(rows(&cut, "timeline", &["status"]), timeline[6..]);
    assert!(cut["left_out"].is_string() && case["left_out"].is_null(), "{cut}");
    assert_eq!(run(folder.path(), &["event", "list", "--timeline", "INC-2"]).await.status.code(), Some(5));
}
