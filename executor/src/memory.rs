//! An in-memory, versioned store for the simulator and for tests.
//!
//! The store passes the same conformance suite (`crate::suite`) as the RocksDB store. Heights must be applied
//! in order, starting at 0. Clones share their data until one clone is modified.

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::state_proof::key_hash;
use cybermesh_proto::{Digest, Height};

use crate::tree::{TreeStore, TreeUpdate};
use crate::view::{Row, View, ViewError, Writes};

/// The rows and tree nodes of all heights that have not been pruned.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore {
    inner: Arc<Inner>,
}

/// The rows after one height.
#[derive(Clone, Copy, Debug)]
pub struct HistoricalView<'a> {
    inner: &'a Inner,
    height: Height,
}

#[derive(Clone, Debug, Default)]
struct Inner {
    newest: Option<Height>,
    /// The lowest height that can be read.
    horizon: Height,
    rows: BTreeMap<Vec<u8>, Versions>,
    values: BTreeMap<Digest, Versions>,
    nodes: BTreeMap<Vec<u8>, Arc<[u8]>>,
    /// The nodes and rows that each height superseded and that await pruning.
    stale: BTreeMap<Height, Stale>,
}

#[derive(Clone, Debug, Default)]
struct Stale {
    nodes: Vec<Vec<u8>>,
    rows: Vec<Vec<u8>>,
}

/// The versions of one value in height order. `None` marks a deletion.
#[derive(Clone, Debug, Default)]
struct Versions(Vec<(Height, Option<Arc<[u8]>>)>);

impl Versions {
    fn at(&self, height: Height) -> Option<&[u8]> {
        let known = self.0.iter().rev().find(|(since, _)| *since <= height);
        known.and_then(|(_, value)| value.as_deref())
    }

    /// Drops the versions that are visible only below `below`. Returns whether any version remains.
    fn prune_versions(&mut self, below: Height) -> bool {
        let older = self.0.iter().filter(|(since, _)| *since <= below).count();
        self.0.drain(..older.saturating_sub(1));
        if self.0.first().is_some_and(|(since, value)| *since <= below && value.is_none()) {
            self.0.remove(0);
        }
        !self.0.is_empty()
    }
}

impl MemoryStore {
    /// Stores the result of the next height.
    pub fn apply(&mut self, height: Height, writes: &Writes, update: &TreeUpdate) -> Result<(), ViewError> {
        let due = self.inner.newest.map_or(Height::ZERO, Height::next);
        if height != due || update.height != height {
            return Err(ViewError(format!(
                "expected height {due}, got height {height} with the tree of height {}",
                update.height
            )));
        }
        let mut hashed: Vec<_> = writes.iter().map(|(key, value)| (key_hash(key), value)).collect();
        hashed.sort_unstable_by_key(|(key, _)| *key);
        if !hashed.into_iter().eq(update.values.iter().map(|(key, value)| (*key, value))) {
            return Err(ViewError(format!("the rows of height {height} do not match its tree")));
        }
        Arc::make_mut(&mut self.inner).apply(height, writes, update);
        Ok(())
    }

    /// The newest height, if there is any.
    #[must_use]
    pub fn newest(&self) -> Option<Height> {
        self.inner.newest
    }

    /// Returns a view of the rows after a stored height.
    pub fn at(&self, height: Height) -> Result<HistoricalView<'_>, ViewError> {
        self.inner.check_stored(height)?;
        Ok(HistoricalView { inner: &self.inner, height })
    }

    /// Deletes all heights below `below`. The newest height cannot be deleted.
    pub fn prune(&mut self, below: Height) -> Result<(), ViewError> {
        if self.inner.newest.is_none_or(|newest| below > newest) {
            return Err(ViewError(format!(
                "cannot prune below height {below}: that height has not been applied yet"
            )));
        }
        if below > self.inner.horizon {
            Arc::make_mut(&mut self.inner).prune(below);
        }
        Ok(())
    }

    /// Returns the number of stored tree nodes.
    #[must_use]
    pub fn nodes(&self) -> usize {
        self.inner.nodes.len()
    }

    /// Returns the number of stored row versions.
    #[must_use]
    pub fn versions(&self) -> usize {
        self.inner.rows.values().map(|versions| versions.0.len()).sum()
    }
}

impl Inner {
    fn check_stored(&self, height: Height) -> Result<(), ViewError> {
        if height < self.horizon {
            return Err(ViewError(format!(
                "height {height} was pruned; the oldest stored height is {}",
                self.horizon
            )));
        }
        if self.newest.is_none_or(|newest| height > newest) {
            return Err(ViewError(format!("height {height} has not been applied yet")));
        }
        Ok(())
    }

    fn apply(&mut self, height: Height, writes: &Writes, update: &TreeUpdate) {
        let mut stale = Stale { nodes: update.stale_nodes.clone(), rows: Vec::new() };
        for (key, value) in writes {
            let value: Option<Arc<[u8]>> = value.as_deref().map(Arc::from);
            let versions = self.rows.entry(key.clone()).or_default();
            if !versions.0.is_empty() {
                stale.rows.push(key.clone());
            }
            versions.0.push((height, value.clone()));
            self.values.entry(key_hash(key)).or_default().0.push((height, value));
        }
        let nodes = update.nodes.iter().map(|(key, node)| (key.clone(), Arc::from(node.as_slice())));
        self.nodes.extend(nodes);
        self.stale.insert(height, stale);
        self.newest = Some(height);
    }

    fn prune(&mut self, below: Height) {
        let later = self.stale.split_off(&below.next());
        for stale in std::mem::replace(&mut self.stale, later).into_values() {
            for node in stale.nodes {
                self.nodes.remove(&node);
            }
            for row in stale.rows {
                prune_versions(&mut self.values, &key_hash(&row), below);
                prune_versions(&mut self.rows, &row, below);
            }
        }
        self.horizon = below;
    }

    fn get(&self, key: &[u8], height: Height) -> Option<Vec<u8>> {
        self.rows.get(key)?.at(height).map(<[u8]>::to_vec)
    }

    fn first(&self, from: &[u8], below: &[u8], height: Height) -> Option<Row> {
        // `BTreeMap::range` panics on a reversed range.
        if from >= below {
            return None;
        }
        let mut rows =
            self.rows.range::<[u8], _>((std::ops::Bound::Included(from), std::ops::Bound::Excluded(below)));
        rows.find_map(|(key, versions)| versions.at(height).map(|value| (key.clone(), value.to_vec())))
    }
}

fn prune_versions<K: Ord>(from: &mut BTreeMap<K, Versions>, key: &K, below: Height) {
    if from.get_mut(key).is_some_and(|versions| !versions.prune_versions(below)) {
        from.remove(key);
    }
}

impl View for HistoricalView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.inner.get(key, self.height))
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        Ok(self.inner.first(from, below, self.height))
    }
}

/// Reads the rows after the newest height. A new store has no rows.
impl View for MemoryStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.inner.newest.and_then(|newest| self.inner.get(key, newest)))
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        Ok(self.inner.newest.and_then(|newest| self.inner.first(from, below, newest)))
    }
}

impl TreeStore for MemoryStore {
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.inner.nodes.get(key).map(|node| node.to_vec()))
    }

    fn value(&self, key: &Digest, at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        self.inner.check_stored(at)?;
        Ok(self.inner.values.get(key).and_then(|versions| versions.at(at)).map(<[u8]>::to_vec))
    }
}
