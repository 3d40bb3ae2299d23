//! The frontier (right edge) of an append-only Merkle log, and inclusion paths over short lists of leaf
//! hashes.
//!
//! [`cybermesh_proto::merkle`] has the same arithmetic over leaf data. The store needs its own version
//! because it receives hashes and must learn which inner nodes complete a tile.

use cybermesh_proto::Digest;
use cybermesh_proto::merkle::{empty_root, node_hash, root_of};

/// A tile contains 2^8 hashes of one level.
pub(crate) const TILE_BITS: u32 = 8;

/// The roots of a log's perfect subtrees, largest first, and its size.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Frontier {
    size: u64,
    peaks: Vec<Digest>,
}

/// A hash to store in a tile, as (level, index, hash).
pub(crate) type TileHash = (u8, u64, Digest);

impl Frontier {
    /// Creates a frontier. `peaks` has one root for each set bit of `size`.
    pub(crate) const fn new(size: u64, peaks: Vec<Digest>) -> Self {
        Self { size, peaks }
    }

    pub(crate) const fn size(&self) -> u64 {
        self.size
    }

    /// Appends a leaf and pushes the resulting new tile hashes to `tiles`.
    pub(crate) fn append(&mut self, leaf: Digest, tiles: &mut Vec<TileHash>) {
        tiles.push((0, self.size, leaf));
        let mut hash = leaf;
        for height in 1..=self.size.trailing_ones() {
            if let Some(left) = self.peaks.pop() {
                hash = node_hash(&left, &hash);
            }
            if height % TILE_BITS == 0 {
                tiles.push(((height / TILE_BITS) as u8, self.size >> height, hash));
            }
        }
        self.peaks.push(hash);
        self.size += 1;
    }

    pub(crate) fn root(&self) -> Digest {
        let mut peaks = self.peaks.iter().rev();
        match peaks.next() {
            None => empty_root(),
            Some(last) => peaks.fold(*last, |right, left| node_hash(left, &right)),
        }
    }
}

/// Returns the largest power of two below `size`, which must be at least 2.
pub(crate) const fn split_point(size: u64) -> u64 {
    size.next_power_of_two() / 2
}

/// Returns the inclusion path of `leaves[index]`, or `None` if the index is out of range.
pub(crate) fn path_in(leaves: &[Digest], index: usize) -> Option<Vec<Digest>> {
    let mut part = leaves;
    let mut index = index;
    if index >= part.len() {
        return None;
    }
    let mut path = Vec::new();
    while part.len() > 1 {
        let (left, right) = part.split_at(split_point(part.len() as u64) as usize);
        if index < left.len() {
            path.push(root_of(right));
            part = left;
        } else {
            path.push(root_of(left));
            index -= left.len();
            part = right;
        }
    }
    path.reverse();
    Some(path)
}
