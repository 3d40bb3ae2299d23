//! Starts a node's process from its disks, and stops it.

use std::rc::Rc;
use std::sync::Arc;

use cybermesh_consensus::{Core, Halt, Start};
use cybermesh_proto::consensus::{Block, Header};
use cybermesh_proto::wire::Fixed;

use super::behaviour::Context;
use super::{Node, Process};
use crate::env::{Env, Event};
use crate::ledger::Executed;

/// A process restarts 5 ms after a kill or a finished join.
pub(super) const RESTART_US: u64 = 5_000;

impl Node {
    /// Starts the process from its disks.
    pub fn start(&mut self, env: &mut Env) {
        if self.core.is_some() || self.stopped {
            return;
        }
        self.incarnation += 1;
        self.process = Process::default();
        self.disks.safety.open();
        if self.disks.safety.lost_synced_record() {
            env.checker.violation(
                self.number,
                "synced-records-are-found",
                "the newest synced record is lost",
            );
        }
        // A result can survive a crash although its sync never returned.
        for applied in self.disks.state.all_applied() {
            if applied.block.header.height > env.checker.height() {
                env.checker
                    .applied(self.number, &applied.block.header, &applied.executed);
            }
        }
        let start = self.recover(env);
        let state = Rc::clone(self.applied_state(env));
        self.process.applied = state.height();
        self.process.decided = state.height();
        self.process.certified = self
            .disks
            .state
            .newest_certified()
            .map_or_else(Default::default, |certified| certified.decision.height);
        self.process.head = Some(state);
        self.start_mempool(env);
        env.checker.started(self.number, self.incarnation);
        env.trace.line(env.now, Some(self.number), || {
            format!(
                "starts, incarnation {}: height {}, record {:?}",
                self.incarnation,
                start.applied.height,
                record(&start)
            )
        });
        let (core, effects) = Core::start(start);
        self.core = Some(core);
        self.perform_all(env, effects);
        self.reclaim(env);
        if self.disks.damaged && self.is_up() {
            self.begin_join(env);
        }
        let others: Vec<u32> = env
            .running
            .values()
            .flatten()
            .copied()
            .filter(|node| *node != self.number)
            .collect();
        for other in others {
            env.after(5_000, Event::Connected(other, self.number));
        }
        self.start_behaviour(env);
    }

    fn start_behaviour(&mut self, env: &mut Env) {
        if let Some(mut behaviour) = self.behaviour.take() {
            behaviour.start(&mut Context::new(self, env));
            self.behaviour = Some(behaviour);
        }
    }

    /// Simulates a power cut.
    pub fn crash(&mut self, env: &mut Env) {
        if self.core.take().is_none() {
            return;
        }
        env.trace
            .line(env.now, Some(self.number), || "crashes".to_owned());
        let torn = self.disks.crash(&mut env.rng);
        if torn > 0 {
            env.inject("torn-write");
        }
        self.process = Process::default();
        env.checker.stopped(self.number);
    }

    /// Kills the process while it writes its safety record. The next incarnation loses power at its
    /// first write. The function returns false if no write is in progress.
    pub fn kill(&mut self, env: &mut Env, down_us: u64) -> bool {
        if self.core.is_none() || !self.disks.safety.is_writing() {
            return false;
        }
        env.trace
            .line(env.now, Some(self.number), || "is killed".to_owned());
        self.core = None;
        self.disks.kill();
        self.process = Process::default();
        env.checker.stopped(self.number);
        self.cut_at_write = Some(down_us);
        env.after(RESTART_US, Event::Start(self.number));
        true
    }
}

fn record(start: &cybermesh_consensus::Start) -> String {
    match &start.record {
        cybermesh_consensus::StoredRecord::FirstBoot => "of a first boot".into(),
        cybermesh_consensus::StoredRecord::Missing => "lost".into(),
        cybermesh_consensus::StoredRecord::Record(record) => {
            format!(
                "{} (synced generation {})",
                record.generation.0, start.synced_generation.0
            )
        }
    }
}

/// Leader selection depends on the last 11 windows of 2n views.
const WINDOWS: u64 = 11;

impl Node {
    /// Reads the disks, and learns the committees that they prove.
    pub(crate) fn recover(&mut self, env: &mut Env) -> Start {
        let clock = self.clock(env.now);
        let nonce = Fixed(env.rng.array());
        let mut start = Start::first(&env.setup.genesis, Some(Fixed(self.key)), nonce, clock);
        start.config = env.config.clone();
        start.config.supported = self.supported;
        start.record = self.disks.safety.found();
        start.synced_generation = self.disks.state.synced_generation();
        start.lost_store = self.disks.lost_store;
        self.read_epochs(env, &mut start);
        self.read_state(&mut start);
        start.blocks = self.blocks_above(&start.applied);
        start
    }

    fn read_epochs(&mut self, env: &mut Env, start: &mut Start) {
        self.process
            .committees
            .learn(env.interner.intern(&start.committee));
        for change in self.disks.state.epoch_changes() {
            start.committee = start.committee.after(&change.decision, change.next.clone());
            self.process
                .committees
                .learn(env.interner.intern(&start.committee));
        }
    }

    fn read_state(&self, start: &mut Start) {
        let state = &self.disks.state;
        start.decisions.extend(
            state
                .past()
                .iter()
                .map(|(height, block)| (*height, block.decision.hash())),
        );
        if let Some(Executed { execution, .. }) = state.head().map(Rc::as_ref) {
            start.applied = state.past()[&execution.decision.height].header.clone();
            start.next = execution
                .next
                .clone()
                .filter(|_| execution.decision.epoch == start.committee.epoch);
            start.quarantines = execution.quarantines.clone();
            start.due = execution.due;
        }
        if let Some(certified) = state.newest_certified() {
            start.certified = Some(Box::new((
                certified.decision.clone(),
                certified.certificate.clone(),
            )));
        }
        start.diverged = state
            .newest_refuted()
            .map(|(own, certified)| Halt::Diverged {
                height: own.height,
                own: own.hash(),
                certified: certified.hash(),
            });
        let certified = state
            .newest_certified()
            .map_or_else(Default::default, |certified| certified.decision.height);
        let open = state
            .all_applied()
            .filter(|applied| applied.block.header.height > certified);
        start.uncertified = open
            .map(|applied| applied.executed.execution.decision.clone())
            .collect();
        start.past = self.past(start);
    }

    /// Returns this epoch's headers from the last 11 windows, and the newest header before them.
    fn past(&self, start: &Start) -> Vec<Header> {
        let epoch = start.committee.epoch;
        let all = self.disks.state.past().values().map(|block| &block.header);
        let of_epoch: Vec<&Header> = all.filter(|header| header.epoch == epoch).collect();
        let length = 2 * start.committee.set.n() as u64;
        let newest = of_epoch
            .last()
            .map_or(0, |header| header.view.get() / length);
        let first = newest.saturating_sub(WINDOWS) * length;
        let older = of_epoch
            .iter()
            .filter(|header| header.view.get() < first)
            .count();
        of_epoch
            .into_iter()
            .skip(older.saturating_sub(1))
            .cloned()
            .collect()
    }

    fn blocks_above(&self, applied: &Header) -> Vec<Arc<Block>> {
        let above = self
            .disks
            .payload
            .blocks()
            .filter(|block| block.header.height > applied.height);
        let mut blocks: Vec<_> = above.cloned().collect();
        blocks.sort_by_key(|block| (block.header.height, block.header.epoch, block.header.view));
        blocks
    }
}
