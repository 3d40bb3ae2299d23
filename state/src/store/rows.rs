//! Reads of current state rows, historical rows and tree nodes.
//!
//! Three column families store the state. `rows` is a flat copy of the current rows, for the executor.
//! `values` contains every version of a value under its hashed key, for proofs and historical reads. `gone`
//! lists deleted keys that still have versions, so that a range scan at a past height finds them.

use cybermesh_executor::tree::{self, TreeStore};
use cybermesh_executor::view::{Row, View, ViewError};
use cybermesh_proto::state_proof::{StateProof, key_hash};
use cybermesh_proto::{Digest, Height};

use super::{GONE, NODES, ROWS, StateReader, VALUES, keys};
use crate::error::{StateError, ensure_equal};

/// A view of the state after the block at one height.
pub struct AtHeight<'a> {
    reader: &'a StateReader,
    height: Height,
}

impl StateReader {
    /// Returns a view of the state after `height`, which must be retained.
    pub fn at(&self, height: Height) -> Result<AtHeight<'_>, StateError> {
        self.check_retained(height)?;
        Ok(AtHeight { reader: self, height })
    }

    /// Returns a row and its proof at `height`, after checking the proof against the decision's state root.
    pub fn proof(&self, height: Height, key: &[u8]) -> Result<StateProof, StateError> {
        self.check_retained(height)?;
        let proof = tree::prove(self, height, key).map_err(|cause| self.or_pruned(height, cause.into()))?;
        let root = proof.root().map_err(|refusal| StateError::Tree(refusal.to_string()))?;
        let decided = self.state_root(height).map_err(|cause| self.or_pruned(height, cause))?;
        ensure_equal("root of a proof", &decided, &root)?;
        Ok(proof)
    }

    /// Replaces `cause` with [`StateError::Pruned`] if `height` was pruned during the read.
    pub(super) fn or_pruned(&self, height: Height, cause: StateError) -> StateError {
        self.check_retained(height).err().unwrap_or(cause)
    }

    /// Compares rows of the flat copy with the tree of the newest height.
    pub fn verify_rows(&self, wanted: &[&[u8]]) -> Result<(), StateError> {
        let height = self.head().height;
        for key in wanted {
            let proven = self.proof(height, key)?.value;
            let flat = self.row(key)?;
            ensure_equal(
                "a row and its leaf in the tree",
                &proven.as_ref().map(|value| value.as_slice()),
                &flat.as_deref(),
            )?;
        }
        Ok(())
    }

    fn row(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        self.db.get(&ROWS, &keys::key(&[key]))
    }

    /// Returns the value at height `at`, or `None` if the key was absent or deleted.
    fn version(&self, hashed: &Digest, at: Height) -> Result<Option<Vec<u8>>, StateError> {
        let from = keys::value(hashed, at);
        let below = keys::value_end(hashed);
        let Some((key, version)) = self.db.first(&VALUES, &from, &below)? else {
            return Ok(None);
        };
        match version.split_first() {
            Some((1, value)) => Ok(Some(value.to_vec())),
            Some((0, [])) => Ok(None),
            _ => Err(StateError::damaged(VALUES.name, &key, "neither a value nor a tombstone")),
        }
    }

    /// Returns the first current or deleted key with `from <= key < below`.
    fn candidate(&self, from: &[u8], below: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        let from = keys::key(&[from]);
        let below = keys::key(&[below]);
        let row = self.db.first(&ROWS, &from, &below)?.map(|(key, _)| key);
        let gone = self.db.first(&GONE, &from, &below)?.map(|(key, _)| key);
        let first = match (row, gone) {
            (Some(row), Some(gone)) => Some(row.min(gone)),
            (row, gone) => row.or(gone),
        };
        Ok(first.map(|key| key.get(1..).unwrap_or_default().to_vec()))
    }
}

/// Reads the state after the newest block.
impl View for StateReader {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.row(key)?)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        let found = self.db.first(&ROWS, &keys::key(&[from]), &keys::key(&[below]))?;
        Ok(found.map(|(key, value)| (key.get(1..).unwrap_or_default().to_vec(), value)))
    }
}

impl View for AtHeight<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        let found = self.reader.version(&key_hash(key), self.height)?;
        self.reader.check_retained(self.height)?;
        Ok(found)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        let mut from = from.to_vec();
        while let Some(key) = self.reader.candidate(&from, below)? {
            if let Some(value) = self.get(&key)? {
                return Ok(Some((key, value)));
            }
            // Appending a zero byte gives the next possible key.
            from = key;
            from.push(0);
        }
        self.reader.check_retained(self.height)?;
        Ok(None)
    }
}

impl TreeStore for StateReader {
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.db.check_not_poisoned()?;
        if let Some(node) = self.nodes.get(key) {
            return Ok(Some(node.to_vec()));
        }
        let found = self.db.get(&NODES, &keys::key(&[key]))?;
        self.nodes.insert(found.iter().map(|node| (key, node.as_slice())));
        Ok(found)
    }

    fn value(&self, key: &Digest, at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        self.check_retained(at)?;
        let found = self.version(key, at)?;
        self.check_retained(at)?;
        Ok(found)
    }
}
