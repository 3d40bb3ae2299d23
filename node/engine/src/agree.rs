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
    Alarm, Core, Effect, Failure, Halt, Input, Outbound, Recipient as CoreTo, SafetyRecord, SignedStatement,
    ToSign, codec,
};
use cybermesh_keys::sign_statement;
use cybermesh_proto::agree::{Committee, Signed, Statement, Validator};
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{Height, TimeUs, ValidatorIndex};
use cybermesh_state::RecordFile;

use crate::apply::Apply;
use crate::clerk::Task;
use crate::clock;
use crate::desk::MempoolMsg;
use crate::door::NodeState;
use crate::keeper::Keep;
use crate::mailbox::Taken;
use crate::network::To;
use crate::timers::Timers;
use crate::wires::Wires;

/// 32 inputs between two syncs of the record: more would make the first of them wait.
const BURST: usize = 32;
/// 50 ms between two looks at where the core stands.
const STATUS_EVERY: Duration = Duration::from_millis(50);
/// 4 heartbeats: how long a clock that was far from this one counts as such.
const APART_BEATS: u32 = 4;
/// 1 s without following the chain until a node that took part counts as left behind: blocks overtake each other all the time.
const ASTRAY: Duration = Duration::from_secs(1);

/// The core with what only its thread may touch.
pub(crate) struct Agree {
    pub(crate) wires: Arc<Wires>,
    pub(crate) core: Core,
    pub(crate) file: RecordFile,
    pub(crate) writer: Writer,
    /// Called when everything that was lost is held again.
    pub(crate) whole: Box<dyn FnMut() -> Result<(), String> + Send>,
    /// The newest record that is not on disk.
    record: Option<Box<SafetyRecord>>,
    answers: VecDeque<Input>,
    timers: Timers,
    clock: TimeUs,
    /// Whose clock was far from this one, and when.
    apart: BTreeMap<ValidatorIndex, Instant>,
    /// Since when it has not followed the chain.
    astray: Option<Instant>,
    heartbeat: Duration,
    /// How many questions were asked.
    questions: usize,
    told: Option<Instant>,
}

impl Agree {
    pub(crate) fn new(
        wires: Arc<Wires>,
        core: Core,
        file: RecordFile,
        writer: Writer,
        whole: Box<dyn FnMut() -> Result<(), String> + Send>,
        heartbeat: Duration,
    ) -> Self {
        Self {
            wires,
            core,
            file,
            writer,
            whole,
            record: None,
            answers: VecDeque::new(),
            timers: Timers::default(),
            clock: clock::now(),
            apart: BTreeMap::new(),
            astray: None,
            heartbeat,
            questions: 0,
            told: None,
        }
    }

    /// Performs the first effects, then whatever follows, until the end.
    pub(crate) fn run(mut self, first: Vec<Effect>) {
        self.perform_all(first);
        let mut since_sync = 0;
        loop {
            if let Some(answer) = self.answers.pop_front() {
                self.step(answer);
                continue;
            }
            if let Some(timer) = self.timers.run_out() {
                self.step(Input::Timer(timer));
                continue;
            }
            if since_sync < BURST
                && let Some(input) = self.wires.core.try_take()
            {
                since_sync += 1;
                self.step(input);
                continue;
            }
            since_sync = 0;
            if let Some(record) = self.record.take() {
                self.write(&record);
                continue;
            }
            self.tell();
            match self.wires.core.take(self.timers.next()) {
                Taken::Item(input) => self.step(input),
                Taken::Late => {}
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
        let wires = Arc::clone(&self.wires);
        match effect {
            Effect::Sign(statement) => self.sign(*statement),
            // One that waits is replaced: writing the newest is enough.
            Effect::Persist(record) => self.record = Some(record),
            Effect::Send(to, outbound) => {
                let (kind, bytes) = codec::encode(&outbound);
                let to = match outbound {
                    Outbound::CatchUpRequest(_) | Outbound::BlocksRequest(_) => self.question(to),
                    _ => self.address(to),
                };
                if let Some(to) = to {
                    wires.network.send(to, kind, bytes.into());
                }
            }
            Effect::Schedule(timer, after) => self.timers.start(timer, after),
            Effect::Store(block) => wires.keeper.post(Keep::Block(block)),
            Effect::Fetch(block, peer) => wires.desk.post(MempoolMsg::Fetch(block, peer)),
            Effect::Forget(blocks) => wires.desk.post(MempoolMsg::Forget(blocks)),
            Effect::Build(build) => wires.desk.post(MempoolMsg::Build(build)),
            Effect::Decide(block) => wires.apply.post(Apply::Decide(block)),
            Effect::Void(blocks) => wires.desk.post(MempoolMsg::Void(blocks)),
            Effect::Commit(height, attestation) => wires.apply.post(Apply::Commit(height, attestation)),
            Effect::StoreCertificate(certified, epoch_change) => {
                wires.keeper.post(Keep::Certificate(certified, epoch_change));
            }
            Effect::Certified(height) => self.certified(height),
            Effect::EnteredEpoch(committee) => self.entered(*committee),
            Effect::ServeEpochChange(peer, epoch) => wires.task(peer, Task::EpochChange(peer, epoch)),
            Effect::Recovered => {
                if let Err(why) = (self.whole)() {
                    wires.fail(why);
                }
            }
            Effect::Evidence(evidence) => wires.desk.post(MempoolMsg::Evidence(evidence)),
            Effect::Misbehaved(who, what) => {
                wires.metrics.misbehaved.inc();
                tracing::warn!(event = "misbehaved", validator = %who, what = ?what);
            }
            Effect::Alarm(alarm) => {
                if let Alarm::Clock(author) = alarm {
                    self.apart.insert(author, Instant::now());
                }
                wires.metrics.alarms.inc();
                tracing::error!(event = "alarm", what = ?alarm);
            }
            Effect::Halt(halt) => wires.fail(words(&halt)),
        }
    }

    fn address(&self, to: CoreTo) -> Option<To> {
        Some(match to {
            CoreTo::All => To::All,
            CoreTo::Validator(index) => {
                To::Member(self.core.committee().set.get(index).ok().map(|member| member.libp2p)?)
            }
            CoreTo::Peer(peer) => To::Peer(peer),
        })
    }

    /// Chooses the receiver of a request that any peer can answer.
    fn question(&mut self, to: CoreTo) -> Option<To> {
        self.questions = self.questions.wrapping_add(1);
        match self.address(to)? {
            To::Member(key) => Some(self.wires.committees.way_to(key, self.questions)),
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
        self.answers.push_back(match signed {
            Some(signed) => Input::Signed(Box::new(signed)),
            None => Input::Failed(Failure::Signer),
        });
    }

    fn signed<S: Statement>(&self, statement: S) -> Option<Signed<S>> {
        let committee = self.wires.committees.of(statement.epoch())?;
        let author = place(&committee, &self.wires.key)?;
        let signed = sign_statement(statement, author, committee.scheme, &*self.wires.signer);
        signed.map_err(|error| tracing::error!(event = "signer_failed", %error)).ok()
    }

    /// One write, one sync, then the core may go on.
    fn write(&mut self, record: &SafetyRecord) {
        let slot = self.writer.write(record);
        let begin = Instant::now();
        if self.wires.sound(self.file.write(slot.offset, &slot.bytes)).is_none() {
            return;
        }
        self.wires.metrics.record_sync.observe(begin.elapsed().as_secs_f64());
        self.writer.synced();
        self.wires.synced.store(record.generation.0, Ordering::Release);
        self.answers.push_back(Input::Persisted(record.generation));
    }

    fn certified(&self, height: Height) {
        self.wires.certified_height.store(height.get(), Ordering::Release);
        self.wires.metrics.certified.set(i64::try_from(height.get()).unwrap_or(i64::MAX));
        self.wires.apply.post(Apply::Certified(height));
        self.wires.desk.post(MempoolMsg::Certified(height));
    }

    fn entered(&self, committee: Committee) {
        let committee = Arc::new(committee);
        tracing::info!(event = "epoch", epoch = %committee.epoch, validators = committee.set.n());
        self.wires.committees.learn(Arc::clone(&committee));
        self.wires.network.members(self.wires.committees.members());
        self.wires.desk.post(MempoolMsg::Entered(committee));
    }

    /// Says where the core stands; seldom, since people and health checks read it.
    fn tell(&mut self) {
        if self.told.is_some_and(|told| told.elapsed() < STATUS_EVERY) {
            return;
        }
        self.told = Some(Instant::now());
        let (epoch, view) = (self.core.committee().epoch, self.core.view());
        let linked = self.wires.committees.links();
        self.apart.retain(|_, seen| seen.elapsed() < self.heartbeat * APART_BEATS);
        let waits = self.waits(&linked);
        self.wires.status.send_if_modified(|status| {
            let standing = match &status.state {
                NodeState::Halted(why) => NodeState::Halted(why.clone()),
                _ => waits.map_or(NodeState::Ready, NodeState::Waiting),
            };
            let certified = self.core.certified();
            let changed = (status.epoch, status.view, status.certified, &status.state, &status.linked)
                != (epoch, view, certified, &standing, &linked);
            (status.epoch, status.view, status.certified) = (epoch, view, certified);
            (status.state, status.linked) = (standing, linked);
            changed
        });
    }

    /// Why this node cannot take part now.
    fn waits(&mut self, linked: &[[u8; 32]]) -> Option<String> {
        let set = &self.core.committee().set;
        // One of more than f is honest, and its clock right: this one is wrong, and votes for nobody's blocks.
        if self.apart.len() > set.f() {
            return Some("its clock is far from the others'".into());
        }
        let there = |one: &&Validator| one.ed25519 == self.wires.key || linked.contains(&one.libp2p.0);
        let (present, needed) = (set.iter().filter(there).count(), set.q());
        if present < needed {
            return Some(format!("sees {present} validators, itself among them; a decision takes {needed}"));
        }
        if let Some(height) = self.core.missing_blocks_above() {
            return Some(format!(
                "nobody sends it the blocks above height {height}: its peers may keep them no longer; connect it to one that \
                 keeps all blocks"
            ));
        }
        if place(self.core.committee(), &self.wires.key).is_none() {
            return Some("is no validator of this epoch".into());
        }
        if !self.core.is_ready() {
            return Some("asks the others what it signed before".into());
        }
        self.is_astray().then(|| "catches up with the others: it cannot judge new blocks yet".into())
    }

    /// One that starts has to follow before it counts as taking part: who then stops the next node relies on it.
    fn is_astray(&mut self) -> bool {
        if self.core.is_caught_up() {
            self.astray = None;
            return false;
        }
        let since = *self.astray.get_or_insert_with(Instant::now);
        self.wires.status.borrow().state != NodeState::Ready || since.elapsed() >= ASTRAY
    }
}

/// The place of a key in a committee.
pub(crate) fn place(committee: &Committee, key: &Fixed<32>) -> Option<ValidatorIndex> {
    committee.set.iter().position(|member| member.ed25519 == *key).and_then(ValidatorIndex::new)
}

fn words(halt: &Halt) -> String {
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
