//! Answers the sync requests of peers from the payload store. The `worker` threads run these functions.
//!
//! A response has at most 64 blocks, all of one epoch, and stays within the size limit of its kind. If a peer
//! requests faster than its link carries responses, the network drops the excess.

use cybermesh_consensus::{Outbound, codec};
use cybermesh_proto::consensus::{Block, BlocksResponse, Branch, CatchUpResponse, EpochChange};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::network::{Destination, Peer};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::{List, decode_canonical, encode_canonical};
use cybermesh_proto::{BatchId, Epoch};

use crate::shared::Shared;

/// A response has at most 3 MiB of blocks. The rest of the message limit is a margin for one block of maximum
/// size.
const BLOCKS_BYTES: usize = 3 * 1024 * 1024;
/// A request walks through at most 1,024 unapplied blocks, which is more than consensus allows.
const UNDECIDED_MAX: usize = 1024;

/// Sends a batch if it is stored.
pub(crate) fn batch(shared: &Shared, to: Peer, id: BatchId) {
    if let Some(Some(bytes)) = shared.or_halt(shared.payload.batch(&id)) {
        shared.network.send(Destination::Peer(to), Kind::Batch, bytes.into());
    }
}

/// Sends the lowest blocks of a branch, all of one epoch. The response is empty if the tip is unknown.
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
    let mut next = shared.block(branch.tip)?;
    while next.header.height > applied && next.header.height > branch.above {
        let parent = next.header.parent;
        undecided.push(next);
        if undecided.len() > UNDECIDED_MAX {
            return None;
        }
        next = shared.block(parent)?;
    }
    let mut path = Vec::new();
    let top = next.header.height;
    if top > branch.above {
        let decided = |height| Some(shared.or_halt(shared.state.decision(height))??.block);
        if decided(top)? != next.header.id() {
            return None;
        }
        let mut height = branch.above.next();
        while height <= top && path.len() < RESPONSE_BLOCKS_MAX {
            path.push(shared.block(decided(height)?)?);
            height = height.next();
        }
    }
    let remaining = RESPONSE_BLOCKS_MAX.saturating_sub(path.len());
    path.extend(undecided.into_iter().rev().take(remaining));
    Some(path)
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
