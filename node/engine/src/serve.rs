//! What peers ask of the payload store.
//!
//! **Limits**: at most 64 blocks of one epoch in an answer, each answer within the bytes of its kind. Whoever asks faster than its
//! link takes answers gets none: the network drops them.

use cybermesh_consensus::{Outbound, codec};
use cybermesh_proto::agree::{Block, BlocksResponse, Branch, CatchUpResponse, EpochChange};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::network::{Destination, Peer};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::{List, decode_canonical, encode_canonical};
use cybermesh_proto::{BatchId, Epoch};

use crate::shared::Shared;

/// 3 MiB of blocks in an answer: what is left of its limit is for the largest single one.
const BLOCKS_BYTES: usize = 3 * 1024 * 1024;
/// 1,024 undecided blocks are walked down: more than the bound of ordering leaves undecided.
const UNDECIDED_MAX: usize = 1024;

/// Sends a batch, if it is held.
pub(crate) fn batch(shared: &Shared, to: Peer, id: BatchId) {
    if let Some(Some(bytes)) = shared.or_halt(shared.payload.batch(&id)) {
        shared.network.send(Destination::Peer(to), Kind::Batch, bytes.into());
    }
}

/// Sends the blocks on the way up to one of them, lowest first, of one epoch; none if it is not known here.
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

/// The lowest blocks of the way. Undecided ones are found by their children, decided ones by their heights: however far behind
/// somebody is, an answer costs the same.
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

/// Sends the epoch change out of an epoch, if there was one.
pub(crate) fn epoch_change(shared: &Shared, to: Peer, epoch: Epoch) {
    let Some(Some(bytes)) = shared.or_halt(shared.payload.epoch_change(epoch)) else { return };
    match decode_canonical::<EpochChange>(&bytes) {
        Ok(epoch_change) => {
            let newer = CatchUpResponse { epoch_change: Some(epoch_change), ..CatchUpResponse::default() };
            let (kind, bytes) = codec::encode(&Outbound::CatchUpResponse(Box::new(newer)));
            shared.network.send(Destination::Peer(to), kind, bytes.into());
        }
        Err(refusal) => shared.halt(format!("a stored epoch change: {refusal}")),
    }
}
