//! The cache of current rows. A miss costs a RocksDB lookup and a checksum.
//!
//! The cache contains only bytes that were read and verified, or written and synced. Only the
//! [write handle](super::StateStore) uses it. No read can therefore race with a commit, and queries cannot displace the
//! rows that blocks need.

use std::collections::HashMap;

use cybermesh_proto::Digest;

/// The estimated overhead of one entry in bytes, including its key.
const ENTRY_BYTES: usize = 112;

/// A bounded map from hashed keys to values. When the young generation is full, it replaces the old generation. A read
/// moves an entry into the young generation, so entries in use stay cached.
#[derive(Default)]
pub(super) struct RowCache {
    young: HashMap<Digest, Vec<u8>>,
    old: HashMap<Digest, Vec<u8>>,
    young_bytes: usize,
    /// The size that the old generation had at the last rotation.
    old_bytes: usize,
    bytes_max: usize,
}

impl RowCache {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Returns the approximate size of the cache in bytes.
    pub(super) const fn bytes(&self) -> u64 {
        (self.young_bytes + self.old_bytes) as u64
    }

    pub(super) fn get(&mut self, hash: Digest) -> Option<Vec<u8>> {
        if let Some(value) = self.young.get(&hash) {
            return Some(value.clone());
        }
        let value = self.old.remove(&hash)?;
        self.insert(hash, value.clone());
        Some(value)
    }

    pub(super) fn insert(&mut self, hash: Digest, value: Vec<u8>) {
        self.young_bytes += value.len() + ENTRY_BYTES;
        if let Some(replaced) = self.young.insert(hash, value) {
            self.young_bytes -= replaced.len() + ENTRY_BYTES;
        }
        if self.young_bytes > self.bytes_max / 2 {
            std::mem::swap(&mut self.young, &mut self.old);
            self.young.clear();
            self.old_bytes = std::mem::take(&mut self.young_bytes);
        }
    }

    /// Takes over a committed write, if the row is cached.
    pub(super) fn update(&mut self, hash: Digest, value: Option<&[u8]>) {
        let young = self.young.remove(&hash);
        self.young_bytes -= young.as_ref().map_or(0, |value| value.len() + ENTRY_BYTES);
        if let (Some(mut cached), Some(value)) = (self.old.remove(&hash).or(young), value) {
            // The buffer is reused only at the same length, because the budget counts no spare capacity.
            if cached.len() == value.len() {
                cached.copy_from_slice(value);
            } else {
                cached = value.to_vec();
            }
            self.insert(hash, cached);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_in_use_stays_cached_and_follows_commits_while_the_size_stays_bounded() {
        let hash = |number: u8| Digest::new([number; 32]);
        let mut cache = RowCache::new(4096);
        cache.insert(hash(0), vec![0]);
        for number in 1..=200 {
            cache.insert(hash(number), vec![number; 100]);
            cache.update(hash(0), Some(&[number]));
            assert_eq!(cache.get(hash(0)), Some(vec![number]));
            assert!(cache.bytes() <= 4096 + 256, "{} bytes", cache.bytes());
        }
        assert_eq!(cache.get(hash(1)), None);
        cache.update(hash(0), None);
        assert_eq!(cache.get(hash(0)), None);
    }
}
