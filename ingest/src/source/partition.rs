//! One partition of a source, as one node sees it.
//!
//! **Promise**: the position lies behind a record only when that record and all before it are final for this node: decided in a
//! certified block, or judged by this node as fit for none and standing in the topic of dead letters.
//!
//! ```text
//!            due          taken              decided
//!   waiting ─────▶ offered ─────▶ (mempool) ─────────▶ final ─▶ position
//!      ▲  └───── refused for now ─────┘ │                ▲
//!      │                                ▼ refused        │
//!      └─ another node's turn         dead ── its letter stands
//! ```
//!
//! **Time** is that of [`Takeover`](super::Takeover): it passes only while events could have been decided.
//!
//! **Bounds**: [`Limits`]. At 80 % of them the partition asks for a pause, at 50 % to go on: a paused client throws away what it
//! had fetched ahead.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{Digest, ItemId, Kid, Refusal};

use super::answer::{Retry, retry_policy};
use super::window::{Entry, Stage, Window};
use super::{EventMeta, Position, Record};

/// 1,024 letters about records that this node has not read yet; of further ones it writes its own.
const EARLY_DEAD_LETTERS_MAX: usize = 1024;

/// 1,024 events that wait for a key, or for their producer's window: of further ones the first refusal stands. Whoever may write to a
/// topic can make up any number of them.
const RETRY_LATER_MAX: usize = 1024;
/// 131,072 records are read ahead of one that is not final: after a start they are read again, and a log keeps them only for so long.
const READ_AHEAD_MAX: u64 = 128 * 1024;

/// What one partition may take of memory and time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Records that are not final.
    pub records: usize,
    /// Their bytes.
    pub bytes: usize,
    /// Events that are with the gate at once: it checks in the order in which they come, and what comes from elsewhere stands behind them.
    /// Those it has let in, the mempool shares out.
    pub in_flight: usize,
    /// After how many ms the next node takes over.
    pub takeover_ms: u64,
    /// For how many ms an event that is refused for now is handed in again.
    pub retry_ms: u64,
}

impl Default for Limits {
    /// 8,192 records and 4 MiB: some seconds of a busy partition. 256 at the gate: it checks so many together. Takeover after 2 s, several times what a decision takes.
    fn default() -> Self {
        Self { records: 8192, bytes: 4 * 1024 * 1024, in_flight: 256, takeover_ms: 2000, retry_ms: 30_000 }
    }
}

/// What happened.
#[derive(Clone, Debug)]
pub enum Input {
    /// The next record was read. What is final of it already was looked up after the last [`Input::Decided`].
    Read {
        /// The record.
        record: Record,
        /// What it says of itself, or why it is no event.
        claim: Result<EventMeta, Refusal>,
        /// Whether it is decided, certified, or as good as that.
        decided: bool,
        /// How many nodes come before this one.
        rank: usize,
    },
    /// The gate has let something in, or refused it.
    Answered,
    /// An event has its final outcome in a certified block.
    Decided(ItemId),
    /// The record of this event at this offset was refused. Another one may be signed otherwise, and sound.
    Refused(u64, ItemId, Refusal),
    /// The mempool let an event go without a final outcome.
    Dropped(ItemId, Refusal),
    /// A block was decided; the time by which others take over.
    Block(u64),
    /// A letter about this offset stands committed, with this mark.
    DeadLetterSeen(u64, Digest),
    /// The broker has acknowledged this node's letter.
    DeadLetterWritten(u64),
    /// This node's letter could not be written.
    DeadLetterFailed(u64),
}

/// What is to be done.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Hand the event of this record in.
    Submit(Record),
    /// Write a letter about this record.
    DeadLetter(Record, Refusal),
    /// Read no more, but keep polling.
    Pause,
    /// Read on.
    Resume,
    /// Everything up to here is final.
    Advanced(Position),
}

/// The state of a partition.
#[derive(Clone, Debug)]
pub struct PartitionState {
    limits: Limits,
    now: u64,
    window: Window,
    /// The mempool takes nothing before the next block.
    mempool_full: bool,
    /// Nor anything of these producers.
    throttled: BTreeSet<Kid>,
    /// What has to wait for that block.
    deferred: Vec<u64>,
    /// How many events are with the gate, and what is due and would have to stand in line there.
    in_flight: usize,
    queued: BTreeSet<u64>,
    /// Records that wait for a key or a window, and some that did.
    retry_later: BTreeSet<u64>,
    /// Letters about records that were not read yet.
    early_dead_letters: BTreeMap<u64, Digest>,
    paused: bool,
}

impl PartitionState {
    /// A partition of which nothing was read yet.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            now: 0,
            window: Window::default(),
            mempool_full: false,
            throttled: BTreeSet::new(),
            deferred: Vec::new(),
            in_flight: 0,
            queued: BTreeSet::new(),
            retry_later: BTreeSet::new(),
            early_dead_letters: BTreeMap::new(),
            paused: false,
        }
    }

    /// Takes note of what happened and says what is to be done.
    #[must_use]
    pub fn step(&mut self, input: Input) -> Vec<Effect> {
        match input {
            Input::Read { record, claim, decided, rank } => self.on_record(record, claim, decided, rank),
            // What was handed in before this partition was begun anew is answered, too.
            Input::Answered => self.in_flight = self.in_flight.saturating_sub(1),
            Input::Decided(id) => self.window.find(&id).into_iter().for_each(|one| self.window.finish(one)),
            Input::Refused(offset, id, refusal) => {
                if self.window.find(&id).contains(&offset) {
                    self.on_refused(offset, &refusal);
                }
            }
            Input::Dropped(id, refusal) => {
                self.window.find(&id).into_iter().for_each(|offset| self.on_refused(offset, &refusal));
            }
            Input::Block(now) => {
                self.now = self.now.max(now);
                self.mempool_full = false;
                self.throttled.clear();
                std::mem::take(&mut self.deferred)
                    .into_iter()
                    .for_each(|one| self.window.schedule(one, Some(0)));
            }
            Input::DeadLetterSeen(offset, hash) => self.on_dead_letter(offset, hash),
            Input::DeadLetterWritten(offset) => {
                if self.window.get_mut(offset).is_some_and(|entry| matches!(entry.stage, Stage::Rejected(_)))
                {
                    self.window.finish(offset);
                }
            }
            Input::DeadLetterFailed(offset) => self.window.schedule(offset, Some(0)),
        }
        let mut effects = self.run_due();
        effects.extend(self.window.advance().map(Effect::Advanced));
        effects.extend(self.backpressure());
        effects
    }

    /// The newest record that was read.
    #[must_use]
    pub const fn newest(&self) -> Option<Position> {
        self.window.newest()
    }

    /// Whether nothing more is to be read for now.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        self.paused
    }

    fn on_record(&mut self, record: Record, claim: Result<EventMeta, Refusal>, decided: bool, rank: usize) {
        let offset = record.offset;
        if self.window.newest().is_some_and(|newest| offset <= newest.offset.get()) {
            return;
        }
        let dead_letter = self.early_dead_letters.remove(&offset);
        self.early_dead_letters = self.early_dead_letters.split_off(&offset);
        let (claim, stage) = match claim {
            Ok(claim) => (Some(claim), Stage::Waiting),
            Err(refusal) => (None, Stage::Rejected(refusal)),
        };
        let hash = record.hash();
        self.window.push(Entry::new(record, hash, claim, stage));
        let turns = u64::try_from(rank).unwrap_or(u64::MAX);
        let due = self.now.saturating_add(self.limits.takeover_ms.saturating_mul(turns));
        if rank == 0 || !planted(Fault::NoTakeover) {
            self.window.schedule(offset, Some(due));
        }
        if decided {
            self.window.finish(offset);
        }
        if let Some(hash) = dead_letter {
            self.on_dead_letter(offset, hash);
        }
    }

    fn on_dead_letter(&mut self, offset: u64, hash: Digest) {
        let unread = self.window.newest().is_none_or(|newest| offset > newest.offset.get());
        if unread && self.early_dead_letters.len() < EARLY_DEAD_LETTERS_MAX {
            self.early_dead_letters.insert(offset, hash);
        }
        let Some(entry) = self.window.get_mut(offset).filter(|entry| entry.hash == hash) else { return };
        entry.has_dead_letter = true;
        // A letter about an event that this node takes for sound changes nothing: its writer may lie.
        if matches!(entry.stage, Stage::Rejected(_)) || planted(Fault::DeadLettersTrusted) {
            self.window.finish(offset);
        }
    }

    fn on_refused(&mut self, offset: u64, refusal: &Refusal) {
        let (now, limits) = (self.now, self.limits);
        if self.window.get_mut(offset).is_none_or(|entry| entry.stage != Stage::Submitted) {
            return;
        }
        let retry = retry_policy(refusal.code);
        // What is full says nothing about the event: patience begins with a refusal that does.
        let no_slot = retry == Retry::AfterStateChange && !self.reserve_retry_slot(offset);
        let Some(entry) = self.window.get_mut(offset) else { return };
        let since = if retry == Retry::NodeBusy { now } else { *entry.first_refused.get_or_insert(now) };
        let may_retry = now.saturating_sub(since) < limits.retry_ms && !no_slot;
        if retry == Retry::Never || (retry != Retry::NodeBusy && !may_retry) {
            entry.stage = Stage::Rejected(refusal.clone());
            self.queued.remove(&offset);
            let has_dead_letter = entry.has_dead_letter;
            // This node has judged it in its own turn: nobody else is waited for.
            self.window.schedule(offset, Some(0));
            if has_dead_letter {
                self.window.finish(offset);
            }
            return;
        }
        entry.stage = Stage::Waiting;
        self.queued.remove(&offset);
        let producer = entry.meta.as_ref().map(|claim| claim.producer);
        let due = match retry {
            Retry::NodeBusy => {
                self.mempool_full = true;
                0
            }
            Retry::OverQuota => {
                self.throttled.extend(producer);
                0
            }
            Retry::AfterStateChange | Retry::Never => now.saturating_add(limits.takeover_ms),
        };
        self.window.schedule(offset, Some(due));
    }

    /// Whether a record may wait until something changes. Whoever waits already goes on.
    fn reserve_retry_slot(&mut self, offset: u64) -> bool {
        if self.retry_later.len() >= RETRY_LATER_MAX && !self.retry_later.contains(&offset) {
            let waits = |entry: &mut Entry| !matches!(entry.stage, Stage::Rejected(_));
            self.retry_later.retain(|one| self.window.get_mut(*one).is_some_and(waits));
        }
        let has_slot = self.retry_later.len() < RETRY_LATER_MAX;
        if has_slot {
            self.retry_later.insert(offset);
        }
        has_slot || self.retry_later.contains(&offset)
    }

    /// What is to be done next: who stands in line was due before.
    fn next_due(&mut self) -> Option<u64> {
        let first = if self.in_flight < self.limits.in_flight { self.queued.pop_first() } else { None };
        first.or_else(|| self.window.pop_due(self.now))
    }

    /// Does what is due.
    fn run_due(&mut self) -> Vec<Effect> {
        let mut effects = Vec::new();
        while let Some(offset) = self.next_due() {
            let Some(entry) = self.window.get_mut(offset) else { continue };
            if let Stage::Rejected(refusal) = &entry.stage {
                effects.push(Effect::DeadLetter(entry.record.clone(), refusal.clone()));
                continue;
            }
            let throttled = entry.meta.as_ref().is_some_and(|claim| self.throttled.contains(&claim.producer));
            if self.mempool_full || throttled {
                self.deferred.push(offset);
                continue;
            }
            if self.in_flight >= self.limits.in_flight {
                self.queued.insert(offset);
                continue;
            }
            self.in_flight = self.in_flight.saturating_add(1);
            entry.stage = Stage::Submitted;
            effects.push(Effect::Submit(entry.record.clone()));
            // Whoever lets it go says so; should that be missed, it is handed in once more.
            self.window.schedule(offset, Some(self.now.saturating_add(self.limits.retry_ms)));
            if planted(Fault::PositionBeforeFinality) {
                self.window.finish(offset);
            }
        }
        effects
    }

    fn backpressure(&mut self) -> Option<Effect> {
        let ((records, bytes), read_ahead) = (self.window.usage(), self.window.read_ahead());
        let above = |percent: usize| {
            records.saturating_mul(100) > self.limits.records.saturating_mul(percent)
                || bytes.saturating_mul(100) > self.limits.bytes.saturating_mul(percent)
        };
        let read_ahead_max = if self.paused { READ_AHEAD_MAX / 2 } else { READ_AHEAD_MAX };
        let pause = if self.paused { above(50) } else { above(80) } || read_ahead > read_ahead_max;
        let change = pause != self.paused;
        self.paused = pause;
        change.then_some(if pause { Effect::Pause } else { Effect::Resume })
    }
}
