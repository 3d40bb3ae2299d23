//! The entries of the index. Their order is that of their bytes, in memory and on disk.
//!
//! ```text
//!   8 bytes   the beginning of an item's ID, or of the hash of a tenant's case
//!   4 bytes   a hash of all its bytes, with a key that only this node knows
//!   1 byte    the kind
//!   8 bytes   the height in 5 bytes, and the index in the block in 3
//! ```
//!
//! Two IDs share their first 12 bytes with a chance of 2^-96. A producer that searches for such a pair lacks the key.

use cybermesh_executor::context::applied::DecidedItem;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Class, Code, Digest, Height};
use twox_hash::XxHash3_64;

use crate::bytes::put_bytes;
use crate::owner::InstanceId;

pub(super) const ENTRY_BYTES: usize = 21;
/// The bytes of an ID that an entry has unchanged.
pub(super) const PLAIN_BYTES: usize = 8;
const NAME_BYTES: usize = 12;
/// The bytes of an entry that its block's row has: all but the height.
pub(super) const IN_BLOCK_BYTES: usize = 16;
const INDEX_BITS: u32 = 24;

/// The position of an item in the chain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ItemPosition {
    /// The height of the item's block.
    pub height: Height,
    /// The index of the item in the block.
    pub index: u32,
}

/// What an entry says about its ID. The first entry of an ID is the authoritative one, however often it was batched.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub(super) enum Kind {
    /// A redrive has applied the event.
    Redriven,
    /// The event was applied. No other copy comes before it, and no redrive after it.
    Applied,
    /// The event used its sequence number, and was rejected.
    Rejected,
    /// An item that is no event got a final outcome.
    Final,
    /// The event's sequence number was used already.
    Duplicate,
    /// The item got no final outcome. These entries have their positions inverted, so the newest comes first.
    Open,
    /// The event belongs to the case.
    Case,
}

/// The name of an ID or a case in this node's index.
pub(super) type Name = [u8; NAME_BYTES];

/// One entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::store) struct Entry(pub(super) [u8; ENTRY_BYTES]);

/// Computes names with the key of one store.
#[derive(Clone, Copy)]
pub(in crate::store) struct Names(u64);

/// Returns whether an outcome is final, so that resubmitting the item cannot change it.
#[must_use]
pub fn is_final(outcome: u16) -> bool {
    Code::from_number(outcome).is_some_and(|code| code.class() == Class::Final)
}

impl Names {
    pub(super) fn new(instance: InstanceId) -> Self {
        Self(XxHash3_64::oneshot(&instance.0))
    }

    pub(super) fn of_id(self, id: &Digest) -> Name {
        let mut name = Name::default();
        name[..PLAIN_BYTES].copy_from_slice(&id.as_bytes()[..PLAIN_BYTES]);
        let check = XxHash3_64::oneshot_with_seed(self.0, id.as_bytes()).to_be_bytes();
        name[PLAIN_BYTES..].copy_from_slice(&check[..NAME_BYTES - PLAIN_BYTES]);
        name
    }

    /// The name depends on the tenant, so a search never passes over the events of another tenant.
    pub(super) fn of_case(self, tenant: &str, correlation: &str) -> Name {
        let mut tenant_with_length = Vec::new();
        put_bytes(&mut tenant_with_length, tenant.as_bytes());
        self.of_id(&sha256(&[&tenant_with_length, correlation.as_bytes()]))
    }

    /// Returns the entries for the items of a block.
    pub(in crate::store) fn entries(self, height: Height, items: &[DecidedItem]) -> Vec<Entry> {
        let mut entries = Vec::with_capacity(items.len());
        for (index, item) in (0..).zip(items) {
            let position = ItemPosition { height, index };
            entries.push(Entry::new(self.of_id(&item.id.0), kind_of(item), position));
            let Some(found) = &item.search_keys else { continue };
            if let Some(event) = found.redriven {
                entries.push(Entry::new(self.of_id(&event.0), Kind::Redriven, position));
            }
            if !found.correlation.is_empty() {
                entries.push(Entry::new(
                    self.of_case(&found.tenant, &found.correlation),
                    Kind::Case,
                    position,
                ));
            }
        }
        entries
    }
}

fn kind_of(item: &DecidedItem) -> Kind {
    let is_event = item.search_keys.as_ref().is_some_and(|found| found.redriven.is_none());
    match Code::from_number(item.outcome).filter(|code| code.class() == Class::Final) {
        None => Kind::Open,
        Some(Code::EventSeqUsed) => Kind::Duplicate,
        Some(code) if is_event && code.is_applied() => Kind::Applied,
        Some(_) if is_event => Kind::Rejected,
        Some(_) => Kind::Final,
    }
}

impl Entry {
    /// The bounds of all entries.
    pub(super) const LOWEST: Self = Self([0; ENTRY_BYTES]);
    pub(super) const HIGHEST: Self = Self([u8::MAX; ENTRY_BYTES]);

    pub(super) fn new(name: Name, kind: Kind, position: ItemPosition) -> Self {
        let mut entry = Self::LOWEST.beginning_with(&name);
        entry.0[NAME_BYTES] = kind as u8;
        entry.at(position)
    }

    /// Replaces the first bytes.
    pub(super) fn beginning_with(mut self, bytes: &[u8]) -> Self {
        self.0[..bytes.len()].copy_from_slice(bytes);
        self
    }

    pub(super) fn name(&self) -> &[u8] {
        &self.0[..NAME_BYTES]
    }

    pub(super) const fn is(&self, kind: Kind) -> bool {
        self.0[NAME_BYTES] == kind as u8
    }

    pub(super) fn position(&self) -> ItemPosition {
        let packed = self.0.last_chunk().map_or(0, |packed| u64::from_be_bytes(*packed));
        let packed = if self.is(Kind::Open) { !packed } else { packed };
        ItemPosition { height: Height::new(packed >> INDEX_BITS), index: (packed % (1 << INDEX_BITS)) as u32 }
    }

    /// Replaces the position. Only the bound of a search can exceed the bytes, and then stands for the highest value.
    fn at(mut self, ItemPosition { height, index }: ItemPosition) -> Self {
        let height = height.get().min(u64::MAX >> INDEX_BITS);
        let packed = height << INDEX_BITS | u64::from(index).min((1 << INDEX_BITS) - 1);
        let packed = if self.is(Kind::Open) { !packed } else { packed };
        self.0[NAME_BYTES + 1..].copy_from_slice(&packed.to_be_bytes());
        self
    }

    /// Appends the entry to the row of its block.
    pub(super) fn put_in_block(&self, row: &mut Vec<u8>) {
        row.extend_from_slice(&self.0[..=NAME_BYTES]);
        row.extend_from_slice(&self.position().index.to_be_bytes()[1..]);
    }

    /// Reads an entry from the row of its block.
    pub(super) fn in_block(height: Height, bytes: &[u8; IN_BLOCK_BYTES]) -> Self {
        let [head @ .., high, middle, low] = bytes;
        let index = u32::from_be_bytes([0, *high, *middle, *low]);
        Self::LOWEST.beginning_with(head).at(ItemPosition { height, index })
    }
}
