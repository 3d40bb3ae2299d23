//! The executor's interface to a store: reads of the state after a block, and the writes that a block
//! produces.
//!
//! The in-memory store and the RocksDB store of the state crate implement [`View`]. A failed read is a local
//! fault, never the fault of an item. The error aborts the block, and the node halts.

use cybermesh_proto::{Digest, Height};
use thiserror::Error;

/// A failed read of the state, or a value that the state cannot hold.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum ViewError {
    /// The store has failed or is damaged, so execution cannot continue.
    #[error("the state cannot be read: {0}")]
    Fault(String),
    /// The executor computed a value beyond the limit of its field, which is a bug. Inside an item, the item ends
    /// as `executor_fault`. Elsewhere the error aborts the block.
    #[error("the executor exceeded the limit of {0}")]
    Bound(&'static str),
    /// The store has pruned the height, possibly during the read. The store is sound.
    #[error("height {height} was pruned; the oldest kept one is {oldest}")]
    Pruned {
        /// The requested height.
        height: Height,
        /// The oldest retained height.
        oldest: Height,
    },
}

/// A key with its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// A row with the hash of its key, which is its path in the state tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HashedRow {
    /// The hash of the key.
    pub hash: Digest,
    /// The key.
    pub key: Vec<u8>,
    /// The value.
    pub value: Vec<u8>,
}

/// Rows in ascending order of their hashed keys, read on demand. The caller stops at the first error.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<HashedRow, ViewError>> + 'a>;

/// The highest hashed key.
pub const LAST_HASH: Digest = Digest::new([0xff; 32]);

/// The rows after one block.
pub trait View {
    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError>;

    /// The first row, in order of the keys' bytes, with `from <= key < below`.
    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError>;

    /// The rows whose key begins with the byte `space` and has a hash with `from <= hash <= to`.
    fn scan(&self, space: u8, from: &Digest, to: &Digest) -> Result<Scan<'_>, ViewError>;
}

impl<V: View + ?Sized> View for &V {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        (**self).get(key)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        (**self).first(from, below)
    }

    fn scan(&self, space: u8, from: &Digest, to: &Digest) -> Result<Scan<'_>, ViewError> {
        (**self).scan(space, from, to)
    }
}

/// Rows to write (`Some`) or delete (`None`). The keys are strictly ascending, and every entry changes its
/// row.
pub type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The values that [`Writes`] replace, in the same order. `None` marks a row that did not exist.
pub type Replaced = Vec<Option<Vec<u8>>>;

/// Returns the space of a key, which is its first byte.
#[must_use]
pub fn space_of(key: &[u8]) -> u8 {
    key.first().copied().unwrap_or_default()
}

/// Returns the hashed key that follows `hash`, or `None` after [`LAST_HASH`].
#[must_use]
pub fn next_hash(hash: &Digest) -> Option<Digest> {
    let mut bytes = *hash.as_bytes();
    for byte in bytes.iter_mut().rev() {
        *byte = byte.wrapping_add(1);
        if *byte != 0 {
            return Some(Digest::new(bytes));
        }
    }
    None
}

/// Returns the rows of all spaces with `from <= hash <= to`, in the order of the tree's leaves.
pub fn scan_all<'a>(view: &'a dyn View, from: &Digest, to: &Digest) -> Result<Scan<'a>, ViewError> {
    let mut scans = Vec::new();
    for space in 0..=u8::MAX {
        let mut scan = view.scan(space, from, to)?;
        if let Some(row) = scan.next().transpose()? {
            scans.push((row, scan));
        }
    }
    // A state uses about two dozen spaces, so a linear search for the lowest hash needs no heap.
    Ok(Box::new(std::iter::from_fn(move || {
        let (index, (row, scan)) = scans.iter_mut().enumerate().min_by_key(|(_, (row, _))| row.hash)?;
        Some(match scan.next() {
            Some(next) => next.map(|next| std::mem::replace(row, next)),
            None => Ok(scans.swap_remove(index).0),
        })
    })))
}
