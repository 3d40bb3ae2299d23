//! Starting and stopping a process.

use std::rc::Rc;

use cybermesh_consensus::Core;

use super::behaviour::Context;
use super::{Node, Process};
use crate::world::{Env, Event};

/// 5 ms until a process that was killed is started again.
const KILLED_US: u64 = 5_000;

impl Node {
    /// Starts the process from what is on its disks.
    pub fn start(&mut self, env: &mut Env) {
        if self.core.is_some() || self.stopped {
            return;
        }
        self.incarnation += 1;
        self.process = Process::default();
        self.disks.safety.open();
        if self.disks.safety.lost_synced_record() {
            env.checker.violation(self.number, "synced-records-are-found", "the newest one is gone");
        }
        let start = self.recover(env);
        let newest = self.disks.state.newest();
        let state = newest.map_or_else(|| env.ledger.first(), |applied| &applied.executed.state);
        let state = Rc::clone(state);
        self.process.applied = state.height();
        self.process.certified =
            self.disks.state.newest_certified().map_or_else(Default::default, |one| one.decision.height);
        self.process.head = Some(state);
        self.open_desk(env);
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
        self.turn_soon(env);
        let others: Vec<u32> =
            env.running.values().flatten().copied().filter(|one| *one != self.number).collect();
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

    /// The power goes off.
    pub fn crash(&mut self, env: &mut Env) {
        if self.core.take().is_none() {
            return;
        }
        env.trace.line(env.now, Some(self.number), || "crashes".to_owned());
        let torn = self.disks.crash(&mut env.rng);
        if torn > 0 {
            env.inject("torn-write");
        }
        self.process = Process::default();
        env.checker.stopped(self.number);
    }

    /// The process is killed while it writes its record; its next incarnation loses power at its own first write. False if it writes
    /// none at the moment.
    pub fn kill(&mut self, env: &mut Env, down_us: u64) -> bool {
        if self.core.is_none() || !self.disks.safety.is_writing() {
            return false;
        }
        env.trace.line(env.now, Some(self.number), || "is killed".to_owned());
        self.core = None;
        self.disks.kill();
        self.process = Process::default();
        env.checker.stopped(self.number);
        self.cut_at_write = Some(down_us);
        env.after(KILLED_US, Event::Start(self.number));
        true
    }
}

fn record(start: &cybermesh_consensus::Start) -> String {
    match &start.record {
        cybermesh_consensus::StoredRecord::FirstBoot => "of a first boot".into(),
        cybermesh_consensus::StoredRecord::Missing => "lost".into(),
        cybermesh_consensus::StoredRecord::Record(record) => {
            format!("{} (mirror {})", record.generation.0, start.synced_generation.0)
        }
    }
}
