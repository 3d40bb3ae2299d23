//! A set of keys that costs a block one write. [`super::journal`] defines the keys.
//!
//! ```text
//!   block ─▶ one row of `unindexed`, and the tail in memory ─ tail is large ─▶ one table file of `index` ─▶ floor rises
//! ```
//!
//! A start rebuilds the tail from the rows at and above the floor. After a crash between the table file and the floor,
//! a key is in both places, and later in two files. A set has each key once, so no reader sees a duplicate.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use cybermesh_proto::Height;
use smallvec::SmallVec;

use super::{INDEX, StateReader, UNINDEXED, floors, keys};
use crate::bytes::{Reader, put_bytes};
use crate::db::Batch;
use crate::error::Result;
use crate::expiry::Floor;

/// A table file is due at 131,072 keys, which take about 7 MB of memory.
const FILE_KEYS: usize = 128 * 1024;
/// A table file is also due after 4,096 heights, which bounds the rows that a start reads on a quiet chain.
const FILE_HEIGHTS: u64 = 4096;
/// A commit writes the file itself at twice the due size, in case no other thread has done so.
const TAIL_KEYS_MAX: usize = 2 * FILE_KEYS;

/// The key of an ID has 47 bytes, and so needs no allocation.
pub(super) type Key = SmallVec<[u8; 48]>;

/// Sorted runs of keys, each less than half as long as the one before it. Merging them reads memory in order, while
/// a tree would miss the cache several times for each key.
#[derive(Default)]
struct Runs(Vec<Vec<Key>>);

impl Runs {
    fn len(&self) -> usize {
        self.0.iter().map(Vec::len).sum()
    }

    fn add(&mut self, mut run: Vec<Key>) {
        run.sort_unstable();
        while let Some(older) = self.0.pop_if(|older| older.len() <= 2 * run.len()) {
            run = merged(older, run);
        }
        self.0.push(run);
    }
}

/// Merges two sorted runs. The stable sort finds both, and takes linear time.
fn merged(mut older: Vec<Key>, newer: Vec<Key>) -> Vec<Key> {
    older.extend(newer);
    older.sort();
    older
}

/// The keys that are in no table file yet.
#[derive(Default)]
pub(super) struct Index {
    tail: RwLock<Tail>,
    /// The lock of the thread that writes a file.
    writer: Mutex<()>,
}

#[derive(Default)]
struct Tail {
    open: Runs,
    /// The keys of the file that is being written.
    sealed: Arc<Vec<Key>>,
    /// The height of the newest keys.
    height: Height,
}

/// Writes the keys of a block as one row.
pub(super) fn put(batch: &mut Batch<'_>, height: Height, keys: &[Key]) {
    if !keys.is_empty() {
        let mut row = Vec::with_capacity(keys.iter().map(|key| key.len() + 2).sum());
        keys.iter().for_each(|key| put_bytes(&mut row, key));
        batch.put(&UNINDEXED, &keys::at(height), &row);
    }
}

/// Decodes a row that [`put`] has written.
pub(super) fn decode(name: &[u8], row: &[u8]) -> Result<Vec<Key>> {
    let keys = Reader::new(row).list(|reader| reader.bytes().map(Key::from_slice));
    keys.ok_or_else(|| UNINDEXED.damaged(name, "invalid list of keys"))
}

impl StateReader {
    fn tail<T>(&self, work: impl FnOnce(&mut Tail) -> T) -> T {
        work(&mut self.index.tail.write().unwrap_or_else(PoisonError::into_inner))
    }

    /// Adds the keys of a block that is on disk.
    pub(super) fn add_to_index(&self, height: Height, keys: Vec<Key>) {
        self.tail(|tail| {
            tail.open.add(keys);
            tail.height = height;
        });
    }

    /// Writes a table file if the tail has reached its limit.
    pub(super) fn bound_index(&self) -> Result<()> {
        if self.tail(|tail| tail.open.len()) >= TAIL_KEYS_MAX { self.flush_index() } else { Ok(()) }
    }

    /// Rebuilds the tail after a start.
    pub(super) fn read_unindexed(&self) -> Result<()> {
        let mut open = Runs::default();
        for row in self.db.scan(&UNINDEXED, &keys::at(self.floors.get(Floor::Unindexed)), keys::END)? {
            let (name, bytes) = row?;
            open.add(decode(&name, &bytes)?);
        }
        self.tail(|tail| *tail = Tail { open, height: self.newest().height, ..Tail::default() });
        Ok(())
    }

    /// Writes a table file if one is due.
    pub(super) fn flush_index_if_due(&self) -> Result<()> {
        let oldest = self.floors.get(Floor::Unindexed).get();
        let is_due =
            self.tail(|tail| tail.open.len() >= FILE_KEYS || tail.height.get() >= oldest + FILE_HEIGHTS);
        if is_due { self.flush_index() } else { Ok(()) }
    }

    /// Moves the index keys that are in memory into a table file. Commits and searches go on meanwhile.
    pub fn flush_index(&self) -> Result<()> {
        let _writer = self.index.writer.lock().unwrap_or_else(PoisonError::into_inner);
        let (sealed, floor) = self.tail(|tail| {
            // Sealed keys are left only by a call that found the disk full.
            let left = Arc::unwrap_or_clone(std::mem::take(&mut tail.sealed));
            tail.sealed = Arc::new(tail.open.0.drain(..).rev().fold(left, merged));
            (Arc::clone(&tail.sealed), tail.height.next())
        });

        if !sealed.is_empty() {
            self.db.ingest(&INDEX, sealed.iter().map(Key::as_slice))?;
        }

        let mut batch = self.db.batch();
        floors::put(&mut batch, Floor::Unindexed, floor);
        self.db.write(batch)?;
        self.floors.raise(Floor::Unindexed, floor);
        self.expire([Floor::Unindexed]);
        self.tail(|tail| tail.sealed = Arc::default());
        Ok(())
    }

    /// Returns the first `limit` keys with `from <= key < below` that `is_wanted` accepts.
    pub(super) fn search(
        &self,
        from: &[u8],
        below: &[u8],
        limit: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<Vec<u8>>> {
        // A key leaves the tail only after it has entered the family, so this order of reads misses none.
        let mut found = BTreeSet::new();
        let tail = self.index.tail.read().unwrap_or_else(PoisonError::into_inner);
        for keys in tail.open.0.iter().chain([&*tail.sealed]) {
            let range = keys.iter().skip(keys.partition_point(|key| key.as_slice() < from));
            let range = range.take_while(|key| key.as_slice() < below);
            found.extend(range.filter(|key| is_wanted(key)).take(limit).map(|key| key.to_vec()));
        }
        drop(tail);

        let rows = self.db.scan(&INDEX, from, below)?;
        for row in rows.filter(|row| row.as_ref().map_or(true, |(key, _)| is_wanted(key))).take(limit) {
            found.insert(row?.0);
        }
        Ok(found.into_iter().take(limit).collect())
    }
}
