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

use super::answer::{Again, again};
use super::window::{Entry, Stage, Window};
use super::{Claim, Position, Record};

/// 1,024 letters about records that this node has not read yet; of further ones it writes its own.
const EARLY_MAX: usize = 1024;

/// 1,024 events that wait for a key, or for their producer's window: of further ones the first refusal stands. Whoever may write to a
/// topic can make up any number of them.
const STRANGERS_MAX: usize = 1024;
/// 131,072 records are read ahead of one that is not final: after a start they are read again, and a log keeps them only for so long.
const STRETCH_MAX: u64 = 128 * 1024;

/// What one partition may take of memory and time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Records that are not final.
    pub records: usize,
    /// Their bytes.
    pub bytes: usize,
    /// Events that are with the gate at once: it checks in the order in which they come, and what comes from elsewhere stands behind them.
    /// Those it has let in, the mempool shares out.
    pub at_gate: usize,
    /// After how many ms the next node takes over.
    pub takeover_ms: u64,
    /// For how many ms an event that is refused for now is handed in again.
    pub patience_ms: u64,
}

impl Default for Limits {
    /// 8,192 records and 4 MiB: some seconds of a busy partition. 256 at the gate: it checks so many together. Takeover after 2 s, several times what a decision takes.
    fn default() -> Self {
        Self { records: 8192, bytes: 4 * 1024 * 1024, at_gate: 256, takeover_ms: 2000, patience_ms: 30_000 }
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
        claim: Result<Claim, Refusal>,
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
    Left(ItemId, Refusal),
    /// A block was decided; the time by which others take over.
    Block(u64),
    /// A letter about this offset stands committed, with this mark.
    Letter(u64, Digest),
    /// The broker has acknowledged this node's letter.
    Written(u64),
    /// This node's letter could not be written.
    Unwritten(u64),
}

/// What is to be done.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Hand the event of this record in.
    Submit(Record),
    /// Write a letter about this record.
    Bury(Record, Refusal),
    /// Read no more, but keep polling.
    Pause,
    /// Read on.
    Resume,
    /// Everything up to here is final.
    Moved(Position),
}

/// The state of a partition.
#[derive(Clone, Debug)]
pub struct Partition {
    limits: Limits,
    now: u64,
    window: Window,
    /// The mempool takes nothing before the next block.
    full: bool,
    /// Nor anything of these producers.
    sated: BTreeSet<Kid>,
    /// What has to wait for that block.
    held_back: Vec<u64>,
    /// How many events are with the gate, and what is due and would have to stand in line there.
    at_gate: usize,
    in_line: BTreeSet<u64>,
    /// Records that wait for a key or a window, and some that did.
    strangers: BTreeSet<u64>,
    /// Letters about records that were not read yet.
    early: BTreeMap<u64, Digest>,
    paused: bool,
}

impl Partition {
    /// A partition of which nothing was read yet.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            now: 0,
            window: Window::default(),
            full: false,
            sated: BTreeSet::new(),
            held_back: Vec::new(),
            at_gate: 0,
            in_line: BTreeSet::new(),
            strangers: BTreeSet::new(),
            early: BTreeMap::new(),
            paused: false,
        }
    }

    /// Takes note of what happened and says what is to be done.
    #[must_use]
    pub fn step(&mut self, input: Input) -> Vec<Effect> {
        match input {
            Input::Read { record, claim, decided, rank } => self.read(record, claim, decided, rank),
            // What was handed in before this partition was begun anew is answered, too.
            Input::Answered => self.at_gate = self.at_gate.saturating_sub(1),
            Input::Decided(id) => self.window.find(&id).into_iter().for_each(|one| self.window.finish(one)),
            Input::Refused(offset, id, refusal) => {
                if self.window.find(&id).contains(&offset) {
                    self.refused(offset, &refusal);
                }
            }
            Input::Left(id, refusal) => {
                self.window.find(&id).into_iter().for_each(|offset| self.refused(offset, &refusal));
            }
            Input::Block(now) => {
                self.now = self.now.max(now);
                self.full = false;
                self.sated.clear();
                std::mem::take(&mut self.held_back)
                    .into_iter()
                    .for_each(|one| self.window.plan(one, Some(0)));
            }
            Input::Letter(offset, mark) => self.letter(offset, mark),
            Input::Written(offset) => {
                if self.window.get_mut(offset).is_some_and(|entry| matches!(entry.stage, Stage::Dead(_))) {
                    self.window.finish(offset);
                }
            }
            Input::Unwritten(offset) => self.window.plan(offset, Some(0)),
        }
        let mut effects = self.work();
        effects.extend(self.window.advance().map(Effect::Moved));
        effects.extend(self.flow());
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

    fn read(&mut self, record: Record, claim: Result<Claim, Refusal>, decided: bool, rank: usize) {
        let offset = record.offset;
        if self.window.newest().is_some_and(|newest| offset <= newest.offset.get()) {
            return;
        }
        let letter = self.early.remove(&offset);
        self.early = self.early.split_off(&offset);
        let (claim, stage) = match claim {
            Ok(claim) => (Some(claim), Stage::Waiting),
            Err(refusal) => (None, Stage::Dead(refusal)),
        };
        let mark = record.mark();
        self.window.push(Entry::new(record, mark, claim, stage));
        let turns = u64::try_from(rank).unwrap_or(u64::MAX);
        let due = self.now.saturating_add(self.limits.takeover_ms.saturating_mul(turns));
        if rank == 0 || !planted(Fault::NoTakeover) {
            self.window.plan(offset, Some(due));
        }
        if decided {
            self.window.finish(offset);
        }
        if let Some(mark) = letter {
            self.letter(offset, mark);
        }
    }

    fn letter(&mut self, offset: u64, mark: Digest) {
        let unread = self.window.newest().is_none_or(|newest| offset > newest.offset.get());
        if unread && self.early.len() < EARLY_MAX {
            self.early.insert(offset, mark);
        }
        let Some(entry) = self.window.get_mut(offset).filter(|entry| entry.mark == mark) else { return };
        entry.letter = true;
        // A letter about an event that this node takes for sound changes nothing: its writer may lie.
        if matches!(entry.stage, Stage::Dead(_)) || planted(Fault::LettersTrusted) {
            self.window.finish(offset);
        }
    }

    fn refused(&mut self, offset: u64, refusal: &Refusal) {
        let (now, limits) = (self.now, self.limits);
        if self.window.get_mut(offset).is_none_or(|entry| entry.stage != Stage::Offered) {
            return;
        }
        let again = again(refusal.code);
        // What is full says nothing about the event: patience begins with a refusal that does.
        let crowded = again == Again::Changed && !self.has_room_for(offset);
        let Some(entry) = self.window.get_mut(offset) else { return };
        let since = if again == Again::Later { now } else { *entry.refused.get_or_insert(now) };
        let patient = now.saturating_sub(since) < limits.patience_ms && !crowded;
        if again == Again::Never || (again != Again::Later && !patient) {
            entry.stage = Stage::Dead(refusal.clone());
            self.in_line.remove(&offset);
            let stands = entry.letter;
            // This node has judged it in its own turn: nobody else is waited for.
            self.window.plan(offset, Some(0));
            if stands {
                self.window.finish(offset);
            }
            return;
        }
        entry.stage = Stage::Waiting;
        self.in_line.remove(&offset);
        let producer = entry.claim.as_ref().map(|claim| claim.producer);
        let due = match again {
            Again::Later => {
                self.full = true;
                0
            }
            Again::Share => {
                self.sated.extend(producer);
                0
            }
            Again::Changed | Again::Never => now.saturating_add(limits.takeover_ms),
        };
        self.window.plan(offset, Some(due));
    }

    /// Whether a record may wait until something changes. Whoever waits already goes on.
    fn has_room_for(&mut self, offset: u64) -> bool {
        if self.strangers.len() >= STRANGERS_MAX && !self.strangers.contains(&offset) {
            let waits = |entry: &mut Entry| !matches!(entry.stage, Stage::Dead(_));
            self.strangers.retain(|one| self.window.get_mut(*one).is_some_and(waits));
        }
        let has_room = self.strangers.len() < STRANGERS_MAX;
        if has_room {
            self.strangers.insert(offset);
        }
        has_room || self.strangers.contains(&offset)
    }

    /// What is to be done next: who stands in line was due before.
    fn next(&mut self) -> Option<u64> {
        let first = if self.at_gate < self.limits.at_gate { self.in_line.pop_first() } else { None };
        first.or_else(|| self.window.due(self.now))
    }

    /// Does what is due.
    fn work(&mut self) -> Vec<Effect> {
        let mut effects = Vec::new();
        while let Some(offset) = self.next() {
            let Some(entry) = self.window.get_mut(offset) else { continue };
            if let Stage::Dead(refusal) = &entry.stage {
                effects.push(Effect::Bury(entry.record.clone(), refusal.clone()));
                continue;
            }
            let sated = entry.claim.as_ref().is_some_and(|claim| self.sated.contains(&claim.producer));
            if self.full || sated {
                self.held_back.push(offset);
                continue;
            }
            if self.at_gate >= self.limits.at_gate {
                self.in_line.insert(offset);
                continue;
            }
            self.at_gate = self.at_gate.saturating_add(1);
            entry.stage = Stage::Offered;
            effects.push(Effect::Submit(entry.record.clone()));
            // Whoever lets it go says so; should that be missed, it is handed in once more.
            self.window.plan(offset, Some(self.now.saturating_add(self.limits.patience_ms)));
            if planted(Fault::PositionBeforeFinality) {
                self.window.finish(offset);
            }
        }
        effects
    }

    fn flow(&mut self) -> Option<Effect> {
        let ((records, bytes), stretch) = (self.window.load(), self.window.stretch());
        let above = |percent: usize| {
            records.saturating_mul(100) > self.limits.records.saturating_mul(percent)
                || bytes.saturating_mul(100) > self.limits.bytes.saturating_mul(percent)
        };
        let far = if self.paused { STRETCH_MAX / 2 } else { STRETCH_MAX };
        let pause = if self.paused { above(50) } else { above(80) } || stretch > far;
        let change = pause != self.paused;
        self.paused = pause;
        change.then_some(if pause { Effect::Pause } else { Effect::Resume })
    }
}
