//! Pruning, which deletes only data that no retained height needs.
//!
//! - **State.** Pruning deletes the nodes and versions on the stale lists up to the horizon. Age alone is not
//!   enough, because a node from height 1 can still be part of the current tree. The roots from the horizon
//!   onward remain.
//! - **Journal.** Pruning deletes outcomes, indexes, attestations and event log leaves below the horizon.
//!   Decisions, the history, the audit log and the upper levels of every log remain forever.
//! - **Outbox.** Pruning deletes blocks, oldest first, until it reaches an unconfirmed leaf.
//!
//! The floor (the oldest retained height) is raised durably before the first deletion, so a partly pruned
//! height never looks complete after a crash. The next call deletes the remaining rows.

use cybermesh_executor::applied::OutboundRow;
use cybermesh_proto::Height;
use cybermesh_proto::state_proof::key_hash;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::keys::{self, key};
use super::tiles::TILE;
use super::{
    ATTESTATIONS, CASES, EVENTS, GONE, ITEMS, Log, MARKS, NODES, OUTBOX, RUNS, STALE, SUBJECTS, StateStore,
    TILES, VALUES, journal, outbox,
};
use crate::bytes::Reader;
use crate::db::Batch;
use crate::error::StateError;
use crate::failpoints::{self, Failpoint};
use crate::family::Family;

/// One write batch has at most 4,096 deletions, which keeps each sync short.
const STEP_ROWS: usize = 4096;

/// The confirmed position of an outbound partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cursor {
    /// The index of the topic among the outbound topics.
    pub topic: u16,
    /// The partition number.
    pub partition: u32,
    /// The newest confirmed sequence number.
    pub seq: u64,
}

/// The bounds below which pruning may delete data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Horizon<'a> {
    /// The oldest height whose rows have to be readable and provable.
    pub state: Height,
    /// The oldest height whose outcomes and journal must be retained.
    pub journal: Height,
    /// The confirmed position of each outbound partition.
    pub confirmed: &'a [Cursor],
}

/// The amounts of data that one call pruned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pruned {
    /// The number of deleted tree nodes.
    pub nodes: u64,
    /// The number of deleted value versions.
    pub versions: u64,
    /// The number of deleted journal rows.
    pub journal_rows: u64,
    /// The number of blocks whose outbox was deleted.
    pub outbox: u64,
}

/// Collects deletions and writes them in batches of [`STEP_ROWS`].
struct DeleteBatcher<'a> {
    store: &'a StateStore,
    batch: Batch<'a>,
    rows: usize,
    /// The keys of deleted tree nodes, to be removed from the cache.
    nodes: Vec<Vec<u8>>,
}

impl<'a> DeleteBatcher<'a> {
    fn new(store: &'a StateStore) -> Self {
        Self { store, batch: store.reader.db.batch(), rows: 0, nodes: Vec::new() }
    }

    fn delete(&mut self, family: &Family, key: &[u8]) -> Result<(), StateError> {
        self.batch.delete(family, key);
        self.rows += 1;
        if self.rows >= STEP_ROWS { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> Result<(), StateError> {
        let db = &self.store.reader.db;
        self.rows = 0;
        db.write(std::mem::replace(&mut self.batch, db.batch()))?;
        self.store.reader.nodes.remove(&std::mem::take(&mut self.nodes));
        failpoints::hit(Failpoint::Pruning);
        Ok(())
    }
}

impl StateStore {
    /// Deletes the data below `horizon`. The newest height is always retained.
    pub fn prune(&mut self, horizon: &Horizon<'_>) -> Result<Pruned, StateError> {
        let newest = self.reader.head().height;
        for height in [horizon.state, horizon.journal] {
            if height > newest {
                return Err(StateError::Ahead { height, newest });
            }
        }
        let mut pruned = Pruned::default();
        self.raise_floors(horizon)?;
        self.prune_state(&mut pruned)?;
        self.prune_journal(&mut pruned)?;
        self.prune_outbox(horizon.confirmed, &mut pruned)?;
        Ok(pruned)
    }

    /// Raises the floors, first in memory for readers and then on disk. A floor never decreases.
    fn raise_floors(&self, horizon: &Horizon<'_>) -> Result<(), StateError> {
        let floors = &self.reader.floors;
        floors.state.fetch_max(horizon.state.get(), Ordering::SeqCst);
        floors.journal.fetch_max(horizon.journal.get(), Ordering::SeqCst);
        let mut batch = self.reader.db.batch();
        batch.put(&MARKS, keys::FLOOR_STATE, &self.reader.oldest().get().to_be_bytes());
        batch.put(&MARKS, keys::FLOOR_JOURNAL, &self.reader.oldest_journal().get().to_be_bytes());
        self.reader.db.write(batch)
    }

    /// Deletes the nodes and versions that became stale at or below the floor. No retained height refers to
    /// them.
    fn prune_state(&self, pruned: &mut Pruned) -> Result<(), StateError> {
        let below = keys::at(self.reader.oldest().next());
        let mut deletes = DeleteBatcher::new(self);
        for row in self.reader.db.scan(&STALE, keys::START, &below)? {
            let (name, list) = row?;
            let damaged = || StateError::damaged(STALE.name, &name, "invalid stale list");
            let height = name.get(1..9).and_then(|height| height.try_into().ok()).ok_or_else(damaged)?;
            let height = Height::new(u64::from_be_bytes(height));
            let mut reader = Reader::new(&list);
            while !reader.is_empty() {
                let (kind, bytes) = reader.varint().zip(reader.bytes()).ok_or_else(damaged)?;
                match kind {
                    0 => {
                        deletes.nodes.push(bytes.to_vec());
                        deletes.delete(&NODES, &key(&[bytes]))?;
                        pruned.nodes += 1;
                    }
                    1 => pruned.versions += self.prune_versions(&mut deletes, bytes, height, false)?,
                    2 => pruned.versions += self.prune_versions(&mut deletes, bytes, height, true)?,
                    _ => return Err(damaged()),
                }
            }
            deletes.delete(&STALE, &name)?;
        }
        deletes.write()
    }

    /// Deletes the versions of a key that are older than `height`, and the version at `height` if it is a
    /// tombstone.
    fn prune_versions(
        &self,
        deletes: &mut DeleteBatcher<'_>,
        name: &[u8],
        height: Height,
        is_tombstone: bool,
    ) -> Result<u64, StateError> {
        let hashed = key_hash(name);
        let mut versions = 0;
        // The versions of a key sort newest first.
        let from = keys::value(&hashed, height);
        for row in self.reader.db.scan(&VALUES, &from, &keys::value_end(&hashed))? {
            let (version, _) = row?;
            if version != from || is_tombstone {
                deletes.delete(&VALUES, &version)?;
                versions += 1;
            }
        }
        if is_tombstone && self.is_deleted_since(&hashed, height)? {
            deletes.delete(&GONE, &key(&[name]))?;
        }
        Ok(versions)
    }

    /// Returns whether a key that was deleted at `height` has no later version.
    fn is_deleted_since(&self, hashed: &cybermesh_proto::Digest, height: Height) -> Result<bool, StateError> {
        let newest = self.reader.db.first(&VALUES, &key(&[hashed.as_bytes()]), &keys::value_end(hashed))?;
        Ok(newest.is_none_or(|(version, _)| keys::value_since(&version).is_some_and(|since| since <= height)))
    }

    fn prune_journal(&self, pruned: &mut Pruned) -> Result<(), StateError> {
        let floor = self.reader.oldest_journal();
        let db = &self.reader.db;
        db.drop_range(&ITEMS, keys::START, &keys::at(floor))?;
        db.drop_range(&ATTESTATIONS, keys::START, &keys::at(floor))?;
        if let Some(decision) =
            floor.get().checked_sub(1).map(Height::new).map(|last| self.reader.decision(last))
        {
            // Pruning deletes only whole tiles, because proofs still read the tile that contains the floor.
            let leaves = decision?.map_or(0, |decision| decision.event_log.size.get());
            let from = keys::tile(Log::Events as u8, 0, 0);
            let below = keys::tile(Log::Events as u8, 0, leaves - leaves % TILE);
            db.drop_range(&TILES, &from, &below)?;
        }
        let mut deletes = DeleteBatcher::new(self);
        let of_identity: fn(&[u8]) -> Option<Height> =
            |key| journal::position(key).map(|position| position.height);
        let of_posting: fn(&[u8]) -> Option<Height> = |key| {
            let height = key.get(key.len().checked_sub(8)?..)?.try_into().ok()?;
            Some(Height::new(u64::from_be_bytes(height)))
        };
        for (family, height_of) in [(&EVENTS, of_identity), (&CASES, of_posting), (&SUBJECTS, of_posting)] {
            for row in db.scan(family, keys::START, keys::END)? {
                let (name, _) = row?;
                let height = height_of(&name)
                    .ok_or_else(|| StateError::damaged(family.name, &name, "invalid height"))?;
                if height < floor {
                    deletes.delete(family, &name)?;
                    pruned.journal_rows += 1;
                }
            }
        }
        deletes.write()
    }

    fn prune_outbox(&self, confirmed: &[Cursor], pruned: &mut Pruned) -> Result<(), StateError> {
        let confirmed: BTreeMap<_, _> =
            confirmed.iter().map(|cursor| ((cursor.topic, cursor.partition), cursor.seq)).collect();
        let is_confirmed =
            |row: &OutboundRow| confirmed.get(&(row.topic, row.partition)).is_some_and(|seq| row.seq <= *seq);
        let db = &self.reader.db;
        let mut floor = self.reader.head().height.next();
        for row in db.scan(&OUTBOX, keys::START, keys::END)? {
            let (name, leaves) = row?;
            if !outbox::decode(&name, &leaves)?.iter().all(is_confirmed) {
                let height = name.get(1..).and_then(|height| height.try_into().ok());
                let height =
                    height.ok_or_else(|| StateError::damaged(OUTBOX.name, &name, "invalid height"))?;
                floor = Height::new(u64::from_be_bytes(height));
                break;
            }
            pruned.outbox += 1;
        }
        let mut deletes = DeleteBatcher::new(self);
        for (topic, partition) in self.reader.head().seqs.keys() {
            let start = keys::partition(*topic, *partition);
            let end = keys::prefix_end(&start);
            // The newest row of a partition remains, because startup reads the last sequence number from it.
            let Some((last, _)) = db.last(&RUNS, &start, &end)? else {
                continue;
            };
            for row in db.scan(&RUNS, &start, &last)? {
                let (name, run) = row?;
                if outbox::run(&name, &run)?.height >= floor {
                    break;
                }
                deletes.delete(&RUNS, &name)?;
            }
        }
        deletes.write()?;
        db.drop_range(&OUTBOX, keys::START, &keys::at(floor))
    }
}
