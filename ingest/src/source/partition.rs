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
use cybermesh_proto::{Count, Digest, ItemId, Kid, Refusal};

use super::messages::{Effect, Input, Limits, Retry, retry_policy};
use super::{EventMeta, Position, Record};

/// 1,024 letters about records that this node has not read yet; of further ones it writes its own.
const EARLY_DEAD_LETTERS_MAX: usize = 1024;

/// 1,024 events that wait for a key, or for their producer's window: of further ones the first refusal stands. Whoever may write to a
/// topic can make up any number of them.
const RETRY_LATER_MAX: usize = 1024;
/// 131,072 records are read ahead of one that is not final: after a start they are read again, and a log keeps them only for so long.
const READ_AHEAD_MAX: u64 = 128 * 1024;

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
            Input::Read { record, meta, decided, rank } => self.on_record(record, meta, decided, rank),
            // What was handed in before this partition was begun anew is answered, too.
            Input::Answered => self.in_flight = self.in_flight.saturating_sub(1),
            Input::Decided(id) => {
                self.window.find(&id).into_iter().for_each(|offset| self.window.finish(offset))
            }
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
                    .for_each(|offset| self.window.schedule(offset, Some(0)));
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

    fn on_record(&mut self, record: Record, meta: Result<EventMeta, Refusal>, decided: bool, rank: usize) {
        let offset = record.offset;
        if self.window.newest().is_some_and(|newest| offset <= newest.offset.get()) {
            return;
        }
        let dead_letter = self.early_dead_letters.remove(&offset);
        self.early_dead_letters = self.early_dead_letters.split_off(&offset);
        let (meta, stage) = match meta {
            Ok(meta) => (Some(meta), Stage::Waiting),
            Err(refusal) => (None, Stage::Rejected(refusal)),
        };
        let hash = record.hash();
        self.window.push(Entry::new(record, hash, meta, stage));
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
        let now = self.now;
        let limits = self.limits;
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
        let producer = entry.meta.as_ref().map(|meta| meta.producer);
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
            self.retry_later.retain(|offset| self.window.get_mut(*offset).is_some_and(waits));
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
            let throttled = entry.meta.as_ref().is_some_and(|meta| self.throttled.contains(&meta.producer));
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
        if pause == self.paused {
            return None;
        }
        self.paused = pause;
        Some(if pause { Effect::Pause } else { Effect::Resume })
    }
}

/// Where a record is.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Stage {
    /// It is another node's turn, or refused for now.
    Waiting,
    /// The mempool has it.
    Submitted,
    /// This node judged it fit for no block; its letter has to stand.
    Rejected(Refusal),
}

#[derive(Clone, Debug)]
struct Entry {
    record: Record,
    hash: Digest,
    meta: Option<EventMeta>,
    stage: Stage,
    /// A letter with its mark stands committed.
    has_dead_letter: bool,
    /// Since when it is refused for now.
    first_refused: Option<u64>,
    /// When something is to be done about it.
    due: Option<u64>,
    /// The newest final record between this one and the next open one.
    final_after: Option<Position>,
}

impl Entry {
    const fn new(record: Record, hash: Digest, meta: Option<EventMeta>, stage: Stage) -> Self {
        Self {
            record,
            hash,
            meta,
            stage,
            has_dead_letter: false,
            first_refused: None,
            due: None,
            final_after: None,
        }
    }
}

#[derive(Clone, Debug, Default)]
struct Window {
    entries: BTreeMap<u64, Entry>,
    ids: BTreeSet<(ItemId, u64)>,
    timers: BTreeSet<(u64, u64)>,
    newest: Option<Position>,
    bytes: usize,
    /// The newest final record before all open ones, until it is told.
    reached: Option<Position>,
}

impl Window {
    fn push(&mut self, entry: Entry) {
        let offset = entry.record.offset;
        self.newest = Some(Position { offset: Count::new(offset), hash: entry.hash });
        self.bytes = self.bytes.saturating_add(entry.record.memory_size());
        self.ids.extend(entry.meta.as_ref().map(|meta| (meta.id, offset)));
        self.entries.insert(offset, entry);
    }

    /// The newest record that was read.
    const fn newest(&self) -> Option<Position> {
        self.newest
    }

    /// How far the newest record is ahead of the first open one.
    fn read_ahead(&self) -> u64 {
        let first = self.entries.first_key_value().map(|(offset, _)| *offset);
        let newest = self.newest.map(|newest| newest.offset.get());
        newest.zip(first).map_or(0, |(newest, first)| newest.saturating_sub(first))
    }

    fn get_mut(&mut self, offset: u64) -> Option<&mut Entry> {
        self.entries.get_mut(&offset)
    }

    /// The records that hold this event.
    fn find(&self, id: &ItemId) -> Vec<u64> {
        self.ids.range((*id, 0)..=(*id, u64::MAX)).map(|(_, offset)| *offset).collect()
    }

    /// Something is due about a record then, and not before; never about one that is final.
    fn schedule(&mut self, offset: u64, due: Option<u64>) {
        let Some(entry) = self.entries.get_mut(&offset) else { return };
        if let Some(old) = std::mem::replace(&mut entry.due, due) {
            self.timers.remove(&(old, offset));
        }
        self.timers.extend(due.map(|due| (due, offset)));
    }

    /// The oldest record about which something is due now; it is not due any more.
    fn pop_due(&mut self, now: u64) -> Option<u64> {
        let (_, offset) = *self.timers.first().filter(|(due, _)| *due <= now)?;
        self.schedule(offset, None);
        Some(offset)
    }

    /// Nothing remains to be done about a record.
    fn finish(&mut self, offset: u64) {
        self.schedule(offset, None);
        let Some(entry) = self.entries.remove(&offset) else { return };
        self.bytes = self.bytes.saturating_sub(entry.record.memory_size());
        if let Some(meta) = entry.meta {
            self.ids.remove(&(meta.id, offset));
        }
        let newest = entry.final_after.unwrap_or(Position { offset: Count::new(offset), hash: entry.hash });
        match self.entries.range_mut(..offset).next_back() {
            Some((_, before)) => before.final_after = Some(newest),
            None => self.reached = Some(newest),
        }
    }

    /// The last record that is final with all before it, if that is another one than was told before.
    const fn advance(&mut self) -> Option<Position> {
        self.reached.take()
    }

    /// How many records are not final, and their bytes.
    fn usage(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }
}
