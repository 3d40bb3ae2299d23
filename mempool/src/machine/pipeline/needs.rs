//! Tracks the batches that blocks need, and requests the missing ones from peers.

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::consensus::{BatchRef, Block, IndexSet};
use cybermesh_proto::limits::VALIDATORS_MAX;
use cybermesh_proto::network::Peer;
use cybermesh_proto::{BatchId, BlockId, Height};

use super::{BatchStage, Need, Pending, WaitingBlock};
use crate::block::{Availability, BlockParams};
use crate::machine::BatchMachine;
use crate::machine::io::{BlockSummary, Effect, Provider};
use crate::own::later;

/// The machine waits 200 ms for the push of a leader's own batch, which the proposal overtakes.
/// With one tick added, the request must still be answered within a view of 400 ms, or every lost
/// push would cost a view.
const LEADER_WAIT_US: u64 = 200_000;
/// The machine waits 100 ms for the push of another author, which has already reached the leader.
const PUSH_WAIT_US: u64 = 100_000;
/// The first retry of a request comes after 300 ms.
const RETRY_US: u64 = 300_000;
/// The delay doubles up to 4.8 s, because the answer may already wait in a queue of this node.
const RETRY_MAX_US: u64 = 16 * RETRY_US;
/// A batch younger than 2 s is not requested at once. The author's push is probably on the way, so
/// the batch would arrive twice.
const YOUNG_US: u64 = 2_000_000;
/// At most 256 batches are fetched ahead of the executor. The executor itself asks for the batches
/// of its next block.
const PREFETCH_MAX: usize = 256;
/// Requests are repeated only for the next 64 heights. The answers for later heights queue behind
/// the earlier ones.
const RETRY_HEIGHTS: u64 = 64;

impl BatchMachine {
    /// Validates the payload of a block, and starts to fetch the missing batches.
    pub(in crate::machine) fn validate_block(&mut self, block: Arc<Block>, peer: Option<Peer>) {
        let header = &block.header;
        let id = header.id();
        let params = BlockParams {
            epoch: header.epoch,
            height: header.height,
            anchor: header.anchor_height,
        };
        match self.pool.validate(id, &params, &block.batches) {
            Availability::Available if !self.pool.has_space_for(&block.batches) => {
                self.withheld.insert(id, block);
            }
            Availability::Available => {
                // R2: the vote waits until all batches are on disk. The block waits for one write
                // at a time, and is validated again after that write.
                if let Some(&batch) = block
                    .batches
                    .iter()
                    .rfind(|batch| self.is_unwritten(&batch.id))
                {
                    self.need(batch, peer)
                        .blocks
                        .insert(id, WaitingBlock { block, peer });
                } else {
                    self.effects.push(Effect::BatchesAvailable(id));
                }
            }
            Availability::Missing(batches) => {
                for batch in batches {
                    self.fetch_for_vote(
                        batch,
                        id,
                        WaitingBlock {
                            block: Arc::clone(&block),
                            peer,
                        },
                    );
                }
            }
            Availability::Refused(refusal) => {
                self.effects.push(Effect::BlockRefused(block, refusal));
                self.forget(&[id]);
            }
        }
    }

    /// Lets a block wait for a batch that the pool lacks.
    fn fetch_for_vote(&mut self, batch: BatchRef, block_id: BlockId, waiting: WaitingBlock) {
        let peer = waiting.peer;
        let was_missing = self.pending.get(&batch.id).is_some_and(Pending::is_missing);
        let is_new_block = self
            .need(batch, peer)
            .blocks
            .insert(block_id, waiting)
            .is_none();

        // An earlier leader may have withheld the batch, and the next retry may come after this
        // view. The retries keep their schedule, so that a leader cannot postpone them.
        if was_missing
            && is_new_block
            && let Some(peer) = peer
        {
            self.effects
                .push(Effect::Request(batch.id, Provider::Peer(peer)));
        }
    }

    /// Marks a batch as needed. The search for an unknown batch begins on the local disk.
    pub(in crate::machine) fn need(
        &mut self,
        batch: BatchRef,
        first_peer: Option<Peer>,
    ) -> &mut Need {
        if !self.pending.contains_key(&batch.id) {
            self.effects.push(Effect::Lookup(batch.id));
        }

        let pending = self.pending.entry(batch.id).or_default();
        // The driver may be holding the write back, and now something waits for it.
        if matches!(pending.stage, BatchStage::Writing(_)) {
            self.effects.push(Effect::Flush(batch.id));
        }

        pending.need.get_or_insert_with(|| Need {
            blocks: BTreeMap::new(),
            by_executor: false,
            decided_at: None,
            batch,
            first_peer,
            waiting_since: None,
            attempts: 0,
            retry_at: later(self.now, LEADER_WAIT_US),
            retry_us: RETRY_US,
        })
    }

    fn need_mut(&mut self, id: &BatchId) -> Option<&mut Need> {
        self.pending.get_mut(id)?.need.as_mut()
    }

    pub(in crate::machine) fn on_looked_up(&mut self, id: BatchId, stored: bool) {
        let Some(Pending {
            stage: BatchStage::Missing,
            need: Some(need),
            ..
        }) = self.pending.get(&id)
        else {
            return;
        };

        if stored && need.by_executor {
            // The executor reads the batch from disk, and needs no check.
            self.complete(id);
        } else if stored {
            // A vote needs the checked batch in the pool.
            self.reload(id);
        } else {
            self.wait_or_request(id);
        }
    }

    /// Requests a missing batch, unless its push is probably on the way.
    fn wait_or_request(&mut self, id: BatchId) {
        let Some(Pending {
            need: Some(need), ..
        }) = self.pending.get_mut(&id)
        else {
            return;
        };
        let author = need.batch.author;
        // An honest author uses its clock as the batch number.
        let is_young = self.now.get() < need.batch.batch_seq.get().saturating_add(YOUNG_US);
        if !is_young || self.pushes.unlinked.contains(author) {
            return self.request(id);
        }

        // The wait for a leader's own batch is free of charge, and lasts until the first retry. A
        // leader that holds back its batch delays only its own view.
        if need
            .blocks
            .values()
            .any(|waiting| waiting.block.header.proposer == author)
        {
            return;
        }
        if !self.pushes.is_worth_a_wait(self.now, author) {
            return self.request(id);
        }

        need.waiting_since = Some(self.now);
        need.retry_at = later(self.now, PUSH_WAIT_US);
    }

    /// Charges the author of a batch with the time for which this node has waited for the push.
    pub(super) fn end_wait(&mut self, id: &BatchId) {
        let Some(Pending {
            need: Some(need), ..
        }) = self.pending.get_mut(id)
        else {
            return;
        };
        let Some(since) = need.waiting_since.take() else {
            return;
        };

        let waited_us = self.now.get().saturating_sub(since.get()).min(PUSH_WAIT_US);
        self.pushes.charge(self.now, need.batch.author, waited_us);
    }

    /// Ends the backoff of all requests when a link returns, or the node would stay behind for up
    /// to 4.8 s.
    pub(in crate::machine) fn on_unlinked(&mut self, unlinked: IndexSet) {
        let before = std::mem::replace(&mut self.pushes.unlinked, unlinked);
        let has_link_returned = before.iter().any(|validator| !unlinked.contains(validator));
        if !has_link_returned {
            return;
        }

        for need in self
            .pending
            .values_mut()
            .filter_map(|pending| pending.need.as_mut())
        {
            need.retry_at = self.now;
            need.retry_us = RETRY_US;
        }
    }

    /// Requests the missing batches whose wait or pause is over.
    pub(in crate::machine) fn retry_requests(&mut self) {
        let horizon = Height::new(
            self.pool
                .applied_height()
                .get()
                .saturating_add(RETRY_HEIGHTS),
        );
        let mut overdue = Vec::new();
        for (id, pending) in &self.pending {
            let Some(need) = &pending.need else { continue };
            let is_far_ahead = need.decided_at.is_some_and(|height| height > horizon);
            if pending.is_missing() && need.retry_at <= self.now && !is_far_ahead {
                overdue.push(*id);
            }
        }
        for id in overdue {
            self.request(id);
        }

        // A wait for a push can end before the next regular tick, which then comes earlier.
        for need in self
            .pending
            .values()
            .filter_map(|pending| pending.need.as_ref())
        {
            if need.waiting_since.is_some() && need.retry_at > self.now {
                self.next_tick = self.next_tick.min(need.retry_at);
            }
        }
    }

    /// Asks the next peer for a batch: first the peer that delivered the block, and then the
    /// validators in turn, beginning with the author.
    fn request(&mut self, id: BatchId) {
        self.end_wait(&id);
        let Some(Pending {
            need: Some(need), ..
        }) = self.pending.get_mut(&id)
        else {
            return;
        };
        need.retry_at = later(self.now, need.retry_us);
        if let Some(peer) = need.first_peer.take() {
            return self.effects.push(Effect::Request(id, Provider::Peer(peer)));
        }

        let author = need.batch.author.as_usize();
        let mut attempts = need.attempts;
        // A vote cannot wait for the turns of validators without a link, so it skips them.
        if !need.blocks.is_empty() {
            let next_linked = (attempts..).take(VALIDATORS_MAX).find(|attempt| {
                let validator = self.pool.other_validator(author.saturating_add(*attempt));
                validator.is_some_and(|validator| !self.pushes.unlinked.contains(validator))
            });
            attempts = next_linked.unwrap_or(attempts);
        }

        let rotation = author.saturating_add(attempts);
        need.attempts = attempts.saturating_add(1);
        need.retry_us = need.retry_us.saturating_mul(2).min(RETRY_MAX_US);
        if let Some(index) = self.pool.other_validator(rotation) {
            self.effects
                .push(Effect::Request(id, Provider::Validator { index, rotation }));
        }
    }

    /// Ends the wait for a vote on the block, and fetches its batches for the executor instead.
    pub(in crate::machine) fn on_decided(&mut self, block: &Block) {
        let id = block.header.id();
        let mut waiting = None;
        for batch in block.batches.iter() {
            self.unordered.release_quota(&batch.id);
            if let Some(need) = self.need_mut(&batch.id) {
                need.decided_at.get_or_insert(block.header.height);
                if let Some(removed) = need.blocks.remove(&id) {
                    waiting = Some(removed);
                }
            }
        }

        // If the block did not wait for a batch here, the executor asks for what it lacks.
        let Some(WaitingBlock { peer, .. }) = waiting else {
            return;
        };
        let mut needed = self
            .pending
            .values()
            .filter(|pending| pending.need.is_some())
            .count();
        for batch in block.batches.iter() {
            if let Some(need) = self.need_mut(&batch.id) {
                need.by_executor = true;
            } else if needed < PREFETCH_MAX {
                needed = needed.saturating_add(1);
                let need = self.need(*batch, peer);
                need.by_executor = true;
                need.decided_at = Some(block.header.height);
            }

            // A quorum has checked the batch, so it no longer waits for its registry height.
            if let Some(deferred) = self.deferred(&batch.id) {
                self.write_unchecked(batch.id, deferred);
            }
        }
    }

    /// Stops fetching for decided blocks that will never be executed.
    pub(in crate::machine) fn on_void(&mut self, blocks: &[Arc<Block>]) {
        self.end_executor_needs(blocks.iter().flat_map(|block| block.batches.iter()));
        let ids: Vec<_> = blocks.iter().map(|block| block.header.id()).collect();
        self.forget(&ids);
    }

    /// Stops fetching the batches that only these blocks need.
    pub(in crate::machine) fn forget(&mut self, blocks: &[BlockId]) {
        self.pool.forget(blocks);
        self.retain_blocks(|id, _| !blocks.contains(id));
    }

    /// Stops fetching for an applied block, whose batches the executor may have found on disk by
    /// itself, and for all other blocks up to its height, because none of them can still be
    /// decided.
    pub(in crate::machine) fn forget_applied(&mut self, applied: &BlockSummary) {
        self.end_executor_needs(applied.batches.iter());
        self.retain_blocks(|_, block| block.header.height > applied.height);
    }

    fn end_executor_needs<'a>(&mut self, batches: impl Iterator<Item = &'a BatchRef>) {
        for batch in batches {
            if let Some(need) = self.need_mut(&batch.id) {
                need.by_executor = false;
            }
        }
    }

    /// Forgets the blocks that are no longer live, and the needs that only they had.
    fn retain_blocks(&mut self, is_live: impl Fn(&BlockId, &Block) -> bool) {
        self.withheld.retain(|id, block| is_live(id, block));

        for pending in self.pending.values_mut() {
            let Some(need) = &mut pending.need else {
                continue;
            };
            need.blocks
                .retain(|id, waiting| is_live(id, &waiting.block));
            if need.blocks.is_empty() && !need.by_executor {
                pending.need = None;
            }
        }

        // A batch that has arrived continues on its way to the disk, even without a need.
        self.pending
            .retain(|_, pending| pending.need.is_some() || !pending.is_missing());
    }
}
