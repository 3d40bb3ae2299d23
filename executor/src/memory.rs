//! An in-memory, versioned store for the simulator and for tests.
//!
//! The store passes the same conformance suite (`crate::suite`) as the RocksDB store. Heights must be applied
//! in order, starting at 0 or after a snapshot. Clones share their data until one clone is modified.

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::state_proof::{StateLeaf, key_hash};
use cybermesh_proto::{Digest, Height};

use crate::tree::{Builder, TreeStore, TreeUpdate};
use crate::view::{HashedRow, Row, Scan, View, ViewError, Writes, space_of};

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
    /// The keys of `rows`, by space and hash.
    by_hash: BTreeMap<(u8, Digest), Vec<u8>>,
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
    /// Builds a store that begins at `height` with these rows, in any order. The caller compares the root.
    pub fn from_rows(height: Height, rows: impl IntoIterator<Item = Row>) -> Result<Self, ViewError> {
        let rows: BTreeMap<_, _> =
            rows.into_iter().map(|(key, value)| (StateLeaf::of(&key, &value), (key, Some(value)))).collect();
        let (leaves, writes): (Vec<_>, Writes) = rows.into_iter().unzip();
        let mut builder = Builder::new(height);
        let mut nodes = builder.extend(&leaves)?;
        let (root, spine) = builder.finish()?;
        nodes.extend(spine);
        let key_hashes = leaves.iter().map(|leaf| leaf.key).collect();
        let mut inner = Inner { horizon: height, ..Inner::default() };
        inner.apply(
            height,
            &writes,
            &TreeUpdate { height, root, nodes, key_hashes, stale_nodes: Vec::new() },
        );
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Stores the result of the next height.
    pub fn apply(&mut self, height: Height, writes: &Writes, update: &TreeUpdate) -> Result<(), ViewError> {
        let due = self.inner.newest.map_or(Height::ZERO, Height::next);
        if height != due || update.height != height {
            return Err(ViewError::Fault(format!(
                "expected height {due}, got height {height} with the tree of height {}",
                update.height
            )));
        }
        if writes.len() != update.key_hashes.len() {
            return Err(ViewError::Fault(format!("the rows of height {height} do not match its tree")));
        }
        Arc::make_mut(&mut self.inner).apply(height, writes, update);
        Ok(())
    }

    /// The newest height, if there is any.
    #[must_use]
    pub fn newest(&self) -> Option<Height> {
        self.inner.newest
    }

    /// The oldest height that can be read.
    #[must_use]
    pub fn oldest(&self) -> Height {
        self.inner.horizon
    }

    /// Returns a view of the rows after a stored height.
    pub fn at(&self, height: Height) -> Result<HistoricalView<'_>, ViewError> {
        self.inner.check_stored(height)?;
        Ok(HistoricalView { inner: &self.inner, height })
    }

    /// Deletes all heights below `below`. The newest height cannot be deleted.
    pub fn prune(&mut self, below: Height) -> Result<(), ViewError> {
        if self.inner.newest.is_none_or(|newest| below > newest) {
            return Err(ViewError::Fault(format!(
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
            return Err(ViewError::Fault(format!(
                "height {height} was pruned; the oldest stored height is {}",
                self.horizon
            )));
        }
        if self.newest.is_none_or(|newest| height > newest) {
            return Err(ViewError::Fault(format!("height {height} has not been applied yet")));
        }
        Ok(())
    }

    fn apply(&mut self, height: Height, writes: &Writes, update: &TreeUpdate) {
        let mut stale = Stale { nodes: update.stale_nodes.clone(), rows: Vec::new() };
        for ((key, value), hash) in writes.iter().zip(&update.key_hashes) {
            let value: Option<Arc<[u8]>> = value.as_deref().map(Arc::from);
            let versions = self.rows.entry(key.clone()).or_default();
            if versions.0.is_empty() {
                self.by_hash.insert((space_of(key), *hash), key.clone());
            } else {
                stale.rows.push(key.clone());
            }
            versions.0.push((height, value));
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
                if self.rows.get_mut(&row).is_some_and(|versions| !versions.prune_versions(below)) {
                    self.rows.remove(&row);
                    self.by_hash.remove(&(space_of(&row), key_hash(&row)));
                }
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

    fn scan(&self, space: u8, from: Digest, to: Digest, height: Height) -> Scan<'_> {
        let keys =
            self.by_hash.range((space, from)..).take_while(move |(position, _)| **position <= (space, to));
        Box::new(keys.filter_map(move |((_, hash), key)| {
            let value = self.get(key, height)?;
            Some(Ok(HashedRow { hash: *hash, key: key.clone(), value }))
        }))
    }
}

impl View for HistoricalView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.inner.get(key, self.height))
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        Ok(self.inner.first(from, below, self.height))
    }

    fn scan(&self, space: u8, from: &Digest, to: &Digest) -> Result<Scan<'_>, ViewError> {
        Ok(self.inner.scan(space, *from, *to, self.height))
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

    fn scan(&self, space: u8, from: &Digest, to: &Digest) -> Result<Scan<'_>, ViewError> {
        Ok(self.inner.scan(space, *from, *to, self.inner.newest.unwrap_or_default()))
    }
}

impl TreeStore for MemoryStore {
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.inner.nodes.get(key).map(|node| node.to_vec()))
    }

    fn value(&self, key: &[u8], at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        self.inner.check_stored(at)?;
        Ok(self.inner.get(key, at))
    }
}
