//! The `consensus` thread, which drives the consensus core.
//!
//! ```text
//!   verified messages, timers, results ─▶ Core::step ─▶ effects: sign · write the safety record · send · pass to other threads
//! ```
//!
//! The thread verifies small messages, and signs and sends all consensus statements. Effects are
//! performed in order. The core gets `Input::Persisted` only after the safety record is synced, and
//! one sync covers all records since the previous sync. The thread never waits for payload or for a
//! peer.

mod leaders;
mod status;
mod timers;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cybermesh_consensus::record::Writer;
use cybermesh_consensus::{
    Build, Core, Effect, Failure, GossipLimiter, Halt, Input, Outbound, Recipient, SafetyRecord,
    Timer, ToSign, codec,
};
use cybermesh_mempool::Input as BatchInput;
use cybermesh_metrics::clamped;
use cybermesh_proto::consensus::{Committee, Decision, DecisionCertificate, EpochChange};
use cybermesh_proto::network::{Destination, RawMessage};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{BlockId, Height, TimeUs};
use cybermesh_state::{RecordFile, StateError};

use self::leaders::Turn;
use self::timers::Timers;
use crate::committees::RemovalGrace;
use crate::handle::{CertifiedHead, Rebuild};
use crate::load::LoadMeter;
use crate::mailbox::Taken;
use crate::messages::{ApplyMsg, ConsensusMsg, PayloadWrite, WorkerTask};
use crate::readiness::{ROLL_BACK, Readiness};
use crate::shared::Shared;
use crate::surplus::Surplus;
use crate::verifier::verify_small;
use crate::{clock, disk, observer, signer};

/// A write of the safety record waits at most 1 ms for queued messages, which may change the record
/// again. A limit in messages would let a peer delay each write with messages that are slow to
/// verify.
const BURST: Duration = Duration::from_millis(1);
/// A removed validator may link for 60 s, so that it learns of its removal.
const REMOVAL_GRACE: Duration = Duration::from_secs(60);

/// The state of the `consensus` thread.
pub(crate) struct ConsensusTask {
    shared: Arc<Shared>,
    core: Core,
    file: RecordFile,
    writer: Writer,
    /// The callback for the end of the recovery from a lost store.
    on_recovered: Box<dyn FnMut() -> std::io::Result<()> + Send>,
    /// The newest record that is not on disk.
    record: Option<Box<SafetyRecord>>,
    /// The block of the newest execution, which may wait for its write.
    executing: Option<BlockId>,
    /// The decision of the newest certificate, until the core announces its height.
    unannounced: Option<CertifiedHead>,
    /// The answers of this thread to the core's effects. They go before all messages and timers.
    local_inputs: VecDeque<Input>,
    timers: Timers,
    /// The last reading of the wall clock that the core has got.
    clock: TimeUs,
    gossip_limiter: GossipLimiter,
    surplus: Surplus,
    readiness: Readiness,
    load: LoadMeter,
    turn: Turn,
    /// The pace by which the mempool packs its batches.
    pace: Duration,
    /// The time at which the validators of the previous epoch lose their links.
    grace_ends: Option<Instant>,
    /// The number of sync requests so far, which rotates their destination.
    requests: usize,
    /// The time of the last update of the status, or `None` if the next update must not wait.
    status_updated: Option<Instant>,
    /// The height at which a certificate has contradicted this node.
    diverged: Option<Height>,
}

impl ConsensusTask {
    pub(crate) fn new(
        shared: Arc<Shared>,
        core: Core,
        file: RecordFile,
        writer: Writer,
        on_recovered: Box<dyn FnMut() -> std::io::Result<()> + Send>,
    ) -> Self {
        Self {
            load: LoadMeter::new(shared.metrics.events.get()),
            turn: Turn::new(&core),
            shared,
            core,
            file,
            writer,
            on_recovered,
            record: None,
            executing: None,
            unannounced: None,
            local_inputs: VecDeque::new(),
            timers: Timers::default(),
            clock: clock::now(),
            gossip_limiter: GossipLimiter::default(),
            surplus: Surplus::default(),
            readiness: Readiness::default(),
            pace: Duration::ZERO,
            grace_ends: None,
            requests: 0,
            status_updated: None,
            diverged: None,
        }
    }

    /// Performs the initial effects, and then runs the thread until the engine stops.
    pub(crate) fn run(mut self, first: Vec<Effect>) {
        self.perform_all(first);
        let mut burst_began = Instant::now();
        loop {
            if let Some(input) = self.local_inputs.pop_front() {
                self.step(input);
                continue;
            }

            // On a full disk, the timers and the safety record wait, so no new statement leaves the
            // node.
            let paused = self.shared.disk.is_full();
            if !paused && let Some(timer) = self.timers.take_expired() {
                if timer == Timer::Heartbeat {
                    self.before_heartbeat();
                }
                self.step(Input::Timer(timer));
                continue;
            }

            // Queued messages go before the write, so that one sync covers all their changes.
            if burst_began.elapsed() < BURST
                && let Some(message) = self.shared.consensus.try_take()
            {
                self.handle(message);
                continue;
            }

            if !paused && let Some(record) = self.record.take() {
                self.persist(record);
                burst_began = Instant::now();
                continue;
            }

            if let Some(load) = self.load.measure(self.shared.metrics.events.get()) {
                self.step(Input::Load(load));
                continue;
            }

            self.update_status();

            // A paused thread runs no timers, so it wakes regularly to see if the disk has space.
            let until = if paused {
                Some(Instant::now() + disk::INTERVAL)
            } else {
                self.timers.next()
            };
            let taken = self.shared.consensus.take(until);
            burst_began = Instant::now();
            match taken {
                Taken::Item(message) => self.handle(message),
                Taken::TimedOut => {}
                Taken::Closed => return,
            }
        }
    }

    /// Does the work that is due once per heartbeat.
    fn before_heartbeat(&mut self) {
        self.step(Input::Pruned(self.shared.state.oldest()));

        if self.grace_ends.is_some_and(|end| end <= Instant::now()) {
            self.grace_ends = None;
            self.shared.update_members(RemovalGrace::Over);
        }

        // The heartbeat may reveal silent validators, and no other event may follow for a second.
        self.status_updated = None;
    }

    fn handle(&mut self, message: ConsensusMsg) {
        match message {
            ConsensusMsg::Input(input) => self.step(input),
            ConsensusMsg::Unverified(raw) => {
                let sender = self.shared.committees.key_of(raw.from);
                // A late vote or attestation is postponed, and may come back with a later message.
                for raw in self.surplus.filter(&self.core, sender, raw) {
                    self.on_message(&raw);
                }
            }
        }
    }

    /// Verifies a small message of a peer, and passes it to the core.
    fn on_message(&mut self, raw: &RawMessage) {
        // The limiter judges a gossiped heartbeat by the core's clock, which must be current.
        if raw.gossip_id.is_some() {
            self.read_clock();
        }
        let input = verify_small(&self.shared, raw, |message| {
            self.gossip_limiter.forwards(&self.core, raw.kind, message)
        });

        // A node with a full disk still passes requests to its workers. It drops the input for the
        // core, and catches up later.
        if let Some(input) = input
            && !self.shared.disk.is_full()
        {
            self.step(input);
        }
    }

    /// Tells the core the time, if it has changed.
    fn read_clock(&mut self) {
        let reading = clock::now();
        if reading != self.clock {
            self.clock = reading;
            let effects = self.core.step(Input::Clock(reading));
            self.perform_all(effects);
        }
    }

    fn step(&mut self, input: Input) {
        self.read_clock();

        // The `apply` thread executes a block only once it is on disk, and may be waiting for that.
        if let Input::Stored(block) = &input
            && self.executing == Some(*block)
        {
            self.shared.apply.send(ApplyMsg::PayloadStored);
        }

        let effects = self.core.step(input);
        self.perform_all(effects);
        self.turn.follow(&self.core, &self.shared.metrics);

        let pace = self.core.pace();
        if pace != self.pace {
            self.pace = pace;
            self.shared.metrics.pace.set(pace.as_secs_f64());
            self.shared.mempool.send_quietly(BatchInput::Pace(pace));
        }
    }

    fn perform_all(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            self.perform(effect);
        }
    }

    fn perform(&mut self, effect: Effect) {
        let shared = Arc::clone(&self.shared);
        match effect {
            Effect::Sign(statement) => self.sign(*statement),
            // The new record replaces an unwritten record, because only the newest has to be on
            // disk.
            Effect::Persist(record) => self.record = Some(record),
            Effect::Send(to, outbound) => self.send(to, &outbound),
            Effect::Gossip(outbound) => {
                if let Some((kind, bytes)) = codec::encode_relayed(&outbound, self.clock) {
                    shared.network.send(Destination::All, kind, bytes.into());
                }
            }
            Effect::Unlinked(validators) => shared.mempool.send(BatchInput::Unlinked(validators)),
            Effect::Schedule(timer, after) => self.timers.start(timer, after),
            Effect::Store(block) => shared.payload_writer.send(PayloadWrite::Block(block)),
            Effect::Fetch(block, peer) => shared.mempool.send(BatchInput::Fetch(block, peer)),
            // The mempool reads these two messages before its next action. The execution of a
            // decided block wakes it.
            Effect::Forget(blocks) => shared.mempool.send_quietly(BatchInput::Forget(blocks)),
            Effect::Decide(block) => shared.mempool.send_quietly(BatchInput::Decided(block)),
            Effect::Build(Build {
                epoch,
                view,
                height,
                anchor,
                exclude,
            }) => {
                shared.mempool.send(BatchInput::Build {
                    epoch,
                    view,
                    height,
                    anchor,
                    exclude,
                });
            }
            Effect::Execute(block) => {
                self.executing = Some(block.header.id());
                shared.apply.send(ApplyMsg::Execute(block));
            }
            Effect::Void(blocks) => shared.mempool.send(BatchInput::Void(blocks)),
            Effect::Commit(block) => shared.apply.send(ApplyMsg::Commit(block)),
            Effect::StoreCertificate(certified, epoch_change) => {
                self.store_certificate(&certified, epoch_change);
            }
            Effect::Certified(height) => self.on_certified(height),
            Effect::EnteredEpoch(committee) => self.on_epoch_entered(*committee),
            Effect::ServeEpochChange(peer, epoch) => {
                shared.offer_task(peer, WorkerTask::EpochChange(peer, epoch));
            }
            Effect::Recovered => {
                if let Err(error) = (self.on_recovered)() {
                    shared.halt(error);
                }
            }
            Effect::NeedSnapshot(applied) => {
                tracing::warn!(event = "snapshot_needed", %applied);
                shared.handle.request_rebuild(Rebuild::Behind);
            }
            Effect::Evidence(evidence) => shared.mempool.send(BatchInput::Evidence(evidence)),
            Effect::Misbehaved(validator, what) => {
                shared.metrics.misbehaved.inc();
                tracing::warn!(event = "misbehaved", validator = %validator, what = ?what);
            }
            Effect::Alarm(alarm) => self.raise_alarm(&alarm),
            Effect::Halt(halt) => self.on_halt(&halt),
        }
    }

    /// Counts and logs a condition that needs an operator.
    fn raise_alarm(&mut self, alarm: &impl std::fmt::Debug) {
        self.shared.metrics.alarms.inc();
        tracing::error!(event = "alarm", what = ?alarm);
        // After a halt of the core, no timer leads to a later update.
        self.status_updated = None;
    }

    /// Halts the engine, unless only the binary is too old. Such a node has correct data, and goes
    /// on serving it.
    fn on_halt(&mut self, halt: &Halt) {
        self.raise_alarm(halt);
        let reason = match halt {
            Halt::UpgradeNeeded { version } => {
                self.shared.needed_protocol.get_or_init(|| *version);
                return;
            }
            Halt::Failed(Failure::Storage) => "a write or sync failed".into(),
            Halt::Failed(Failure::Signer) => "the signer failed".into(),
            Halt::Diverged {
                height,
                own,
                certified,
            } => {
                self.diverged = Some(*height);
                let what = format!(
                    "at height {height} this node's result is {own}, but the certified result is {certified}"
                );
                if observer::is_observer(&self.shared, self.core.committee().epoch) {
                    return observer::halt(&self.shared, &what);
                }
                format!(
                    "{what}; the node needs the build that the other validators run, so {ROLL_BACK}"
                )
            }
            Halt::Invariant { rule, what } => {
                format!("rule R{rule} is broken in this node's own state: {what}")
            }
        };
        self.shared.halt(reason);
    }

    fn send(&mut self, to: Recipient, outbound: &Outbound) {
        let is_request = matches!(
            outbound,
            Outbound::CatchUpRequest(_) | Outbound::BlocksRequest(_)
        );
        // A removed validator gets no data of later epochs. This node may still ask it for data.
        if !is_request
            && let Recipient::Peer(peer) = to
            && !self.shared.committees.may_follow(peer)
        {
            return;
        }

        let destination = if is_request {
            self.request_destination(to)
        } else {
            self.destination(to)
        };
        if let Some(destination) = destination {
            let (kind, bytes) = codec::encode(outbound);
            self.shared.network.send(destination, kind, bytes.into());
        }
    }

    fn destination(&self, to: Recipient) -> Option<Destination> {
        match to {
            Recipient::All => Some(Destination::All),
            Recipient::Validator(index) => {
                let validator = self.core.committee().set.get(index).ok()?;
                Some(Destination::Member(validator.libp2p))
            }
            Recipient::Peer(peer) => Some(Destination::Peer(peer)),
        }
    }

    /// Chooses the receiver of a request that any peer can answer.
    fn request_destination(&mut self, to: Recipient) -> Option<Destination> {
        self.requests = self.requests.wrapping_add(1);
        match self.destination(to)? {
            Destination::Member(key) => {
                Some(self.shared.committees.destination_for(key, self.requests))
            }
            other => Some(other),
        }
    }

    /// Signs a statement, and queues the result for the core ahead of all messages and timers. A
    /// token signs on the `signer` thread.
    fn sign(&mut self, statement: ToSign) {
        if self.shared.signer.token_uri().is_some() {
            return self.shared.signing.send(statement);
        }

        let input = match signer::sign(&self.shared, statement) {
            Ok(Some(signed)) => Input::Signed(Box::new(signed)),
            // This node is no validator of the statement's epoch.
            Ok(None) => Input::Failed(Failure::Signer),
            Err(error) => {
                tracing::error!(event = "signer_failed", %error);
                Input::Failed(Failure::Signer)
            }
        };
        self.local_inputs.push_back(input);
    }

    /// Writes and syncs the safety record, and then notifies the core.
    fn persist(&mut self, record: Box<SafetyRecord>) {
        let slot = self.writer.write(&record);
        let begin = Instant::now();
        let written = self.file.write(slot.offset, &slot.bytes);

        // A full disk only pauses the thread, which writes the record again when there is space.
        if let Err(StateError::Full { .. }) = written {
            self.record = Some(record);
            return self.shared.disk.on_write_refused();
        }
        if self.shared.or_halt(written).is_none() {
            return;
        }

        self.shared
            .metrics
            .record_sync
            .observe(begin.elapsed().as_secs_f64());
        self.writer.synced(slot);
        self.shared
            .synced
            .store(record.generation.0, Ordering::Release);
        self.local_inputs
            .push_back(Input::Persisted(record.generation));
    }

    fn store_certificate(
        &mut self,
        (decision, certificate): &(Decision, DecisionCertificate),
        epoch_change: Option<Box<EpochChange>>,
    ) {
        let height = decision.height;
        self.unannounced = Some(CertifiedHead {
            height,
            decision: certificate.decision,
            time_us: decision.time_us,
        });

        match epoch_change {
            // An epoch change includes its certificate, and is written at once.
            Some(epoch_change) => self
                .shared
                .payload_writer
                .send(PayloadWrite::EpochChange(epoch_change)),
            // No thread waits for any other certificate, so it joins the next write.
            None => self
                .shared
                .payload
                .defer_certificate(height, encode_canonical(certificate)),
        }
    }

    /// Publishes the new certified head, which wakes the readers that wait for outcomes.
    fn on_certified(&mut self, height: Height) {
        let Some(head) = self.unannounced.take_if(|head| head.height == height) else {
            return self.shared.halt(format!(
                "height {height} is announced without its certificate"
            ));
        };

        tracing::debug!(
            event = "certified",
            height = height.get(),
            at_us = clock::now().get()
        );
        self.shared.metrics.certified.set(clamped(height.get()));
        self.shared.certified.send_replace(head);

        // The store keeps a version only for some seconds, and a certificate can come later.
        if self.shared.state.at(height).is_err() {
            self.shared.apply.send(ApplyMsg::RestoreCertified);
        }
        self.shared.mempool.send(BatchInput::Certified(height));
    }

    fn on_epoch_entered(&mut self, committee: Committee) {
        self.surplus = Surplus::default();
        let committee = Arc::new(committee);
        tracing::info!(event = "epoch", epoch = %committee.epoch, validators = committee.set.n());

        self.shared.committees.insert(Arc::clone(&committee));
        self.shared.handle.heartbeats.retain(&committee.set);
        self.shared.update_members(RemovalGrace::Running);
        self.grace_ends = Some(Instant::now() + REMOVAL_GRACE);
        self.shared
            .mempool
            .send(BatchInput::EpochStarted(committee));
    }
}
