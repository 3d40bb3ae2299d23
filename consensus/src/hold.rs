//! Blocks are taken in, and held: verified and on disk with all their batches (R2).

use std::sync::Arc;

use cybermesh_proto::BlockId;
use cybermesh_proto::agree::Block;
use cybermesh_proto::limits::RESPONSE_BLOCKS_MAX;

use crate::core::Core;
use crate::effect::Effect;
use crate::input::Peer;
use crate::invariants::extends;

impl Core {
    /// Takes a block into the tree and sees to it that this node holds it.
    pub(crate) fn insert(&mut self, id: BlockId, block: Arc<Block>, from: Option<Peer>) -> bool {
        if !self.tree.insert(id, block.clone()) {
            return false;
        }
        self.catch_up.found(id);
        self.push(Effect::Store(block.clone()));
        if !block.batches.is_empty() {
            self.push(Effect::Fetch(block.clone(), from));
        }
        self.adopt_qc(&block.qc, from);
        if self.safety.record().high_qc.block == id {
            self.certify(id);
        }
        self.decide_target();
        true
    }

    /// A block that others have certified. Leaders and times bind live votes only. False if it is none of this epoch's, its
    /// parent is not here, or too many wait for execution.
    pub(crate) fn insert_certified(&mut self, id: BlockId, block: Arc<Block>, from: Option<Peer>) -> bool {
        let header = &block.header;
        let Some(parent) = self.tree.info(header.parent) else { return false };
        let fits = extends(header, &block.qc) && header.height == parent.height.next();
        // What was asked for fits beside the limit.
        let taken = fits && header.epoch == self.epoch() && self.has_execution_capacity(RESPONSE_BLOCKS_MAX);
        if taken {
            self.insert(id, block, from);
        }
        taken
    }

    pub(crate) fn on_stored(&mut self, id: BlockId) {
        if let Some(node) = self.tree.get_mut(id) {
            node.stored = true;
        }
    }

    pub(crate) fn on_batches_available(&mut self, id: BlockId) {
        if let Some(node) = self.tree.get_mut(id) {
            node.has_batches = true;
        }
    }
}
