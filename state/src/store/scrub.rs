//! The checks of the [scrub](crate::scrub) that compare rows with the hashes in the decisions.

use std::sync::Arc;

use cybermesh_executor::context::applied::OutboundBody;
use cybermesh_executor::tree::TreeView;
use cybermesh_model::view::ViewError;
use cybermesh_proto::consensus::{BatchRef, Decision};
use cybermesh_proto::merkle::{leaf_hash, root_of};
use cybermesh_proto::state_proof::key_hash;
use cybermesh_proto::{Digest, Height};

use super::tiles::TILE;
use super::transactions::Transaction;
use super::{
    AUDIT, DECISIONS, ENTRIES, INDEX, ITEMS, Log, OUTBOX, ROWS, SEGMENTS, StateReader, TILES, Version, keys,
    rows, search,
};
use crate::db::Snapshot;
use crate::error::{Result, StateError};
use crate::expiry::Floor;
use crate::family::Family;
use crate::payload::{self, PayloadStore};

fn ensure(is_valid: bool, family: &Family, key: &[u8], cause: &'static str) -> Result<()> {
    if is_valid { Ok(()) } else { Err(family.damaged(key, cause)) }
}

impl StateReader {
    /// Returns the newest version, and the database as it stood at that height.
    fn newest_on_disk(&self) -> (Version, Arc<Snapshot>) {
        self.versions(|versions| (versions.newest.clone(), Arc::clone(&versions.snapshot)))
    }

    /// Compares a row of `rows` or `entries` with the newest tree, which finds damaged and extra rows, and
    /// decodes a segment or a page of the index. Returns the bytes read.
    pub(crate) fn scrub_row(&self, family: &Family, name: &[u8]) -> Result<usize> {
        if *family == SEGMENTS {
            return search::scrub(&Snapshot::of(&self.db), name);
        }
        if *family == INDEX {
            return self.scrub_page(name).map(|()| 0);
        }
        if ![ROWS, ENTRIES].contains(family) {
            return Ok(0);
        }

        // A commit may have changed the row since the caller read it.
        let (version, snapshot) = self.newest_on_disk();
        let Some(bytes) = snapshot.get(family, name)? else { return Ok(0) };
        let subtree = rows::subtree_in(name);
        let is_equal = if *family == ENTRIES {
            version.tree().entry(subtree).is_some_and(|entry| entry.to_bytes() == bytes)
        } else {
            let (key, value) = rows::decode(name, &bytes).map_err(|_| ViewError::differs(subtree))?;
            name == rows::name_of(key, &key_hash(key))
                && version.tree().row(key).is_some_and(|row| row.value() == value)
        };

        if is_equal { Ok(bytes.len()) } else { Err(ViewError::differs(subtree).into()) }
    }

    /// Looks for the rows of the newest tree's leaves, which finds missing rows. `from` and the result are keys of
    /// `rows`, and the result is `None` at the end.
    pub(crate) fn scrub_leaves(&self, from: &[u8], leaves_max: usize) -> Result<Option<Vec<u8>>> {
        let (version, snapshot) = self.newest_on_disk();
        let start = rows::subtree_in(from);
        let Some(subtree) = version.tree().entries().map(|(id, _)| id).filter(|id| *id >= start).min() else {
            return Ok(None);
        };
        let first =
            from.last_chunk().filter(|_| subtree == start).map_or(Digest::ZERO, |hash| Digest::new(*hash));

        let mut is_complete = snapshot.get(&ENTRIES, &keys::key(&[subtree]))?.is_some();
        let mut hashes = version.tree().leaves_from(subtree, first).map(|(hash, _)| hash);
        let mut stored = snapshot.cursor(&ROWS, &keys::row(subtree, &first), keys::END)?;
        for hash in hashes.by_ref().take(leaves_max) {
            is_complete = is_complete && stored.key()? == Some(&keys::row(subtree, &hash));
            if !is_complete {
                break;
            }
            stored.advance();
        }
        if !is_complete {
            return Err(ViewError::differs(subtree).into());
        }

        if let Some(next) = hashes.next() {
            return Ok(Some(keys::row(subtree, &next)));
        }
        let later = version.tree().entries().map(|(id, _)| id).filter(|id| *id > subtree).min();
        Ok(later.map(|id| keys::row(id, &Digest::ZERO)))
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
    ) -> Result<usize> {
        let Some(decision) = self.decision(height)? else { return Ok(0) };
        self.header(height)?;
        if height >= self.oldest_journal() {
            self.heads(height)?;
        }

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
            self.scrub_end_of_run(height)?;
            self.scrub_items(&decision, payload)
        })
    }

    /// Compares the tiles with the root of a log, and the last full tile with its hash on the next level.
    fn scrub_log(&self, log: Log, size: u64, root: Digest) -> Result<()> {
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
    fn scrub_audit(&self, first: u64, decision: &Decision, is_last: bool) -> Result<()> {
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

    fn scrub_outbox(&self, decision: &Decision) -> Result<()> {
        let name = keys::at(decision.height);
        let mut hashes = Vec::new();
        for leaf in self.outbox(decision.height)? {
            if let OutboundBody::Inline(bytes) = &leaf.row.body {
                let is_equal = leaf_hash(bytes) == leaf.row.leaf_hash;
                ensure(is_equal, &OUTBOX, &name, "a leaf differs from its hash")?;
            }
            hashes.push(leaf.row.leaf_hash);
        }
        let is_equal = root_of(&hashes) == decision.outbox.root;
        ensure(is_equal, &OUTBOX, &name, "the leaves differ from the decision")
    }

    fn scrub_items(&self, decision: &Decision, payload: &PayloadStore) -> Result<usize> {
        let height = decision.height;
        let load = |batch: &BatchRef| match payload.batch(&batch.id) {
            Ok(None) | Err(StateError::Damaged { .. }) => Err(StateError::Missing {
                store: payload::SPEC.name,
                location: format!("a sound copy of batch {} of height {height}", batch.id),
            }),
            other => other,
        };
        let transactions = self.transactions(height, load)?;
        let is_equal = Transaction::tree(&transactions).root() == decision.tx.root;
        ensure(is_equal, &ITEMS, &keys::at(height), "the outcomes differ from the decision")?;
        Ok(Transaction::item_bytes(&transactions))
    }
}
