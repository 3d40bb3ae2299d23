//! The `apply` thread, which executes the blocks that the core names and is the only writer of the
//! state store.
//!
//! ```text
//!   block and batches on disk? ─▶ execute ─▶ result in memory ─ block decided ─▶ one synced write
//!                                                   └ the core names another block: dropped
//! ```
//!
//! Execution changes nothing, so an early result can be dropped. A result is written only after its
//! block and batches are on disk, because recovery reads them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cybermesh_consensus::{Execution, Input, Quarantine};
use cybermesh_executor::block::{DecodedBatch, Parent, apply};
use cybermesh_executor::context::applied::{Applied, DecidedItem};
use cybermesh_keys::Fast;
use cybermesh_mempool::Input as BatchInput;
use cybermesh_metrics::clamped;
use cybermesh_model::rows::{Space, keys};
use cybermesh_proto::BlockId;
use cybermesh_proto::consensus::{Batch, BatchRef, Block};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_state::{Commit, Horizon, StateError, StateStore};

use crate::error::EngineError;
use crate::mailbox::Taken;
use crate::messages::{ApplyMsg, MempoolMsg};
use crate::repeats::{OrderedBatches, is_repeat};
use crate::shared::Shared;
use crate::timed::TimedBlock;
use crate::{clock, observer};

/// The thread prunes after the next commit, or after 5 ms without a message.
const PRUNE_PAUSE: Duration = Duration::from_millis(5);

/// The state of the `apply` thread.
pub(crate) struct Applier {
    shared: Arc<Shared>,
    store: StateStore,
    /// The block that waits for its batches, or for disk space.
    next: Option<Arc<Block>>,
    /// The executed block whose result is not written yet.
    result: Option<Executed>,
    /// The horizon that pruning has not reached yet.
    horizon: Option<Horizon>,
    ordered: OrderedBatches,
}

/// A block with its batches and its result.
struct Executed {
    block: Arc<Block>,
    batches: Vec<Batch>,
    decoded: Vec<DecodedBatch>,
    applied: Applied,
}

impl Applier {
    pub(crate) fn new(shared: Arc<Shared>, store: StateStore) -> Self {
        Self {
            ordered: OrderedBatches::new(shared.genesis.genesis().limits.registry_lag),
            shared,
            store,
            next: None,
            result: None,
            horizon: None,
        }
    }

    /// Runs the thread until the engine stops.
    pub(crate) fn run(mut self) {
        loop {
            // The thread needs a deadline only while pruning waits.
            let deadline = if self.horizon.is_some() {
                Some(Instant::now() + PRUNE_PAUSE)
            } else {
                None
            };
            match self.shared.apply.take(deadline) {
                Taken::Item(message) => self.handle(message),
                Taken::TimedOut => self.prune(),
                Taken::Closed => return,
            }
        }
    }

    fn handle(&mut self, message: ApplyMsg) {
        match message {
            ApplyMsg::Execute(block) => {
                self.result = None;
                self.next = Some(block);
            }
            ApplyMsg::Commit(block) => self.commit(block),
            // The message only wakes the thread, which then tries the waiting block again.
            ApplyMsg::PayloadStored => {}
            ApplyMsg::Prune(horizon) => self.horizon = Some(horizon),
            ApplyMsg::RestoreCertified => {
                self.shared
                    .or_halt(self.store.restore_from(self.shared.certified_height()));
            }
        }
        self.execute_next();
    }

    /// Executes the waiting block, if the block and all its batches are on disk.
    fn execute_next(&mut self) {
        if self.shared.disk.is_full() {
            return;
        }

        let Some(block) = self.next.clone() else {
            return;
        };
        // During catch-up, a block can be decided before it is on disk.
        if self
            .shared
            .or_halt(self.shared.payload.contains_block(&block.header.id()))
            != Some(true)
        {
            return;
        }
        let Some(missing) = self.missing_batches(&block) else {
            return;
        };
        if !missing.is_empty() {
            return self.shared.mempool.send(BatchInput::ExecutorNeeds(missing));
        }

        self.next = None;
        let begin = Instant::now();
        match self.execute(&block) {
            Ok(executed) => {
                let duration = begin.elapsed();
                self.shared.metrics.execute.observe(duration.as_secs_f64());
                self.shared.consensus.send(Input::Executed(
                    Box::new(execution(&executed.applied)),
                    duration,
                ));
                self.result = Some(executed);
            }
            Err(error) => {
                if let EngineError::State(error) = &error {
                    self.shared.handle.request_rebuild_if_damaged(error);
                }

                let height = block.header.height;
                let what = format!("height {height} cannot be executed: {error}");
                let blames_quorum = matches!(
                    error,
                    EngineError::Backdated
                        | EngineError::RefusedBatch { .. }
                        | EngineError::InvalidBatch(_)
                );
                if blames_quorum && observer::is_observer(&self.shared, block.header.epoch) {
                    return observer::halt(&self.shared, &what);
                }

                let remedy = "if other nodes say the same, see docs/operating/upgrades.md#all-nodes-halt-at-one-block";
                self.shared.halt(format!("{what}; {remedy}"));
            }
        }
    }

    /// Returns the batches of a block that are not on disk, or `None` if the engine has halted.
    fn missing_batches(&self, block: &Block) -> Option<Vec<BatchRef>> {
        let mut missing = Vec::new();
        for batch in block.batches.iter() {
            // A batch enters the cache only after its write.
            if self.shared.batch_cache.contains(&batch.id) {
                continue;
            }
            let is_stored = self
                .shared
                .or_halt(self.shared.payload.contains_batch(&batch.id))?;
            if !is_stored {
                missing.push(*batch);
            }
        }
        Some(missing)
    }

    /// Computes the result of a block on top of the newest written result, and writes nothing.
    fn execute(&self, block: &Arc<Block>) -> Result<Executed, EngineError> {
        let newest = self.store.reader().newest();
        let parent = Parent {
            height: newest.height,
            decision: newest.decision,
            state_root: newest.state_root,
        };
        let batches = block
            .batches
            .iter()
            .map(|batch| self.batch(batch))
            .collect::<Result<Vec<_>, _>>()?;
        if observer::is_observer(&self.shared, block.header.epoch) {
            observer::check_block(&self.shared, &block.header, &batches)?;
        }

        let decoded = batches
            .iter()
            .map(DecodedBatch::new)
            .collect::<Result<Vec<_>, _>>();
        let decoded = decoded.map_err(EngineError::InvalidBatch)?;

        let applied = apply(
            &self.store,
            &self.shared.chain,
            &Fast,
            &parent,
            &block.header,
            &decoded,
        )
        .map_err(StateError::from)?;
        Ok(Executed {
            block: Arc::clone(block),
            batches,
            decoded,
            applied,
        })
    }

    /// Loads a batch from the cache, whose bundles are decoded already, or from disk.
    fn batch(&self, batch: &BatchRef) -> Result<Batch, EngineError> {
        if let Some(cached) = self.shared.batch_cache.take(&batch.id) {
            return Ok(cached.batch().clone());
        }
        let bytes = self
            .shared
            .payload
            .batch(&batch.id)?
            .ok_or(EngineError::MissingBatch)?;
        decode_canonical(&bytes).map_err(EngineError::InvalidBatch)
    }

    /// Writes the result of a decided block, and tells the other threads.
    fn commit(&mut self, id: BlockId) {
        let Executed {
            block,
            batches,
            decoded,
            applied,
        } = match self.result.take() {
            Some(executed) if executed.applied.decision.block == id => executed,
            _ => {
                return self.shared.halt(format!(
                    "block {id} cannot be committed, because it was not executed"
                ));
            }
        };

        let height = applied.decision.height;
        // Governance and enrolments change the registry. The key cache must be invalidated before
        // this height becomes readable.
        if applied.tree.subtrees.contains(&keys::single(Space::Keys)) {
            self.shared.keys.changed(height);
        }

        let begin = Instant::now();
        let written = self.store.commit(&Commit {
            applied: &applied,
            header: &block.header,
            batches: &block.batches,
            synced_generation: self.shared.synced.load(Ordering::Acquire),
            certified: self.shared.certified_height(),
        });
        if self.shared.or_halt(written).is_none() {
            return;
        }

        self.shared
            .metrics
            .state_sync
            .observe(begin.elapsed().as_secs_f64());
        self.update_metrics(&block, &batches, &applied);

        self.shared.handle.recent.add(&block.batches, &batches);
        self.shared
            .status
            .send_modify(|status| status.applied = height);
        let timed = TimedBlock {
            height,
            proposed: applied.decision.time_us,
            applied: clock::now(),
            outbound: applied.outbound,
            batches,
            decoded,
            items: applied.items,
            admitted: Vec::new(),
        };

        // The mempool must know this height before consensus stops excluding its batches, or uses
        // it as an anchor.
        self.shared
            .mempool
            .send(MempoolMsg::Applied(block, Box::new(timed)));
        self.shared.consensus.send(Input::Committed(height));
        self.prune();
    }

    fn update_metrics(&mut self, block: &Block, batches: &[Batch], applied: &Applied) {
        // Only events with their first final outcome have search keys.
        let events = applied
            .items
            .iter()
            .filter(|item| item.search_keys.is_some())
            .count();

        let metrics = &self.shared.metrics;
        metrics.applied.set(clamped(applied.decision.height.get()));
        metrics.items.inc_by(applied.items.len() as u64);
        metrics.events.inc_by(events as u64);
        metrics.evicted.inc_by(applied.evicted);
        metrics.evicted_early.inc_by(applied.evicted_early);
        metrics.left_out.inc_by(applied.left_out);
        metrics.gaps.inc_by(applied.gaps);
        self.count_replays(block, batches, applied);
    }

    /// Counts the repeated items of a block for the validator that answers for each batch.
    fn count_replays(&mut self, block: &Block, batches: &[Batch], applied: &Applied) {
        let blamed = self.ordered.blame(&block.batches, block.header.proposer);
        for items in applied
            .items
            .chunk_by(|item, next| item.batch == next.batch)
        {
            let Some(first) = items.first() else { continue };
            let index = first.batch as usize;
            let Some((validator, batch)) = blamed.get(index).zip(batches.get(index)) else {
                continue;
            };

            // A count of 0 is added too, so that an author's series begins with its first batch.
            let count = items.iter().filter(|item| is_repeat(item.outcome)).count();
            let (bytes, replayed_bytes) = sizes(batch, items);
            let (metrics, author) = (&self.shared.metrics, [validator.to_string()]);
            metrics
                .replayed
                .with_label_values(&author)
                .inc_by(count as u64);
            metrics.ordered_bytes.inc_by(bytes);
            metrics
                .replayed_bytes
                .with_label_values(&author)
                .inc_by(replayed_bytes);
        }
    }

    fn prune(&mut self) {
        if let Some(horizon) = self.horizon.take() {
            self.shared.or_halt(self.store.prune(&horizon));
        }
    }
}

/// Returns the bytes of a batch's items, and those of its repeats. `outcomes` has one entry for
/// each transaction. The events of a bundle count as equally large.
fn sizes(batch: &Batch, mut outcomes: &[DecidedItem]) -> (u64, u64) {
    let (mut all, mut repeated) = (0, 0);
    for item in batch.items.iter() {
        let Some((own, later)) = outcomes.split_at_checked(item.transaction_count()) else {
            break;
        };
        outcomes = later;

        let repeats = own.iter().filter(|own| is_repeat(own.outcome)).count();
        all += item.bytes().len();
        repeated += item.bytes().len() * repeats / own.len().max(1);
    }
    (all as u64, repeated as u64)
}

/// Returns the part of a result that the consensus core needs.
fn execution(applied: &Applied) -> Execution {
    let quarantines = applied.quarantines.iter();
    Execution {
        decision: applied.decision.clone(),
        next: applied.next.clone(),
        quarantines: quarantines
            .map(|term| Quarantine {
                validator: term.validator,
                begin: term.begin,
                end: term.end,
            })
            .collect(),
        due: applied.due,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{ConsensusMsg, PayloadWrite};
    use crate::payload_writer;
    use crate::test_node::TestNode;

    #[test]
    fn no_block_is_executed_before_it_is_on_disk() {
        let mut node = TestNode::new();
        let shared = Arc::clone(&node.shared);
        let store = node.state.take().unwrap();
        let block = node.chain(1).remove(0);
        let mut applier = Applier::new(Arc::clone(&shared), store);
        applier.next = Some(Arc::clone(&block));
        applier.execute_next();
        assert!(applier.result.is_none());

        shared.payload_writer.send(PayloadWrite::Block(block));
        std::thread::scope(|scope| {
            scope.spawn(|| payload_writer::run(&shared));
            let received = shared
                .consensus
                .take(Some(Instant::now() + Duration::from_secs(60)));
            shared.payload_writer.close();
            assert!(matches!(
                received,
                Taken::Item(ConsensusMsg::Input(Input::Stored(_)))
            ));
        });
        applier.execute_next();
        assert!(applier.result.is_some());
    }
}
