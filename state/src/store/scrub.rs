//! The checks of the [scrub](crate::scrub) that compare rows with the hashes in the decisions.

use cybermesh_executor::applied::OutboundBody;
use cybermesh_executor::tree::{self, RangeQuery, TreeStore};
use cybermesh_executor::view::{LAST_HASH, ViewError, next_hash};
use cybermesh_proto::consensus::{BatchRef, Decision};
use cybermesh_proto::merkle::{leaf_hash, root_of};
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_proto::{Digest, Height};

use super::tiles::TILE;
use super::versions::Version;
use super::{AUDIT, DECISIONS, ITEMS, KEYS, Log, NODES, OUTBOX, REPLACED, StateReader, TILES, keys};
use crate::error::StateError;
use crate::expiry::Floor;
use crate::family::Family;
use crate::payload::{self, PayloadStore};

/// The proof of a replaced value reads about 4 KiB of tree nodes.
const PROOF_BYTES: usize = 4096;

/// The tree as it stands in the database. The scrub must neither trust nor displace the cached nodes.
struct StoredTree<'a>(&'a StateReader);

impl TreeStore for StoredTree<'_> {
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.0.db.get(&NODES, &keys::key(&[key]))?)
    }

    fn value(&self, key: &[u8], at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        self.0.value(key, at)
    }
}

fn ensure(is_valid: bool, family: &Family, key: &[u8], cause: &'static str) -> Result<(), StateError> {
    if is_valid { Ok(()) } else { Err(family.damaged(key, cause)) }
}

impl StateReader {
    /// Compares a row of `replaced` with the last tree that contained its value. Returns the bytes read.
    pub(crate) fn scrub_row(&self, family: &Family, name: &[u8], bytes: &[u8]) -> Result<usize, StateError> {
        if *family != REPLACED || bytes.is_empty() {
            return Ok(0);
        }
        let version = Version::decode(family, name, bytes)?;
        let height = Height::new(version.height.get().saturating_sub(1));
        let checked = self.retained(Floor::State, height, || {
            let proof = tree::prove(&StoredTree(self), height, version.key)?;
            let is_proven = proof.root().ok() == Some(self.state_root(height)?)
                && proof.value.is_some_and(|value| value.as_slice() == version.value);
            ensure(is_proven, family, name, "the value differs from the tree")
        });
        match checked {
            Ok(()) | Err(StateError::Pruned { .. }) => Ok(PROOF_BYTES),
            Err(error) => Err(error),
        }
    }

    /// Compares the newest rows from the hash `from` on with the tree and with `keys`. Returns the next hash.
    pub(crate) fn scrub_range(
        &self,
        from: Digest,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<Option<Digest>, StateError> {
        let height = self.newest().height;
        self.retained(Floor::State, height, || {
            let (range, rows) =
                self.range(&RangeQuery { height, from, to: LAST_HASH, rows_max, bytes_max })?;
            tree::check_nodes(&StoredTree(self), &range)?;
            for (key, _) in rows {
                let entry = keys::live(&key);
                if self.db.get(&KEYS, &entry)?.is_none() {
                    let deleted_at = self.db.get(&KEYS, &keys::deleted(&key))?;
                    let is_deleted_since = deleted_at > Some(height.get().to_be_bytes().to_vec());
                    ensure(is_deleted_since, &KEYS, &entry, "missing row")?;
                }
            }
            Ok(next_hash(&range.to))
        })
    }

    /// Compares the data of a height with its decision, and returns the bytes of its items.
    ///
    /// Each decision is compared with the next, so the head vouches for all of them. A root of a log covers a
    /// whole tile, so the roots are compared only where a tile ends, and at the last height.
    pub(crate) fn scrub_height(
        &self,
        height: Height,
        is_last: bool,
        payload: &PayloadStore,
    ) -> Result<usize, StateError> {
        let Some(decision) = self.decision(height)? else { return Ok(0) };
        self.header(height)?;
        let below = Height::new(height.get() - 1);
        let before = self.decision(below)?;
        let previous = before.as_ref().map_or(self.chain.0, |before| before.hash().0);
        ensure(previous == decision.previous.0, &DECISIONS, &keys::at(below), "the next decision differs")?;
        self.retained(Floor::Journal, height, || {
            if is_last || height.get().is_multiple_of(TILE) {
                self.scrub_log(Log::History, height.get(), decision.history_root)?;
            }
            self.scrub_audit(before.map_or(0, |before| before.audit_log.size.get()), &decision, is_last)?;
            self.scrub_outbox(&decision)?;
            self.scrub_items(&decision, payload)
        })
    }

    /// Compares the tiles with the root of a log, and the last full tile with its hash on the next level.
    fn scrub_log(&self, log: Log, size: u64, root: Digest) -> Result<(), StateError> {
        let full = size / TILE;
        let name = keys::tile(log as u8, 0, full * TILE);
        ensure(self.log_root(log, size)? == root, &TILES, &name, "the log differs from the decision")?;
        let Some(last) = full.checked_sub(1) else { return Ok(()) };
        let tile = self.hashes(log, 0, last * TILE, full * TILE);
        match tile.and_then(|tile| Ok(self.hashes(log, 1, last, full)? == [root_of(&tile)])) {
            Err(StateError::Pruned { .. }) => Ok(()),
            is_equal => {
                let name = keys::tile(log as u8, 0, last * TILE);
                ensure(is_equal?, &TILES, &name, "the tile differs from the next level")
            }
        }
    }

    /// Compares the audit leaves of a height, which begin at `first`, with their tiles.
    fn scrub_audit(&self, first: u64, decision: &Decision, is_last: bool) -> Result<(), StateError> {
        let size = decision.audit_log.size.get();
        let mut low = first;
        while low < size {
            let high = size.min((low / TILE + 1) * TILE);
            for (index, hash) in (low..).zip(self.hashes(Log::Audit, 0, low, high)?) {
                let name = keys::number(index);
                let leaf = self.db.get_required(&AUDIT, &name)?;
                ensure(leaf_hash(&leaf) == hash, &AUDIT, &name, "the leaf differs from its tile")?;
            }
            low = high;
        }
        if is_last || size / TILE > first / TILE {
            self.scrub_log(Log::Audit, size, decision.audit_log.root)?;
        }
        Ok(())
    }

    fn scrub_outbox(&self, decision: &Decision) -> Result<(), StateError> {
        let name = keys::at(decision.height);
        let mut hashes = Vec::new();
        for leaf in self.outbox(decision.height)? {
            if let OutboundBody::Inline(bytes) = &leaf.row.body {
                ensure(
                    leaf_hash(bytes) == leaf.row.leaf_hash,
                    &OUTBOX,
                    &name,
                    "a leaf differs from its hash",
                )?;
            }
            hashes.push(leaf.row.leaf_hash);
        }
        ensure(
            root_of(&hashes) == decision.outbox.root,
            &OUTBOX,
            &name,
            "the leaves differ from the decision",
        )
    }

    fn scrub_items(&self, decision: &Decision, payload: &PayloadStore) -> Result<usize, StateError> {
        let height = decision.height;
        let load = |batch: &BatchRef| match payload.batch(&batch.id) {
            Ok(None) | Err(StateError::Damaged { .. }) => Err(StateError::Missing {
                store: payload::SPEC.name,
                location: format!("a sound copy of batch {} of height {height}", batch.id),
            }),
            other => other,
        };
        let leaves = self.tx_leaves(height, load)?;
        let is_equal = TxLeaf::tree(&leaves).root() == decision.tx.root;
        ensure(is_equal, &ITEMS, &keys::at(height), "the outcomes differ from the decision")?;
        Ok(leaves.iter().map(|leaf| leaf.item.bytes().len()).sum())
    }
}
