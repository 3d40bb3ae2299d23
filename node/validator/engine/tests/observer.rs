//! Tests an observer against honest validators, and against a quorum that signs anything.

use cybermesh_engine::NodeState;
use cybermesh_fixtures::chain::{Chain, Decided};
use cybermesh_fixtures::events::flip_bit;
use cybermesh_proto::consensus::{
    Batch, BatchHeader, BatchRef, Block, BlocksResponse, CatchUpResponse, Decision, ItemKind,
    Proposal, SyncRequest,
};
use cybermesh_proto::message::pb::event::v1::Bundle;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::{List, decode_canonical, encode_canonical};
use cybermesh_proto::{BatchSeq, Count, Epoch, Height, TimeUs, ValidatorIndex};
use prost::Message as _;

use crate::common::Cluster;

const OBSERVER: usize = 4;

/// The fault of a block. Its certified result is always invented.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lie {
    OnlyTheResult,
    ForgedSignature,
    FutureRegistry,
    Backdated,
}

/// Returns a batch of the first validator with one event.
fn batch_with(chain: &Chain, event: &[u8], lie: Lie) -> Batch {
    let mut bundle = Bundle::decode(event).unwrap();
    if lie == Lie::ForgedSignature {
        flip_bit(&mut bundle.signatures.last_mut().unwrap().sig, 0);
    }
    let items = vec![ItemKind::Event.item(bundle.encode_to_vec()).unwrap()];
    let header = BatchHeader {
        chain: chain.committee.chain,
        author: ValidatorIndex::default(),
        epoch: Epoch::ZERO,
        batch_seq: BatchSeq::new(1),
        reg: Height::new(u64::from(lie == Lie::FutureRegistry)),
        count: Batch::transaction_count(&items),
        bytes: Batch::item_bytes(&items),
        root: Batch::root(&items),
    };
    Batch {
        signature: chain.sign(header.clone(), 0).signature,
        header,
        items: List::new(items).unwrap(),
    }
}

/// Returns a first block that orders the batch, and the certificate of an invented result.
fn certify(mut chain: Chain, batch: &Batch, lie: Lie) -> (Block, CatchUpResponse) {
    let Decided {
        mut header,
        parent_qc,
        decision,
        ..
    } = chain.decide(Vec::new()).clone();
    let reference = BatchRef {
        id: batch.header.id(),
        author: batch.header.author,
        batch_seq: batch.header.batch_seq,
    };
    header.payload_root = Proposal::payload_root(&[reference]);
    header.batch_count = Count::new(1);
    if lie == Lie::Backdated {
        header.time_us = TimeUs::new(chain.genesis.genesis().time_us.get() - 1);
    }

    let decision = Decision {
        block: header.id(),
        time_us: header.time_us,
        ..decision
    };
    let certificate = chain.certify(&decision);
    let block = Block {
        header,
        qc: parent_qc,
        batches: List::new(vec![reference]).unwrap(),
    };
    let response = CatchUpResponse {
        decision: Some((decision, certificate)),
        ..CatchUpResponse::default()
    };
    (block, response)
}

/// Plays a dishonest quorum that orders one event, and returns the reason for the observer's halt.
async fn halt_after(lie: Lie) -> String {
    let mut cluster = Cluster::start_with(4, 1);
    cluster.stop_nodes(0..4);
    let requests = cluster.intercept_requests();
    let chain = cluster.stolen_keys();
    let batch = batch_with(&chain, &cluster.event(1), lie);
    let (block, certified) = certify(chain, &batch, lie);
    let blocks = BlocksResponse(List::new(vec![block]).unwrap());
    let answer = |request: &[u8]| match decode_canonical(request).unwrap() {
        SyncRequest::CatchUp(_) => (Kind::CatchUpResponse, encode_canonical(&certified)),
        SyncRequest::Blocks(_) => (Kind::BlocksResponse, encode_canonical(&blocks)),
        SyncRequest::Batch(_) => (Kind::Batch, encode_canonical(&batch)),
    };

    cluster.start_node(OBSERVER);
    cluster.link(OBSERVER, 0);
    let observer = cluster.node(OBSERVER).handle().clone();
    cluster
        .poll_until(|| {
            for request in requests.try_iter() {
                let (kind, bytes) = answer(&request);
                cluster.send_raw(0, OBSERVER, kind, &bytes);
            }
            observer.status.borrow().refusal().is_some()
        })
        .await;

    let NodeState::Halted(reason) = observer.status.borrow().state.clone() else {
        panic!("the observer has not halted");
    };
    cluster.stop();
    assert_eq!(observer.state.newest().height, Height::ZERO);
    assert_eq!(observer.dispute.get(), Some(&reason));
    assert!(reason.contains("either the quorum is wrong"), "{reason}");
    assert!(!reason.contains("rollback"), "{reason}");
    reason
}

#[tokio::test]
async fn quorum_that_certifies_a_wrong_result_halts_the_observer() {
    let reason = halt_after(Lie::OnlyTheResult).await;
    assert!(
        reason.starts_with("at height 1 this node's result is "),
        "{reason}"
    );
}

#[tokio::test]
async fn quorum_that_orders_a_forged_signature_halts_the_observer() {
    let reason = halt_after(Lie::ForgedSignature).await;
    assert!(
        reason.starts_with("height 1 cannot be executed: the validators ordered the invalid batch"),
        "{reason}"
    );
    assert!(
        reason.contains("the ML-DSA-44 signature is invalid"),
        "{reason}"
    );
}

#[tokio::test]
async fn quorum_cannot_skip_the_check_by_naming_a_future_registry() {
    let reason = halt_after(Lie::FutureRegistry).await;
    assert!(reason.contains("ordered the invalid batch"), "{reason}");
}

#[tokio::test]
async fn quorum_that_turns_the_time_back_halts_the_observer() {
    let reason = halt_after(Lie::Backdated).await;
    assert!(
        reason.contains("dated the block before its parent"),
        "{reason}"
    );
}

#[tokio::test]
async fn observer_follows_honest_validators_and_reports_the_heights_of_a_snapshot_as_unchecked() {
    let mut cluster = Cluster::start_with(4, 1);
    cluster.start_node(OBSERVER);
    let id = cluster.submit(0, 1).await;
    let state = cluster.node(OBSERVER).handle().state.clone();
    cluster
        .poll_until(|| state.has_final_outcome(&id).unwrap())
        .await;
    drop(state);
    let gauge = "\ncybermesh_engine_snapshot_height";
    assert!(cluster.metrics_text().contains(&format!("{gauge} 0\n")));
    cluster
        .until_waiting(OBSERVER, "checks every block since the genesis")
        .await;
    assert!(
        cluster
            .metrics_text()
            .contains("\ncybermesh_engine_observer 1\n")
    );

    cluster.stop_node(OBSERVER);
    cluster.restore(OBSERVER, 0);
    let height = cluster.stores(OBSERVER).0.reader().newest().height;
    assert!(height > Height::ZERO);

    cluster.start_node(OBSERVER);
    let id = cluster.submit(0, 2).await;
    let state = cluster.node(OBSERVER).handle().state.clone();
    cluster
        .poll_until(|| state.has_final_outcome(&id).unwrap())
        .await;
    let unchecked = format!("heights up to {height} came from a snapshot and are unchecked");
    cluster.until_waiting(OBSERVER, &unchecked).await;
    assert!(
        cluster
            .metrics_text()
            .contains(&format!("{gauge} {height}\n"))
    );
    cluster.stop();
}
