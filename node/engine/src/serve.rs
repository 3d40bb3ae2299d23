//! Answers the sync requests of peers from the stores. The `worker` and `snapshots` threads run these functions.
//!
//! A response has at most 64 blocks, all of one epoch, and stays within the size limit of its kind. If a peer
//! requests faster than its link carries responses, the network drops the excess.

use cybermesh_consensus::{Outbound, codec};
use cybermesh_proto::consensus::{Block, BlocksResponse, Branch, CatchUpResponse, EpochChange};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::network::{Destination, Peer};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::snapshot::{SnapshotRequest, SnapshotResponse};
use cybermesh_proto::wire::{List, decode_canonical, encode_canonical};
use cybermesh_proto::{BatchId, Epoch, Height};
use cybermesh_state::StateError;
use cybermesh_state::snapshot::{read_head, read_piece};

use crate::handle::Rebuild;
use crate::published::offered_height;
use crate::shared::Shared;

/// A response has at most 3 MiB of blocks. The rest of the message limit is a margin for one block of maximum
/// size.
const BLOCKS_BYTES: usize = 3 * 1024 * 1024;
/// A request walks through at most 1,024 unapplied blocks, which is more than consensus allows.
const UNDECIDED_MAX: usize = 1024;

/// Sends a batch if it is stored or waits for the disk.
pub(crate) fn batch(shared: &Shared, to: Peer, id: BatchId) {
    let unwritten = shared.unwritten.lock().get(&id).cloned();
    if let Some(batch) = unwritten {
        shared.network.send(Destination::Peer(to), Kind::Batch, batch.bytes().into());
    } else if let Some(Some(bytes)) = shared.or_halt(shared.payload.batch(&id)) {
        shared.network.send(Destination::Peer(to), Kind::Batch, bytes.into());
    }
}

/// Sends the lowest blocks of a branch, all of one epoch. The response is empty if the tip is unknown or
/// the lowest block is pruned.
pub(crate) fn blocks(shared: &Shared, to: Peer, branch: &Branch) {
    let path = path(shared, branch).unwrap_or_default();
    let epoch = path.first().map(|block| block.header.epoch);
    let mut bytes = 0;
    let of_epoch = path.into_iter().take_while(|block| Some(block.header.epoch) == epoch);
    let fitting = of_epoch.take_while(|block| {
        bytes += encode_canonical(block).len();
        bytes <= BLOCKS_BYTES
    });
    let answer = BlocksResponse(List::new(fitting.collect()).unwrap_or_default());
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
pub(crate) fn snapshot_piece(shared: &Shared, to: Peer, request: SnapshotRequest) {
    let Shared { state, payload, .. } = shared;
    let piece = match request {
        SnapshotRequest::Head(_) => {
            offered_height(shared).and_then(|height| read_head(state, payload, height))
        }
        _ => read_piece(state, payload, &request),
    };
    let piece = piece.inspect_err(|error| {
        if error.is_fatal() {
            tracing::error!(event = "snapshot_unreadable", %error);
        }
        if let Some(reason) = Rebuild::after(error) {
            shared.request_rebuild(reason);
        }
    });
    let response = SnapshotResponse { request, piece: piece.ok() };
    shared.network.send(Destination::Peer(to), Kind::SnapshotResponse, encode_canonical(&response).into());
}

/// Sends the epoch change that ended `epoch`, if it is stored.
pub(crate) fn epoch_change(shared: &Shared, to: Peer, epoch: Epoch) {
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
