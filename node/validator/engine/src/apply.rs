//! The `apply` thread, which executes the blocks that the core names and is the only writer of the state store.
//!
//! ```text
//!   block and batches on disk? ─▶ execute ─▶ result in memory ─ block decided ─▶ one synced write
//!                                                   └ the core names another block: dropped
//! ```
//!
//! Execution changes nothing, so an early result can be dropped. A result is written only after its block and
//! batches are on disk, because recovery reads them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cybermesh_consensus::{Execution, Input, Quarantine};
use cybermesh_executor::block::{DecodedBatch, Parent, apply};
use cybermesh_executor::context::applied::Applied;
use cybermesh_keys::Fast;
use cybermesh_mempool::Input as BatchInput;
use cybermesh_metrics::clamped;
use cybermesh_model::rows::{Space, keys};
use cybermesh_proto::consensus::{Batch, BatchRef, Block};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{BlockId, Code};
use cybermesh_state::{Commit, Horizon, StateStore};

use crate::clock;
use crate::mailbox::Taken;
use crate::messages::{ApplyMsg, MempoolMsg};
use crate::shared::Shared;
use crate::timed::TimedBlock;

/// The thread prunes after the next commit, or after 5 ms without a message.
const PRUNE_PAUSE: Duration = Duration::from_millis(5);
/// The outcomes of an item that was decided before.
const REPLAYS: [Code; 5] = [
    Code::EventSeqUsed,
    Code::GovernanceRepeated,
    Code::RedriveRepeated,
    Code::EvidenceRepeated,
    Code::AgentRepeated,
];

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
        Self { shared, store, next: None, result: None, horizon: None }
    }

    /// Runs the thread until the engine stops.
    pub(crate) fn run(mut self) {
        loop {
            match self.shared.apply.take(self.horizon.map(|_| Instant::now() + PRUNE_PAUSE)) {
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
            ApplyMsg::PayloadStored => {}
            ApplyMsg::Prune(horizon) => self.horizon = Some(horizon),
            ApplyMsg::RestoreCertified => {
                self.shared.or_halt(self.store.restore_from(self.shared.certified_height()));
            }
        }
        self.execute_next();
    }

    fn execute_next(&mut self) {
        if self.shared.disk.is_full() {
            return;
        }

        let Some(block) = self.next.clone() else { return };
        // During catch-up, a block can be decided before it is on disk.
        let Some(true) = self.shared.or_halt(self.shared.payload.contains_block(&block.header.id())) else {
            return;
        };
        let Some(missing) = self.missing(&block) else { return };
        if !missing.is_empty() {
            return self.shared.mempool.send(BatchInput::ExecutorNeeds(missing));
        }

        self.next = None;
        let begin = Instant::now();
        match self.execute(&block) {
            Ok(executed) => {
                let duration = begin.elapsed();
                self.shared.metrics.execute.observe(duration.as_secs_f64());
                self.shared.consensus.send(Input::Executed(Box::new(execution(&executed.applied)), duration));
                self.result = Some(executed);
            }
            Err(reason) => {
                let remedy =
                    "if other nodes say the same, see docs/operating/upgrades.md#all-nodes-halt-at-one-block";
                self.shared
                    .halt(format!("height {} cannot be executed: {reason}; {remedy}", block.header.height));
            }
        }
    }

    fn missing(&self, block: &Block) -> Option<Vec<BatchRef>> {
        let mut missing = Vec::new();
        for batch in block.batches.iter() {
            if !self.shared.batch_cache.contains(&batch.id)
                && !self.shared.or_halt(self.shared.payload.contains_batch(&batch.id))?
            {
                missing.push(*batch);
            }
        }
        Some(missing)
    }

    fn execute(&self, block: &Arc<Block>) -> Result<Executed, String> {
        let newest = self.store.reader().newest();
        let parent =
            Parent { height: newest.height, decision: newest.decision, state_root: newest.state_root };
        let batches = block.batches.iter().map(|batch| self.batch(batch)).collect::<Result<Vec<_>, _>>()?;
        let decoded = batches.iter().map(DecodedBatch::new).collect::<Result<Vec<_>, _>>();
        let decoded = decoded.map_err(|refusal| refusal.to_string())?;

        let applied = apply(&self.store, &self.shared.chain, &Fast, &parent, &block.header, &decoded);
        let applied = applied.map_err(|error| self.shared.handle.failed_read(&error.into()))?;
        Ok(Executed { block: Arc::clone(block), batches, decoded, applied })
    }

    /// Loads a batch from the cache, whose bundles are decoded already, or from disk.
    fn batch(&self, batch: &BatchRef) -> Result<Batch, String> {
        if let Some(cached) = self.shared.batch_cache.take(&batch.id) {
            return Ok(cached.batch().clone());
        }
        let bytes =
            self.shared.payload.batch(&batch.id).map_err(|error| self.shared.handle.failed_read(&error))?;
        let bytes = bytes.ok_or("a batch disappeared from the payload store")?;
        decode_canonical(&bytes).map_err(|refusal| refusal.to_string())
    }

    fn commit(&mut self, id: BlockId) {
        let Some(Executed { block, batches, decoded, applied }) =
            self.result.take().filter(|executed| executed.applied.decision.block == id)
        else {
            return self.shared.halt(format!("block {id} cannot be committed, because it was not executed"));
        };

        let height = applied.decision.height;
        // Governance and enrolments change the registry. The key cache must be invalidated before this height
        // becomes readable.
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

        let metrics = &self.shared.metrics;
        metrics.state_sync.observe(begin.elapsed().as_secs_f64());
        metrics.applied.set(clamped(height.get()));
        self.count_replays(&block, &applied);
        metrics.items.inc_by(applied.items.len() as u64);
        metrics.events.inc_by(applied.items.iter().filter(|item| item.search_keys.is_some()).count() as u64);
        metrics.evicted.inc_by(applied.evicted);
        metrics.evicted_early.inc_by(applied.evicted_early);
        metrics.left_out.inc_by(applied.left_out);
        metrics.gaps.inc_by(applied.gaps);

        self.shared.handle.recent.add(&block.batches, &batches);
        self.shared.status.send_modify(|status| status.applied = height);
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

        // The mempool must know this height before consensus stops excluding its batches, or uses it as an anchor.
        self.shared.mempool.send(MempoolMsg::Applied(block, Box::new(timed)));
        self.shared.consensus.send(Input::Committed(height));
        self.prune();
    }

    /// Counts the repeated items of a block for the author of each batch. An author's series begins with its first batch.
    fn count_replays(&self, block: &Block, applied: &Applied) {
        let replays = REPLAYS.map(Code::number);
        for items in applied.items.chunk_by(|a, b| a.batch == b.batch) {
            let Some(batch) = items.first().and_then(|item| block.batches.get(item.batch as usize)) else {
                continue;
            };
            let count = items.iter().filter(|item| replays.contains(&item.outcome)).count();
            self.shared.metrics.replayed.with_label_values(&[&batch.author.to_string()]).inc_by(count as u64);
        }
    }

    fn prune(&mut self) {
        if let Some(horizon) = self.horizon.take() {
            self.shared.or_halt(self.store.prune(&horizon));
        }
    }
}

fn execution(applied: &Applied) -> Execution {
    let quarantines = applied.quarantines.iter();
    Execution {
        decision: applied.decision.clone(),
        next: applied.next.clone(),
        quarantines: quarantines
            .map(|term| Quarantine { validator: term.validator, begin: term.begin, end: term.end })
            .collect(),
        due: applied.due,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{ConsensusMsg, PayloadWrite};
    use crate::payload_writer::{self};
    use crate::test_node::TestNode;

    #[test]
    fn no_block_is_executed_before_it_is_on_disk() {
        let mut node = TestNode::new();
        let (shared, store) = (Arc::clone(&node.shared), node.state.take().unwrap());
        let block = node.chain(1).remove(0);
        let mut applier = Applier::new(Arc::clone(&shared), store);
        applier.next = Some(Arc::clone(&block));
        applier.execute_next();
        assert!(applier.result.is_none());
        shared.payload_writer.send(PayloadWrite::Block(block));
        std::thread::scope(|scope| {
            scope.spawn(|| payload_writer::run(&shared));
            let received = shared.consensus.take(Some(Instant::now() + Duration::from_secs(60)));
            shared.payload_writer.close();
            assert!(matches!(received, Taken::Item(ConsensusMsg::Input(Input::Stored(_)))));
        });
        applier.execute_next();
        assert!(applier.result.is_some());
    }
}
