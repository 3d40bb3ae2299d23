//! The first nodes of a client drop its bundle and lie about it. Their proofs of rows stay true.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cybermesh_api::pb;
use cybermesh_client::{Channels, Cluster, Delivery, Endpoint, Number};
use cybermesh_fixtures::cluster::producer;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::{Code, Outcome};
use cybermesh_service::time::{now_ms, now_us};
use cybermesh_support::TIMEOUT;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use prost::Message as _;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::{ProxiedClient, SILENCE, TOO_FAST};
use crate::api::test_node::{Node, endpoint_at, serve_grpc};

/// Gives the same reply to each message, which must have one bundle.
pub(super) fn replies(
    requests: Streaming<pb::LoadRequest>,
    mut reply: pb::LoadReply,
) -> BoxStream<'static, Result<pb::LoadReply, Status>> {
    Box::pin(requests.enumerate().map(move |(number, request)| {
        for refused in &mut reply.refused {
            refused.number = number as u64;
        }
        for applied in &mut reply.applied {
            applied.numbers = vec![number as u64];
        }
        request.map(|_| reply.clone())
    }))
}

fn refusal(code: Code) -> pb::LoadReply {
    let refused = pb::Refused {
        code: code.number().into(),
        ..Default::default()
    };
    pb::LoadReply {
        refused: vec![refused],
        ..Default::default()
    }
}

/// Returns a node with a recent decision.
fn current_node() -> Node {
    let mut node = Node::new();
    node.began_us = now_us();
    node.decide(Vec::new());
    node
}

pub(super) fn cluster_of(node: &Node, nodes: Vec<Endpoint>) -> Cluster {
    Cluster::new(node.chain_id(), nodes, Channels::default())
}

/// Delivers an event to four nodes, of which the first `droppers` give `reply`. Also returns
/// whether the chain has it.
async fn deliver(
    node: Node,
    droppers: usize,
    reply: pb::LoadReply,
) -> (Delivery<Vec<Number>>, bool) {
    let mut proxied = ProxiedClient::new(&node).await;
    *proxied.load_reply.lock().unwrap() = reply;
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    let mut nodes = vec![endpoint_at(&proxied.address); droppers];
    nodes.resize(4, honest);
    let cluster = cluster_of(&node, nodes);

    let item = node.event_with(1, |event| event.created_at_ms = now_ms());
    let bundle = Arc::new(item.bundle().unwrap().clone());
    let _deciding = node.spawn_deciding();

    let delivery = timeout(TIMEOUT, cluster.submit_bundle(&bundle))
        .await
        .unwrap();
    (
        delivery,
        proxied
            .client
            .item(bundle.first().id(), 0)
            .await
            .unwrap()
            .is_some(),
    )
}

async fn expect_decided(liars: usize, lie: pb::LoadReply) {
    let (delivery, is_decided) = deliver(current_node(), liars, lie).await;
    let is_own = matches!(&delivery, Delivery::Decided(numbers) if matches!(numbers[..], [Number::Own { .. }]));
    assert!(is_own && is_decided, "{delivery:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn false_outcome_does_not_end_a_delivery() {
    let outcomes = vec![Code::EventApplied.number().into()];
    let applied = vec![pb::Applied {
        height: 1,
        numbers: vec![0],
        positions: vec![0],
        outcomes,
    }];
    expect_decided(
        1,
        pb::LoadReply {
            applied,
            certified: 1,
            ..Default::default()
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn false_outcome_of_one_node_does_not_settle_a_dead_letter() {
    let mut node = Node::new();
    node.decide(vec![node.event(1)]);
    let [applied, open] = [1, 2].map(|seq| node.event(seq).identity().unwrap());
    let outcome = Outcome(Code::EventApplied.number());

    let liar = ProxiedClient::new(&node).await;
    liar.forge(move |bytes| {
        if let Ok(mut reply) = pb::ItemReply::decode(bytes.as_slice()) {
            reply.decided = Some(pb::ItemOutcome {
                outcome: outcome.0.into(),
                ..Default::default()
            });
            *bytes = reply.encode_to_vec();
        }
    });
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    let [liar, down] = [liar.address.as_str(), "127.0.0.1:1"].map(endpoint_at);
    let ids = BTreeSet::from([applied, open]);
    let outcomes = async |nodes: &[&Endpoint]| {
        cluster_of(&node, nodes.iter().copied().cloned().collect())
            .outcomes(&ids)
            .await
            .ok()
    };

    assert_eq!(
        outcomes(&[&liar]).await,
        Some(BTreeMap::from([(applied, outcome), (open, outcome)]))
    );
    assert_eq!(
        outcomes(&[&liar, &down, &honest, &honest]).await,
        Some([(applied, outcome)].into())
    );
    assert_eq!(
        outcomes(&[&liar, &honest]).await,
        Some([(applied, outcome)].into())
    );
    assert_eq!(outcomes(&[&liar, &down, &down, &down]).await, None);
    assert_eq!(
        outcomes(&[&liar, &honest, &down, &down]).await,
        None,
        "nobody can tell which node lies"
    );
    assert_eq!(
        outcomes(&[&honest, &honest, &down, &down]).await,
        Some([(applied, outcome)].into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn two_liars_do_not_settle_an_outcome_after_the_cluster_has_grown_to_seven() {
    let mut node = Node::new();
    for n in 5..=7 {
        assert!(node.decide(vec![node.next_validator(n)]).ends_epoch());
    }
    node.decide(Vec::new());
    let (honest, _stop_honest) = serve_grpc(node.engine.clone()).await;

    // The liars show the first epoch, and an outcome that the chain lacks.
    let mut fork = Node::new();
    fork.decide(vec![fork.event(1)]);
    let (liar, _stop_liar) = serve_grpc(fork.engine.clone()).await;
    let ids = BTreeSet::from([fork.event(1).identity().unwrap()]);

    // The client still lists only four nodes.
    let cluster = cluster_of(&node, vec![honest.clone(), honest, liar.clone(), liar]);
    assert_eq!(cluster.outcomes(&ids).await, Ok(BTreeMap::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_call_is_no_denial_of_an_outcome_but_a_pruned_id_is() {
    let mut node = Node::new();
    for seq in 1..=3 {
        node.decide(vec![node.event(seq)]);
    }
    node.prune(2, 2);
    let [applied, open] = [3, 4].map(|seq| node.event(seq).identity().unwrap());

    let proxied = ProxiedClient::new(&node).await;
    proxied.forge(|bytes| {
        if pb::ItemReply::decode(bytes.as_slice()).is_ok() {
            *bytes = TOO_FAST.to_vec();
        }
    });
    let failing = endpoint_at(&proxied.address);
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;

    let cluster = cluster_of(
        &node,
        vec![honest.clone(), failing.clone(), failing.clone(), failing],
    );
    assert_eq!(
        cluster
            .outcomes(&[applied].into())
            .await
            .unwrap_err()
            .refusal_code(),
        Some(Code::ApiRate)
    );
    assert_eq!(
        cluster_of(&node, vec![honest; 4])
            .outcomes(&[open].into())
            .await,
        Ok(BTreeMap::new())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn outcome_is_asked_for_again_after_each_attempt_has_met_the_rate_limit() {
    let mut node = Node::new();
    node.decide(vec![node.event(1)]);
    let id = node.event(1).identity().unwrap();

    let proxied = ProxiedClient::new(&node).await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    proxied.forge(move |bytes| {
        let is_outcome =
            pb::ItemReply::decode(bytes.as_slice()).is_ok_and(|reply| reply.decided.is_some());
        if is_outcome && counted.fetch_add(1, Ordering::Relaxed) < 8 {
            *bytes = TOO_FAST.to_vec();
        }
    });

    let cluster = cluster_of(&node, vec![endpoint_at(&proxied.address)]);
    assert!(
        cluster
            .outcomes(&[id].into())
            .await
            .unwrap()
            .contains_key(&id)
    );
    assert_eq!(calls.load(Ordering::Relaxed), 9);
}

#[tokio::test(flavor = "multi_thread")]
async fn outcome_counts_if_only_the_two_slowest_nodes_keep_it() {
    let mut node = Node::new();
    node.decide(vec![node.event(1)]);
    let id = node.event(1).identity().unwrap();
    let proxied = ProxiedClient::new(&node).await;
    let slow = endpoint_at(&proxied.address);
    let mut empty = Node::new();
    empty.decide(Vec::new());
    let (quick, _stop) = serve_grpc(empty.engine.clone()).await;
    assert_eq!(empty.chain_id(), node.chain_id());

    let cluster = cluster_of(&node, vec![quick.clone(), quick, slow.clone(), slow]);
    assert!(
        cluster
            .outcomes(&[id].into())
            .await
            .unwrap()
            .contains_key(&id)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_node_among_three_does_not_hold_up_the_outcomes() {
    let mut node = Node::new();
    node.decide(vec![node.event(1)]);
    let silent = ProxiedClient::new(&node).await;
    silent.forge(|bytes| {
        if pb::ItemReply::decode(bytes.as_slice()).is_ok() {
            *bytes = SILENCE.to_vec();
        }
    });
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    // The timeouts of so many single calls would outlast the test's.
    let ids: BTreeSet<_> = (1..=400)
        .map(|seq| node.event(seq).identity().unwrap())
        .collect();

    let cluster = cluster_of(
        &node,
        vec![endpoint_at(&silent.address), honest.clone(), honest],
    );
    assert_eq!(
        timeout(TIMEOUT, cluster.outcomes(&ids))
            .await
            .unwrap()
            .unwrap()
            .len(),
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn false_refusal_used_number_or_full_pool_of_one_node_does_not_end_a_delivery() {
    let codes = [Code::EventMalformed, Code::EventSeqUsed, Code::MempoolFull];
    futures::future::join_all(codes.map(|code| expect_decided(1, refusal(code)))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_node_does_not_hold_a_bundle() {
    expect_decided(1, pb::LoadReply::default()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_nodes_do_not_get_a_bundle_refused() {
    expect_decided(3, refusal(Code::NodeStopping)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_key_counts_only_with_the_proof_of_its_absence() {
    let code = Code::AuthnDenyUnknownKey;
    expect_decided(3, refusal(code)).await;

    let mut node = current_node();
    node.producer = producer("stranger", Algorithm::MlDsa44);
    let (delivery, _) = deliver(node, 4, refusal(code)).await;
    assert!(
        matches!(&delivery, Delivery::Refused(refusal) if refusal.code == code),
        "{delivery:?}"
    );
}
