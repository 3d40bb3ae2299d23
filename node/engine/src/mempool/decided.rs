//! Batches of blocks that were decided before this node held them: it is behind, or slow.
//!
//! A quorum has checked their items before it voted, so they are stored and executed without another check. That would wait for the
//! registry that they name, and so for the results of nearly all blocks before: one block after the other, nobody catches up with a busy
//! cluster.
//!
//! **Limits**: so many batches are wanted ahead of the executor, and so many bytes are on their way to the disk; what finds no room is
//! asked for again.

use std::sync::Arc;

use cybermesh_proto::BatchId;
use cybermesh_proto::agree::{Batch, Block};
use cybermesh_proto::wire::Verified;

use super::MempoolTask;
use crate::messages::PayloadWrite;

/// 256 batches are wanted at once; the executor asks for those of its next block by itself.
const WANTS_MAX: usize = 256;
/// 32 MiB on their way to the disk: two full blocks.
const BYTES_MAX: usize = 32 * 1024 * 1024;

impl MempoolTask {
    /// No vote rests on its batches any more: they are wanted for the executor.
    pub(super) fn decided(&mut self, block: &Block) {
        let Some((_, peer)) = self.holding.remove(&block.header.id()) else { return };
        for one in block.batches.iter() {
            if self.wants.len() < WANTS_MAX || self.wants.contains_key(&one.id) {
                self.want(*one, None, peer);
            }
            if let Some(batch) = self.early.take(&one.id) {
                self.keep_decided(batch);
            }
        }
    }

    /// Blocks after the last one of an epoch: nobody executes them.
    pub(super) fn void(&mut self, blocks: &[Arc<Block>]) {
        let ids: Vec<_> = blocks.iter().map(|block| block.header.id()).collect();
        for one in blocks.iter().flat_map(|block| block.batches.iter()) {
            if let Some(want) = self.wants.get_mut(&one.id) {
                want.for_apply = false;
            }
        }
        self.forget(&ids);
    }

    pub(super) fn is_decided(&self, id: &BatchId) -> bool {
        self.wants.get(id).is_some_and(|want| want.for_apply)
    }

    pub(super) fn keep_decided(&mut self, batch: Arc<Verified<Batch>>) {
        let under_way: usize = self.unchecked.values().map(|one| one.bytes().len()).sum();
        if under_way >= BYTES_MAX {
            return;
        }
        let id = batch.get().header.id();
        self.shared.payload_writer.send(PayloadWrite::Batch(id, batch.bytes().into()));
        self.unchecked.insert(id, batch);
    }

    /// It is on disk. False if it was checked, and the mempool is to know it.
    pub(super) fn stored_decided(&mut self, id: BatchId) -> bool {
        let Some(batch) = self.unchecked.remove(&id) else { return false };
        self.shared.batch_cache.put(id, Arc::new(Arc::unwrap_or_clone(batch).into_inner()));
        self.came(id);
        true
    }
}
