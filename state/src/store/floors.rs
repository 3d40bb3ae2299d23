//! The oldest retained heights, as readers see them.
//!
//! Pruning raises a floor before any row below it can vanish. A read that finds its height retained
//! after it has finished has therefore seen complete data.
//!
//! Decisions reach further back than the journal. The decision before the journal says where the
//! retained audit leaves begin, and a store from a snapshot has recent decisions but no journal.

use cybermesh_proto::{Height, TimeUs};

use super::{MARKS, StateReader, keys};
use crate::bytes::number_from;
use crate::db::{Db, DbBatch};
use crate::error::{Result, StateError};
use crate::expiry::{Floor, Floors};

/// The key of each floor, in the order of [`Floor::ALL`].
const KEYS: [&[u8]; 5] = [
    keys::FLOOR_BLOCKS,
    keys::FLOOR_JOURNAL,
    keys::FLOOR_DECISIONS,
    keys::FLOOR_UNDO,
    keys::FLOOR_UNINDEXED,
];

/// Writes one floor.
pub(crate) fn put(batch: &mut DbBatch<'_>, floor: Floor, height: Height) {
    batch.put(&MARKS, KEYS[floor as usize], &height.get().to_be_bytes());
}

/// Reads the stored floors.
pub(super) fn read(db: &Db) -> Result<Floors> {
    let floors = Floors::default();
    for (key, floor) in KEYS.into_iter().zip(Floor::ALL) {
        floors.raise(floor, Height::new(read_mark(db, key, "invalid height")?));
    }
    Ok(floors)
}

/// Reads the height of the snapshot from which the store was built. A store that began with the
/// genesis has no such mark.
pub(super) fn read_snapshot_height(db: &Db) -> Result<Option<Height>> {
    if db.get(&MARKS, keys::SNAPSHOT_HEIGHT)?.is_none() {
        return Ok(None);
    }
    let height = read_mark(db, keys::SNAPSHOT_HEIGHT, "invalid height")?;
    Ok(Some(Height::new(height)))
}

/// Reads a mark that is one number. `cause` describes any other content.
pub(super) fn read_mark(db: &Db, key: &[u8], cause: &'static str) -> Result<u64> {
    number_from(&db.get_required(&MARKS, key)?, 0).ok_or_else(|| MARKS.damaged(key, cause))
}

impl StateReader {
    /// The height of the snapshot from which this store was built, if any. The state up to that
    /// height rests on the validators' certificate, and not on this node's own execution.
    #[must_use]
    pub const fn snapshot_height(&self) -> Option<Height> {
        self.snapshot_height
    }

    /// The oldest height whose block and certificate are kept.
    #[must_use]
    pub fn oldest(&self) -> Height {
        self.floors.get(Floor::Blocks)
    }

    /// The oldest height whose outcomes, audit leaves and outbound leaves are kept.
    #[must_use]
    pub fn oldest_journal(&self) -> Height {
        self.floors.get(Floor::Journal)
    }

    /// The oldest height whose decision, header and batch references are kept.
    #[must_use]
    pub fn oldest_decision(&self) -> Height {
        self.floors.get(Floor::Decisions)
    }

    /// Returns the time of the retained block that is nearest to `height`, or zero before the first
    /// block.
    pub fn time_of(&self, height: Height) -> Result<TimeUs> {
        let mut height = height.max(Height::new(1)).min(self.newest().height);
        loop {
            match self.decision(height) {
                Ok(Some(decision)) => return Ok(decision.time_us),
                Ok(None) => return Ok(TimeUs::ZERO),
                // The floor can rise again before the next read, so this case may repeat.
                Err(StateError::Pruned { oldest, .. }) => height = oldest,
                Err(error) => return Err(error),
            }
        }
    }

    /// Runs a read at `height`, unless the height is pruned before or during the read.
    pub(super) fn retained<T>(
        &self,
        floor: Floor,
        height: Height,
        read: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        self.check_retained(floor, height)?;
        let result = read();
        // Pruning may have removed rows during the read. The second check comes before the read's
        // own error, so that such a row is reported as pruned and not as damaged.
        self.check_retained(floor, height)?;
        result
    }

    fn check_retained(&self, floor: Floor, height: Height) -> Result<()> {
        super::check_height(height, self.floors.get(floor), self.newest().height)
    }

    /// Returns the error for a log entry that precedes the journal. The height of such an entry is
    /// unknown.
    pub(super) fn before_journal(&self) -> StateError {
        let oldest = self.oldest_journal();
        StateError::Pruned {
            height: Height::new(oldest.get().saturating_sub(1)),
            oldest,
        }
    }

    /// Returns the index of the oldest retained audit leaf.
    pub fn oldest_audit_leaf(&self) -> Result<u64> {
        loop {
            let journal = self.oldest_journal();
            // The retained leaves begin where the log ended one height before the journal.
            match self.decision(Height::new(journal.get().saturating_sub(1))) {
                Ok(Some(decision)) => return Ok(decision.audit_log.size.get()),
                Ok(None) => return Ok(0),
                // Pruning has raised the floor meanwhile, so the loop tries the new floor.
                Err(StateError::Pruned { .. }) if self.oldest_journal() > journal => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Lets the rows below the floors expire. The floors must be on disk, or a crash could bring
    /// back a floor whose rows are gone.
    pub(super) fn expire(&self, floors: impl IntoIterator<Item = Floor>) {
        for floor in floors {
            let height = if floor == Floor::Unindexed {
                // A rollback can lower this floor, so some rows below it must stay.
                self.oldest_needed_unindexed()
            } else {
                self.floors.get(floor)
            };
            self.db.expired.raise(floor, height);
        }
    }
}
