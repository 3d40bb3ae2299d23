//! Batches that no block has ordered yet, with the bytes that each author has in them.
//!
//! A pushed batch is written to the disk before any block names it, so that a vote need not wait for the disk. An author whose batches
//! are never ordered could fill the disks of all others with them. Therefore:
//!
//! - **Room.** Each author has [`BLOCKS`] times the bytes of a block here. Beyond that, its batches are taken only when a block
//!   names them.
//! - **End.** Once no block can name a batch any more, it leaves the disk. An own batch leaves when the next own one is written.
//!
//! **Promise**: nothing that a block has ordered leaves the disk. A batch is noted before it is on the disk, and no block that names it is
//! applied before that. When one is, the batch is forgotten here. A batch that a start finds on the disk is noted unless a block has ordered it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::agree::BatchHeader;
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::{BatchId, Epoch, Height, ValidatorIndex};

/// 4 full blocks: an honest author has one under way at a time, and a new one only after the batches of the last have become too old.
const BLOCKS: u64 = 4;
/// 4 KiB that every batch counts besides its items: header, signature, index.
const EACH: u64 = 4 * 1024;

/// An author in its epoch.
type Author = (Epoch, ValidatorIndex);

/// The last height whose block may name a batch, whose it is, and what it counts there.
type Noted = (Height, Author, u64);

/// The batches that no block has ordered.
pub(super) struct Unordered {
    batches: BTreeMap<BatchId, Noted>,
    parts: BTreeSet<(Height, BatchId)>,
    bytes: BTreeMap<Author, u64>,
    most: u64,
    /// For so many heights after its registry a batch may be named.
    life: u64,
}

const fn cost(header: &BatchHeader) -> u64 {
    header.bytes.get().saturating_add(EACH)
}

impl Unordered {
    /// Nothing yet.
    pub(super) fn new(limits: &Limits) -> Self {
        let (batches, parts, bytes) = (BTreeMap::new(), BTreeSet::new(), BTreeMap::new());
        let most = u64::from(limits.block_bytes) * BLOCKS;
        Self { batches, parts, bytes, most, life: u64::from(limits.registry_lag) * 2 }
    }

    /// Whether a pushed batch finds room.
    pub(super) fn has_room(&self, header: &BatchHeader) -> bool {
        let has = self.bytes.get(&(header.epoch, header.author)).copied().unwrap_or_default();
        has.saturating_add(cost(header)) <= self.most
    }

    /// Notes a batch that is taken.
    pub(super) fn put(&mut self, header: &BatchHeader) {
        let (id, author, bytes) = (header.id(), (header.epoch, header.author), cost(header));
        let end = Height::new(header.reg.get().saturating_add(self.life));
        if let Entry::Vacant(place) = self.batches.entry(id) {
            place.insert((end, author, bytes));
            self.parts.insert((end, id));
            *self.bytes.entry(author).or_default() += bytes;
        }
    }

    /// A batch was ordered, or is this node's own.
    pub(super) fn remove(&mut self, id: &BatchId) {
        let Some((end, author, bytes)) = self.batches.remove(id) else { return };
        self.parts.remove(&(end, *id));
        if let Some(sum) = self.bytes.get_mut(&author) {
            *sum = sum.saturating_sub(bytes);
            if *sum == 0 {
                self.bytes.remove(&author);
            }
        }
    }

    /// Takes out what no block above this height can name.
    pub(super) fn over(&mut self, applied: Height) -> Vec<BatchId> {
        let over = self.parts.iter().take_while(|(end, _)| *end <= applied);
        let over: Vec<_> = over.map(|(_, id)| *id).collect();
        over.iter().for_each(|id| self.remove(id));
        over
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::{BatchSeq, ChainId, Count, Digest};

    use super::*;

    const LIMITS: Limits = Limits {
        event_bytes: 1024 * 1024,
        batch_bytes: 1024 * 1024,
        block_bytes: 1024 * 1024,
        anchor_lag: 32,
        registry_lag: 128,
    };

    fn header(author: usize, number: u64, reg: u64) -> BatchHeader {
        BatchHeader {
            chain: ChainId(Digest::ZERO),
            author: ValidatorIndex::new(author).unwrap(),
            epoch: Epoch::ZERO,
            batch_seq: BatchSeq::new(number),
            reg: Height::new(reg),
            count: Count::new(1),
            bytes: Count::new(LIMITS.block_bytes.into()),
            root: Digest::ZERO,
        }
    }

    #[test]
    fn an_author_that_sends_old_batches_at_every_height_takes_its_room_and_no_more() {
        let (mut unordered, mut disk) = (Unordered::new(&LIMITS), BTreeSet::new());
        for height in 128..1128 {
            // At the next height no leader may order it any more.
            let pushed = header(1, height, height - 127);
            if unordered.has_room(&pushed) {
                unordered.put(&pushed);
                disk.insert(pushed.id());
            }
            assert!(unordered.has_room(&header(2, height, height)), "another author");
            unordered.over(Height::new(height)).iter().for_each(|id| assert!(disk.remove(id)));
            assert!(disk.len() < BLOCKS as usize, "{height}");
        }
    }

    #[test]
    fn an_ordered_batch_counts_no_more_and_stays() {
        let mut unordered = Unordered::new(&LIMITS);
        for number in 0..100 {
            let pushed = header(1, number, 1);
            assert!(unordered.has_room(&pushed));
            unordered.put(&pushed);
            unordered.remove(&pushed.id());
        }
        assert!(unordered.over(Height::new(u64::MAX)).is_empty());
    }
}
