//! A client that has used up its budget of lookups is told so, and never that an old event does not
//! exist.

use std::sync::Arc;

use cybermesh_api::pb;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::{Code, Digest, Height, ItemId};
use cybermesh_state::StateError;
use cybermesh_support::Wait;

use crate::api::access::analysis;
use crate::api::access::server::{serve, settings};
use crate::api::test_node::Node;

/// Adds 40 runs to the index, and keeps the budget of `local` empty until the returned value is
/// dropped.
fn bury_and_drain(node: &mut Node, first_seq: u64) -> Arc<()> {
    for seq in first_seq..first_seq + 40 {
        node.engine.state.flush_index().unwrap();
        node.decide(vec![node.event(seq)]);
    }

    let guard = Arc::new(());
    let (alive, state) = (Arc::downgrade(&guard), node.engine.state.clone());
    std::thread::spawn(move || {
        while alive.upgrade().is_some() {
            let answer = state
                .lookup_for(b"local")
                .has_final_outcome(&ItemId(Digest::ZERO), Height::ZERO);
            if matches!(answer, Err(StateError::Busy { .. })) {
                Wait::begin().pause("the budget stays empty");
            }
        }
    });
    guard
}

fn request(item: &Item) -> pb::ItemRequest {
    pb::ItemRequest {
        id: item.identity().unwrap().0.as_bytes().to_vec(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_budget_delays_the_lookup_of_an_old_event_and_leaves_its_case_complete() {
    let mut node = Node::new();
    let old = node.event_with(1, |event| {
        event.trace.as_mut().unwrap().correlation_id = "c".into()
    });
    node.decide(vec![old.clone()]);
    let guard = bury_and_drain(&mut node, 2);
    let local = serve(node.engine.clone(), settings()).await;
    let mut grpc = local.grpc().await;

    let wait = Wait::begin();
    let refusal = loop {
        match grpc.item(request(&old)).await {
            Ok(reply) => assert_eq!(reply.into_inner().decided.unwrap().height, 1),
            Err(status) => break cybermesh_api::status::to_refusal(&status).unwrap(),
        }
        assert!(wait.goes_on().await, "the budget is never empty");
    };
    assert_eq!(refusal.code, Code::ApiRate);
    assert!(
        refusal.note.contains("lookups among old events") && refusal.retry_after_ms.is_some(),
        "{refusal}"
    );

    for _ in 0..10 {
        let case = local.get("/events/c").await.json().await;
        assert_eq!(case["events"].as_array().unwrap().len(), 1, "{case}");
    }

    drop(guard);
    while grpc.item(request(&old)).await.is_err() {
        assert!(wait.goes_on().await, "the budget does not refill");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn list_of_detectors_says_that_verdicts_are_missing_while_the_budget_is_empty() {
    let (mut node, local, _) = analysis::start().await;
    let is_complete =
        async || local.get("/v1/detectors").await.json().await["verdicts_complete"] == true;
    assert!(is_complete().await);

    let _guard = bury_and_drain(&mut node, 1);
    let wait = Wait::begin();
    while is_complete().await {
        assert!(wait.goes_on().await, "the list stays complete");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn search_of_rules_by_title_reports_a_busy_index_and_never_misses_the_rule() {
    let mut node = Node::new();
    let old = node.event_with(1, |event| {
        event.title = "Log4j".into();
        event.entity_value = "203.0.113.9".into();
    });
    node.decide(vec![old]);
    let _guard = bury_and_drain(&mut node, 2);
    let local = serve(node.engine.clone(), settings()).await;

    let wait = Wait::begin();
    loop {
        let list = local
            .get("/v1/rules?newest=true&title=log4j")
            .await
            .json()
            .await;
        if list["code"] == "api.rate" {
            break;
        }
        assert_eq!(list["rules"][0]["value"], "203.0.113.9", "{list}");
        assert!(wait.goes_on().await, "the budget is never empty");
    }
    // A list without a search only shows titles, so it still has all rules.
    let list = local.get("/v1/rules?newest=true").await.json().await;
    assert_eq!(list["total"], 2, "{list}");
}
