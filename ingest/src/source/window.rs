//! The records of a partition that are not final, and when something is due about each.
//!
//! Of those that are final only the newest before the next open one is remembered: a record that waits for long holds the position,
//! and neither memory nor the records behind it.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::{Count, Digest, ItemId, Refusal};

use super::{EventMeta, Position, Record};

/// Where a record is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// It is another node's turn, or refused for now.
    Waiting,
    /// The mempool has it.
    Submitted,
    /// This node judged it fit for no block; its letter has to stand.
    Rejected(Refusal),
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) record: Record,
    pub(super) hash: Digest,
    pub(super) meta: Option<EventMeta>,
    pub(super) stage: Stage,
    /// A letter with its mark stands committed.
    pub(super) has_dead_letter: bool,
    /// Since when it is refused for now.
    pub(super) first_refused: Option<u64>,
    /// When something is to be done about it.
    due: Option<u64>,
    /// The newest final record between this one and the next open one.
    final_after: Option<Position>,
}

impl Entry {
    pub(super) const fn new(record: Record, hash: Digest, meta: Option<EventMeta>, stage: Stage) -> Self {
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
pub(super) struct Window {
    entries: BTreeMap<u64, Entry>,
    ids: BTreeSet<(ItemId, u64)>,
    timers: BTreeSet<(u64, u64)>,
    newest: Option<Position>,
    bytes: usize,
    /// The newest final record before all open ones, until it is told.
    reached: Option<Position>,
}

impl Window {
    pub(super) fn push(&mut self, entry: Entry) {
        let offset = entry.record.offset;
        self.newest = Some(Position { offset: Count::new(offset), hash: entry.hash });
        self.bytes = self.bytes.saturating_add(entry.record.memory_size());
        self.ids.extend(entry.meta.as_ref().map(|meta| (meta.id, offset)));
        self.entries.insert(offset, entry);
    }

    /// The newest record that was read.
    pub(super) const fn newest(&self) -> Option<Position> {
        self.newest
    }

    /// How far the newest record is ahead of the first open one.
    pub(super) fn read_ahead(&self) -> u64 {
        let first = self.entries.first_key_value().map(|(offset, _)| *offset);
        let newest = self.newest.map(|newest| newest.offset.get());
        newest.zip(first).map_or(0, |(newest, first)| newest.saturating_sub(first))
    }

    pub(super) fn get_mut(&mut self, offset: u64) -> Option<&mut Entry> {
        self.entries.get_mut(&offset)
    }

    /// The records that hold this event.
    pub(super) fn find(&self, id: &ItemId) -> Vec<u64> {
        self.ids.range((*id, 0)..=(*id, u64::MAX)).map(|(_, offset)| *offset).collect()
    }

    /// Something is due about a record then, and not before; never about one that is final.
    pub(super) fn schedule(&mut self, offset: u64, due: Option<u64>) {
        let Some(entry) = self.entries.get_mut(&offset) else { return };
        if let Some(old) = std::mem::replace(&mut entry.due, due) {
            self.timers.remove(&(old, offset));
        }
        self.timers.extend(due.map(|due| (due, offset)));
    }

    /// The oldest record about which something is due now; it is not due any more.
    pub(super) fn pop_due(&mut self, now: u64) -> Option<u64> {
        let (_, offset) = *self.timers.first().filter(|(due, _)| *due <= now)?;
        self.schedule(offset, None);
        Some(offset)
    }

    /// Nothing remains to be done about a record.
    pub(super) fn finish(&mut self, offset: u64) {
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
    pub(super) const fn advance(&mut self) -> Option<Position> {
        self.reached.take()
    }

    /// How many records are not final, and their bytes.
    pub(super) fn usage(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }
}
