//! Answers the sync requests of peers from the stores. The `worker` and `snapshots` threads run these functions.
//!
//! A response has at most 64 blocks, all of one epoch, and stays within the size limit of its kind. If a peer
//! requests faster than its link carries responses, the network drops the excess. A removed validator gets no snapshot,
//! and nothing of an epoch after its last one.

use std::time::Instant;

use cybermesh_consensus::{Outbound, codec};
use cybermesh_proto::consensus::{Batch, Block, BlocksResponse, Branch, CatchUpResponse, EpochChange};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::network::{Destination, Peer};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::snapshot::{SnapshotRequest, SnapshotResponse};
use cybermesh_proto::wire::{Fixed, List, decode_canonical, encode_canonical};
use cybermesh_proto::{BatchId, Epoch, Height};
use cybermesh_state::snapshot::read_piece;
use cybermesh_state::{StateError, Version};

use crate::locks::lock;
use crate::messages::MempoolMsg;
use crate::pins::Pins;
use crate::shared::Shared;

/// A response has at most 3 MiB of blocks. The rest of the message limit is a margin for one block of maximum
/// size.
const BLOCKS_BYTES: usize = 3 * 1024 * 1024;
/// A request walks through at most 1,024 unapplied blocks, which is more than consensus allows.
const UNDECIDED_MAX: usize = 1024;

/// Sends a batch if it is stored or waits for the disk. The mempool holds the request for an unknown batch.
///
/// A batch outlives its signature, and the peer would penalize this node for sending it then. The peer gets the oldest
/// height that this node serves instead.
pub(crate) fn batch(shared: &Shared, to: Peer, id: BatchId) {
    let unwritten = lock(&shared.unwritten).get(&id).map(|batch| batch.bytes().to_vec());
    let is_stored = unwritten.is_none() && shared.or_halt(shared.payload.contains_batch(&id)) == Some(true);
    let Some(bytes) = unwritten.or_else(|| shared.or_halt(shared.payload.signed_batch(&id))?) else {
        if is_stored {
            let (kind, bytes) = codec::encode(&Outbound::Pruned(shared.state.oldest()));
            shared.network.send(Destination::Peer(to), kind, bytes.into());
        } else {
            shared.mempool.offer(shared.committees.key_of(to), 0, MempoolMsg::Requested(id, to));
        }
        return;
    };

    let is_old_enough = |batch: Batch| shared.committees.may_read(to, batch.header.epoch);
    if shared.committees.may_follow(to) || decode_canonical(&bytes).is_ok_and(is_old_enough) {
        shared.network.send(Destination::Peer(to), Kind::Batch, bytes.into());
    }
}

/// Sends the lowest blocks of a branch, all of one epoch. The response is empty if the tip is unknown or
/// the lowest block is pruned.
pub(crate) fn blocks(shared: &Shared, to: Peer, branch: &Branch) {
    let path = path(shared, branch).unwrap_or_default();
    let epoch =
        path.first().map(|block| block.header.epoch).filter(|epoch| shared.committees.may_read(to, *epoch));

    let mut bytes = 0;
    let of_epoch = path.into_iter().take_while(|block| Some(block.header.epoch) == epoch);
    let fitting = of_epoch.take_while(|block| {
        bytes += encode_canonical(block).len();
        bytes <= BLOCKS_BYTES
    });

    let answer = BlocksResponse(List::truncated(fitting));
    shared.network.send(Destination::Peer(to), Kind::BlocksResponse, encode_canonical(&answer).into());
}

/// Returns the lowest blocks of a branch. Unapplied blocks are found through parent links, and applied blocks
/// by height. The cost therefore does not depend on how far the peer is behind.
fn path(shared: &Shared, branch: &Branch) -> Option<Vec<Block>> {
    let applied = shared.state.newest().height;
    let mut undecided = Vec::new();
    let mut id = branch.tip;
    let mut top = shared.block(id)?.header.height;
    // The walk never reads the applied block itself, which a store that began with a snapshot lacks.
    while top > applied && top > branch.above {
        let block = shared.block(id)?;
        (id, top) = (block.header.parent, block.qc.height);
        undecided.push(block);
        if undecided.len() > UNDECIDED_MAX {
            return None;
        }
    }

    let mut path = Vec::new();
    if top > branch.above {
        let decided = |height| match shared.state.decision(height) {
            Err(StateError::Pruned { .. }) => None,
            decision => Some(shared.or_halt(decision)??.block),
        };
        if decided(top)? != id {
            return None;
        }
        for height in (branch.above.next().get()..=top.get()).take(RESPONSE_BLOCKS_MAX) {
            path.push(shared.block(decided(Height::new(height))?)?);
        }
    }

    let remaining = RESPONSE_BLOCKS_MAX.saturating_sub(path.len());
    path.extend(undecided.into_iter().rev().take(remaining));
    Some(path)
}

/// Sends a piece of a snapshot, or the answer that this node lacks it. A failed read never stops the engine,
/// because the peer chose the rows.
pub(crate) fn snapshot_piece(shared: &Shared, pins: &mut Pins, to: Peer, request: SnapshotRequest) {
    let Some(peer) = shared.committees.key_of(to).filter(|_| shared.committees.may_follow(to)) else {
        return;
    };

    let version = match &request {
        SnapshotRequest::Head(_) => offered_version(shared, pins, peer),
        SnapshotRequest::Part(part) => {
            let version = pins.get(part.height).map_or_else(|| shared.state.at(part.height), Ok);
            // Without a free pin, the peer still gets parts for as long as the store keeps the version.
            version.inspect(|version| _ = pins.hold(peer, version, Instant::now()))
        }
        SnapshotRequest::EpochChange(_) | SnapshotRequest::Blocks(_) => Ok(shared.state.current()),
    };

    let piece = version.and_then(|version| read_piece(&shared.state, &shared.payload, &version, &request));
    let piece = piece.inspect_err(|error| {
        let cause = shared.handle.failed_read(error);
        if error.is_fatal() {
            tracing::error!(event = "snapshot_unreadable", error = %cause);
        }
    });

    let response = SnapshotResponse { request, piece: piece.ok() };
    shared.network.send(Destination::Peer(to), Kind::SnapshotResponse, encode_canonical(&response).into());
}

/// Pins the newest certified version for a joining peer. If all pins are taken, the peer shares the newest pin that
/// has a certificate of the current validators, because it refuses a head that rests on retired keys.
fn offered_version(shared: &Shared, pins: &mut Pins, peer: Fixed<32>) -> Result<Version, StateError> {
    let newest = shared.state.at(shared.certified_height())?;
    if pins.hold(peer, &newest, Instant::now()) {
        return Ok(newest);
    }

    let epoch_root = shared.committees.current().map_or(Height::ZERO, |committee| committee.root.height);
    let has_certificate =
        |height| matches!(shared.payload.certificate_to(height), Ok(Some((found, _))) if found == height);
    let pinned = pins.heights().rfind(|height| *height >= epoch_root && has_certificate(*height));
    let version = pinned.and_then(|height| pins.get(height)).unwrap_or(newest);
    pins.hold(peer, &version, Instant::now());
    Ok(version)
}

/// Sends the epoch change that ended `epoch`, if it is stored.
pub(crate) fn epoch_change(shared: &Shared, to: Peer, epoch: Epoch) {
    if !shared.committees.may_read(to, epoch) {
        return;
    }
    let Some(Some(bytes)) = shared.or_halt(shared.payload.epoch_change(epoch)) else { return };
    match decode_canonical::<EpochChange>(&bytes) {
        Ok(epoch_change) => {
            let newer = CatchUpResponse { epoch_change: Some(epoch_change), ..CatchUpResponse::default() };
            let (kind, bytes) = codec::encode(&Outbound::CatchUpResponse(Box::new(newer)));
            shared.network.send(Destination::Peer(to), kind, bytes.into());
        }
        Err(refusal) => shared.halt(format!("a stored epoch change is invalid: {refusal}")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cybermesh_fixtures::cluster;
    use cybermesh_mempool::BatchData;
    use cybermesh_proto::consensus::Committee;
    use cybermesh_state::Payload;

    use super::*;
    use crate::test_node::TestNode;

    #[test]
    fn removed_validator_gets_only_the_data_of_its_own_epochs() {
        let mut node = TestNode::new();
        let old = node.batch(1, 1, &node.producer);
        node.members[3] = cluster::members("successor", 1).remove(0);
        let current = node.shared.committees.current().unwrap();
        let set = cluster::set_of(&node.members);
        let next =
            Committee::new(current.chain, Epoch::new(1), current.scheme, set, current.root, current.protocol);
        node.shared.committees.insert(Arc::new(next));
        let new = node.batch(1, 2, &node.producer);
        let ids = [old, new].map(|batch| {
            let id = batch.get().header.id();
            lock(&node.shared.unwritten).insert(id, BatchData::Decided(batch));
            id
        });
        let answers = |peer| {
            ids.into_iter().for_each(|id| batch(&node.shared, peer, id));
            snapshot_piece(
                &node.shared,
                &mut Pins::default(),
                peer,
                SnapshotRequest::EpochChange(Epoch::ZERO),
            );
            std::mem::take(&mut *node.network.sent.lock().unwrap())
        };
        assert_eq!(answers(Peer(2)), [Kind::Batch, Kind::Batch, Kind::SnapshotResponse]);
        assert_eq!(answers(Peer(3)), [Kind::Batch]);

        let mut later = Block::clone(&node.chain(1)[0]);
        (later.header.epoch, later.qc.epoch) = (Epoch::new(1), Epoch::new(1));
        later.header.qc_hash = later.qc.hash(current.chain);
        let branch = Branch { chain: current.chain, above: Height::ZERO, tip: later.header.id() };
        let bytes = encode_canonical(&later);
        node.shared.payload.put(&[Payload::Block(later.header.height, branch.tip, &bytes)]).unwrap();
        let sent_blocks = |peer| {
            blocks(&node.shared, peer, &branch);
            decode_canonical::<BlocksResponse>(&node.network.last.lock().unwrap()).unwrap().0.len()
        };
        assert_eq!([Peer(2), Peer(3)].map(sent_blocks), [1, 0]);
    }

    #[test]
    fn stored_batch_is_sent_with_its_signature_and_refused_without_one() {
        let node = TestNode::new();
        let signed = node.batch(1, 1, &node.producer);
        let id = signed.get().header.id();
        node.shared.payload.put(&[Payload::Batch(Height::ZERO, id, signed.bytes())]).unwrap();
        batch(&node.shared, Peer(2), id);
        assert_eq!(node.network.last.lock().unwrap()[..], signed.bytes()[..]);

        node.shared.payload.expire_signatures(Height::new(1));
        batch(&node.shared, Peer(2), id);
        assert_eq!(*node.network.sent.lock().unwrap(), [Kind::Batch, Kind::Pruned]);
        // The peer penalizes only a message that it refuses.
        let answer = node.network.last.lock().unwrap().clone();
        let decoded =
            codec::decode_and_verify(Kind::Pruned, &answer, &node.shared.committees, &cybermesh_keys::Fast);
        assert!(matches!(decoded, codec::Inbound::Pruned(Height::ZERO)));
    }
}
