//! Pruning, which deletes only data that no retained height needs.
//!
//! - **Past states.** Pruning deletes the nodes and values on the stale lists up to the floor. Age alone is
//!   not enough, because a node from height 1 can still be part of the current tree.
//! - **Rows with a height in their key** [expire](crate::expiry), so a higher floor is their whole deletion.
//! - **Numbered rows** (audit leaves, leaf tiles, outbound sequence numbers) are deleted by range, once per
//!   tile of heights. The upper tiles of the logs remain forever.
//!
//! A step writes its floors and deletions atomically, so a crash never leaves a partly pruned height.

use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;

use super::tiles::TILE;
use super::{AUDIT, Log, RUNS, STALE, StateReader, StateStore, TILES, floors, keys, outbox};
use crate::db::Batch;
use crate::error::StateError;
use crate::expiry::{Floor, leading_height};
use crate::failpoints::{self, Failpoint};
use crate::family::Family;
use crate::payload::PayloadStore;

/// A step ends with the height that brings it to 1,024 deletions, because the next commit waits for the step.
const STEP_ROWS: usize = 1024;

/// The bounds below which pruning may delete data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Horizon {
    /// The oldest height whose rows have to be readable and provable.
    pub state: Height,
    /// The oldest height whose outcomes, audit leaves and outbound leaves must be retained. The journal stays
    /// at least as long as the state.
    pub journal: Height,
}

impl StateStore {
    /// Prunes up to `horizon` without a pause.
    pub fn prune(&mut self, horizon: &Horizon) -> Result<(), StateError> {
        while self.prune_step(horizon)? {}
        Ok(())
    }

    /// Raises the floors towards `horizon` with one small write, and returns whether more steps are needed. A
    /// floor never falls, and the newest height is always retained.
    pub fn prune_step(&mut self, horizon: &Horizon) -> Result<bool, StateError> {
        let reader = &self.reader;
        super::check_height(horizon.state.max(horizon.journal), Height::ZERO, reader.newest().height)?;
        let before = Floor::ALL.map(|floor| reader.floors.get(floor));
        let mut batch = reader.db.batch();
        let nodes = reader.prune_states(&mut batch, horizon.state)?;
        reader.prune_journal(&mut batch, horizon.journal.min(reader.oldest()))?;
        let after = Floor::ALL.map(|floor| reader.floors.get(floor));
        if after != before {
            floors::put(&mut batch, after);
            reader.db.write(batch)?;
            failpoints::hit(Failpoint::Pruning);
            reader.nodes.remove(&nodes);
            reader.expire();
        }
        Ok(reader.oldest() < horizon.state)
    }
}

impl StateReader {
    /// Takes one step towards dropping the payload and the files of pruned heights, and returns whether more
    /// steps are needed. A block can order a batch up to `batch_lifetime` heights above its registry height.
    ///
    /// The call follows the floors that are on disk, so any thread may make it at any time.
    pub fn reclaim(&self, payload: &PayloadStore, batch_lifetime: u64) -> Result<bool, StateError> {
        self.db.delete_expired_files(keys::number)?;
        let batches = self.db.expired.get(Floor::Journal).get().saturating_sub(batch_lifetime);
        payload.drop_below(self.db.expired.get(Floor::State), Height::new(batches))
    }

    /// Deletes the nodes and values that became stale at the next heights. Returns the keys of the nodes.
    fn prune_states(&self, batch: &mut Batch<'_>, horizon: Height) -> Result<Vec<Vec<u8>>, StateError> {
        let mut nodes = Vec::new();
        for row in self.db.scan(&STALE, &keys::at(self.oldest().next()), &keys::at(horizon.next()))? {
            let (key, list) = row?;
            let height = leading_height(&key).ok_or_else(|| STALE.damaged(&key, "invalid height"))?;
            if height > self.oldest() && batch.len() >= STEP_ROWS {
                return Ok(nodes);
            }
            self.floors.raise(Floor::State, height);
            nodes.extend(self.delete_stale(batch, &key, &list)?);
        }
        self.floors.raise(Floor::State, horizon);
        Ok(nodes)
    }

    fn prune_journal(&self, batch: &mut Batch<'_>, floor: Height) -> Result<(), StateError> {
        let last = Height::new(floor.get().saturating_sub(1));
        if last.get() / TILE > self.oldest_decision().get() / TILE
            && let Some(decision) = self.decision(last)?
        {
            self.prune_logs(batch, &decision)?;
            for ((topic, partition), newest) in &self.head().seqs {
                self.prune_runs(batch, (*topic, *partition), *newest, floor)?;
            }
        }
        self.floors.raise(Floor::Journal, floor);
        self.floors.raise(Floor::Decisions, last);
        Ok(())
    }

    /// Deletes the audit leaves up to `last`, and the leaf tiles that no later proof reads.
    fn prune_logs(&self, batch: &mut Batch<'_>, last: &Decision) -> Result<(), StateError> {
        let tile_of = |log: Log, leaf: u64| keys::tile(log as u8, 0, leaf - leaf % TILE);
        let mut delete_tiles =
            |log, below| self.delete_rows(batch, &TILES, &tile_of(log, 0), &tile_of(log, below));
        delete_tiles(Log::History, last.height.get())?;
        // The startup checks read the newest leaf hash.
        let leaves = last.audit_log.size.get();
        delete_tiles(Log::Audit, leaves.saturating_sub(1))?;
        self.delete_rows(batch, &AUDIT, keys::START, &keys::number(leaves))
    }

    /// Deletes the runs of a partition below `floor`, except for the last of them. Startup reads the newest
    /// sequence number from that run if no other run follows.
    fn prune_runs(
        &self,
        batch: &mut Batch<'_>,
        (topic, partition): (u16, u32),
        newest: u64,
        floor: Height,
    ) -> Result<(), StateError> {
        let key_of = |seq| outbox::run_key(topic, partition, seq);
        let mut last_pruned = key_of(0);
        let mut seqs = 0..newest + 1;
        while !seqs.is_empty() {
            let middle = seqs.start.midpoint(seqs.end);
            match self.db.first(&RUNS, &key_of(middle), &key_of(seqs.end))? {
                Some((key, row)) if outbox::run(&key, &row)?.height < floor => {
                    seqs.start = outbox::run(&key, &row)?.last.max(middle) + 1;
                    last_pruned = key;
                }
                _ => seqs.end = middle,
            }
        }
        self.delete_rows(batch, &RUNS, &key_of(0), &last_pruned)
    }

    /// Deletes the rows with `from <= key < below`. The tombstone begins at the first such row, because
    /// overlapping range tombstones slow down every read.
    fn delete_rows(
        &self,
        batch: &mut Batch<'_>,
        family: &Family,
        from: &[u8],
        below: &[u8],
    ) -> Result<(), StateError> {
        if let Some((first, _)) = self.db.first(family, from, below)? {
            batch.delete_range(family, &first, below);
        }
        Ok(())
    }
}
