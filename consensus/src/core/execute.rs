//! Orders the execution of one block at a time, and commits a result once its block is decided.
//!
//! ```text
//!   next decided block, or else the next block with a QC ─▶ execute ─▶ result ─ block decided ─▶ commit
//!                                                                        └ another block is next: dropped
//! ```
//!
//! The result of an undecided block is an *early result*. An early result exists in memory only,
//! and serves only for an attestation (R17). Leaders, due times, anchors, the fence and the end of
//! the epoch follow a result only in [`Core::commit`]. To *commit* a result is to apply it and
//! order its write, as in a database. HotStuff's commit is called *decide* here.
//!
//! The core executes at most one undecided block, on top of the newest applied block. Two siblings
//! can both have a QC, and a block after the last block of an epoch must never be executed.

use core::time::Duration;
use std::sync::Arc;

use cybermesh_proto::Height;
use cybermesh_proto::consensus::Block;

use super::Core;
use crate::effect::{Effect, Halt};
use crate::input::Execution;
use crate::record::RecordState;

/// The state of the driver's executor.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) enum Executor {
    /// The executor has no unwritten result.
    #[default]
    Idle,
    /// The executor works on this block.
    Running(Arc<Block>),
    /// The executor has the early result of this block.
    Done(Arc<Block>, Box<Execution>),
}

impl Core {
    /// Commits the result of a block that is now decided, and orders the next execution.
    pub(super) fn advance_execution(&mut self) {
        self.commit_if_decided();
        if self.halted || matches!(self.executor, Executor::Running(_)) {
            return;
        }

        // R17: an undecided block is executed only while no decided block waits.
        let Some(block) = self.next_decided().or_else(|| self.next_undecided()) else {
            return;
        };
        if let Executor::Done(executed, _) = &self.executor
            && executed.header == block.header
        {
            return;
        }

        // The executor keeps one result, so this block displaces the early result of a sibling.
        let block = Arc::clone(block);
        self.attestations.drop_result(block.header.height);
        self.executor = Executor::Running(Arc::clone(&block));
        self.push(Effect::Execute(block));
    }

    /// Commits the executor's result if its block is the next decided block.
    fn commit_if_decided(&mut self) {
        let Executor::Done(executed, _) = &self.executor else {
            return;
        };
        let Some(decided) = self.next_decided() else {
            return;
        };

        // R7: a sibling of the executed block may have been decided in its place.
        if decided.header != executed.header {
            return;
        }

        if let Executor::Done(block, execution) = core::mem::take(&mut self.executor) {
            self.commit(&block, *execution);
        }
    }

    fn next_decided(&self) -> Option<&Arc<Block>> {
        self.decided.get(&self.ledger.applied().next())
    }

    /// R17: returns the child of the newest applied block on the way to the newest QC. The block
    /// must be available, so that an early execution never waits and never causes requests for
    /// batches.
    fn next_undecided(&self) -> Option<&Arc<Block>> {
        // R17: a block is executed early so that it can be attested early, and an observer signs no
        // attestations. A block after the last block of an epoch is void, and is never executed
        // (R10).
        if self.me.is_none() || self.epoch_end.is_some() {
            return None;
        }

        let undecided = self.tree.branch(self.safety.record().high_qc.block)?;
        let lowest = *undecided.first()?;
        if lowest.is_available() {
            Some(&lowest.block)
        } else {
            None
        }
    }

    /// Handles the result of the block that the executor was given.
    pub(super) fn on_executed(&mut self, execution: Box<Execution>, duration: Duration) {
        let decision = &execution.decision;
        let block = match core::mem::take(&mut self.executor) {
            Executor::Running(block) if decision.block == block.header.id() => block,
            _ => {
                return self.halt(Halt::Invariant {
                    rule: 7,
                    what: "the result is for another block",
                });
            }
        };

        // An epoch change is valid only if its decision announces the next epoch. The node could
        // not decode an invalid epoch change after storing it.
        if decision.ends_epoch() != execution.next.is_some() {
            return self.halt(Halt::Invariant {
                rule: 10,
                what: "the decision and the next validator set disagree on whether the epoch ends",
            });
        }

        // R17: the result takes effect only in `commit`, because its block may never be decided.
        self.pace.execution = duration;
        self.add_result(decision.clone());
        self.executor = Executor::Done(block, execution);
    }

    /// R7: makes the result of a decided block part of this node's chain, and has it written.
    fn commit(&mut self, block: &Block, execution: Execution) {
        let decision = &execution.decision;
        // R18: a result that differs from the certified one must not reach the disk.
        if let Some(certified) = self.conflicting_decision(decision) {
            return self.halt(Halt::Diverged {
                height: decision.height,
                own: decision.hash(),
                certified,
            });
        }

        self.push(Effect::Commit(decision.block));
        self.ledger.apply(decision);
        // R14: no later block names an older anchor than this block does.
        self.ledger.prune(block.header.anchor_height);

        self.follow(&execution);
        self.end_fence(block);
        self.certify_result(decision);
    }

    /// Adopts the quarantines, the due time and the end of the epoch from a result.
    fn follow(&mut self, execution: &Execution) {
        self.quarantines.clone_from(&execution.quarantines);
        self.due = execution.due;
        self.schedule_due();
        if let Some(next) = &execution.next {
            self.end_epoch(&execution.decision, next.clone());
        }
    }

    /// R15: lifts the fence once a block above it is applied. Such a block proves that the epoch
    /// did not end below the fence, so this node cannot have signed in a later epoch before it lost
    /// its record.
    fn end_fence(&mut self, block: &Block) {
        let record = self.safety.record();
        let is_above_fence = block.header.view > record.fence;
        if record.state == RecordState::Fenced
            && block.header.epoch == record.epoch
            && is_above_fence
        {
            let write = self.safety.unfence();
            self.push(write);
        }
    }

    /// Forgets a block whose result is on disk. From now on, the mempool keeps its batches out of
    /// proposals.
    pub(super) fn on_committed(&mut self, height: Height) {
        self.decided.remove(&height);
        self.certificates.result_written(height);
        self.announce();
    }
}
