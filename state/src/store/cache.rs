//! A cache of recently read or written state tree nodes. A block reads the path to each key that it changes,
//! and each uncached node costs a RocksDB lookup and a checksum.
//!
//! A node's key includes its version, so a cached node never changes. The cache contains only nodes that were
//! read and verified, or written and synced.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The estimated overhead of one entry in bytes.
const ENTRY_BYTES: usize = 96;

/// A two-generation cache. When the young generation is full, it replaces the old generation. A hit moves the
/// node into the young generation, so nodes in use stay cached.
pub(super) struct NodeCache {
    bytes_max: usize,
    generations: Mutex<Generations>,
}

#[derive(Default)]
struct Generations {
    young: HashMap<Vec<u8>, Arc<[u8]>>,
    old: HashMap<Vec<u8>, Arc<[u8]>>,
    young_bytes: usize,
    /// The size that the old generation had at the last rotation.
    old_bytes: usize,
}

impl NodeCache {
    /// Creates a cache of `bytes_max` bytes. A cache of 48 MiB fits the newest blocks and the top four levels
    /// of a tree with a million keys (65,536 nodes of about 500 bytes).
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, generations: Mutex::default() }
    }

    /// Returns the approximate size of the cache in bytes.
    pub(super) fn bytes(&self) -> u64 {
        let generations = self.lock();
        generations.young_bytes.saturating_add(generations.old_bytes) as u64
    }

    fn lock(&self) -> MutexGuard<'_, Generations> {
        self.generations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<Arc<[u8]>> {
        let mut generations = self.lock();
        if let Some(node) = generations.young.get(name) {
            return Some(Arc::clone(node));
        }
        let (name, node) = generations.old.remove_entry(name)?;
        generations.insert(name, Arc::clone(&node), self.bytes_max);
        Some(node)
    }

    /// Removes replaced or pruned nodes. The cache must not serve a pruned height.
    pub(super) fn remove(&self, names: &[Vec<u8>]) {
        let mut generations = self.lock();
        names.iter().for_each(|name| generations.remove(name));
    }

    pub(super) fn insert<'a>(&self, nodes: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        let mut generations = self.lock();
        for (name, node) in nodes {
            generations.insert(name.to_vec(), Arc::from(node), self.bytes_max);
        }
    }
}

impl Generations {
    fn remove(&mut self, name: &[u8]) {
        if let Some(node) = self.young.remove(name) {
            self.young_bytes = self.young_bytes.saturating_sub(name.len() + node.len() + ENTRY_BYTES);
        }
        self.old.remove(name);
    }

    fn insert(&mut self, name: Vec<u8>, node: Arc<[u8]>, limit: usize) {
        self.young_bytes += name.len() + node.len() + ENTRY_BYTES;
        self.young.insert(name, node);
        if self.young_bytes > limit / 2 {
            self.old = std::mem::take(&mut self.young);
            self.old_bytes = std::mem::take(&mut self.young_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::Generations;

    #[test]
    fn cache_stays_within_byte_limit() {
        let mut generations = Generations::default();
        for number in 0..10_000_u32 {
            generations.insert(number.to_be_bytes().to_vec(), Arc::from([0; 100].as_slice()), 20_000);
            let cached = generations.young.len() + generations.old.len();
            assert!(cached * 200 <= 20_000 + 200, "{cached} nodes after {number}");
        }
        assert!(generations.young.len() + generations.old.len() > 40);
    }
}
