//! The journal, which indexes decided items by ID and by correlation ID (case).
//!
//! The ID index encodes the position in the key, so a write needs no read. The entries of one ID sort in this
//! order:
//!
//! 1. The redrive that applied the event after it was rejected.
//! 2. Positions with a final outcome: the original first, then its duplicates.
//! 3. Attempts without a final outcome, newest first.
//!
//! The first entry is therefore the authoritative one, however often the item was batched. The keys of the case
//! index begin with the tenant, so a search never passes over the events of another tenant.

use std::ops::RangeInclusive;

use cybermesh_executor::context::applied::DecidedItem;
use cybermesh_proto::{Class, Code, Digest, Height, ItemId};

use super::index::Key;
use super::{INDEX, StateReader, keys};
use crate::bytes::put_bytes;
use crate::error::{Result, StateError, ensure_within};

/// A page has at most 1,000 entries, which keeps responses small.
pub(crate) const PAGE_MAX: usize = 1000;
/// A lookup returns at most 16 positions of one item, because further duplicates add no information.
const COPIES_MAX: usize = 16;
/// A lookup by prefix examines at most 64 IDs. Only forged items share 4 bytes so often.
const IDS_MAX: usize = 64;
/// The byte after the layout version says to which index a key belongs.
const BY_ID: u8 = 0;
const BY_CASE: u8 = 1;
/// The keys of one ID share 34 bytes, which a bloom filter covers.
pub(super) const ID_BYTES: usize = 34;
/// Each key ends with a height and an index.
const POSITION_BYTES: usize = 12;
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

/// Returns the index keys for the items of a block.
pub(super) fn keys_of(height: Height, items: &[DecidedItem]) -> Vec<Key> {
    let mut keys = Vec::with_capacity(items.len());
    for (index, item) in (0..).zip(items) {
        let position = ItemPosition { height, index };
        let tag = if is_final(item.outcome) { FINAL } else { OPEN };
        keys.push(key_of(by_id(&item.id, tag), position));
        let Some(found) = &item.search_keys else { continue };
        keys.extend(found.redriven.map(|event| key_of(by_id(&event, REDRIVEN), position)));
        if !found.correlation.is_empty() {
            keys.push(key_of(by_case(&found.tenant, &found.correlation), position));
        }
    }
    keys
}

/// Returns whether an outcome is final, so that resubmitting the item cannot change it.
#[must_use]
pub fn is_final(outcome: u16) -> bool {
    Code::from_number(outcome).is_some_and(|code| code.class() == Class::Final)
}

/// Returns the beginning of a key in the ID index.
fn by_id(id: &ItemId, tag: u8) -> Key {
    let mut name = Key::from_slice(&[keys::KEY_VERSION, BY_ID]);
    name.extend_from_slice(id.0.as_bytes());
    name.push(tag);
    name
}

/// Returns the beginning of a key in the case index, with room for a position. Each text has a length prefix, so that
/// adjacent texts are unambiguous.
fn by_case(tenant: &str, correlation: &str) -> Key {
    let mut name = Vec::with_capacity(4 + tenant.len() + correlation.len() + POSITION_BYTES);
    name.extend([keys::KEY_VERSION, BY_CASE]);
    put_bytes(&mut name, tenant.as_bytes());
    put_bytes(&mut name, correlation.as_bytes());
    Key::from_vec(name)
}

/// Returns whether the positions after this beginning of a key are stored newest first.
fn is_descending(name: &[u8]) -> bool {
    name.get(1) == Some(&BY_ID) && name.get(ID_BYTES) == Some(&OPEN)
}

fn key_of(mut name: Key, ItemPosition { height, index }: ItemPosition) -> Key {
    let (height, index) = if is_descending(&name) { (!height.get(), !index) } else { (height.get(), index) };
    name.extend_from_slice(&height.to_be_bytes());
    name.extend_from_slice(&index.to_be_bytes());
    name
}

impl StateReader {
    /// Returns up to 16 positions at which an item was decided. A redrive that applied the item comes first.
    /// The first final outcome and its duplicates follow, and then the attempts without a final outcome,
    /// newest first.
    pub fn positions_of(&self, id: &ItemId) -> Result<Vec<ItemPosition>> {
        self.positions(id, REDRIVEN..=OPEN, COPIES_MAX)
    }

    /// Returns the first 64 indexed IDs that begin with these bytes. Their items may be pruned.
    pub fn ids_with_prefix(&self, prefix: &[u8]) -> Result<Vec<ItemId>> {
        let mut from = [[keys::KEY_VERSION, BY_ID].as_slice(), prefix].concat();
        let below = [from.as_slice(), &[0xff; ID_BYTES]].concat();
        let mut ids = Vec::new();
        while ids.len() < IDS_MAX {
            let Some(key) = self.search(&from, &below, 1, |_| true)?.pop() else { break };
            let id = key.get(2..ID_BYTES).and_then(Digest::from_slice);
            let id = ItemId(id.ok_or_else(|| INDEX.damaged(&key, "invalid item ID"))?);
            from = by_id(&id, OPEN + 1).to_vec();
            ids.push(id);
        }
        Ok(ids)
    }

    /// Returns whether the item has a final outcome in a block that the journal retains.
    pub fn has_final_outcome(&self, id: &ItemId) -> Result<bool> {
        Ok(!self.positions(id, FINAL..=FINAL, 1)?.is_empty())
    }

    /// Returns up to `limit` retained positions of an item that have one of the tags.
    fn positions(&self, id: &ItemId, tags: RangeInclusive<u8>, limit: usize) -> Result<Vec<ItemPosition>> {
        let is_retained =
            |key: &[u8]| position(key).is_none_or(|found| found.height >= self.oldest_journal());
        decode(self.search(&by_id(id, *tags.start()), &by_id(id, tags.end() + 1), limit, is_retained)?)
    }

    /// Returns a page of a tenant's items with this correlation ID, starting at `from`.
    pub fn by_correlation_id(
        &self,
        tenant: &str,
        correlation: &str,
        from: Option<ItemPosition>,
        limit: usize,
    ) -> Result<Page> {
        ensure_within("page size", limit, PAGE_MAX)?;
        let name = by_case(tenant, correlation);
        let below = [name.as_slice(), &[0xff; POSITION_BYTES]].concat();

        loop {
            let first = from.unwrap_or(ItemPosition { height: self.oldest_journal(), index: 0 });
            let found = self.search(&key_of(name.clone(), first), &below, limit + 1, |_| true)?;
            // The search has seen all keys from the floor that is read after it.
            let oldest = self.oldest_journal();
            if first.height >= oldest {
                let mut positions = decode(found)?;
                let next = positions.get(limit).copied();
                positions.truncate(limit);
                return Ok(Page { positions, next });
            }
            if from.is_some() {
                return Err(StateError::Pruned { height: first.height, oldest });
            }
        }
    }
}

fn decode(keys: Vec<Vec<u8>>) -> Result<Vec<ItemPosition>> {
    keys.iter().map(|key| position(key).ok_or_else(|| INDEX.damaged(key, "invalid item position"))).collect()
}

/// Decodes the position at the end of a key.
pub(super) fn position(key: &[u8]) -> Option<ItemPosition> {
    let (rest, index) = key.split_last_chunk()?;
    let (name, height) = rest.split_last_chunk()?;
    let height = u64::from_be_bytes(*height);
    let index = u32::from_be_bytes(*index);
    let (height, index) = if is_descending(name) { (!height, !index) } else { (height, index) };
    Some(ItemPosition { height: Height::new(height), index })
}
