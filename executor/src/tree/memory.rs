//! An in-memory store for the simulator and for tests, which can read every height that it has stored.
//!
//! Heights must be applied in order, starting at 0 or after a snapshot. Clones share their data until one clone is
//! modified.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

use cybermesh_model::rows::Space;
use cybermesh_model::view::{Result, Row, View, ViewError, Writes};
use cybermesh_proto::state_proof::{key_hash, subtree_of};
use cybermesh_proto::{Digest, Height};

use super::{Scan, Tree, TreeUpdate, TreeView};

/// The rows and trees of all heights that have not been pruned. As a view, the store shows its newest height.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    inner: Arc<Inner>,
    newest: Tree,
}

/// The rows after one height.
#[derive(Clone, Copy, Debug)]
pub struct HistoricalView<'a> {
    inner: &'a Inner,
    tree: &'a Tree,
    height: Height,
}

#[derive(Clone, Debug, Default)]
struct Inner {
    trees: BTreeMap<Height, Tree>,
    rows: BTreeMap<Vec<u8>, Versions>,
    /// The keys of `rows`, by hash.
    by_hash: BTreeMap<Digest, Vec<u8>>,
}

/// The versions of one value in height order. `None` marks a deletion.
type Versions = Vec<(Height, Option<Arc<[u8]>>)>;

impl MemoryStore {
    /// Builds a store that begins at `height` with these rows, in any order. `salt` returns the salt for the id of each
    /// subtree. The caller compares the root.
    pub fn from_rows(
        height: Height,
        rows: impl IntoIterator<Item = Row>,
        salt: impl Fn(&[u8]) -> Digest,
    ) -> Result<Self> {
        let rows: BTreeMap<_, _> = rows.into_iter().map(|(key, value)| (key, Some(value))).collect();
        let writes = Vec::from_iter(rows);
        let mut store = Self::default();
        store.insert(height, &writes, &Tree::default().update(&writes, salt)?);
        Ok(store)
    }

    /// Stores the result of the next height.
    pub fn apply(&mut self, height: Height, writes: &Writes, update: &TreeUpdate) -> Result<()> {
        let due = self.newest().map_or(Height::ZERO, Height::next);
        if height != due {
            return Err(ViewError::Fault(format!("expected height {due}, got height {height}")));
        }
        if writes.len() != update.key_hashes.len() {
            return Err(ViewError::Fault(format!("the rows of height {height} do not match its tree")));
        }
        self.insert(height, writes, update);
        Ok(())
    }

    fn insert(&mut self, height: Height, writes: &Writes, update: &TreeUpdate) {
        let inner = Arc::make_mut(&mut self.inner);
        for ((key, value), hash) in writes.iter().zip(&update.key_hashes) {
            inner.by_hash.entry(*hash).or_insert_with(|| key.clone());
            inner.rows.entry(key.clone()).or_default().push((height, value.as_deref().map(Arc::from)));
        }
        inner.trees.insert(height, update.tree.clone());
        self.newest = update.tree.clone();
    }

    /// The newest height, if there is any.
    #[must_use]
    pub fn newest(&self) -> Option<Height> {
        self.inner.trees.keys().next_back().copied()
    }

    /// The oldest height that can be read.
    #[must_use]
    pub fn oldest(&self) -> Height {
        self.inner.trees.keys().next().copied().unwrap_or_default()
    }

    /// Returns a view of the rows after a stored height.
    pub fn at(&self, height: Height) -> Result<HistoricalView<'_>> {
        match self.inner.trees.get(&height) {
            Some(tree) => Ok(HistoricalView { inner: &self.inner, tree, height }),
            None if height < self.oldest() => Err(ViewError::Pruned { height, oldest: self.oldest() }),
            None => Err(ViewError::Fault(format!("height {height} has not been applied yet"))),
        }
    }

    /// Deletes all heights below `below`, which must be stored. The call visits every row.
    pub fn prune(&mut self, below: Height) -> Result<()> {
        self.at(below)?;
        let Inner { trees, rows, by_hash } = Arc::make_mut(&mut self.inner);
        *trees = trees.split_off(&below);
        rows.retain(|key, versions| {
            versions.drain(..versions.partition_point(|(since, _)| *since <= below).saturating_sub(1));
            let is_gone = matches!(versions.as_slice(), [(since, None)] if *since <= below);
            if is_gone {
                by_hash.remove(&key_hash(key));
            }
            !is_gone
        });
        Ok(())
    }

    fn view(&self) -> HistoricalView<'_> {
        HistoricalView { inner: &self.inner, tree: &self.newest, height: Height::new(u64::MAX) }
    }
}

impl<'a> HistoricalView<'a> {
    fn value(self, versions: &Versions) -> Option<Vec<u8>> {
        let (_, value) = versions.iter().rev().find(|(since, _)| *since <= self.height)?;
        value.as_deref().map(<[u8]>::to_vec)
    }

    fn scan(self, subtree: &[u8], from: Digest) -> Scan<'a> {
        let subtree = subtree.to_vec();
        Box::new(self.tree.hashes_from(&subtree, from).map(move |hash| {
            let key = self.inner.by_hash.get(&hash).filter(|key| subtree_of(key) == Some(&subtree));
            let row = key.and_then(|key| Some((key.clone(), self.value(self.inner.rows.get(key)?)?)));
            row.ok_or_else(|| ViewError::differs(&subtree))
        }))
    }
}

impl View for HistoricalView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.inner.rows.get(key).and_then(|versions| self.value(versions)))
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>> {
        // `BTreeMap::range` panics on a reversed range.
        let rows = self.inner.rows.range::<[u8], _>((Included(from), Excluded(below.max(from))));
        let mut ordered = rows.filter(|(key, _)| Space::of(key) != Some(Space::Subjects));
        Ok(ordered.find_map(|(key, versions)| Some((key.clone(), self.value(versions)?))))
    }
}

impl TreeView for HistoricalView<'_> {
    fn tree(&self) -> &Tree {
        self.tree
    }

    fn rows_from(&self, subtree: &[u8], from: Digest) -> Result<Scan<'_>> {
        Ok(self.scan(subtree, from))
    }
}

impl View for MemoryStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.view().get(key)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>> {
        self.view().first(from, below)
    }
}

impl TreeView for MemoryStore {
    fn tree(&self) -> &Tree {
        &self.newest
    }

    fn rows_from(&self, subtree: &[u8], from: Digest) -> Result<Scan<'_>> {
        Ok(self.view().scan(subtree, from))
    }
}
