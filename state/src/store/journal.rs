//! The journal, which indexes decided items by ID, by correlation ID (case) and by subject.
//!
//! The ID index encodes the position in the key, so a write needs no read. The entries of one ID sort in this
//! order:
//!
//! 1. The redrive that applied the event after it was rejected.
//! 2. Positions with a final outcome: the original first, then its duplicates.
//! 3. Attempts without a final outcome, newest first.
//!
//! The first entry is therefore the authoritative one, however often the item was batched. The case and
//! subject indexes have one row per value and block, which lists delta-encoded item indices.

use std::ops::RangeInclusive;

use cybermesh_executor::applied::DecidedItem;
use cybermesh_proto::{Class, Code, Height, ItemId};

use super::{CASES, EVENTS, SUBJECTS, StateReader, keys};
use crate::bytes::{Reader, number_from, put_varint};
use crate::db::Batch;
use crate::error::{StateError, ensure_within};
use crate::family::Family;

/// A page has at most 1,000 entries, which keeps responses small.
pub(crate) const PAGE_MAX: usize = 1000;
/// A lookup returns at most 16 positions of one item, because further duplicates add no information.
const COPIES_MAX: usize = 16;
/// The tags that sort the entries of one ID: applied by a redrive, final outcome, no final outcome.
const REDRIVEN: u8 = 0;
const FINAL: u8 = 1;
const OPEN: u8 = 2;

/// The position of an item in the chain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ItemPosition {
    /// The height of the item's block.
    pub height: Height,
    /// The index of the item in the block.
    pub index: u32,
}

/// One page of the results of a journal query.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The positions in ascending order.
    pub positions: Vec<ItemPosition>,
    /// The first position of the next page, or `None` on the last page.
    pub next: Option<ItemPosition>,
}

/// Writes the index entries for the items of a block.
pub(super) fn put(batch: &mut Batch<'_>, height: Height, items: &[DecidedItem]) {
    // The keys are sorted first, because the memtable inserts sorted keys faster.
    let positioned = || (0_u32..).zip(items).map(|(index, item)| (item, ItemPosition { height, index }));
    let redriven = positioned().filter_map(|(item, position)| {
        let event = item.search_keys.as_ref()?.redriven?;
        Some((event, REDRIVEN, position))
    });
    let mut positions: Vec<_> =
        positioned().map(|(item, position)| (item.id, tag(item), position)).chain(redriven).collect();
    positions.sort_unstable();
    for (id, tag, position) in positions {
        batch.put(&EVENTS, &key_of(&id, tag, position), &[]);
    }
    let found = || (0_u32..).zip(items).filter_map(|(index, item)| Some((index, item.search_keys.as_ref()?)));
    let cases = found().filter(|(_, found)| !found.correlation.is_empty());
    postings(batch, &CASES, height, cases.map(|(index, found)| (keys::text(&found.correlation), index)));
    postings(
        batch,
        &SUBJECTS,
        height,
        found().map(|(index, found)| (subject(&found.kind, &found.value), index)),
    );
}

/// Returns whether an outcome is final, so that resubmitting the item cannot change it.
#[must_use]
pub fn is_final(outcome: u16) -> bool {
    Code::from_number(outcome).is_some_and(|code| code.class() == Class::Final)
}

fn tag(item: &DecidedItem) -> u8 {
    if is_final(item.outcome) { FINAL } else { OPEN }
}

fn key_of(id: &ItemId, kind: u8, ItemPosition { height, index }: ItemPosition) -> Vec<u8> {
    let (height, index) = if kind == OPEN { (!height.get(), !index) } else { (height.get(), index) };
    keys::key(&[id.0.as_bytes(), &[kind], &height.to_be_bytes(), &index.to_be_bytes()])
}

/// Writes one posting list of item indices for each distinct name.
fn postings(
    batch: &mut Batch<'_>,
    family: &Family,
    height: Height,
    named: impl Iterator<Item = (Vec<u8>, u32)>,
) {
    let mut named: Vec<_> = named.collect();
    named.sort_unstable();
    for group in named.chunk_by(|(one, _), (other, _)| one == other) {
        let Some((name, _)) = group.first() else { continue };
        let key = keys::key(&[name, &height.get().to_be_bytes()]);
        batch.put(family, &key, &encode(group.iter().map(|(_, index)| *index)));
    }
}

fn subject(kind: &str, value: &str) -> Vec<u8> {
    [keys::text(kind), keys::text(value)].concat()
}

/// Delta-encodes ascending indices.
fn encode(indices: impl Iterator<Item = u32>) -> Vec<u8> {
    let mut row = Vec::new();
    let mut last = 0;
    for index in indices {
        put_varint(&mut row, u64::from(index - last));
        last = index;
    }
    row
}

fn decode(row: &[u8]) -> Option<Vec<u32>> {
    let mut last = 0_u32;
    Reader::new(row).list(|reader| {
        last = last.checked_add(reader.varint_u32()?)?;
        Some(last)
    })
}

impl StateReader {
    /// Returns up to 16 positions at which an item was decided. A redrive that applied the item comes first.
    /// The first final outcome and its duplicates follow, and then the attempts without a final outcome,
    /// newest first.
    pub fn positions_of(&self, id: &ItemId) -> Result<Vec<ItemPosition>, StateError> {
        self.positions(id, REDRIVEN..=OPEN, COPIES_MAX)
    }

    /// Returns whether the item has a final outcome in a block that the journal retains.
    pub fn has_final_outcome(&self, id: &ItemId) -> Result<bool, StateError> {
        Ok(!self.positions(id, FINAL..=FINAL, 1)?.is_empty())
    }

    /// Returns up to `limit` retained positions of an item that have one of the tags.
    fn positions(
        &self,
        id: &ItemId,
        tags: RangeInclusive<u8>,
        limit: usize,
    ) -> Result<Vec<ItemPosition>, StateError> {
        let [from, below] = [*tags.start(), tags.end() + 1].map(|tag| keys::key(&[id.0.as_bytes(), &[tag]]));
        let mut positions = Vec::new();
        for row in self.db.scan(&EVENTS, &from, &below)? {
            let (key, _) = row?;
            let position = position(&key).ok_or_else(|| EVENTS.damaged(&key, "invalid item position"))?;
            if position.height >= self.oldest_journal() {
                positions.push(position);
            }
            if positions.len() == limit {
                break;
            }
        }
        Ok(positions)
    }

    /// Returns a page of the items with this correlation ID, starting at `from`.
    pub fn by_correlation_id(
        &self,
        correlation: &str,
        from: Option<ItemPosition>,
        limit: usize,
    ) -> Result<Page, StateError> {
        self.page(&CASES, &keys::text(correlation), from, limit)
    }

    /// Returns a page of the items about a subject, starting at `from`.
    pub fn by_subject(
        &self,
        kind: &str,
        value: &str,
        from: Option<ItemPosition>,
        limit: usize,
    ) -> Result<Page, StateError> {
        self.page(&SUBJECTS, &subject(kind, value), from, limit)
    }

    fn page(
        &self,
        family: &Family,
        name: &[u8],
        from: Option<ItemPosition>,
        limit: usize,
    ) -> Result<Page, StateError> {
        ensure_within("page size", limit, PAGE_MAX)?;
        let height = from.map_or_else(|| self.oldest_journal(), |from| from.height);
        let first = keys::key(&[name, &height.get().to_be_bytes()]);
        let rows = self.db.scan(family, &first, &keys::key(&[name, &[0xff; 8]]))?;
        // The scan pins its files, so it sees all rows from the floor that is read after it has begun.
        let oldest = self.oldest_journal();
        let from = from.unwrap_or(ItemPosition { height: oldest, index: 0 });
        if from.height < oldest {
            return Err(StateError::Pruned { height, oldest });
        }
        let mut page = Page::default();
        for row in rows {
            let (key, list) = row?;
            let damaged = || family.damaged(&key, "invalid posting list");
            let height = Height::new(number_from(&key, name.len() + 1).ok_or_else(damaged)?);
            for index in decode(&list).ok_or_else(damaged)? {
                let position = ItemPosition { height, index };
                if position < from {
                    continue;
                }
                if page.positions.len() == limit {
                    page.next = Some(position);
                    return Ok(page);
                }
                page.positions.push(position);
            }
        }
        Ok(page)
    }
}

/// Decodes the position at the end of an ID index key.
pub(super) fn position(key: &[u8]) -> Option<ItemPosition> {
    let (kind, position) = key.get(33..)?.split_first()?;
    let (height, index) = position.split_first_chunk::<8>()?;
    let height = u64::from_be_bytes(*height);
    let index = u32::from_be_bytes(index.try_into().ok()?);
    match *kind {
        REDRIVEN | FINAL => Some(ItemPosition { height: Height::new(height), index }),
        OPEN => Some(ItemPosition { height: Height::new(!height), index: !index }),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{decode, encode};

    proptest! {
        #[test]
        fn index_lists_round_trip(set: std::collections::BTreeSet<u32>, noise: Vec<u8>) {
            let list: Vec<_> = set.into_iter().collect();
            prop_assert_eq!(decode(&encode(list.iter().copied())), Some(list));
            // Decoding arbitrary bytes must not panic.
            let _read = decode(&noise);
        }
    }
}
