//! The executor's interface to a store: reads of the state after a block, and the writes that a block
//! produces.
//!
//! The in-memory store and the RocksDB store of the state crate implement [`View`]. A failed read is a local
//! fault, never the fault of an item. The error aborts the block, and the node halts.

use thiserror::Error;

/// A failure of the store, after which execution cannot continue.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("the state cannot be read: {0}")]
pub struct ViewError(pub String);

/// A key with its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// The rows after one block.
pub trait View {
    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError>;

    /// The first row, in order of the keys' bytes, with `from <= key < below`.
    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError>;
}

impl<V: View + ?Sized> View for &V {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        (**self).get(key)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        (**self).first(from, below)
    }
}

/// Rows to write (`Some`) or delete (`None`). The keys are strictly ascending, and every entry changes its
/// row.
pub type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;
