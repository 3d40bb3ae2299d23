//! The state machine for one source partition on one node.
//!
//! **Guarantee**: the position passes a record only when that record and all earlier ones are *final*. A
//! record is final if all events of its bundle are decided in certified blocks, or if this node has rejected it and its dead
//! letter is stored. Only the position survives a crash; later records are read again.
//!
//! ```text
//!             due                  decided
//!   Waiting ───────▶ Submitted ──────────────────────────────────▶ final
//!      ▲               │   │                                         ▲
//!      └─ temporary ───┘   └─ permanent ─▶ Rejected ─ dead letter ───┘
//!         refusal             refusal                 stored
//! ```
//!
//! **Time** comes from the [`TakeoverClock`](super::TakeoverClock), which advances only while events could
//! have been decided.
//!
//! **Limits**: the partition pauses at 80 % of its [`Limits`] and resumes at 50 %. The gap keeps pauses rare,
//! because each pause discards the client's prefetched records. Bundles wait for a quota only below 25 %, so a producer
//! that exceeds its quota never pauses the partition.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{Count, Digest, ItemId, Kid, Refusal};

use super::messages::{Effect, Input, Limits, Retry, retry_policy};
use super::{BundleMeta, Position, Record};

/// The maximum number of dead letters remembered for unread records. Beyond the limit, this node writes its
/// own dead letters.
const EARLY_DEAD_LETTERS_MAX: usize = 1024;

/// The maximum number of events that may wait for a key or for their stream's window. Any client with write
/// access can fabricate such events, so beyond the limit the first refusal is permanent.
const RETRY_LATER_MAX: usize = 1024;
/// The maximum number of events read beyond the oldest non-final record. A restart rereads them, and they must not
/// move a stream's window past that record.
const READ_AHEAD_MAX: u64 = 128 * 1024;

/// The state of a partition.
#[derive(Clone, Debug, Default)]
pub struct PartitionState {
    limits: Limits,
    now: u64,
    window: Window,
    /// Whether the mempool accepts no events until the next block.
    mempool_full: bool,
    /// The producers that have used their mempool share until the next block.
    throttled: BTreeSet<Kid>,
    /// The offsets that wait for the next block.
    deferred: Vec<u64>,
    /// The number of submitted bundles that admission has not answered yet.
    in_flight: usize,
    /// Offsets that are due but exceed [`Limits::in_flight`].
    queued: BTreeSet<u64>,
    /// The offsets that wait for a key or a stream's window, each with its number of events. Stale entries are removed
    /// at the limit.
    retry_later: BTreeMap<u64, usize>,
    /// The record hashes from dead letters for offsets that have not been read yet.
    early_dead_letters: BTreeMap<u64, Digest>,
    paused: bool,
}

impl PartitionState {
    /// Creates the state of an unread partition.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Handles one input and returns the effects that the caller must perform.
    #[must_use]
    pub fn step(&mut self, input: Input) -> Vec<Effect> {
        match input {
            Input::Read { record, meta, decided, rank } => self.on_record(record, meta, &decided, rank),
            // Answers can also arrive for bundles submitted before this partition was reset.
            Input::Answered => self.in_flight = self.in_flight.saturating_sub(1),
            Input::Decided(ids) => self.window.decide(&ids),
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
                for offset in std::mem::take(&mut self.deferred) {
                    self.window.schedule(offset, Some(0));
                }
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
        effects.extend(self.window.reached.take().map(Effect::Advanced));
        effects.extend(self.backpressure());
        effects
    }

    /// Returns the offset and hash of the newest record read.
    #[must_use]
    pub const fn newest(&self) -> Option<Position> {
        self.window.newest
    }

    /// Returns whether fetching should be paused.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        self.paused
    }

    fn on_record(
        &mut self,
        record: Record,
        meta: Result<BundleMeta, Refusal>,
        decided: &[ItemId],
        rank: usize,
    ) {
        let offset = record.offset;
        if self.window.newest.is_some_and(|newest| offset <= newest.offset.get()) {
            return;
        }
        let dead_letter = self.early_dead_letters.remove(&offset);
        self.early_dead_letters = self.early_dead_letters.split_off(&offset);
        let (meta, stage) = match meta {
            Ok(meta) => (Some(meta), Stage::Waiting),
            Err(refusal) => (None, Stage::Rejected(refusal)),
        };
        self.window.push(record, meta, stage);
        let turns = u64::try_from(rank).unwrap_or(u64::MAX);
        let due = self.now.saturating_add(self.limits.takeover_ms.saturating_mul(turns));
        if rank == 0 || !planted(Fault::NoTakeover) {
            self.window.schedule(offset, Some(due));
        }
        self.window.decide(decided);
        if let Some(hash) = dead_letter {
            self.on_dead_letter(offset, hash);
        }
    }

    fn on_dead_letter(&mut self, offset: u64, hash: Digest) {
        let unread = self.window.newest.is_none_or(|newest| offset > newest.offset.get());
        if unread && self.early_dead_letters.len() < EARLY_DEAD_LETTERS_MAX {
            self.early_dead_letters.insert(offset, hash);
        }
        let Some(entry) = self.window.get_mut(offset).filter(|entry| entry.hash == hash) else { return };
        let is_first = !std::mem::replace(&mut entry.has_dead_letter, true);
        // A dead letter counts only if this node has rejected the record, too. The dead letter's writer may
        // be Byzantine.
        if matches!(entry.stage, Stage::Rejected(_)) || planted(Fault::DeadLettersTrusted) {
            self.window.finish(offset);
        } else if is_first && entry.stage == Stage::Waiting && self.is_crowded() {
            // The node judges the record at once. A flood of refused records would otherwise fill the window of a node
            // that waits for its turn.
            self.window.schedule(offset, Some(0));
        }
    }

    fn on_refused(&mut self, offset: u64, refusal: &Refusal) {
        let now = self.now;
        let limits = self.limits;
        if self.window.get_mut(offset).is_none_or(|entry| entry.stage != Stage::Submitted) {
            return;
        }
        let retry = retry_policy(refusal.code);
        // A refusal by a busy node says nothing about the bundle, so only other refusals start the retry
        // period.
        let no_slot = retry == Retry::AfterStateChange && !self.reserve_retry_slot(offset);
        let is_crowded = self.is_crowded();
        let Some(entry) = self.window.get_mut(offset) else { return };
        let since = if retry == Retry::NodeBusy { now } else { *entry.first_refused.get_or_insert(now) };
        let (waited, wait) = (now.saturating_sub(since), refusal.retry_after_ms.unwrap_or(0));
        let must_leave = retry == Retry::OverQuota && (is_crowded || entry.has_dead_letter);
        let may_retry = waited.saturating_add(wait) < limits.retry_ms && !no_slot && !must_leave;
        if retry == Retry::Never || (retry != Retry::NodeBusy && !may_retry) {
            entry.stage = Stage::Rejected(refusal.clone());
            self.queued.remove(&offset);
            let has_dead_letter = entry.has_dead_letter;
            // This node has already waited for its rank, so it writes the dead letter immediately.
            self.window.schedule(offset, Some(0));
            if has_dead_letter {
                self.window.finish(offset);
            }
            return;
        }
        entry.stage = Stage::Waiting;
        self.queued.remove(&offset);
        let producer = entry.producer();
        let due = match retry {
            Retry::NodeBusy => {
                self.mempool_full = true;
                0
            }
            Retry::OverShare => {
                self.throttled.extend(producer);
                0
            }
            // Each attempt costs a check of the signatures, so the delay doubles.
            Retry::OverQuota => {
                let delay = wait.max(waited).max(limits.takeover_ms);
                now.saturating_add(delay).min(since.saturating_add(limits.retry_ms))
            }
            Retry::AfterStateChange | Retry::Never => now.saturating_add(limits.takeover_ms),
        };
        self.window.schedule(offset, Some(due));
    }

    /// Returns whether the record may wait for a state change. A record that already has a slot keeps it.
    fn reserve_retry_slot(&mut self, offset: u64) -> bool {
        if self.retry_later.contains_key(&offset) {
            return true;
        }
        let events = self.window.get_mut(offset).map_or(1, |entry| entry.events());
        let has_room = |waiting: &BTreeMap<u64, usize>| {
            waiting.values().sum::<usize>().saturating_add(events) <= RETRY_LATER_MAX
        };
        if !has_room(&self.retry_later) {
            let waits = |entry: &mut Entry| !matches!(entry.stage, Stage::Rejected(_));
            self.retry_later.retain(|offset, _| self.window.get_mut(*offset).is_some_and(waits));
        }
        let has_slot = has_room(&self.retry_later);
        if has_slot {
            self.retry_later.insert(offset, events);
        }
        has_slot
    }

    /// Takes the next offset to process. Queued offsets come first, because they were due earlier.
    fn next_due(&mut self) -> Option<u64> {
        let first = if self.in_flight < self.limits.in_flight { self.queued.pop_first() } else { None };
        first.or_else(|| self.window.pop_due(self.now))
    }

    /// Submits, defers or dead-letters every record that is due.
    fn run_due(&mut self) -> Vec<Effect> {
        let mut effects = Vec::new();
        while let Some(offset) = self.next_due() {
            let Some(entry) = self.window.get_mut(offset) else { continue };
            if let Stage::Rejected(refusal) = &entry.stage {
                effects.push(Effect::DeadLetter(entry.record.clone(), refusal.clone()));
                continue;
            }
            let throttled = entry.producer().is_some_and(|producer| self.throttled.contains(&producer));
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
            effects.extend(entry.meta.clone().map(|meta| Effect::Submit(entry.record.clone(), meta)));
            // The timer resubmits the bundle in case a notification about it is lost.
            self.window.schedule(offset, Some(self.now.saturating_add(self.limits.retry_ms)));
            if planted(Fault::PositionBeforeFinality) {
                self.window.finish(offset);
            }
        }
        effects
    }

    /// Returns whether the window uses more than this share of its events or bytes.
    fn is_above(&self, percent: usize) -> bool {
        self.window.events.saturating_mul(100) > self.limits.events.saturating_mul(percent)
            || self.window.bytes.saturating_mul(100) > self.limits.bytes.saturating_mul(percent)
    }

    /// Returns whether the partition uses more than a quarter of a limit, so that refused records must not wait.
    fn is_crowded(&self) -> bool {
        self.is_above(25) || self.window.read_ahead() > READ_AHEAD_MAX / 4
    }

    fn backpressure(&mut self) -> Option<Effect> {
        let read_ahead = self.window.read_ahead();
        let read_ahead_max = if self.paused { READ_AHEAD_MAX / 2 } else { READ_AHEAD_MAX };
        let pause = self.is_above(if self.paused { 50 } else { 80 }) || read_ahead > read_ahead_max;
        if pause == self.paused {
            return None;
        }
        self.paused = pause;
        Some(if pause { Effect::Pause } else { Effect::Resume })
    }
}

/// The stage of a record that is not final.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Stage {
    /// The record waits for this node's turn, or for a retry.
    Waiting,
    /// The bundle is in admission or in the mempool.
    Submitted,
    /// This node has refused the record permanently, and waits until a dead letter is stored.
    Rejected(Refusal),
}

#[derive(Clone, Debug)]
struct Entry {
    record: Record,
    hash: Digest,
    meta: Option<BundleMeta>,
    /// The number of events that are not known to be decided.
    undecided: usize,
    /// The number of events that were read up to the end of this record.
    read_until: u64,
    stage: Stage,
    /// Whether a committed dead letter with this record's hash exists.
    has_dead_letter: bool,
    /// The start of the retry period.
    first_refused: Option<u64>,
    /// The time at which the record is processed next.
    due: Option<u64>,
    /// The newest final record between this entry and the next entry.
    final_after: Option<Position>,
}

impl Entry {
    /// Returns the number of events that the limits charge.
    fn events(&self) -> usize {
        self.meta.as_ref().map_or(1, |meta| meta.events.len())
    }

    fn producer(&self) -> Option<Kid> {
        Some(self.meta.as_ref()?.events.first()?.producer)
    }
}

/// The records of a partition that are not final, each with a timer.
///
/// From each run of final records the window keeps only the last position. A record that waits for a long
/// time therefore blocks the partition's position, but later records are still processed and freed.
#[derive(Clone, Debug, Default)]
struct Window {
    entries: BTreeMap<u64, Entry>,
    /// The bundles, each with its offset.
    bundles: BTreeSet<(ItemId, u64)>,
    /// The events that are not known to be decided, each with the offset of a bundle that contains it.
    undecided: BTreeSet<(ItemId, u64)>,
    timers: BTreeSet<(u64, u64)>,
    newest: Option<Position>,
    /// The events and the bytes of the entries.
    events: usize,
    bytes: usize,
    /// The number of all events read, final or not.
    read: u64,
    /// The new position, until the end of the step.
    reached: Option<Position>,
}

impl Window {
    fn push(&mut self, record: Record, meta: Option<BundleMeta>, stage: Stage) {
        let offset = record.offset;
        let hash = record.hash();
        self.newest = Some(Position { offset: Count::new(offset), hash });
        self.bytes = self.bytes.saturating_add(record.memory_size());
        let events = meta.as_ref().map_or(1, |meta| meta.events.len());
        self.events = self.events.saturating_add(events);
        self.read = self.read.saturating_add(events as u64);
        if let Some(meta) = &meta {
            self.bundles.insert((meta.id, offset));
            self.undecided.extend(meta.events.iter().map(|event| (event.id, offset)));
        }
        let entry = Entry {
            record,
            hash,
            meta,
            undecided: events,
            read_until: self.read,
            stage,
            has_dead_letter: false,
            first_refused: None,
            due: None,
            final_after: None,
        };
        self.entries.insert(offset, entry);
    }

    /// Returns the number of events behind the oldest non-final record.
    fn read_ahead(&self) -> u64 {
        self.entries.first_key_value().map_or(0, |(_, first)| self.read.saturating_sub(first.read_until))
    }

    fn get_mut(&mut self, offset: u64) -> Option<&mut Entry> {
        self.entries.get_mut(&offset)
    }

    /// Returns the offsets of the records that contain this bundle.
    fn find(&self, id: &ItemId) -> Vec<u64> {
        self.bundles.range((*id, 0)..=(*id, u64::MAX)).map(|(_, offset)| *offset).collect()
    }

    /// Notes decided events, and finishes each record that has no other undecided event.
    fn decide(&mut self, events: &[ItemId]) {
        for id in events {
            while let Some(&(_, offset)) =
                self.undecided.range((*id, 0)..).next().filter(|(next, _)| next == id)
            {
                self.undecided.remove(&(*id, offset));
                let Some(entry) = self.entries.get_mut(&offset) else { continue };
                entry.undecided = entry.undecided.saturating_sub(1);
                if entry.undecided == 0 {
                    self.finish(offset);
                }
            }
        }
    }

    /// Replaces or clears a record's timer. Does nothing for a final record.
    fn schedule(&mut self, offset: u64, due: Option<u64>) {
        let Some(entry) = self.entries.get_mut(&offset) else { return };
        if let Some(old) = std::mem::replace(&mut entry.due, due) {
            self.timers.remove(&(old, offset));
        }
        self.timers.extend(due.map(|due| (due, offset)));
    }

    /// Clears the earliest expired timer and returns its offset.
    fn pop_due(&mut self, now: u64) -> Option<u64> {
        let (_, offset) = *self.timers.first().filter(|(due, _)| *due <= now)?;
        self.schedule(offset, None);
        Some(offset)
    }

    /// Marks a record as final and frees its entry.
    fn finish(&mut self, offset: u64) {
        self.schedule(offset, None);
        let Some(entry) = self.entries.remove(&offset) else { return };
        self.bytes = self.bytes.saturating_sub(entry.record.memory_size());
        self.events = self.events.saturating_sub(entry.events());
        if let Some(meta) = &entry.meta {
            self.bundles.remove(&(meta.id, offset));
            for event in meta.events.iter().filter(|_| entry.undecided > 0) {
                self.undecided.remove(&(event.id, offset));
            }
        }
        let newest = entry.final_after.unwrap_or(Position { offset: Count::new(offset), hash: entry.hash });
        match self.entries.range_mut(..offset).next_back() {
            Some((_, before)) => before.final_after = Some(newest),
            None => self.reached = Some(newest),
        }
    }
}
