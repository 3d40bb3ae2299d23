//! The rows of one subtree with their hashes. Subjects lie in a [table](super::table), and all
//! other rows in a [trie](cybermesh_model::trie).

use std::sync::Arc;

use cybermesh_model::rows::Space;
use cybermesh_model::score::SubjectRow;
use cybermesh_model::trie::{Leaf, NEVER, Summary, Trie, Value};
use cybermesh_model::view::{RawRow, Result, ViewError};
use cybermesh_proto::Digest;
use cybermesh_proto::limits::{STATE_KEY_BYTES_MAX, STATE_VALUE_BYTES_MAX};
use cybermesh_proto::state_proof::{Entry, StateLeaf, key_hash, value_hash};
use smallvec::SmallVec;

use super::branch::Branch;
use super::table::Table;

/// The bytes of a stored row begin with the length of its key, in 2 bytes.
const KEY_LENGTH_BYTES: u64 = 2;

/// A row in the tree. Clones share its bytes.
#[derive(Clone)]
pub struct StoredRow {
    leaf_hash: Digest,
    /// The time in ms from which the row of a subject ages, or [`NEVER`] for any other row.
    stamp: u64,
    /// The length of the key in two bytes, the key, and the value.
    bytes: Arc<[u8]>,
}

pub(super) struct Subtree {
    pub(super) id: Vec<u8>,
    pub(super) salt: Digest,
    /// The bytes of all keys and values.
    pub(super) bytes: u64,
    rows: Rows,
}

enum Rows {
    Trie(Trie<StoredRow>),
    Table(Table<StoredRow>),
}

impl StoredRow {
    /// Returns the row with the hash of its key. The call refuses an oversized row.
    pub(super) fn leaf(key: &[u8], value: &[u8]) -> Result<Leaf<Self>> {
        let fits = key.len() <= STATE_KEY_BYTES_MAX && value.len() <= STATE_VALUE_BYTES_MAX;
        let length = match u16::try_from(key.len()) {
            Ok(length) if fits => length,
            _ => {
                return Err(ViewError::Fault(format!(
                    "a row with a key of {} bytes and a value of {} bytes is too large",
                    key.len(),
                    value.len()
                )));
            }
        };

        // An ordinary row is assembled on the stack, so that only the `Arc` allocates.
        let mut bytes = SmallVec::<[u8; 1024]>::from_slice(&length.to_be_bytes());
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(value);

        let leaf = StateLeaf {
            key: key_hash(key),
            value: value_hash(value),
        };
        let stamp = if is_of_subjects(key) {
            SubjectRow::peek_age(value)
        } else {
            None
        };
        let row = Self {
            leaf_hash: leaf.hash(),
            stamp: stamp.unwrap_or(NEVER),
            bytes: bytes.as_slice().into(),
        };
        Ok((leaf.key, row))
    }

    /// Returns the key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.parts().0
    }

    /// Returns the value.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        self.parts().1
    }

    /// Returns a hash of the key and the value.
    #[must_use]
    pub const fn leaf_hash(&self) -> Digest {
        self.leaf_hash
    }

    /// Returns the time in ms from which the row of a subject ages.
    #[must_use]
    pub const fn ages_from_ms(&self) -> u64 {
        self.stamp
    }

    /// Returns the bytes of the key and the value.
    #[must_use]
    pub fn size(&self) -> u64 {
        (self.bytes.len() as u64).saturating_sub(KEY_LENGTH_BYTES)
    }

    /// Copies the key and the value.
    #[must_use]
    pub fn to_row(&self) -> RawRow {
        let (key, value) = self.parts();
        (key.to_vec(), value.to_vec())
    }

    /// Returns the key and the value.
    fn parts(&self) -> (&[u8], &[u8]) {
        let Some((length, rest)) = self.bytes.split_first_chunk() else {
            return (&[], &[]);
        };
        rest.split_at_checked(u16::from_be_bytes(*length).into())
            .unwrap_or_default()
    }
}

impl PartialEq for StoredRow {
    fn eq(&self, other: &Self) -> bool {
        self.leaf_hash == other.leaf_hash
    }
}

impl std::fmt::Debug for StoredRow {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            formatter,
            "{} = {}",
            self.key().escape_ascii(),
            hex::encode(self.value())
        )
    }
}

impl Value for StoredRow {
    fn hash(&self) -> Digest {
        value_hash(self.value())
    }

    fn leaf_hash(&self, _key: &Digest) -> Digest {
        self.leaf_hash
    }

    fn stamp(&self) -> u64 {
        self.stamp
    }

    fn memory(&self) -> &[u8] {
        &self.bytes
    }
}

impl Subtree {
    /// Builds a subtree from rows that ascend strictly by their hashed keys.
    pub(super) fn build(id: &[u8], salt: Digest, leaves: &[Leaf<StoredRow>]) -> Self {
        let rows = if is_of_subjects(id) {
            Rows::Table(Table::build(leaves))
        } else {
            Rows::Trie(Trie::build(0, leaves))
        };
        Self {
            id: id.to_vec(),
            salt,
            bytes: leaves.iter().map(|(_, row)| row.size()).sum(),
            rows,
        }
    }

    /// Returns the subtree after changes that ascend strictly by their hashed keys. `replaced` has
    /// the present row of each.
    pub(super) fn update(
        &self,
        salt: Digest,
        changes: &[Leaf<Option<StoredRow>>],
        replaced: &[Option<StoredRow>],
        threads: usize,
    ) -> Self {
        // A table grows before it takes the changes, so it needs the new number of rows in advance.
        let mut len = self.summary().len;
        let mut bytes = self.bytes;
        for row in changes.iter().filter_map(|(_, row)| row.as_ref()) {
            len = len.saturating_add(1);
            bytes = bytes.saturating_add(row.size());
        }
        for row in replaced.iter().flatten() {
            len = len.saturating_sub(1);
            bytes = bytes.saturating_sub(row.size());
        }

        let rows = match &self.rows {
            Rows::Trie(trie) => Rows::Trie(trie.update_at(0, changes, threads)),
            Rows::Table(table) => Rows::Table(table.update(changes, len, threads)),
        };
        Self {
            id: self.id.clone(),
            salt,
            bytes,
            rows,
        }
    }

    pub(super) const fn entry(&self) -> Entry {
        let Summary { hash, len, .. } = *self.summary();
        Entry {
            root: hash,
            rows: len,
            salt: self.salt,
        }
    }

    pub(super) const fn summary(&self) -> &Summary {
        match &self.rows {
            Rows::Trie(trie) => &trie.summary,
            Rows::Table(table) => &table.summary,
        }
    }

    pub(super) fn get(&self, hash: &Digest) -> Option<StoredRow> {
        match &self.rows {
            Rows::Trie(trie) => trie.get(hash).cloned(),
            Rows::Table(table) => table.get(hash),
        }
    }

    pub(super) fn get_many(&self, hashes: &[Digest]) -> Vec<Option<StoredRow>> {
        match &self.rows {
            Rows::Trie(trie) => hashes.iter().map(|hash| trie.get(hash).cloned()).collect(),
            Rows::Table(table) => table.get_many(hashes),
        }
    }

    /// Lends the root to `read`. The next block waits meanwhile, so `read` must be short and use no
    /// tree.
    pub(super) fn read<T>(&self, read: impl FnOnce(Branch<'_, StoredRow>) -> T) -> T {
        match &self.rows {
            Rows::Trie(trie) => read(Branch::Trie(trie)),
            Rows::Table(table) => table.read(read),
        }
    }
}

/// Returns whether a key or the id of a subtree belongs to the space of subjects.
pub(super) fn is_of_subjects(key: &[u8]) -> bool {
    Space::of(key) == Some(Space::Subjects)
}
