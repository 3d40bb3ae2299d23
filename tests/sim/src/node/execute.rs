//! Executes decided blocks in order, and writes each result with its attestation.

use std::rc::Rc;
use std::sync::Arc;

use cybermesh_consensus::Input;
use cybermesh_mempool::Input as BatchInput;
use cybermesh_proto::Height;
use cybermesh_proto::consensus::{Attestation, BatchRef, Block};

use super::{Node, Work};
use crate::disk::{Applied, StateWrite};
use crate::ledger::Executed;
use crate::world::Env;

impl Node {
    pub(crate) fn decide(&mut self, env: &mut Env, block: Arc<Block>) {
        let expected =
            self.process.queue.back().map_or(self.head().height(), |last| last.header.height).next();
        env.checker.decided(self.number, &block, expected);
        if let Some(meter) = &mut env.meter {
            meter.decided(&block.header, env.now);
        }
        env.checker.batches_named(self.number, &block);
        self.feed_mempool(env, BatchInput::Decided(Arc::clone(&block)));
        self.process.queue.push_back(block);
        self.execute_next(env);
    }

    /// Starts to execute the next block if its batches are on disk.
    pub(crate) fn execute_next(&mut self, env: &mut Env) {
        if self.process.executing || self.core.is_none() {
            return;
        }
        let epoch = self.head().epoch;
        // Blocks that were decided after the last block of their epoch are never executed.
        while self.process.queue.front().is_some_and(|block| block.header.epoch < epoch) {
            self.process.queue.pop_front();
        }
        let Some(block) = self.process.queue.front().cloned() else {
            return;
        };
        let missing: Vec<_> =
            block.batches.iter().filter(|one| self.disks.payload.batch(&one.id).is_none()).copied().collect();
        self.process.awaited.clone_from(&missing);
        if !missing.is_empty() {
            return self.feed_mempool(env, BatchInput::ExecutorNeeds(missing));
        }
        self.process.executing = true;
        let us = env.rng.range(env.plan.executor.delay_us) * self.slow.1;
        self.later(env, us, Work::Executed);
    }

    pub(crate) fn executed(&mut self, env: &mut Env) {
        self.process.executing = false;
        let Some(block) = self.process.queue.pop_front() else {
            return;
        };
        let Some(executed) = self.result(env, &block) else {
            return;
        };
        env.checker.executed(self.number, &executed);
        // The mempool must learn of the execution first, because the core stops excluding the batches of an
        // executed block.
        self.feed_mempool(env, BatchInput::Executed(Arc::clone(&block)));
        self.process.head = Some(Rc::clone(&executed.state));
        self.process.executed = Some((block.header.epoch, block.header.view));
        self.process.results.insert(block.header.height, (block, Rc::clone(&executed)));
        self.feed(env, Input::Executed(Box::new(executed.execution.clone())));
        self.execute_next(env);
    }

    /// Returns the result of a block. If execution fails, the node reports a violation and stops.
    fn result(&mut self, env: &mut Env, block: &Block) -> Option<Rc<Executed>> {
        let head = Rc::clone(self.head());
        let executed = match env.ledger.cached(&head, block.header.id()) {
            Some(known) => Rc::clone(known),
            None => {
                let batch = |one: &BatchRef| self.disks.payload.batch(&one.id)?.batch();
                let batches = block.batches.iter().filter_map(batch).collect();
                let setup = Rc::clone(&env.setup);
                match env.ledger.execute(&head, block, batches, setup.scheme.check()) {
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
        if self.diverges_from.is_some_and(|height| block.header.height.get() >= height) {
            env.inject("split-result");
            return Some(Rc::new(executed.corrupted(self.number)));
        }
        Some(executed)
    }

    pub(crate) fn commit(&mut self, env: &mut Env, height: Height, attestation: Option<Box<Attestation>>) {
        let Some((block, executed)) = self.process.results.remove(&height) else {
            return env.checker.violation(self.number, "commit-unexecuted", &format!("height {height}"));
        };
        let attestation = attestation.map(|attestation| *attestation);
        let synced_generation = self.synced_generation();
        let applied = Applied { block, executed, attestation, synced_generation };
        self.write_state(env, StateWrite::Applied(Rc::new(applied)));
    }

    pub(crate) fn applied(&mut self, env: &mut Env, applied: &Rc<Applied>) {
        let header = &applied.block.header;
        env.checker.applied(self.number, header, &applied.executed);
        if applied.attestation.is_none() && self.index_in(header.epoch).is_some() {
            env.checker.unattested(self.number, header);
        }
        self.process.applied = header.height;
        self.mempool_applied(env, applied);
        self.feed(env, Input::Committed(header.height));
    }
}
