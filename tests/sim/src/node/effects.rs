//! Performs the effects of the consensus core in order, with a possible power cut after each.

use std::sync::Arc;

use cybermesh_consensus::{Build, Effect, Failure, Halt, Input, SignedStatement, Timer, ToSign};
use cybermesh_mempool::Input as BatchInput;
use cybermesh_proto::consensus::{EpochChange, Signed, Statement};
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Epoch, Refusal, ValidatorIndex};

use super::{Node, describe};
use crate::disk::{PayloadWrite, StateWrite, StoredCertificate};
use crate::env::{Env, Event, Work, micros};

/// The payload writer of a real node holds a write back for 50 ms.
const DEFER_US: u64 = 50_000;

impl Node {
    /// Performs the effects of one step.
    pub(crate) fn perform_all(&mut self, env: &mut Env, effects: Vec<Effect>) {
        let incarnation = self.incarnation;
        let mut committed = None;
        for effect in effects {
            if self.core.is_none() || self.incarnation != incarnation {
                return;
            }
            env.trace
                .line(env.now, Some(self.number), || describe::effect(&effect));
            if let Effect::Commit(_) = effect {
                committed = self
                    .process
                    .result
                    .as_ref()
                    .map(|(block, _)| Arc::clone(block));
            }
            self.perform(env, effect);
            self.effects += 1;
            if let Some(down_us) = self.crash_points.remove(&self.effects) {
                env.inject("crash-at-effect");
                self.crash(env);
                env.after(down_us, Event::Start(self.number));
            }
        }
        if let Some(block) = committed {
            self.check_attested(env, &block);
        }
    }

    fn perform(&mut self, env: &mut Env, effect: Effect) {
        match effect {
            Effect::Sign(statement) => self.sign(env, *statement),
            Effect::Persist(record) => {
                let (before, executed) = (self.disks.safety.newest(), self.process.executed);
                env.checker
                    .recorded(self.number, self.incarnation, before, &record, executed);
                if self.disks.safety.write(record) {
                    self.sync_safety(env);
                }
                if let Some(down_us) = self.cut_at_write.take() {
                    env.inject("kill-then-cut");
                    self.crash(env);
                    env.after(down_us, Event::Start(self.number));
                }
            }
            Effect::Send(to, outbound) => self.release(env, to, &outbound),
            Effect::Gossip(outbound) => self.gossip(env, &outbound),
            Effect::Unlinked(validators) => {
                self.feed_mempool(env, BatchInput::Unlinked(validators))
            }
            Effect::Schedule(timer, pause) => self.schedule(env, timer, micros(pause)),
            Effect::Store(block) => self.store(env, &block),
            Effect::Fetch(block, peer) => {
                env.checker.batches_named(self.number, &block);
                self.feed_mempool(env, BatchInput::Fetch(block, peer));
            }
            Effect::Forget(blocks) => self.feed_mempool(env, BatchInput::Forget(blocks)),
            Effect::Build(build) => self.later(env, 20, Work::Build(Box::new(build))),
            Effect::Decide(block) => self.decide(env, block),
            Effect::Void(blocks) => {
                env.checker.void(self.number, &blocks);
                self.feed_mempool(env, BatchInput::Void(blocks));
            }
            Effect::Execute(block) => self.execute(env, block),
            Effect::Commit(block) => self.commit(env, block),
            Effect::StoreCertificate(certified, epoch_change) => {
                let (decision, certificate) = *certified;
                let epoch_change = epoch_change.map(|epoch_change| *epoch_change);
                if let Some(Err(reason)) = epoch_change.as_ref().map(readable) {
                    env.checker.violation(
                        self.number,
                        "stored-epoch-changes-can-be-read",
                        &reason.to_string(),
                    );
                }
                let committee = self.process.committees.get(decision.epoch).cloned();
                env.checker
                    .certificate(self.number, &decision, &certificate, committee.as_deref());
                let certified = StoredCertificate {
                    decision,
                    certificate,
                    epoch_change,
                };
                self.write_payload(env, PayloadWrite::Certificate(Box::new(certified)));
            }
            Effect::Certified(height) => {
                self.process.certified = self.process.certified.max(height);
                self.feed_mempool(env, BatchInput::Certified(height));
                env.checker.certified(self.number, height);
                self.prune(env);
                if let Some(meter) = &mut env.meter {
                    meter.certified(self.number, height, env.now);
                }
            }
            Effect::EnteredEpoch(committee) => self.entered(env, &committee),
            Effect::NeedSnapshot(applied) => {
                env.checker.needs_snapshot(self.number, applied);
                self.begin_join(env);
            }
            Effect::Recovered => self.disks.lost_store = false,
            Effect::ServeEpochChange(peer, epoch) => self.serve_epoch_change(env, peer, epoch),
            Effect::Evidence(evidence) => {
                self.observe_evidence(env, &evidence);
                self.feed_mempool(env, BatchInput::Evidence(evidence));
            }
            Effect::Misbehaved(validator, offense) => {
                let key = self.process.committees.current().key(validator);
                env.checker.accused(self.number, key, offense);
            }
            Effect::Alarm(alarm) => env.checker.alarm(self.number, &alarm),
            Effect::Halt(Halt::UpgradeNeeded { version }) => self.await_upgrade(env, version),
            Effect::Halt(halt) => self.halt(env, &halt),
        }
    }

    /// Schedules an operation to finish after `us` microseconds.
    pub(crate) fn later(&self, env: &mut Env, us: u64, work: Work) {
        env.after(us.max(1), Event::Work(self.number, self.incarnation, work));
    }

    fn schedule(&mut self, env: &mut Env, timer: Timer, us: u64) {
        if let Timer::View(epoch, view) = timer {
            if (epoch, view) > self.process.view {
                self.process.view_timeouts_us[0] = self.process.view_timeouts_us[1];
            }
            self.process.view_timeouts_us[1] = us;
            self.process.view = self.process.view.max((epoch, view));
            env.checker.entered_view(self.number, epoch, view);
            env.net.entered(self.number, view, env.now);
        }
        self.process.timer_number += 1;
        let number = self.process.timer_number;
        self.process.timers.insert(timer.kind(), number);
        env.after(
            us.max(1),
            Event::Timer(self.number, self.incarnation, timer, number),
        );
    }

    /// Whether a timer that ran out is still the newest of its kind.
    pub(crate) fn is_current_timer(&mut self, timer: Timer, number: u64) -> bool {
        self.process.timers.get(&timer.kind()) == Some(&number)
    }

    pub(crate) fn sync_safety(&mut self, env: &mut Env) {
        let us = env.rng.range(env.plan.disk.safety_us) * self.slow.0;
        self.later(env, us, Work::SafetySynced);
    }

    /// Writes to the payload store. Like a real node, this node holds batches and certificates
    /// back.
    pub(crate) fn write_payload(&mut self, env: &mut Env, write: PayloadWrite) {
        let is_deferred = match &write {
            PayloadWrite::Batch(..) => true,
            PayloadWrite::Certificate(certified) => certified.epoch_change.is_none(),
            _ => false,
        };
        self.process.deferred.push(write);
        if !is_deferred {
            self.flush_payload(env);
        } else if self.process.deferred.len() == 1 {
            self.process.deferred_until = env.now + DEFER_US;
            self.later(env, DEFER_US, Work::DeferredDue);
        }
    }

    /// Starts one write of all payload that is held back.
    pub(crate) fn flush_payload(&mut self, env: &mut Env) {
        let us = env.rng.range(env.plan.disk.payload_us) * self.slow.0;
        let done = (env.now + us.max(1)).max(self.process.busy_until.0);
        self.process.busy_until.0 = done;
        for write in std::mem::take(&mut self.process.deferred) {
            self.disks.payload.write(write);
            self.later(env, done - env.now, Work::PayloadSynced);
        }
    }

    pub(crate) fn write_state(&mut self, env: &mut Env, write: StateWrite) {
        self.disks.state.write(write);
        let us = env.rng.range(env.plan.disk.state_us) * self.slow.0;
        let done = (env.now + us.max(1)).max(self.process.busy_until.1);
        self.process.busy_until.1 = done;
        self.later(env, done - env.now, Work::StateSynced);
    }

    fn store(&mut self, env: &mut Env, block: &Arc<cybermesh_proto::consensus::Block>) {
        let id = block.header.id();
        if self.disks.payload.block(&id).is_some() {
            return self.later(env, 1, Work::CoreInput(Box::new(Input::Stored(id))));
        }
        self.write_payload(env, PayloadWrite::Block(id, Arc::clone(block)));
    }

    fn sign(&mut self, env: &mut Env, statement: ToSign) {
        if let Some(meter) = &mut env.meter {
            meter.signs(&statement);
        }
        self.check_supported(env);
        env.checker
            .signs(self.number, &statement, self.process.decided);
        let signed = match statement {
            ToSign::Proposal(statement) => self.signed(statement).map(SignedStatement::Proposal),
            ToSign::Vote(statement) => self.signed(statement).map(SignedStatement::Vote),
            ToSign::Timeout(statement) => self.signed(statement).map(SignedStatement::Timeout),
            ToSign::Attestation(statement) => {
                self.signed(statement).map(SignedStatement::Attestation)
            }
            ToSign::Heartbeat(statement) => self.signed(statement).map(SignedStatement::Heartbeat),
            ToSign::RecoveryReport(statement) => {
                self.signed(statement).map(SignedStatement::RecoveryReport)
            }
        };
        let Some(signed) = signed else {
            return env.checker.violation(
                self.number,
                "only-validators-sign",
                "the core asked for a signature in an epoch in which the node is not a validator",
            );
        };
        let us = env.rng.range(env.plan.disk.sign_us);
        self.later(
            env,
            us,
            Work::CoreInput(Box::new(Input::Signed(Box::new(signed)))),
        );
    }

    /// Signs a statement with this node's key.
    pub(crate) fn signed<S: Statement>(&self, statement: S) -> Option<Signed<S>> {
        let author = self.index_in(statement.epoch())?;
        let salt = self.signatures.get();
        self.signatures.set(salt + 1);
        let signature = self.signer.sign(&statement.signing_bytes(), salt);
        Some(Signed {
            statement,
            author,
            signature,
        })
    }

    /// Returns the index of this node in the validator set of an epoch.
    pub(crate) fn index_in(&self, epoch: Epoch) -> Option<ValidatorIndex> {
        self.process.committees.get(epoch)?.index(&self.key)
    }

    pub(super) fn entered(
        &mut self,
        env: &mut Env,
        committee: &cybermesh_proto::consensus::Committee,
    ) {
        // The blocks that were decided after the last block of the old epoch are void.
        self.process.decided = committee.root.height;
        let interned = env.interner.intern(committee);
        env.checker.entered_epoch(self.number, &interned);
        self.note_version(env, committee.protocol);
        self.process.committees.learn(interned);
        self.feed_mempool(env, BatchInput::EpochStarted(Arc::new(committee.clone())));
    }

    fn halt(&mut self, env: &mut Env, halt: &Halt) {
        let down_us = self.fail_next_sync.take();
        let expected = down_us.is_some() && matches!(halt, Halt::Failed(_));
        env.checker.halted(self.number, halt, expected);
        self.crash(env);
        match down_us {
            Some(us) if expected => env.after(us, Event::Start(self.number)),
            _ => self.stopped = true,
        }
    }

    /// Returns the generation of the safety record that the state store records as synced.
    pub(crate) fn synced_generation(&self) -> cybermesh_consensus::Generation {
        self.disks.safety.generation()
    }
}

/// A node reads its epoch changes again when it serves them and when it starts.
fn readable(epoch_change: &EpochChange) -> Result<(), Refusal> {
    decode_canonical::<EpochChange>(&encode_canonical(epoch_change)).map(|_| ())
}

impl Node {
    /// Completes an operation whose delay has passed.
    pub fn finish(&mut self, env: &mut Env, work: Work) {
        if work.is_sync() && self.fail_next_sync.is_some() {
            env.inject("storage-error");
            env.checker.storage_failed(self.number);
            return self.feed(env, Input::Failed(Failure::Storage));
        }
        match work {
            Work::CoreInput(input) => self.feed(env, *input),
            Work::SafetySynced => self.safety_synced(env),
            Work::PayloadSynced => self.payload_synced(env),
            Work::StateSynced => self.state_synced(env),
            Work::WakeExecutor => self.execute_next(env),
            Work::DeferredDue => {
                if env.now >= self.process.deferred_until && !self.process.deferred.is_empty() {
                    self.flush_payload(env);
                }
            }
            Work::Executed(block, duration) => self.executed(env, block, duration),
            Work::Build(build) => {
                let Build {
                    epoch,
                    view,
                    height,
                    anchor,
                    exclude,
                } = *build;
                self.feed_mempool(
                    env,
                    BatchInput::Build {
                        epoch,
                        view,
                        height,
                        anchor,
                        exclude,
                    },
                );
            }
            Work::Submitted(item) => self.admit(env, *item),
            Work::Check(batch) => self.check_batch(env, batch),
            Work::Reload(id) => self.reload_batch(env, id),
            Work::Poll => self.poll_mempool(env),
            Work::JoinTick => self.tick_join(env),
        }
    }

    fn safety_synced(&mut self, env: &mut Env) {
        let Some((generation, more)) = self.disks.safety.sync() else {
            return;
        };
        if more {
            self.sync_safety(env);
        }
        self.feed(env, Input::Persisted(generation));
    }

    fn payload_synced(&mut self, env: &mut Env) {
        match self.disks.sync_payload() {
            Some(PayloadWrite::Block(id, _)) => self.feed(env, Input::Stored(id)),
            Some(PayloadWrite::Batch(id, _)) => {
                self.process.unwritten.remove(&id);
                self.feed_mempool(env, BatchInput::Written(id));
            }
            Some(PayloadWrite::Certificate(certified)) if certified.epoch_change.is_some() => {
                self.feed(env, Input::EpochChangeStored);
            }
            _ => {}
        }
    }

    fn state_synced(&mut self, env: &mut Env) {
        match self.disks.state.sync() {
            Some(StateWrite::Floors(_)) => self.reclaim(env),
            Some(StateWrite::Applied(applied)) => self.applied(env, &applied),
            None => {}
        }
    }
}
