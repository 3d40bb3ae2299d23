//! Nodes of the tree that were read or written lately. A block reads the way to each of its keys: without this, every step of
//! it is a look into the files, with a checksum.
//!
//! A node's name holds its version, so what is kept here never becomes another one. Only what was read and found sound, or
//! written and synced, gets in.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// What an entry costs besides its bytes.
const ENTRY_BYTES: usize = 96;

/// Two generations: when the young one is full, the old one goes and the young one is old. What is read moves into the young
/// one, so what is in use stays.
pub(super) struct NodeCache {
    bytes_max: usize,
    generations: Mutex<Generations>,
}

#[derive(Default)]
struct Generations {
    young: HashMap<Vec<u8>, Arc<[u8]>>,
    old: HashMap<Vec<u8>, Arc<[u8]>>,
    young_bytes: usize,
    /// What the old one had when it was young.
    old_bytes: usize,
}

impl NodeCache {
    /// 48 MiB hold the upper four levels of a million keys (65,536 nodes of some 500 bytes), and the newest blocks.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, generations: Mutex::default() }
    }

    /// About so many bytes are held.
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

    /// Forgets nodes that were replaced, and those that were pruned: a height that is gone must not be answered from memory.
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
