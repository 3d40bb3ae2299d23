//! Undoes the newest results: on disk with [`StateStore::roll_back`], and only in memory with [`Rewind`].
//!
//! A rollback takes steps from the newest height down. Each step is one synced batch, after which the store equals a
//! store that never had the undone results. After a crash the store therefore opens, and a second call continues.

use std::collections::{BTreeMap, HashMap};

use cybermesh_executor::tree::{Scan, Tree, TreeView};
use cybermesh_model::view::{Row, View, ViewError};
use cybermesh_proto::state_proof::key_hash;
use cybermesh_proto::{Digest, Height};

use super::head::HeadSummary;
use super::tiles::TILE;
use super::{
    AUDIT, DECISIONS, HEADERS, HEADS, INDEX, ITEMS, Log, MARKS, OUTBOX, RUNS, StateReader, StateStore, TILES,
    UNDO, UNINDEXED, Version, floors, index, keys, outbox, rows,
};
use crate::db::Batch;
use crate::error::Result;
use crate::expiry::Floor;
use crate::family::Family;

/// A step undoes at most 64 heights. A step per height would rewrite a merged segment once for each of its blocks.
const STEP_HEIGHTS: u64 = 64;
/// A step ends early after the height at which its batch has reached 16 MiB.
const STEP_BYTES: usize = 16 * 1024 * 1024;
/// A log of up to 2^64 leaves has 8 levels of tiles.
const TILE_LEVELS: u8 = 8;

impl StateStore {
    /// Deletes the results above `to`, and closes the store. No reader of the store may be used afterwards.
    ///
    /// The call refuses a height that the undo records cannot restore, and then changes nothing.
    pub fn roll_back(self, to: Height) -> Result<()> {
        let reader = &self.reader;
        let mut head = reader.newest();
        super::check_height(to, reader.oldest_undo(), head.height)?;

        let mut tree = self.tree().clone();
        while head.height > to {
            let mut batch = reader.db.batch();
            let last = to.max(Height::new(head.height.get().saturating_sub(STEP_HEIGHTS)));
            while head.height > last && batch.size_in_bytes() < STEP_BYTES {
                head = reader.undo_block(&mut batch, head.height, &mut tree)?;
            }

            reader.truncate_logs(&mut batch, head.height)?;
            reader.truncate_segments(&mut batch, head.height)?;
            let unindexed = reader.floors.get(Floor::Unindexed).min(head.height.next());
            floors::put(&mut batch, Floor::Unindexed, unindexed);
            batch.put(&MARKS, keys::HEAD, &head.to_bytes());
            reader.db.write(batch)?;
        }
        Ok(())
    }
}

impl StateReader {
    /// Returns the lowest height whose state the undo records restore.
    fn oldest_undo(&self) -> Height {
        self.floors.get(Floor::Undo).max(self.oldest())
    }

    /// Deletes the result of `height` except for its logs and segments. Returns the head before that block.
    fn undo_block(&self, batch: &mut Batch<'_>, height: Height, tree: &mut Tree) -> Result<HeadSummary> {
        let key = keys::at(height);
        let below = Height::new(height.get() - 1);
        let (Some(decision), Some(header)) = (self.decision(height)?, self.header(height)?) else {
            return Err(DECISIONS.damaged(&key, "missing row"));
        };

        let (undo, update) = self.undo(below, tree)?;
        rows::put_undone(batch, &undo.rows, &update);
        batch.put(&MARKS, keys::CONSENSUS_CONTEXT, &undo.context);

        if let Some(row) = self.db.get(&UNINDEXED, &key)? {
            index::decode(&key, &row)?.iter().for_each(|indexed| batch.delete(&INDEX, indexed));
        }
        let mut first_seqs = BTreeMap::new();
        for leaf in self.outbox(height)? {
            first_seqs.entry((leaf.row.topic, leaf.row.partition)).or_insert(leaf.row.seq);
        }
        for ((topic, partition), seq) in first_seqs {
            batch.delete(&RUNS, &outbox::run_key(topic, partition, seq));
        }

        for family in [DECISIONS, HEADERS, HEADS, ITEMS, OUTBOX, UNINDEXED] {
            batch.delete(&family, &key);
        }
        batch.delete(&UNDO, &keys::at(below));
        *tree = update.tree;
        Ok(HeadSummary {
            height: below,
            decision: decision.previous,
            block: header.parent,
            state_root: tree.root(),
        })
    }

    /// Deletes the leaves and hashes that blocks above `height` have appended. No row belongs to two blocks.
    fn truncate_logs(&self, batch: &mut Batch<'_>, height: Height) -> Result<()> {
        // A range tombstone would also cover the keys of later blocks, and slow down their reads.
        let mut delete = |family: &Family, from: &[u8], below: &[u8]| {
            self.db
                .scan(family, from, below)?
                .try_for_each(|row| row.map(|(key, _)| batch.delete(family, &key)))
        };

        let audit_size = self.decision(height)?.map_or(0, |decision| decision.audit_log.size.get());
        delete(&AUDIT, &keys::number(audit_size), keys::END)?;
        for (log, mut size) in [(Log::Audit, audit_size), (Log::History, height.next().get())] {
            for level in 0..TILE_LEVELS {
                delete(&TILES, &keys::tile(log as u8, level, size), &keys::tile(log as u8, level + 1, 0))?;
                size /= TILE;
            }
        }
        Ok(())
    }
}

/// A state that moves from the newest height back, one block at a time, without changing the store. The state holds
/// each row that the undone blocks changed in memory.
pub struct Rewind<'a> {
    reader: &'a StateReader,
    version: Version,
    /// The keys of the undone rows by their hashes. The disk may lack these rows.
    undone: HashMap<Digest, Vec<u8>>,
}

impl<'a> Rewind<'a> {
    /// Begins with the state after the newest block.
    #[must_use]
    pub fn new(reader: &'a StateReader) -> Self {
        Self { reader, version: reader.current(), undone: HashMap::new() }
    }

    /// Undoes one more block and returns its height, or returns `None` if no undo record is left.
    pub fn undo_block(&mut self) -> Result<Option<Height>> {
        let height = self.version.height();
        if height <= self.reader.oldest_undo() {
            return Ok(None);
        }
        let below = Height::new(height.get() - 1);
        let (undo, update) = self.reader.undo(below, self.version.tree())?;
        self.undone.extend(undo.rows.iter().map(|(key, _)| (key_hash(key), key.clone())));
        self.version.go_back(below, update.tree, undo.rows);
        Ok(Some(height))
    }
}

impl View for Rewind<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.version.get(key)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        self.version.first(from, below)
    }
}

impl TreeView for Rewind<'_> {
    fn tree(&self) -> &Tree {
        self.version.tree()
    }

    fn rows_from(&self, subtree: &[u8], from: Digest) -> Result<Scan<'_>, ViewError> {
        self.version.rows_from(subtree, from)
    }

    /// A scan would hash all undone rows of the subtree for each score that a block deletes.
    fn row(&self, subtree: &[u8], hash: Digest) -> Result<Row, ViewError> {
        let row = match self.undone.get(&hash) {
            Some(key) => self.get(key)?.map(|value| (key.clone(), value)),
            None => self.version.stored(subtree, hash)?,
        };
        row.ok_or_else(|| ViewError::differs(subtree))
    }
}
