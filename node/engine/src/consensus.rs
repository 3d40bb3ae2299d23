//! The thread of the core, which is also the one that signs statements and writes the safety record.
//!
//! **Promises**: effects are performed in their order; a record that a step asked for is on disk before the core hears so;
//! one sync serves all records that were asked for since the last one. Nothing here waits for payload or for a peer.
//!
//! ```text
//!   answers, messages, timers ─▶ step ─▶ effects: sign here · write the record here · the rest to other threads
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cybermesh_consensus::record::Writer;
use cybermesh_consensus::{
    Alarm, Build, Core, Effect, Failure, Halt, Input, Outbound, Recipient as CoreTo, SafetyRecord,
    SignedStatement, Timer, ToSign, codec,
};
use cybermesh_keys::sign_statement;
use cybermesh_mempool::Input as BatchInput;
use cybermesh_proto::agree::{Committee, Signed, Statement, Validator};
use cybermesh_proto::network::Destination;
use cybermesh_proto::{Height, TimeUs, ValidatorIndex};
use cybermesh_state::RecordFile;

use crate::clock;
use crate::committees::validator_index;
use crate::handle::NodeState;
use crate::mailbox::Taken;
use crate::messages::{ApplyMsg, PayloadWrite, WorkerTask};
use crate::shared::Shared;

/// 32 inputs between two syncs of the record: more would make the first of them wait.
const BURST: usize = 32;
/// 50 ms between two looks at where the core stands.
const STATUS_EVERY: Duration = Duration::from_millis(50);
/// 4 heartbeats: how long a clock that was far from this one counts as such.
const SKEW_HEARTBEATS: u32 = 4;
/// 1 s without following the chain until a node that took part counts as left behind: blocks overtake each other all the time.
const BEHIND_GRACE: Duration = Duration::from_secs(1);

/// The core with what only its thread may touch.
pub(crate) struct ConsensusTask {
    pub(crate) shared: Arc<Shared>,
    pub(crate) core: Core,
    pub(crate) file: RecordFile,
    pub(crate) writer: Writer,
    /// Called when everything that was lost is held again.
    pub(crate) on_recovered: Box<dyn FnMut() -> Result<(), String> + Send>,
    /// The newest record that is not on disk.
    record: Option<Box<SafetyRecord>>,
    local_inputs: VecDeque<Input>,
    timers: Timers,
    clock: TimeUs,
    /// Whose clock was far from this one, and when.
    skewed: BTreeMap<ValidatorIndex, Instant>,
    /// Since when it has not followed the chain.
    behind_since: Option<Instant>,
    heartbeat: Duration,
    /// How many questions were asked.
    requests: usize,
    status_updated: Option<Instant>,
}

impl ConsensusTask {
    pub(crate) fn new(
        shared: Arc<Shared>,
        core: Core,
        file: RecordFile,
        writer: Writer,
        on_recovered: Box<dyn FnMut() -> Result<(), String> + Send>,
        heartbeat: Duration,
    ) -> Self {
        Self {
            shared,
            core,
            file,
            writer,
            on_recovered,
            record: None,
            local_inputs: VecDeque::new(),
            timers: Timers::default(),
            clock: clock::now(),
            skewed: BTreeMap::new(),
            behind_since: None,
            heartbeat,
            requests: 0,
            status_updated: None,
        }
    }

    /// Performs the first effects, then whatever follows, until the end.
    pub(crate) fn run(mut self, first: Vec<Effect>) {
        self.perform_all(first);
        let mut since_sync = 0;
        loop {
            if let Some(input) = self.local_inputs.pop_front() {
                self.step(input);
                continue;
            }
            if let Some(timer) = self.timers.take_expired() {
                self.step(Input::Timer(timer));
                continue;
            }
            if since_sync < BURST
                && let Some(input) = self.shared.consensus.try_take()
            {
                since_sync += 1;
                self.step(input);
                continue;
            }
            since_sync = 0;
            if let Some(record) = self.record.take() {
                self.persist(&record);
                continue;
            }
            self.update_status();
            match self.shared.consensus.take(self.timers.next()) {
                Taken::Item(input) => self.step(input),
                Taken::TimedOut => {}
                Taken::Closed => return,
            }
        }
    }

    fn step(&mut self, input: Input) {
        let reading = clock::now();
        if reading != self.clock {
            self.clock = reading;
            let effects = self.core.step(Input::Clock(reading));
            self.perform_all(effects);
        }
        let effects = self.core.step(input);
        self.perform_all(effects);
    }

    fn perform_all(&mut self, effects: Vec<Effect>) {
        effects.into_iter().for_each(|effect| self.perform(effect));
    }

    fn perform(&mut self, effect: Effect) {
        let shared = Arc::clone(&self.shared);
        match effect {
            Effect::Sign(statement) => self.sign(*statement),
            // One that waits is replaced: writing the newest is enough.
            Effect::Persist(record) => self.record = Some(record),
            Effect::Send(to, outbound) => {
                let (kind, bytes) = codec::encode(&outbound);
                let to = match outbound {
                    Outbound::CatchUpRequest(_) | Outbound::BlocksRequest(_) => self.request_destination(to),
                    _ => self.destination(to),
                };
                if let Some(to) = to {
                    shared.network.send(to, kind, bytes.into());
                }
            }
            Effect::Schedule(timer, after) => self.timers.start(timer, after),
            Effect::Store(block) => shared.payload_writer.send(PayloadWrite::Block(block)),
            Effect::Fetch(block, peer) => shared.mempool.send(BatchInput::Fetch(block, peer).into()),
            Effect::Forget(blocks) => shared.mempool.send(BatchInput::Forget(blocks).into()),
            Effect::Build(Build { epoch, view, height, anchor, exclude }) => {
                shared.mempool.send(BatchInput::Build { epoch, view, height, anchor, exclude }.into());
            }
            Effect::Decide(block) => shared.apply.send(ApplyMsg::Decide(block)),
            Effect::Void(blocks) => shared.mempool.send(BatchInput::Void(blocks).into()),
            Effect::Commit(height, attestation) => shared.apply.send(ApplyMsg::Commit(height, attestation)),
            Effect::StoreCertificate(certified, epoch_change) => {
                shared.payload_writer.send(PayloadWrite::Certificate(certified, epoch_change));
            }
            Effect::Certified(height) => self.on_certified(height),
            Effect::EnteredEpoch(committee) => self.on_epoch_entered(*committee),
            Effect::ServeEpochChange(peer, epoch) => {
                shared.offer_task(peer, WorkerTask::EpochChange(peer, epoch))
            }
            Effect::Recovered => {
                if let Err(reason) = (self.on_recovered)() {
                    shared.halt(reason);
                }
            }
            Effect::Evidence(evidence) => shared.mempool.send(BatchInput::Evidence(evidence).into()),
            Effect::Misbehaved(validator, what) => {
                shared.metrics.misbehaved.inc();
                tracing::warn!(event = "misbehaved", validator = %validator, what = ?what);
            }
            Effect::Alarm(alarm) => {
                if let Alarm::Clock(author) = alarm {
                    self.skewed.insert(author, Instant::now());
                }
                shared.metrics.alarms.inc();
                tracing::error!(event = "alarm", what = ?alarm);
            }
            Effect::Halt(halt) => shared.halt(halt_reason(&halt)),
        }
    }

    fn destination(&self, to: CoreTo) -> Option<Destination> {
        Some(match to {
            CoreTo::All => Destination::All,
            CoreTo::Validator(index) => {
                Destination::Member(self.core.committee().set.get(index).ok().map(|member| member.libp2p)?)
            }
            CoreTo::Peer(peer) => Destination::Peer(peer),
        })
    }

    /// Chooses the receiver of a request that any peer can answer.
    fn request_destination(&mut self, to: CoreTo) -> Option<Destination> {
        self.requests = self.requests.wrapping_add(1);
        match self.destination(to)? {
            Destination::Member(key) => Some(self.shared.committees.destination_for(key, self.requests)),
            other => Some(other),
        }
    }

    /// Signs a statement; the answer is the next thing that the core hears.
    fn sign(&mut self, statement: ToSign) {
        let signed = match statement {
            ToSign::Proposal(one) => self.signed(one).map(SignedStatement::Proposal),
            ToSign::Vote(one) => self.signed(one).map(SignedStatement::Vote),
            ToSign::Timeout(one) => self.signed(one).map(SignedStatement::Timeout),
            ToSign::Attestation(one) => self.signed(one).map(SignedStatement::Attestation),
            ToSign::Heartbeat(one) => self.signed(one).map(SignedStatement::Heartbeat),
            ToSign::RecoveryReport(one) => self.signed(one).map(SignedStatement::RecoveryReport),
        };
        self.local_inputs.push_back(match signed {
            Some(signed) => Input::Signed(Box::new(signed)),
            None => Input::Failed(Failure::Signer),
        });
    }

    fn signed<S: Statement>(&self, statement: S) -> Option<Signed<S>> {
        let committee = self.shared.committees.of(statement.epoch())?;
        let author = validator_index(&committee, &self.shared.key)?;
        let signed = sign_statement(statement, author, committee.scheme, &*self.shared.signer);
        signed.map_err(|error| tracing::error!(event = "signer_failed", %error)).ok()
    }

    /// One write, one sync, then the core may go on.
    fn persist(&mut self, record: &SafetyRecord) {
        let slot = self.writer.write(record);
        let begin = Instant::now();
        if self.shared.or_halt(self.file.write(slot.offset, &slot.bytes)).is_none() {
            return;
        }
        self.shared.metrics.record_sync.observe(begin.elapsed().as_secs_f64());
        self.writer.synced();
        self.shared.synced.store(record.generation.0, Ordering::Release);
        self.local_inputs.push_back(Input::Persisted(record.generation));
    }

    fn on_certified(&self, height: Height) {
        self.shared.certified_height.store(height.get(), Ordering::Release);
        self.shared.metrics.certified.set(i64::try_from(height.get()).unwrap_or(i64::MAX));
        self.shared.apply.send(ApplyMsg::Certified(height));
        self.shared.mempool.send(BatchInput::Certified(height).into());
    }

    fn on_epoch_entered(&self, committee: Committee) {
        let committee = Arc::new(committee);
        tracing::info!(event = "epoch", epoch = %committee.epoch, validators = committee.set.n());
        self.shared.committees.insert(Arc::clone(&committee));
        self.shared.network.set_members(self.shared.committees.members());
        self.shared.mempool.send(BatchInput::EpochStarted(committee).into());
    }

    /// Says where the core stands; seldom, since people and health checks read it.
    fn update_status(&mut self) {
        if self.status_updated.is_some_and(|status_updated| status_updated.elapsed() < STATUS_EVERY) {
            return;
        }
        self.status_updated = Some(Instant::now());
        let (epoch, view) = (self.core.committee().epoch, self.core.view());
        let linked = self.shared.committees.links();
        self.skewed.retain(|_, seen| seen.elapsed() < self.heartbeat * SKEW_HEARTBEATS);
        let not_ready_reason = self.not_ready_reason(&linked);
        self.shared.status.send_if_modified(|status| {
            let state = match &status.state {
                NodeState::Halted(reason) => NodeState::Halted(reason.clone()),
                _ => not_ready_reason.map_or(NodeState::Ready, NodeState::Waiting),
            };
            let certified = self.core.certified();
            let changed = (status.epoch, status.view, status.certified, &status.state, &status.linked)
                != (epoch, view, certified, &state, &linked);
            (status.epoch, status.view, status.certified) = (epoch, view, certified);
            (status.state, status.linked) = (state, linked);
            changed
        });
    }

    /// Why this node cannot take part now.
    fn not_ready_reason(&mut self, linked: &[[u8; 32]]) -> Option<String> {
        let set = &self.core.committee().set;
        // One of more than f is honest, and its clock right: this one is wrong, and votes for nobody's blocks.
        if self.skewed.len() > set.f() {
            return Some("its clock is far from the others'".into());
        }
        let is_reachable =
            |one: &&Validator| one.ed25519 == self.shared.key || linked.contains(&one.libp2p.0);
        let (reachable, needed) = (set.iter().filter(is_reachable).count(), set.q());
        if reachable < needed {
            return Some(format!(
                "sees {reachable} validators, itself among them; a decision takes {needed}"
            ));
        }
        if let Some(height) = self.core.missing_blocks_above() {
            return Some(format!(
                "nobody sends it the blocks above height {height}: its peers may keep them no longer; connect it to one that \
                 keeps all blocks"
            ));
        }
        if validator_index(self.core.committee(), &self.shared.key).is_none() {
            return Some("is no validator of this epoch".into());
        }
        if !self.core.is_ready() {
            return Some("asks the others what it signed before".into());
        }
        self.is_behind().then(|| "catches up with the others: it cannot judge new blocks yet".into())
    }

    /// One that starts has to follow before it counts as taking part: who then stops the next node relies on it.
    fn is_behind(&mut self) -> bool {
        if self.core.is_caught_up() {
            self.behind_since = None;
            return false;
        }
        let since = *self.behind_since.get_or_insert_with(Instant::now);
        self.shared.status.borrow().state != NodeState::Ready || since.elapsed() >= BEHIND_GRACE
    }
}

fn halt_reason(halt: &Halt) -> String {
    match halt {
        Halt::Failed(Failure::Storage) => "a write or sync failed".into(),
        Halt::Failed(Failure::Signer) => "the signer failed".into(),
        Halt::Diverged { height, own, certified } => format!(
            "at height {height} this node's result is {own}, the certified one is {certified}: its state cannot be trusted; \
             make its home anew and let it catch up"
        ),
        Halt::Invariant { rule, what } => format!("rule R{rule} is broken in this node's own state: {what}"),
    }
}

/// Nine kinds.
#[derive(Default)]
pub(crate) struct Timers([Option<(Instant, Timer)>; 9]);

const fn kind(timer: Timer) -> usize {
    match timer {
        Timer::View(..) => 0,
        Timer::BusyView(..) => 1,
        Timer::Propose(..) => 2,
        Timer::Due => 3,
        Timer::EarlyProposal => 4,
        Timer::Resend => 5,
        Timer::Heartbeat => 6,
        Timer::Retry => 7,
        Timer::ResendProposal(..) => 8,
    }
}

impl Timers {
    /// Starts a timer.
    pub(crate) fn start(&mut self, timer: Timer, after: Duration) {
        if let Some(slot) = self.0.get_mut(kind(timer)) {
            *slot = Instant::now().checked_add(after).map(|at| (at, timer));
        }
    }

    /// When the next one runs out.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.0.iter().flatten().map(|(at, _)| *at).min()
    }

    /// Takes one that has run out.
    pub(crate) fn take_expired(&mut self) -> Option<Timer> {
        let now = Instant::now();
        let slot = self.0.iter_mut().find(|slot| slot.is_some_and(|(at, _)| at <= now))?;
        slot.take().map(|(_, timer)| timer)
    }
}
