//! The caches of tree nodes and of current rows. A miss costs a RocksDB lookup and a checksum.
//!
//! A cache contains only bytes that were read and verified, or written and synced. A commit overwrites
//! entries in place, because most blocks change the same paths and rows as the blocks before them.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cybermesh_executor::applied::Applied;
use cybermesh_proto::Digest;

use crate::error::StateError;

/// The estimated overhead of one entry in bytes, including its key.
const ENTRY_BYTES: usize = 112;

/// A bounded map from keys to tagged bytes, which threads can share.
pub(super) struct Cache<K, T>(Mutex<Generations<K, T>>);

/// The newest known node of each path, with its version. A read of another version misses, so all readers can
/// share the cache. The top four levels of a full tree take 4 MiB.
pub(super) type NodeCache = Cache<u64, u64>;

/// The current rows by hashed key, each with a flag that says whether the row exists.
///
/// Only the [write handle](super::StateStore) uses this cache. No read can therefore race with a commit, and
/// queries cannot displace the rows that blocks need.
pub(super) type RowCache = Cache<Digest, bool>;

impl<K: Copy + Eq + Hash, T: Copy + Eq> Cache<K, T> {
    /// Creates a cache of `bytes_max` bytes.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self(Mutex::new(Generations::new(bytes_max)))
    }

    /// Returns the approximate size of the cache in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let generations = lock(&self.0);
        (generations.young_bytes + generations.old_bytes) as u64
    }
}

impl NodeCache {
    pub(super) fn get(&self, name: &[u8]) -> Option<Vec<u8>> {
        let (version, path) = split(name)?;
        lock(&self.0).visit(path, |cached, node| (*cached == version).then(|| node.clone()))?
    }

    /// Stores each node, unless the cache has a newer node of the same path.
    pub(super) fn insert<'a>(&self, nodes: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        let mut generations = lock(&self.0);
        for (name, node) in nodes {
            let Some((version, path)) = split(name) else { continue };
            let found = generations.visit(path, |cached, bytes| {
                if *cached < version {
                    *cached = version;
                    overwrite(bytes, node);
                }
            });
            if found.is_none() {
                generations.insert(path, version, node.to_vec());
            }
        }
    }

    /// Removes pruned nodes, because the cache must not serve a pruned height.
    pub(super) fn remove(&self, names: &[Vec<u8>]) {
        let mut generations = lock(&self.0);
        for (version, path) in names.iter().filter_map(|name| split(name)) {
            generations.remove(path, version);
        }
    }
}

/// Splits the key of a node into its version and its path. Returns `None` for a path of more than 14 nibbles,
/// which is too rare to be worth caching.
fn split(name: &[u8]) -> Option<(u64, u64)> {
    let (version, rest) = name.split_first_chunk()?;
    // A path begins with its length, so the padding is unambiguous.
    let mut path = [0; 8];
    path.get_mut(..rest.len())?.copy_from_slice(rest);
    Some((u64::from_be_bytes(*version), u64::from_be_bytes(path)))
}

impl RowCache {
    /// Returns the value of a row, and calls `read` on a miss.
    pub(super) fn get_or_read(
        &self,
        hash: Digest,
        read: impl FnOnce() -> Result<Option<Vec<u8>>, StateError>,
    ) -> Result<Option<Vec<u8>>, StateError> {
        if let Some(value) = lock(&self.0).visit(hash, |exists, value| exists.then(|| value.clone())) {
            return Ok(value);
        }
        let value = read()?;
        lock(&self.0).insert(hash, value.is_some(), value.clone().unwrap_or_default());
        Ok(value)
    }

    /// Updates the cached rows that a committed block has changed.
    pub(super) fn update(&self, applied: &Applied) {
        let mut generations = lock(&self.0);
        for ((_, value), hash) in applied.writes.iter().zip(&applied.tree.key_hashes) {
            generations.visit(*hash, |exists, bytes| {
                *exists = value.is_some();
                overwrite(bytes, value.as_deref().unwrap_or_default());
            });
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn overwrite(bytes: &mut Vec<u8>, new: &[u8]) {
    bytes.clear();
    bytes.reserve_exact(new.len());
    bytes.extend_from_slice(new);
}

/// A bounded map from keys to tagged bytes. When the young generation is full, it replaces the old generation.
/// A visit moves an entry into the young generation, so entries in use stay cached.
struct Generations<K, T> {
    young: HashMap<K, (T, Vec<u8>)>,
    old: HashMap<K, (T, Vec<u8>)>,
    young_bytes: usize,
    /// The size that the old generation had at the last rotation.
    old_bytes: usize,
    bytes_max: usize,
}

impl<K: Copy + Eq + Hash, T: Copy + Eq> Generations<K, T> {
    fn new(bytes_max: usize) -> Self {
        Self { young: HashMap::new(), old: HashMap::new(), young_bytes: 0, old_bytes: 0, bytes_max }
    }

    /// Lets `visitor` read or change an entry. Returns `None` if the key has no entry.
    fn visit<R>(&mut self, key: K, visitor: impl FnOnce(&mut T, &mut Vec<u8>) -> R) -> Option<R> {
        if let Some((tag, bytes)) = self.young.get_mut(&key) {
            let before = bytes.capacity();
            let result = visitor(tag, bytes);
            let added = bytes.capacity().saturating_sub(before);
            self.grow(added);
            return Some(result);
        }
        let (mut tag, mut bytes) = self.old.remove(&key)?;
        let result = visitor(&mut tag, &mut bytes);
        self.insert(key, tag, bytes);
        Some(result)
    }

    fn insert(&mut self, key: K, tag: T, bytes: Vec<u8>) {
        let added = bytes.capacity() + ENTRY_BYTES;
        self.young.insert(key, (tag, bytes));
        self.grow(added);
    }

    /// Removes an entry if it has this tag. Its bytes count until the generation ends.
    fn remove(&mut self, key: K, tag: T) {
        for generation in [&mut self.young, &mut self.old] {
            if generation.get(&key).is_some_and(|(cached, _)| *cached == tag) {
                generation.remove(&key);
            }
        }
    }

    fn grow(&mut self, added: usize) {
        self.young_bytes += added;
        if self.young_bytes > self.bytes_max / 2 {
            std::mem::swap(&mut self.young, &mut self.old);
            self.young.clear();
            self.old_bytes = std::mem::take(&mut self.young_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_stays_within_byte_limit_while_entries_grow() {
        let mut generations = Generations::new(20_000);
        for number in 0..10_000_u32 {
            generations.insert(number, (), Vec::new());
            generations.visit(number, |(), bytes| overwrite(bytes, &[0; 200 - ENTRY_BYTES]));
            let cached = generations.young.len() + generations.old.len();
            assert!(cached * 200 <= 20_000 + 400, "{cached} entries after {number}");
        }
        assert!(generations.young.len() + generations.old.len() > 40);
    }

    #[test]
    fn older_node_of_a_path_neither_replaces_nor_removes_the_newer_one() {
        let [older, newer] = [1, 2].map(|version| vec![0, 0, 0, 0, 0, 0, 0, version, 1, 0xa0]);
        let cache = NodeCache::new(20_000);
        cache.insert([&older, &newer, &older].into_iter().map(|name| (name.as_slice(), name.as_slice())));
        assert_eq!(cache.get(&older), None);
        cache.remove(&[older]);
        assert_eq!(cache.get(&newer).as_ref(), Some(&newer));
        cache.remove(std::slice::from_ref(&newer));
        assert_eq!(cache.get(&newer), None);
    }
}
