//! The records of a partition that are not final, and when something is due about each.
//!
//! Of those that are final only the newest before the next open one is remembered: a record that waits for long holds the position,
//! and neither memory nor the records behind it.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::{Count, Digest, ItemId, Refusal};

use super::{Claim, Position, Record};

/// Where a record is.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// It is another node's turn, or refused for now.
    Waiting,
    /// The mempool has it.
    Offered,
    /// This node judged it fit for no block; its letter has to stand.
    Dead(Refusal),
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) record: Record,
    pub(super) mark: Digest,
    pub(super) claim: Option<Claim>,
    pub(super) stage: Stage,
    /// A letter with its mark stands committed.
    pub(super) letter: bool,
    /// Since when it is refused for now.
    pub(super) refused: Option<u64>,
    /// When something is to be done about it.
    due: Option<u64>,
    /// The newest final record between this one and the next open one.
    behind: Option<Position>,
}

impl Entry {
    pub(super) const fn new(record: Record, mark: Digest, claim: Option<Claim>, stage: Stage) -> Self {
        Self { record, mark, claim, stage, letter: false, refused: None, due: None, behind: None }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Window {
    entries: BTreeMap<u64, Entry>,
    ids: BTreeSet<(ItemId, u64)>,
    agenda: BTreeSet<(u64, u64)>,
    newest: Option<Position>,
    bytes: usize,
    /// The newest final record before all open ones, until it is told.
    reached: Option<Position>,
}

impl Window {
    pub(super) fn push(&mut self, entry: Entry) {
        let offset = entry.record.offset;
        self.newest = Some(Position { offset: Count::new(offset), mark: entry.mark });
        self.bytes = self.bytes.saturating_add(entry.record.weight());
        self.ids.extend(entry.claim.as_ref().map(|claim| (claim.id, offset)));
        self.entries.insert(offset, entry);
    }

    /// The newest record that was read.
    pub(super) const fn newest(&self) -> Option<Position> {
        self.newest
    }

    /// How far the newest record is ahead of the first open one.
    pub(super) fn stretch(&self) -> u64 {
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
    pub(super) fn plan(&mut self, offset: u64, due: Option<u64>) {
        let Some(entry) = self.entries.get_mut(&offset) else { return };
        if let Some(old) = std::mem::replace(&mut entry.due, due) {
            self.agenda.remove(&(old, offset));
        }
        self.agenda.extend(due.map(|due| (due, offset)));
    }

    /// The oldest record about which something is due now; it is not due any more.
    pub(super) fn due(&mut self, now: u64) -> Option<u64> {
        let (_, offset) = *self.agenda.first().filter(|(due, _)| *due <= now)?;
        self.plan(offset, None);
        Some(offset)
    }

    /// Nothing remains to be done about a record.
    pub(super) fn finish(&mut self, offset: u64) {
        self.plan(offset, None);
        let Some(entry) = self.entries.remove(&offset) else { return };
        self.bytes = self.bytes.saturating_sub(entry.record.weight());
        if let Some(claim) = entry.claim {
            self.ids.remove(&(claim.id, offset));
        }
        let newest = entry.behind.unwrap_or(Position { offset: Count::new(offset), mark: entry.mark });
        match self.entries.range_mut(..offset).next_back() {
            Some((_, before)) => before.behind = Some(newest),
            None => self.reached = Some(newest),
        }
    }

    /// The last record that is final with all before it, if that is another one than was told before.
    pub(super) const fn advance(&mut self) -> Option<Position> {
        self.reached.take()
    }

    /// How many records are not final, and their bytes.
    pub(super) fn load(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }
}
