//! Blocks, batches and epoch changes for peers that ask, from the stores.

use cybermesh_consensus::{Outbound, Peer};
use cybermesh_proto::agree::{Block, BlocksResponse, Branch, CatchUpResponse};
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;
use cybermesh_proto::wire::{List, encode_canonical};
use cybermesh_proto::{BatchId, Digest, Epoch};

use super::Node;
use crate::net::Kind;
use crate::world::Env;

impl Node {
    pub(crate) fn serve_batch(&mut self, env: &mut Env, to: u32, id: BatchId) {
        if let Some(packet) = self.disks.payload.batch(&id).cloned() {
            self.transmit(env, to, &packet);
        }
    }

    /// The blocks on the way up to one of them, lowest first, at most 64, of one epoch; none if it is not known here.
    pub(crate) fn serve_blocks(&mut self, env: &mut Env, to: u32, branch: &Branch) {
        let mut way: Vec<Block> = Vec::new();
        let mut next = self.disks.payload.block(&branch.tip);
        while let Some(block) = next.filter(|block| block.header.height > branch.above) {
            way.push(Block::clone(block));
            next = self.disks.payload.block(&block.header.parent);
        }
        way.reverse();
        way.truncate(RESPONSE_BLOCKS_MAX);
        let epoch = way.first().map(|block| block.header.epoch);
        way.retain(|block| Some(block.header.epoch) == epoch);
        let name = way.last().map_or(Digest::ZERO, |tip| tip.header.id().0);
        let answer = BlocksResponse(List::new(way).unwrap_or_default());
        let packet = env.packets.get(name, Kind::BlocksResponse, &encode_canonical(&answer));
        self.transmit(env, to, &packet);
    }

    pub(crate) fn serve_epoch_change(&mut self, env: &mut Env, to: Peer, epoch: Epoch) {
        let epoch_change = self.disks.state.epoch_changes().find(|one| one.decision.epoch == epoch).cloned();
        if epoch_change.is_some() {
            let newer = CatchUpResponse { epoch_change, ..CatchUpResponse::default() };
            self.release(
                env,
                cybermesh_consensus::Recipient::Peer(to),
                &Outbound::CatchUpResponse(Box::new(newer)),
            );
        }
    }
}
