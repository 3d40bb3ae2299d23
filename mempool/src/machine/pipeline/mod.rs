//! The stages of a batch on its way to the disk.
//!
//! ```text
//!                          pushed   Deferred                own batch signed
//!                             │      ▲   │ registry applied      │
//!                             ▼      │   ▼                       ▼
//!   needed ─▶ Missing ─ received ─▶ Checking ─── passed ───▶ Writing ─ synced ─▶ votes, executor
//!                └───────── received, and its block is decided ──▲
//! ```
//!
//! **Writing.** A checked batch enters the pool before it is on disk, so a leader may propose it at
//! once. The voters then write the batch together with its block.
//!
//! **Requests.** The machine asks one peer at a time: first the peer that delivered the block, then
//! the author, then every validator in turn. The machine stops when the block is abandoned or its
//! height is applied. Each further block that names the batch causes one extra request to the peer
//! that delivered that block.
//!
//! **Decided blocks.** The batches of decided blocks skip the check, because a quorum checked them
//! before it voted. A check would wait for the results of nearly all earlier blocks, so a lagging
//! node would never catch up with a busy cluster. An observer doesn't take the quorum's word, so
//! its engine checks these batches just before it executes them.
//!
//! **Limits.** The machine drops a batch that exceeds a limit of this file, and requests it again
//! if a block needs it.

mod needs;
mod pushes;

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::consensus::{Batch, BatchHeader, BatchRef, Block};
use cybermesh_proto::network::Peer;
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BatchId, BlockId, Height, TimeUs, ValidatorIndex};

pub(super) use self::pushes::Pushes;
use super::BatchMachine;
use super::io::{BatchData, Effect};
use crate::checked::CheckedBatch;

/// At most 64 batches are deferred. Other validators pack about that many while this node lags by a
/// few blocks.
const DEFERRED_MAX: usize = 64;
/// At most 16 deferred batches have the same author, so that an author that names unreachable
/// heights cannot displace the batches of other authors.
const DEFERRED_PER_AUTHOR_MAX: usize = 16;
/// At most 32 MiB of unchecked batches, or two full blocks, wait for the disk.
const UNCHECKED_BYTES_MAX: usize = 32 * 1024 * 1024;

/// A batch on its way to the disk. A missing batch has an entry only while it is needed.
#[derive(Debug, Default)]
pub(super) struct Pending {
    stage: BatchStage,
    need: Option<Need>,
    /// Whether the payload store already contains a copy, which an applied block may have ordered.
    stored: bool,
}

#[derive(Debug, Default)]
enum BatchStage {
    /// The machine waits for a peer to deliver the batch.
    #[default]
    Missing,
    /// The driver is checking the items.
    Checking,
    /// The check must wait until this node has applied the batch's registry height.
    Deferred(Arc<Verified<Batch>>),
    /// The driver is writing the batch.
    Writing(BatchData),
}

/// The parties that wait for a batch, and the state of the requests for it.
#[derive(Debug)]
pub(super) struct Need {
    /// The undecided blocks that name the batch.
    blocks: BTreeMap<BlockId, WaitingBlock>,
    /// Whether a decided block names the batch.
    pub(super) by_executor: bool,
    /// The height of the decided block that waits for the batch, if the machine knows it.
    decided_at: Option<Height>,
    batch: BatchRef,
    /// The peer that gets the first request, until that request is sent.
    first_peer: Option<Peer>,
    /// The start of a wait for the push, if the wait counts against the author.
    waiting_since: Option<TimeUs>,
    /// The number of validators that have had their turn, counted from the author.
    attempts: usize,
    /// The time of the next request.
    retry_at: TimeUs,
    /// The pause that follows the next request.
    retry_us: u64,
}

/// A block whose vote waits for a batch.
#[derive(Debug)]
struct WaitingBlock {
    block: Arc<Block>,
    /// The peer that delivered the block.
    peer: Option<Peer>,
}

impl Pending {
    const fn is_missing(&self) -> bool {
        matches!(self.stage, BatchStage::Missing)
    }

    /// Returns the size of the batch if it is being written without a check, and otherwise 0.
    fn unchecked_bytes(&self) -> usize {
        match &self.stage {
            BatchStage::Writing(BatchData::Decided(batch)) => batch.bytes().len(),
            _ => 0,
        }
    }
}

impl BatchMachine {
    /// Accepts a batch that is needed, or that is new and within the limits of its author.
    pub(super) fn on_received(&mut self, batch: Arc<Verified<Batch>>, stored: bool) {
        let header = &batch.get().header;
        let id = header.id();
        if self.is_in_progress(&id) {
            return;
        }

        if !self.is_needed(&id) {
            if !self.pool.accepts_push(&batch) || !self.unordered.has_quota(header) {
                // The header of a declined batch can still prove that its author equivocates.
                if let Some(evidence) = self.pool.record_header(&batch) {
                    self.on_evidence(evidence);
                }
                return;
            }
            // A stored batch is reloaded from disk if a block needs it.
            if stored {
                return;
            }
        }

        self.end_wait(&id);
        self.pending.entry(id).or_default().stored = stored;
        self.check(id, batch);
    }

    /// Starts the check of a batch, or skips it if a decided block names the batch.
    fn check(&mut self, id: BatchId, batch: Arc<Verified<Batch>>) {
        if self.is_decided(&id) {
            return self.write_unchecked(id, batch);
        }

        // A needed batch may exceed its author's quota. Otherwise, an author could fill its quota
        // at the voters, and then make the views of honest leaders fail. The excess ends when the
        // block proves too large, so a Byzantine leader stores one block and one batch in a view.
        if !self.unordered.has_quota(&batch.get().header) && self.is_only_in_oversized_blocks(&id) {
            return self.discard(id);
        }

        self.track_disk_usage(&id, &batch.get().header);
        self.set_stage(id, BatchStage::Checking);
        self.effects.push(Effect::Check(batch));
    }

    /// Returns whether blocks need the batch, but none of them can be valid.
    fn is_only_in_oversized_blocks(&self, id: &BatchId) -> bool {
        let Some(Pending {
            need: Some(need), ..
        }) = self.pending.get(id)
        else {
            return false;
        };
        !need.by_executor
            && need
                .blocks
                .values()
                .all(|waiting| self.unordered.exceed_a_block(&waiting.block.batches))
    }

    /// Starts the check of a stored batch that the pool does not know.
    pub(super) fn reload(&mut self, id: BatchId) {
        let pending = self.pending.entry(id).or_default();
        pending.stage = BatchStage::Checking;
        pending.stored = true;
        self.effects.push(Effect::Reload(id));
    }

    pub(super) fn on_check_passed(&mut self, batch: Arc<CheckedBatch>) {
        let id = batch.id();
        let header = &batch.batch().header;
        if self.is_own(header.epoch, header.author) {
            // This batch must stay, because its submitters rely on it even across a restart.
            self.unordered.remove(&id);
        } else {
            // The batch may have expired during its check, when there was nothing to delete yet.
            self.track_disk_usage(&id, header);
        }
        self.write(id, BatchData::Checked(batch));
    }

    pub(super) fn on_check_deferred(&mut self, batch: Arc<Verified<Batch>>) {
        let header = &batch.get().header;
        let id = header.id();
        // During the check, the block may have been decided, or the registry height applied.
        if self.is_decided(&id) {
            return self.write_unchecked(id, batch);
        }
        if header.reg <= self.pool.applied_height() {
            return self.check(id, batch);
        }

        if !self.is_stored(&id) {
            // The registry height may never be applied. A resumed check counts the batch again.
            self.unordered.remove(&id);
        }

        let author = header.author;
        self.set_stage(id, BatchStage::Deferred(batch));
        self.limit_deferred(DEFERRED_PER_AUTHOR_MAX, Some(author));
        self.limit_deferred(DEFERRED_MAX, None);
    }

    /// Drops the deferred batches with the highest registry heights until `max` remain, of one
    /// author or of all.
    fn limit_deferred(&mut self, max: usize, author: Option<ValidatorIndex>) {
        let deferred =
            self.deferred_by_height(|header| author.is_none_or(|author| author == header.author));
        for (_, id) in deferred.into_iter().skip(max) {
            self.discard(id);
        }
    }

    /// Checks the batches that waited for this height.
    pub(super) fn resume_deferred(&mut self, applied: Height) {
        for (_, id) in self.deferred_by_height(|header| header.reg <= applied) {
            let Some(batch) = self.deferred(&id) else {
                continue;
            };
            // A pushed batch has used no quota while it was deferred, so it must fit again now.
            if self.is_needed(&id)
                || self.is_stored(&id)
                || self.unordered.has_quota(&batch.get().header)
            {
                self.check(id, batch);
            } else {
                self.discard(id);
            }
        }
    }

    /// Writes a batch of a decided block, unless too many such batches wait for the disk.
    fn write_unchecked(&mut self, id: BatchId, batch: Arc<Verified<Batch>>) {
        if self
            .pending
            .values()
            .map(Pending::unchecked_bytes)
            .sum::<usize>()
            >= UNCHECKED_BYTES_MAX
        {
            return self.discard(id);
        }

        // The batch uses no quota, but it must expire if its block turns out to be void.
        self.track_disk_usage(&id, &batch.get().header);
        self.unordered.release_quota(&id);
        self.write(id, BatchData::Decided(batch));
    }

    /// Starts the write of a batch, and makes the batch available to peers and to the pool.
    pub(super) fn write(&mut self, id: BatchId, data: BatchData) {
        self.set_stage(id, BatchStage::Writing(data.clone()));
        self.effects.push(Effect::Write(id, data.clone()));
        if self.is_needed(&id) {
            self.effects.push(Effect::Flush(id));
        }

        for peer in self.pushes.take_requests(id) {
            self.effects.push(Effect::Serve(id, peer));
        }

        let header = &data.batch().header;
        let is_own = self.is_own(header.epoch, header.author);
        if is_own {
            // A peer may return a batch that this node has lost in a crash.
            self.last_number = self.last_number.max(header.batch_seq);
        }

        // The pool accepts only checked batches. An unchecked batch is only for the executor.
        let BatchData::Checked(batch) = data else {
            return;
        };
        let evidence = if is_own {
            self.effects.push(Effect::Broadcast(Arc::clone(&batch)));
            self.pool.add_own_batch(self.now, &batch)
        } else {
            self.pool.add_batch(&batch)
        };
        if let Some(evidence) = evidence {
            self.on_evidence(evidence);
        }
        self.has_new_batch = true;
    }

    pub(super) fn on_written(&mut self, id: BatchId) {
        let Some(Pending {
            stage: BatchStage::Writing(data),
            ..
        }) = self.pending.get(&id)
        else {
            return;
        };
        self.effects.push(Effect::Cache(id, data.clone()));
        self.complete(id);
    }

    /// Removes a stored batch from the pipeline, and resumes the executor and the blocks that
    /// waited for it.
    fn complete(&mut self, id: BatchId) {
        let Some(Pending {
            need: Some(need), ..
        }) = self.pending.remove(&id)
        else {
            return;
        };
        if need.by_executor {
            self.effects.push(Effect::WakeExecutor);
        }
        for WaitingBlock { block, peer } in need.blocks.into_values() {
            self.validate_block(block, peer);
        }
    }

    /// Drops the copy of a batch that is in memory. A needed batch is requested again.
    pub(super) fn discard(&mut self, id: BatchId) {
        if self.is_needed(&id) {
            self.set_stage(id, BatchStage::Missing);
        } else {
            self.pending.remove(&id);
        }
    }

    /// Deletes expired batches from the disk.
    pub(super) fn delete(&mut self, batches: Vec<BatchId>) {
        for id in &batches {
            if let Some(pending) = self.pending.get_mut(id) {
                pending.stored = false;
            }
        }
        if !batches.is_empty() {
            self.effects.push(Effect::Delete(batches));
        }
    }

    /// Counts a batch against its author's quota and schedules its deletion. A stored batch is
    /// exempt: either it is counted already, or a block has ordered it and it must stay.
    fn track_disk_usage(&mut self, id: &BatchId, header: &BatchHeader) {
        if !self.is_stored(id) && !self.pool.is_ordered(id) {
            self.unordered.insert(header);
        }
    }

    fn set_stage(&mut self, id: BatchId, stage: BatchStage) {
        self.pending.entry(id).or_default().stage = stage;
    }

    /// Returns whether the batch has arrived, and is being checked, deferred or written.
    pub(super) fn is_in_progress(&self, id: &BatchId) -> bool {
        self.pending
            .get(id)
            .is_some_and(|pending| !pending.is_missing())
    }

    fn is_unwritten(&self, id: &BatchId) -> bool {
        self.pending
            .get(id)
            .is_some_and(|pending| matches!(pending.stage, BatchStage::Writing(_)))
    }

    fn is_stored(&self, id: &BatchId) -> bool {
        self.pending.get(id).is_some_and(|pending| pending.stored)
    }

    fn is_needed(&self, id: &BatchId) -> bool {
        self.pending
            .get(id)
            .is_some_and(|pending| pending.need.is_some())
    }

    fn is_decided(&self, id: &BatchId) -> bool {
        matches!(self.pending.get(id), Some(Pending { need: Some(need), .. }) if need.by_executor)
    }

    fn deferred(&self, id: &BatchId) -> Option<Arc<Verified<Batch>>> {
        match &self.pending.get(id)?.stage {
            BatchStage::Deferred(batch) => Some(Arc::clone(batch)),
            _ => None,
        }
    }

    /// Returns the matching deferred batches with their registry heights, lowest first.
    fn deferred_by_height(&self, matches: impl Fn(&BatchHeader) -> bool) -> Vec<(Height, BatchId)> {
        let mut found = Vec::new();
        for (id, pending) in &self.pending {
            if let BatchStage::Deferred(batch) = &pending.stage
                && matches(&batch.get().header)
            {
                found.push((batch.get().header.reg, *id));
            }
        }
        found.sort_unstable();
        found
    }

    /// Returns whether an unordered batch of this node is being checked or written.
    pub(super) fn is_reloading_own_batch(&self) -> bool {
        self.pending.iter().any(|(id, pending)| {
            matches!(pending.stage, BatchStage::Checking | BatchStage::Writing(_))
                && self.own_unordered.contains(id)
        })
    }
}
