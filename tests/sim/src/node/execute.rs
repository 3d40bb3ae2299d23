//! Executes the blocks that the core names, and writes the results of decided blocks.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_consensus::{Input, Load};
use cybermesh_mempool::Input as BatchInput;
use cybermesh_proto::BlockId;
use cybermesh_proto::consensus::{BatchRef, Block};

use super::Node;
use crate::disk::{Applied, StateWrite};
use crate::env::{Env, Work};
use crate::ledger::Executed;

impl Node {
    pub(crate) fn decide(&mut self, env: &mut Env, block: Arc<Block>) {
        env.checker
            .decided(self.number, &block, self.process.decided.next());
        self.process.decided = block.header.height;
        if let Some(meter) = &mut env.meter {
            meter.decided(&block.header, env.now);
        }
        env.checker.batches_named(self.number, &block);
        self.feed_mempool(env, BatchInput::Decided(block));
    }

    pub(crate) fn execute(&mut self, env: &mut Env, block: Arc<Block>) {
        if let Some((_, dropped)) = self.process.result.take() {
            env.checker
                .dropped_result(self.number, dropped.execution.next.is_some());
        }
        self.check_supported(env);
        self.process.next = Some(block);
        self.execute_next(env);
    }

    /// Starts the execution of the waiting block if its batches are on disk.
    pub(crate) fn execute_next(&mut self, env: &mut Env) {
        let Some(block) = self.process.next.clone() else {
            return;
        };
        let missing: Vec<_> = block
            .batches
            .iter()
            .filter(|reference| self.disks.payload.batch(&reference.id).is_none())
            .copied()
            .collect();
        self.process.awaited.clone_from(&missing);
        if !missing.is_empty() {
            return self.feed_mempool(env, BatchInput::ExecutorNeeds(missing));
        }
        self.process.next = None;
        let us = env.rng.range(env.plan.executor.delay_us) * self.slow.1;
        self.later(env, us, Work::Executed(block, Duration::from_micros(us)));
    }

    pub(crate) fn executed(&mut self, env: &mut Env, block: Arc<Block>, duration: Duration) {
        let Some(executed) = self.result(env, &block) else {
            return;
        };
        self.disturb_activation(env, &executed.execution.decision);
        let execution = Box::new(executed.execution.clone());
        self.process.result = Some((block, executed));
        self.feed(env, Input::Executed(execution, duration));
        if let Some(percent) = env.plan.core.full_percent {
            let busy_percent = if env.rng.below(100) < percent { 100 } else { 0 };
            self.feed(
                env,
                Input::Load(Load {
                    busy_percent,
                    events_per_s: 10_000,
                }),
            );
        }
    }

    /// Returns the result of a block. If execution fails, the node reports a violation and stops.
    fn result(&mut self, env: &mut Env, block: &Block) -> Option<Rc<Executed>> {
        let head = Rc::clone(self.head());
        let executed = match env.ledger.cached(&head, block.header.id(), self.supported) {
            Some(known) => Rc::clone(known),
            None => {
                let batch = |reference: &BatchRef| self.disks.payload.batch(&reference.id)?.batch();
                let batches: Vec<_> = block.batches.iter().filter_map(batch).collect();
                let setup = Rc::clone(&env.setup);
                match env.ledger.execute(
                    &head,
                    block,
                    &batches,
                    self.supported,
                    setup.scheme.check(),
                ) {
                    Ok(executed) => executed,
                    Err(error) => {
                        env.checker.violation(
                            self.number,
                            "decided-blocks-can-be-executed",
                            &error.to_string(),
                        );
                        self.stopped = true;
                        self.crash(env);
                        return None;
                    }
                }
            }
        };
        if self
            .diverges_from
            .is_some_and(|height| block.header.height.get() >= height)
        {
            env.inject("split-result");
            return Some(Rc::new(executed.corrupted(self.number)));
        }
        let is_wrong = self.binary.is_wrong_for(&block.header);
        let executed = if is_wrong {
            env.inject("wrong-result");
            Rc::new(executed.corrupted(0))
        } else {
            executed
        };
        env.checker.computed(&executed.execution.decision, is_wrong);
        Some(executed)
    }

    pub(crate) fn commit(&mut self, env: &mut Env, id: BlockId) {
        let Some((block, executed)) = self
            .process
            .result
            .take()
            .filter(|(block, _)| block.header.id() == id)
        else {
            return env
                .checker
                .violation(self.number, "commit-unexecuted", &format!("block {id}"));
        };
        env.checker.committed(self.number, &block.header);
        env.checker.executed(self.number, &executed);
        self.process.head = Some(Rc::clone(&executed.state));
        self.process.executed = Some((block.header.epoch, block.header.view));
        let applied = Applied {
            block,
            executed,
            synced_generation: self.synced_generation(),
        };
        self.write_state(env, StateWrite::Applied(Rc::new(applied)));
    }

    /// Checks at the end of a step that a validator has attested the block that the step committed.
    pub(crate) fn check_attested(&self, env: &mut Env, block: &Block) {
        if self.is_up()
            && self.index_in(block.header.epoch).is_some()
            && let Some(record) = self.disks.safety.newest()
        {
            env.checker
                .check_attested(self.number, &block.header, self.process.certified, record);
        }
    }

    pub(crate) fn applied(&mut self, env: &mut Env, applied: &Rc<Applied>) {
        let header = &applied.block.header;
        env.checker.applied(self.number, header, &applied.executed);
        self.process.applied = header.height;
        self.mempool_applied(env, applied);
        self.feed(env, Input::Committed(header.height));
    }
}
