//! The hashes of one subtree without its rows, for a client that follows the subtree and keeps the
//! rows in its own form.

use std::collections::BTreeMap;

use cybermesh_proto::Digest;

use super::trie::{Trie, Value};

/// The hashed keys of one subtree with the hashes of their values. Clones share all nodes.
#[derive(Clone, Default)]
pub struct SubtreeHashes(Trie<Digest>);

impl SubtreeHashes {
    /// Returns the root and the number of rows, as the entry of the subtree has them.
    #[must_use]
    pub const fn rows(&self) -> (Digest, u64) {
        (self.0.summary.hash, self.0.summary.len)
    }

    /// Returns the hash of the value under a hashed key.
    #[must_use]
    pub fn get(&self, key: &Digest) -> Option<Digest> {
        self.0.get(key).copied()
    }

    /// Sets the hashes of values by their hashed keys. `None` deletes a row.
    pub fn update(&mut self, changes: BTreeMap<Digest, Option<Digest>>) {
        let changes: Vec<_> = changes.into_iter().collect();
        self.0 = self.0.update(&changes);
    }
}

impl Value for Digest {
    fn hash(&self) -> Digest {
        *self
    }
}
