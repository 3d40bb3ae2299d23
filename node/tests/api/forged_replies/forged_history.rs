//! One lying node can neither stop the auditor nor spoil its directory.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use cybermesh_api::pb;
use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_proto::Epoch;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use prost::Message as _;

use super::ProxiedClient;
use crate::api::test_node::endpoint_at;
use crate::cli::auditor::{Auditor, fork_at, grow, node_at};

fn empty_replies_after(proxied: &ProxiedClient, count: usize) {
    let replies = AtomicUsize::new(0);
    proxied.forge(move |bytes| {
        if replies.fetch_add(1, Ordering::Relaxed) >= count {
            bytes.clear();
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn auditor_takes_what_one_node_forges_or_withholds_from_the_next() {
    let mut node = node_at(2);
    let time = node.decide(vec![node.event(1)]).time_us.get();
    node.decide(Vec::new());
    let proxied = ProxiedClient::new(&node).await;
    let auditor = Auditor::new();
    auditor
        .connect(vec![endpoint_at(&proxied.address)], &[&node])
        .await;
    let follow = |directory: &str, problem: &str| {
        auditor.expect(&format!("audit follow {directory} --records"), 0, problem);
        auditor.expect(&format!("proof verify --records {directory}"), 0, "1 to 4");
    };

    for (directory, wanted) in [("decision", time.to_be_bytes()), ("record", *b"203.0.11")] {
        proxied.forge(move |bytes| {
            if let Some(at) = bytes.windows(8).position(|window| window == wanted) {
                bytes[at + 7] ^= 1;
            }
        });
        follow(directory, "failed verification");
    }
    proxied.forge(|bytes| {
        if let Ok(reply @ pb::RecordsReply { next_height: 5, .. }) =
            pb::RecordsReply::decode(bytes.as_slice())
        {
            *bytes = pb::RecordsReply {
                records: Vec::new(),
                ..reply
            }
            .encode_to_vec();
        }
    });
    follow("withheld", "");

    // The other nodes lack the height, so the liar's answer is the only one.
    let behind = node_at(2);
    auditor
        .connect(
            vec![endpoint_at(&proxied.address)],
            &[&behind, &behind, &behind],
        )
        .await;
    for command in [
        "audit follow all --records",
        "audit follow part --records --part",
    ] {
        assert_eq!(
            auditor.expect(command, 0, "the nodes gave 0 of")["height"],
            2
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn liar_that_is_one_height_ahead_does_not_fail_a_round_that_grows() {
    let (liar, honest) = (node_at(4), node_at(3));
    let proxied = ProxiedClient::new(&liar).await;
    // The genesis and the newest decision pass.
    empty_replies_after(&proxied, 2);
    let auditor = Auditor::new();
    auditor
        .connect(vec![endpoint_at(&proxied.address)], &[&honest])
        .await;
    auditor.expect("audit follow log", 0, "0 to 3");
}

#[tokio::test(flavor = "multi_thread")]
async fn longer_fork_that_withholds_the_evidence_still_stops_the_directory() {
    let (mut node, fork) = (node_at(2), fork_at(5));
    let auditor = Auditor::new();
    auditor.connect(Vec::new(), &[&node]).await;
    auditor.save_receipt(&mut node, 1);
    auditor.expect("audit follow log", 0, "");
    let proxied = ProxiedClient::new(&fork).await;
    // The genesis, the newest decision and a page with its proof pass. The comparison comes fifth.
    empty_replies_after(&proxied, 4);
    auditor
        .connect(vec![endpoint_at(&proxied.address)], &[&node])
        .await;
    auditor.expect("audit follow log", 6, "log.broken");
    auditor.connect(Vec::new(), &[&node]).await;
    auditor.expect("audit follow log", 6, "log.broken");
    auditor.expect(
        "proof verify 1.cmr --log log",
        0,
        "has also seen another history",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn second_page_asks_the_first_node_for_neither_records_nor_epoch_changes() {
    let mut node = node_at(1);
    node.decide(vec![node.event(1)]);
    node.decide(vec![node.fifth_validator()]);
    grow(&mut node, 1000);
    node.decide(vec![node.event(2)]);
    let proxied = ProxiedClient::new(&node).await;
    let endpoint =
        tonic::transport::Channel::from_shared(format!("http://{}", proxied.address)).unwrap();
    let mut calls = NodeClient::new(endpoint.connect().await.unwrap());
    let changes = calls
        .epoch_changes(pb::EpochChangesRequest::default())
        .await
        .unwrap()
        .into_inner()
        .encode_to_vec();
    let replies = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&replies);
    proxied.forge(move |bytes| {
        let has_records = pb::RecordsReply::decode(bytes.as_slice())
            .is_ok_and(|reply| matches!(reply.next_height, 1001 | 1005));
        counted.fetch_add(
            usize::from(has_records || *bytes == changes),
            Ordering::Relaxed,
        );
    });
    let auditor = Auditor::new();
    auditor
        .connect(vec![endpoint_at(&proxied.address)], &[&node])
        .await;
    auditor.expect("audit follow log --records", 0, "0 to 1004");
    assert_eq!(replies.load(Ordering::Relaxed), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_claims_a_thousand_epochs_is_dropped_at_its_first_false_change() {
    let mut node = node_at(1);
    node.decide(vec![node.fifth_validator()]);
    grow(&mut node, 1);
    let proxied = ProxiedClient::new(&node).await;
    let replies = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&replies);
    let only_change = OnceLock::new();
    proxied.forge(move |bytes| match counted.fetch_add(1, Ordering::Relaxed) {
        // The genesis stays true.
        0 => {}
        1 => *bytes = with_epoch(bytes, Epoch::new(1000)),
        _ => *bytes = only_change.get_or_init(|| bytes.clone()).clone(),
    });

    let auditor = Auditor::new();
    auditor
        .connect(vec![endpoint_at(&proxied.address)], &[&node])
        .await;
    auditor.expect("audit follow log", 0, "failed verification");
    // The genesis, the decision, the true change, and its first copy.
    assert_eq!(replies.load(Ordering::Relaxed), 4);
}

/// Moves the decision of a reply to `GetHeight` into another epoch.
fn with_epoch(reply: &[u8], epoch: Epoch) -> Vec<u8> {
    let mut reply = pb::Height::decode(reply).unwrap();
    let block = reply.proof.as_mut().unwrap().block.as_mut().unwrap();
    let encoded = &mut block.decision.as_mut().unwrap().decision;
    let decision: Decision = decode_canonical(encoded).unwrap();
    *encoded = encode_canonical(&Decision { epoch, ..decision });
    reply.encode_to_vec()
}
