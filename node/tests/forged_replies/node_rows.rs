//! The archive's source of rules and scores returns exactly the node's rows, or an error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cybermesh_api::pb;
use cybermesh_client::{Channels, Endpoint, NodeRows, RowChange, RowSource as _, SourceError};
use cybermesh_executor::rows::Space;
use cybermesh_executor::view::{LAST_HASH, View as _};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::snapshot::SnapshotPiece;
use cybermesh_proto::wire::{List, decode_canonical, encode_canonical};
use cybermesh_proto::{Digest, Height};
use cybermesh_verify::changes::ChangeProof;
use prost::Message as _;
use tokio::net::TcpListener;

use super::ProxiedClient;
use crate::forged_replies::forged_heights::{claim_oldest, pruned_below};
use crate::test_node::{Node, endpoint_at, serve_grpc};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns a node with three blocks of one finding each, and an empty block.
fn node_with_scores() -> (Node, Vec<Decision>) {
    let mut node = Node::new();
    let mut decisions = Vec::new();
    for (seq, address) in [(1, "203.0.113.7"), (2, "203.0.113.8"), (3, "203.0.113.7")] {
        let event = node.event_with(seq, |event| event.entity_value = address.into());
        decisions.push(node.decide(vec![event]));
    }
    decisions.push(node.decide(Vec::new()));
    (node, decisions)
}

fn source(node: &Node, nodes: Vec<Endpoint>) -> NodeRows {
    NodeRows::new("archive", Channels::default(), nodes, node.chain_id())
}

fn stored(node: &Node, height: Height) -> Rows {
    let view = node.engine.state.at(height).unwrap();
    let mut rows = Rows::new();
    for space in [Space::Subjects, Space::Rules] {
        for row in view.scan(space as u8, &Digest::ZERO, &LAST_HASH).unwrap().map(Result::unwrap) {
            rows.insert(row.key, row.value);
        }
    }
    rows
}

#[tokio::test(flavor = "multi_thread")]
async fn page_and_changes_give_the_rules_and_scores_of_every_height() {
    let (node, decisions) = node_with_scores();
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut source = source(&node, vec![endpoint]);
    assert_eq!(source.changes(&decisions).await, Err(pruned_below(1)));
    let page = source.page(&decisions[0], None).await.unwrap();
    assert!(page.next.is_none() && !page.rows.is_empty());
    let mut rows: Rows = page.rows.into_iter().collect();
    assert_eq!(rows, stored(&node, Height::new(1)));
    let blocks = source.changes(&decisions[1..]).await.unwrap();
    assert_eq!(blocks.len(), 3);
    for (changes, decision) in blocks.into_iter().zip(&decisions[1..]) {
        for RowChange { key, value } in changes {
            match value {
                Some(value) => rows.insert(key, value),
                None => rows.remove(&key),
            };
        }
        assert_eq!(rows, stored(&node, decision.height));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pruned_state_names_the_oldest_kept_height() {
    let (mut node, decisions) = node_with_scores();
    node.prune(3, 0);
    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let mut source = source(&node, vec![endpoint]);
    let pruned = pruned_below(3);
    assert_eq!(source.changes(&decisions[1..]).await.unwrap_err(), pruned);
    assert_eq!(source.changes(&decisions[2..]).await.unwrap_err(), pruned);
    assert_eq!(source.page(&decisions[1], None).await.unwrap_err(), pruned);
    assert_eq!(source.changes(&decisions[3..]).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_can_neither_declare_a_state_pruned_nor_move_the_oldest_state() {
    let (mut node, decisions) = node_with_scores();
    node.decide(Vec::new());
    node.prune(4, 0);
    let (first, _stop_first) = serve_grpc(node.engine.clone()).await;
    let (second, _stop_second) = serve_grpc(node.engine.clone()).await;
    let proxied = ProxiedClient::new(&node).await;
    let liar = endpoint_at(&proxied.address);

    let mut alone = source(&node, vec![liar.clone(), endpoint_at("127.0.0.1:1")]);
    let error = alone.changes(&decisions[1..]).await.unwrap_err();
    assert!(matches!(error, SourceError::Unavailable(_)), "{error}");

    proxied.forge(claim_oldest(5));
    let mut raised = source(&node, vec![liar.clone(), first.clone()]);
    assert_eq!(raised.changes(&decisions[1..]).await.unwrap_err(), pruned_below(4));

    let mut lowered = source(&node, vec![liar, first, second]);
    proxied.forge(claim_oldest(2));
    assert_eq!(lowered.page(&decisions[0], None).await.unwrap_err(), pruned_below(2));
    // The node keeps offering the height that it then refuses.
    for oldest in [3, 3, 4] {
        proxied.forge(claim_oldest(2));
        drop(lowered.page(&decisions[0], None).await);
        proxied.forge(claim_oldest(3));
        assert_eq!(lowered.page(&decisions[1], None).await.unwrap_err(), pruned_below(oldest));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn call_after_a_cancelled_call_begins_with_another_node() {
    let (node, decisions) = node_with_scores();
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut source = source(&node, vec![endpoint_at(&silent.local_addr().unwrap().to_string()), honest]);
    let _connection = tokio::select! {
        connection = silent.accept() => connection,
        result = source.changes(&decisions[1..]) => panic!("the silent node was not asked: {result:?}"),
    };
    tokio::select! {
        _ = silent.accept() => panic!("the silent node is asked again"),
        result = source.changes(&decisions[1..]) => assert_eq!(result.unwrap().len(), 3),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_answers_needlessly_short_is_left() {
    let (node, decisions) = node_with_scores();
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;
    let mut proxied = ProxiedClient::new(&node).await;
    let request = pb::StateChangesRequest { from_height: 2, to_height: 2 };
    let short = proxied.client.raw().state_changes(request).await.unwrap().into_inner().encode_to_vec();
    // The first reply is the genesis, which stays true.
    let replies = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&replies);
    proxied.forge(move |bytes| {
        if counter.fetch_add(1, Ordering::SeqCst) > 0 {
            bytes.clone_from(&short);
        }
    });
    let mut source = source(&node, vec![endpoint_at(&proxied.address), honest]);
    assert_eq!(source.changes(&decisions[1..]).await.unwrap().len(), 1);
    assert_eq!(source.changes(&decisions[2..]).await.unwrap().len(), 2);
    assert_eq!(replies.load(Ordering::SeqCst), 2);
}

/// Removes the scores from a reply with the changes of one block, or from a part. Other replies pass unchanged.
fn omit_scores(bytes: &mut Vec<u8>) {
    let is_kept = |key: &[u8]| key[0] != Space::Subjects as u8;
    // Both replies consist of one field with the number 1.
    let Ok(mut reply) = pb::SnapshotReply::decode(bytes.as_slice()) else { return };
    if let Ok(mut proof) = decode_canonical::<ChangeProof>(&reply.piece) {
        let writes: Vec<_> =
            proof.writes.iter().filter(|write| is_kept(write.key.as_slice())).cloned().collect();
        proof.counts = List::new(vec![writes.len() as u32]).unwrap();
        proof.writes = List::new(writes).unwrap();
        reply.piece = encode_canonical(&proof);
    } else if let Ok(SnapshotPiece::Part(mut part)) = decode_canonical::<SnapshotPiece>(&reply.piece) {
        let rows = part.rows.iter().filter(|(key, _)| is_kept(key.as_slice())).cloned().collect();
        part.rows = List::new(rows).unwrap();
        reply.piece = encode_canonical(&SnapshotPiece::Part(part));
    } else {
        return;
    }
    *bytes = reply.encode_to_vec();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_omits_scores_is_refused_and_the_next_node_is_asked() {
    let (node, decisions) = node_with_scores();
    let proxied = ProxiedClient::new(&node).await;
    proxied.forge(omit_scores);
    let liar = endpoint_at(&proxied.address);
    let (honest, _stop) = serve_grpc(node.engine.clone()).await;

    let mut alone = source(&node, vec![liar.clone()]);
    let errors = [
        alone.changes(&decisions[1..2]).await.unwrap_err(),
        alone.page(&decisions[1], None).await.unwrap_err(),
    ];
    for error in errors {
        assert!(
            matches!(&error, SourceError::Unavailable(why) if why.contains("failed verification")),
            "{error}"
        );
    }

    let changes = source(&node, vec![liar.clone(), honest.clone()]).changes(&decisions[1..2]).await.unwrap();
    assert!(changes[0].iter().any(|change| change.key[0] == Space::Subjects as u8));
    let page = source(&node, vec![liar, honest]).page(&decisions[1], None).await.unwrap();
    assert_eq!(page.rows.into_iter().collect::<Rows>(), stored(&node, Height::new(2)));
}
