//! Validators' signatures that held a moment ago: a vote comes again in a certificate, a batch when it is offered again.
//!
//! **Promise**: what is answered from memory is what the arithmetic said of the same key, message and signature.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use cybermesh_keys::Fast;
use cybermesh_mempool::KnownKey;
use cybermesh_proto::agree::Batch;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::{MlDsa, SignatureCheck, Zip215Item};
use cybermesh_proto::{BatchId, Digest, Height, Kid};
use cybermesh_state::StateReader;

/// 4,096 signatures, those of thirty views of 31 validators: as many more, and the older ones are forgotten.
const GENERATION: usize = 4096;

/// The fast checks, each signature of a validator checked once.
#[derive(Default)]
pub(crate) struct SignatureCache(Mutex<Generations>);

#[derive(Default)]
struct Generations {
    newer: BTreeSet<Digest>,
    older: BTreeSet<Digest>,
}

impl SignatureCache {
    fn is_valid(&self, parts: [&[u8]; 3], check: impl FnOnce() -> bool) -> bool {
        let [key, message, signature] = parts;
        let lengths = parts.map(|part| (part.len() as u64).to_be_bytes()).concat();
        let digest = sha256(&[&lengths, key, message, signature]);
        let cached = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = |cached: &Generations| cached.newer.contains(&digest) || cached.older.contains(&digest);
        if known(&cached()) {
            return true;
        }
        let is_valid = check();
        if is_valid {
            let mut cached = cached();
            if cached.newer.len() >= GENERATION {
                cached.older = std::mem::take(&mut cached.newer);
            }
            cached.newer.insert(digest);
        }
        is_valid
    }
}

impl SignatureCheck for SignatureCache {
    fn ed25519_zip215(&self, item: Zip215Item<'_>) -> bool {
        Fast.ed25519_zip215(item)
    }

    fn ed25519_zip215_batch(&self, items: &[Zip215Item<'_>]) -> Vec<bool> {
        Fast.ed25519_zip215_batch(items)
    }

    fn ed25519_strict(&self, key: &[u8; 32], message: &[u8], signature: &[u8; 64]) -> bool {
        self.is_valid([key, message, signature], || Fast.ed25519_strict(key, message, signature))
    }

    fn ml_dsa(&self, level: MlDsa, key: &[u8], message: &[u8], signature: &[u8]) -> bool {
        self.is_valid([key, message, signature], || Fast.ml_dsa(level, key, message, signature))
    }

    fn ed25519_key_is_valid(&self, key: &[u8; 32]) -> bool {
        Fast.ed25519_key_is_valid(key)
    }
}

/// 16,384 keys: every producer of a large network.
const KEYS_MAX: usize = 16 * 1024;

/// Keys that were read since the registry changed last: until it changes again, each is the same at every height up to its end.
pub(crate) struct KeyCache(RwLock<CachedKeys>);

struct CachedKeys {
    /// No height above this one has changed the registry.
    changed: Height,
    keys: BTreeMap<Kid, (Option<Arc<KnownKey>>, Option<Height>)>,
}

impl KeyCache {
    /// A starting node does not know which height changed the registry last: it may be the newest one.
    pub(crate) fn new(state: &StateReader) -> Self {
        Self(RwLock::new(CachedKeys { changed: state.newest().height, keys: BTreeMap::new() }))
    }

    /// The registry is another one after this height.
    pub(crate) fn changed(&self, height: Height) {
        let mut cached = self.0.write().unwrap_or_else(PoisonError::into_inner);
        *cached = CachedKeys { changed: height, keys: BTreeMap::new() };
    }

    pub(crate) fn get(&self, kid: &Kid, reg: Height) -> Option<Option<Arc<KnownKey>>> {
        let cached = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let (known, end) = cached.keys.get(kid).filter(|_| reg >= cached.changed)?;
        end.is_none_or(|end| reg < end).then(|| known.clone())
    }

    pub(crate) fn insert(&self, kid: Kid, reg: Height, known: (Option<Arc<KnownKey>>, Option<Height>)) {
        let mut cached = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if reg < cached.changed {
            return;
        }
        if cached.keys.len() >= KEYS_MAX {
            cached.keys.clear();
        }
        cached.keys.insert(kid, known);
    }
}

/// 48 MiB of items: three full blocks.
const BATCH_BYTES_MAX: usize = 48 * 1024 * 1024;

/// The newest batches; the oldest leave first.
#[derive(Default)]
pub(crate) struct BatchCache(Mutex<CachedBatches>);

#[derive(Default)]
struct CachedBatches {
    batches: BTreeMap<BatchId, Arc<Batch>>,
    order: VecDeque<BatchId>,
    bytes: usize,
}

fn size(batch: &Batch) -> usize {
    usize::try_from(batch.header.bytes.get()).unwrap_or(BATCH_BYTES_MAX)
}

impl BatchCache {
    /// Remembers a batch.
    pub(crate) fn put(&self, id: BatchId, batch: Arc<Batch>) {
        let mut inner = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes = size(&batch);
        if inner.batches.insert(id, batch).is_none() {
            inner.order.push_back(id);
            inner.bytes += bytes;
        }
        while inner.bytes > BATCH_BYTES_MAX
            && let Some(oldest) = inner.order.pop_front()
        {
            let gone = inner.batches.remove(&oldest).map_or(0, |batch| size(&batch));
            inner.bytes -= gone;
        }
    }

    /// Takes a batch out: a block is executed once.
    pub(crate) fn take(&self, id: &BatchId) -> Option<Arc<Batch>> {
        let mut inner = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let batch = inner.batches.remove(id)?;
        inner.bytes -= size(&batch);
        inner.order.retain(|known| known != id);
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_valid_signature_hits_the_cache() {
        let cache = SignatureCache::default();
        let refused = |parts: [&[u8]; 3]| !cache.is_valid(parts, || false);
        assert!(refused([b"key", b"message", b"signature"]), "one that does not hold");
        assert!(cache.is_valid([b"key", b"message", b"signature"], || true), "it is not remembered");
        assert!(cache.is_valid([b"key", b"message", b"signature"], || panic!("checked again")));
        assert!(refused([b"key", b"messages", b"ignature"]), "the same bytes, parted elsewhere");
        assert!(refused([b"other", b"message", b"signature"]));
    }

    #[test]
    fn full_signature_cache_evicts_the_older_generation() {
        let cache = SignatureCache::default();
        let cached = |number: usize, check: bool| cache.is_valid([&number.to_be_bytes(), b"", b""], || check);
        assert!((0..3 * GENERATION).all(|number| cached(number, true)));
        let known = (0..3 * GENERATION).filter(|number| cached(*number, false)).count();
        assert_eq!(known, 2 * GENERATION);
        assert!(cached(3 * GENERATION - 1, false));
    }
}
