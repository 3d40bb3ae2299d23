//! The state store, which persists the result of each decided block in one atomic, synced batch.
//!
//! **Guarantees.** When [`StateStore::commit`] returns, the block's whole result is on disk:
//! decision, rows, undo record, logs, journal, outcomes, outbox and synced generation. A crash
//! during a commit leaves either the whole result or no part of it. A read returns the written
//! value or reports corruption.
//!
//! **Refusals.** A commit fails if the block does not extend the head or its result is
//! inconsistent. Opening fails if the owner differs, a family is missing, or head, decision, rows
//! and logs disagree. The store never repairs data.
//!
//! **Concurrency.** Committing and pruning need exclusive access, while any number of
//! [`StateReader`] clones can read. The data of a height never changes. A read that races with
//! pruning returns [`StateError::Pruned`].
//!
//! The [crate's introduction](crate) lists the column families.

mod commit;
pub(crate) mod floors;
mod head;
mod index;
#[doc(hidden)]
pub mod items;
pub(crate) mod keys;
mod load;
mod open;
mod outbox;
mod prune;
mod reads;
mod restore;
mod rollback;
pub(crate) mod rows;
mod scrub;
pub mod search;
mod tiles;
mod transactions;
mod versions;

use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use cybermesh_executor::tree::TreeView as _;
use cybermesh_proto::protocol::HAS_TEST_VERSIONS;
use cybermesh_proto::{ChainId, Height};

use crate::db::{Access, Db, DbSpec, Migration, WaitForSpace};
use crate::error::{Result, StateError};
use crate::expiry::{Expiry, Floor, Floors};
use crate::failpoints::{Failpoint, SyncKind};
use crate::family::{AccessPattern, DEFAULT, Family, MemoryBudget};
use crate::owner::Owner;

pub use commit::Commit;
pub use head::HeadSummary;
pub use index::{ItemPosition, Lookup, Page, is_final};
pub use items::ItemEntry;
pub use keys::prefix_end;
pub use load::{InitialLoader, InitialState};
pub use outbox::OutboxLeaf;
pub use prune::Horizon;
pub use reads::ConsensusContext;
pub use tiles::Log;
pub use transactions::{Transaction, TxProof};
pub use versions::Version;

pub(crate) use head::Head;
pub(crate) use restore::Restore;

const NAME: &str = "state store";

pub(crate) const MARKS: Family = Family::new("marks", AccessPattern::Ordered);
pub(crate) const DECISIONS: Family = Family::new("decisions", AccessPattern::Ordered);
pub(crate) const HEADERS: Family = Family::new("headers", AccessPattern::Ordered);
pub(crate) const ROWS: Family = Family::new("rows", AccessPattern::Rewritten);
pub(crate) const ENTRIES: Family = Family::new("entries", AccessPattern::Ordered);
pub(crate) const UNDO: Family = Family::new("undo", AccessPattern::Transient);
pub(crate) const HEADS: Family = Family::new("heads", AccessPattern::Ordered);
pub(crate) const INDEX: Family = Family::new("index", AccessPattern::Hashes);
pub(crate) const UNINDEXED: Family = Family::new("unindexed", AccessPattern::Transient);
pub(crate) const SEGMENTS: Family = Family::new("segments", AccessPattern::Bodies);
pub(crate) const PARTS: Family = Family::new("parts", AccessPattern::Bodies);
pub(crate) const TILES: Family = Family::new("tiles", AccessPattern::Hashes);
pub(crate) const AUDIT: Family = Family::new("audit", AccessPattern::Ordered);
pub(crate) const ITEMS: Family = Family::new("items", AccessPattern::Ordered);
pub(crate) const OUTBOX: Family = Family::new("outbox", AccessPattern::Ordered);
pub(crate) const RUNS: Family = Family::new("runs", AccessPattern::Ordered);

pub(crate) const SPEC: DbSpec = DbSpec {
    name: NAME,
    families: &[
        MARKS, DECISIONS, HEADERS, HEADS, ROWS, ENTRIES, UNDO, TILES, AUDIT, ITEMS, INDEX,
        UNINDEXED, SEGMENTS, PARTS, OUTBOX, RUNS, DEFAULT,
    ],
    expiring: &[
        Expiry {
            family: UNDO,
            floor: Floor::Undo,
        },
        Expiry {
            family: HEADS,
            floor: Floor::Decisions,
        },
        Expiry {
            family: UNINDEXED,
            floor: Floor::Unindexed,
        },
        Expiry {
            family: OUTBOX,
            floor: Floor::Journal,
        },
        Expiry {
            family: INDEX,
            floor: Floor::Journal,
        },
        Expiry {
            family: PARTS,
            floor: Floor::Journal,
        },
        Expiry {
            family: DECISIONS,
            floor: Floor::Decisions,
        },
        Expiry {
            family: HEADERS,
            floor: Floor::Decisions,
        },
        Expiry {
            family: ITEMS,
            floor: Floor::Decisions,
        },
    ],
    migrations: MIGRATIONS,
    sync: SyncKind::State,
    before_write: Failpoint::StateBefore,
    after_write: Failpoint::StateAfter,
};

const MIGRATIONS: &[Migration] = if HAS_TEST_VERSIONS {
    &[TEST_MIGRATION]
} else {
    &[]
};

/// Protocol version 2 exists only for tests. Its layout has a copy of each header among the marks.
const TEST_MIGRATION: Migration = Migration {
    format: 2,
    protocol: 2,
    family: HEADERS,
    batch_rows: 64,
    change: |batch, key, header| batch.put(&MARKS, &keys::key(&[&[2], key]), header),
};

/// The single write handle of the state store.
pub struct StateStore {
    reader: StateReader,
    newest: Version,
}

/// A cloneable read handle of the state store.
#[derive(Clone)]
pub struct StateReader {
    pub(crate) db: Arc<Db>,
    chain: ChainId,
    head: Arc<RwLock<Arc<Head>>>,
    floors: Floors,
    snapshot_height: Option<Height>,
    versions: Arc<RwLock<versions::Versions>>,
    index: Arc<index::Index>,
    merger: Arc<search::Merger>,
    /// Each count that takes much memory holds a weak reference to this token.
    large_counts: Arc<()>,
}

impl StateStore {
    /// Makes writes wait on a full disk, instead of failing with [`StateError::Full`].
    pub fn on_full_disk(&self, wait: WaitForSpace) {
        self.reader.db.on_full_disk(wait);
    }

    /// Opens the store, rebuilds the tree from the rows, and runs the startup checks. Only the
    /// newest height can be read until [`Self::restore_from`] has been called.
    pub fn open(path: &Path, owner: &Owner, memory: &MemoryBudget) -> Result<Self> {
        let db = Db::open(SPEC, path, memory, Access::ReadWrite)?;
        let reader = open::open(db, owner, |_| Ok(()))?;
        reader.expire(Floor::ALL);
        Ok(Self {
            newest: reader.current(),
            reader,
        })
    }

    /// Finishes the migrations that are due, after which older binaries refuse the store. Call it
    /// before any commit.
    pub fn migrate(&self) -> Result<()> {
        // A block runs under a version only after its activation is certified, so no rollback can
        // undo the activation.
        let Some(newest) = self.reader.decision(self.reader.newest().height)? else {
            return Ok(());
        };
        self.reader.db.migrate(&MARKS, newest.protocol_version)
    }

    /// Checks that the store would open, without modifying it. No other process may write to the
    /// store meanwhile.
    pub fn check(path: &Path, owner: &Owner, memory: &MemoryBudget) -> Result<()> {
        let db = Db::open(SPEC, path, memory, Access::ReadOnly)?;
        open::open(db, owner, |_| Ok(()))?;
        Ok(())
    }

    /// Returns the read handle, which callers may clone.
    #[must_use]
    pub const fn reader(&self) -> &StateReader {
        &self.reader
    }

    /// Reclaims the disk space of pruned data. The call is slow.
    pub fn compact(&self) -> Result<()> {
        self.reader.db.compact()
    }
}

impl StateReader {
    /// Returns the values on which the next block builds.
    pub fn head(&self) -> Arc<Head> {
        Arc::clone(&self.head.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn set_head(&self, head: Head) {
        *self.head.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(head);
    }

    /// Returns the bytes used by the memtables, the shared block cache, the keys and values of the
    /// rows, and the newest entries of the index, in this order.
    pub fn memory_usage(&self) -> Result<[u64; 4]> {
        Ok([
            self.db.memtable_bytes()?,
            self.db.cached_bytes(),
            self.current().tree().row_bytes(),
            self.index.memory_bytes(),
        ])
    }

    /// Returns the size of the memtables and the current table files in bytes.
    pub fn stored_bytes(&self) -> Result<u64> {
        self.db.stored_bytes()
    }

    /// Merges some runs of small table files. Regular calls keep the number of files proportional
    /// to the data.
    pub fn merge_small_files(&self) -> Result<()> {
        self.db.merge_small_files()
    }

    /// Returns the size of each family's table files in bytes.
    pub fn table_bytes(&self) -> Result<Vec<(&'static str, u64)>> {
        self.db.table_bytes()
    }
}

/// Refuses a height outside `oldest..=newest`.
fn check_height(height: Height, oldest: Height, newest: Height) -> Result<()> {
    if height < oldest {
        return Err(StateError::Pruned { height, oldest });
    }
    if height > newest {
        return Err(StateError::Ahead { height, newest });
    }
    Ok(())
}

#[cfg(feature = "fixtures")]
impl StateReader {
    /// Counts the rows of a family and verifies their checksums. Only tests call this method.
    pub fn count_rows(&self, name: &str) -> Result<usize> {
        let mut count = 0;
        for row in self.all_rows(name)? {
            row?;
            count += 1;
        }
        Ok(count)
    }

    /// Returns the keys and values of a family. Only tests call this method.
    pub fn all_rows(&self, name: &str) -> Result<impl Iterator<Item = Result<crate::db::Row>>> {
        let family = SPEC.families.iter().find(|family| family.name == name);
        let family = family.ok_or_else(|| StateError::disk(NAME, "read rows", "no such family"))?;
        self.db.scan(family, &[], &[0xff])
    }
}
