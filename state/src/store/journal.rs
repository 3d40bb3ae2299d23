//! The journal: where an item was decided, by its identity, by the case it belongs to, by its subject.
//!
//! Identities are keys with the place in them, and writing needs no look at what is there. The redrive that gave a rejected
//! event its effect comes first, under the identity of the event, too. Places with a final outcome follow: where the item had
//! its effect, then its copies. Tries that left it open stand behind them, the newest first. So the one that counts is found
//! at once, however often an item was packed. Cases and subjects have one row for each of their values and block, with the
//! places in the block as differences.

use cybermesh_executor::applied::DecidedItem;
use cybermesh_proto::{Class, Code, Height, ItemId};

use super::{CASES, EVENTS, SUBJECTS, StateReader, keys};
use crate::bytes::{Reader, put_varint};
use crate::db::Batch;
use crate::error::{StateError, ensure_within};
use crate::family::Family;

/// 1,000 places in a page: an answer of some kilobytes.
pub(crate) const PAGE_MAX: usize = 1000;
/// 16 places of one item are named; more say nothing new.
const COPIES_MAX: usize = 16;
/// In the key of an identity, before its place: a redrive gave it its effect, the outcome is final, or the item is still open.
const REDRIVEN: u8 = 0;
const FINAL: u8 = 1;
const OPEN: u8 = 2;

/// The place of an item in the chain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ItemPosition {
    /// The height.
    pub height: Height,
    /// Its number in the block.
    pub index: u32,
}

/// Some places in order, and where to go on.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The places, ascending.
    pub positions: Vec<ItemPosition>,
    /// The first place of the next page; none if this is the last one.
    pub next: Option<ItemPosition>,
}

/// Writes what the items of a block can be found by.
pub(super) fn put(batch: &mut Batch<'_>, height: Height, items: &[DecidedItem]) {
    // In order of their keys: neighbours find their places in the database's memory faster than strangers.
    let positioned = || (0_u32..).zip(items).map(|(index, item)| (item, ItemPosition { height, index }));
    let redriven = positioned().filter_map(|(item, position)| {
        let event = item.search_keys.as_ref()?.redriven?;
        Some(key_of(&event, REDRIVEN, position))
    });
    let mut positions: Vec<_> =
        positioned().map(|(item, position)| identity(item, position)).chain(redriven).collect();
    positions.sort_unstable();
    for key in positions {
        batch.put(&EVENTS, &key, &[]);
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

/// Whether an outcome is the last word on an item.
#[must_use]
pub fn is_final(outcome: u16) -> bool {
    Code::from_number(outcome).is_some_and(|code| code.class() == Class::Final)
}

fn identity(item: &DecidedItem, position: ItemPosition) -> Vec<u8> {
    key_of(&item.id, if is_final(item.outcome) { FINAL } else { OPEN }, position)
}

fn key_of(id: &ItemId, kind: u8, ItemPosition { height, index }: ItemPosition) -> Vec<u8> {
    let (height, index) = if kind == OPEN { (!height.get(), !index) } else { (height.get(), index) };
    keys::key(&[id.0.as_bytes(), &[kind], &height.to_be_bytes(), &index.to_be_bytes()])
}

/// One row for each name with the places that have it.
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

/// Ascending numbers as differences.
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
    let mut reader = Reader::new(row);
    let mut last = 0_u32;
    let mut indices = Vec::new();
    while !reader.is_empty() {
        last = last.checked_add(reader.varint_u32()?)?;
        indices.push(last);
    }
    Some(indices)
}

impl StateReader {
    /// Where an item was decided: the redrive that gave it its effect, then its first final outcome, then copies without
    /// effect, then tries that left it open, the newest first; at most 16.
    pub fn positions_of(&self, id: &ItemId) -> Result<Vec<ItemPosition>, StateError> {
        let from = keys::key(&[id.0.as_bytes()]);
        let below = keys::key(&[id.0.as_bytes(), &[OPEN + 1]]);
        let mut positions = Vec::new();
        for row in self.db.scan(&EVENTS, &from, &below)?.take(COPIES_MAX) {
            let (key, _) = row?;
            positions.push(position(&key).ok_or_else(|| StateError::damaged(EVENTS.name, &key, "no place"))?);
        }
        Ok(positions)
    }

    /// Whether an item came to its end in a block that the journal still has.
    pub fn has_final_outcome(&self, id: &ItemId) -> Result<bool, StateError> {
        let [from, below] = [FINAL, OPEN].map(|kind| keys::key(&[id.0.as_bytes(), &[kind]]));
        Ok(self.db.first(&EVENTS, &from, &below)?.is_some())
    }

    /// The items of a case, from a place on.
    pub fn by_correlation_id(
        &self,
        correlation: &str,
        from: Option<ItemPosition>,
        limit: usize,
    ) -> Result<Page, StateError> {
        self.page(&CASES, &keys::text(correlation), from, limit)
    }

    /// The items about a subject, from a place on.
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
        ensure_within("places in a page", limit, PAGE_MAX)?;
        let from = from.unwrap_or(ItemPosition { height: Height::ZERO, index: 0 });
        let first = keys::key(&[name, &from.height.get().to_be_bytes()]);
        let below = keys::key(&[name, &[0xff; 8]]);
        let mut page = Page::default();
        for row in self.db.scan(family, &first, &below)? {
            let (key, list) = row?;
            let damaged = || StateError::damaged(family.name, &key, "no list of places");
            let height = key.get(name.len() + 1..).and_then(|height| height.try_into().ok());
            let height = Height::new(u64::from_be_bytes(height.ok_or_else(damaged)?));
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

/// The place at the end of an identity's key.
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
            // Total on anything.
            let _read = decode(&noise);
        }
    }
}
