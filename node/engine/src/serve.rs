//! What peers ask of the payload store.
//!
//! **Limits**: at most 64 blocks of one epoch in an answer, each answer within the bytes of its kind. Whoever asks faster than its
//! link takes answers gets none: the network drops them.

use cybermesh_consensus::{Outbound, Peer, codec};
use cybermesh_proto::agree::{Block, BlocksResponse, Branch, CatchUpResponse, EpochChange};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::{List, decode_canonical, encode_canonical};
use cybermesh_proto::{BatchId, Epoch};

use crate::network::To;
use crate::wires::Wires;

/// 3 MiB of blocks in an answer: what is left of its limit is for the largest single one.
const BLOCKS_BYTES: usize = 3 * 1024 * 1024;
/// 1,024 undecided blocks are walked down: more than the bound of ordering leaves undecided.
const UNDECIDED_MAX: usize = 1024;

/// Sends a batch, if it is held.
pub(crate) fn batch(wires: &Wires, to: Peer, id: BatchId) {
    if let Some(Some(bytes)) = wires.sound(wires.payload.batch(&id)) {
        wires.network.send(To::Peer(to), Kind::Batch, bytes.into());
    }
}

/// Sends the blocks on the way up to one of them, lowest first, of one epoch; none if it is not known here.
pub(crate) fn blocks(wires: &Wires, to: Peer, branch: &Branch) {
    let way = way(wires, branch).unwrap_or_default();
    let epoch = way.first().map(|block| block.header.epoch);
    let mut bytes = 0;
    let of_epoch = way.into_iter().take_while(|block| Some(block.header.epoch) == epoch);
    let fitting = of_epoch.take_while(|block| {
        bytes += encode_canonical(block).len();
        bytes <= BLOCKS_BYTES
    });
    let answer = BlocksResponse(List::new(fitting.collect()).unwrap_or_default());
    wires.network.send(To::Peer(to), Kind::BlocksResponse, encode_canonical(&answer).into());
}

/// The lowest blocks of the way. Undecided ones are found by their children, decided ones by their heights: however far behind
/// somebody is, an answer costs the same.
fn way(wires: &Wires, branch: &Branch) -> Option<Vec<Block>> {
    let applied = wires.state.newest().height;
    let mut undecided = Vec::new();
    let mut next = wires.block(branch.tip)?;
    while next.header.height > applied && next.header.height > branch.above {
        let parent = next.header.parent;
        undecided.push(next);
        if undecided.len() > UNDECIDED_MAX {
            return None;
        }
        next = wires.block(parent)?;
    }
    let mut way = Vec::new();
    let top = next.header.height;
    if top > branch.above {
        let decided = |height| Some(wires.sound(wires.state.decision(height))??.block);
        if decided(top)? != next.header.id() {
            return None;
        }
        let mut height = branch.above.next();
        while height <= top && way.len() < RESPONSE_BLOCKS_MAX {
            way.push(wires.block(decided(height)?)?);
            height = height.next();
        }
    }
    let room = RESPONSE_BLOCKS_MAX.saturating_sub(way.len());
    way.extend(undecided.into_iter().rev().take(room));
    Some(way)
}

/// Sends the epoch change out of an epoch, if there was one.
pub(crate) fn epoch_change(wires: &Wires, to: Peer, epoch: Epoch) {
    let Some(Some(bytes)) = wires.sound(wires.payload.epoch_change(epoch)) else { return };
    match decode_canonical::<EpochChange>(&bytes) {
        Ok(epoch_change) => {
            let newer = CatchUpResponse { epoch_change: Some(epoch_change), ..CatchUpResponse::default() };
            let (kind, bytes) = codec::encode(&Outbound::CatchUpResponse(Box::new(newer)));
            wires.network.send(To::Peer(to), kind, bytes.into());
        }
        Err(refusal) => wires.fail(format!("a stored epoch change: {refusal}")),
    }
}
