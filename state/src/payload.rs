//! The payload store, which persists batches, blocks, decision certificates and epoch changes as they arrive.
//!
//! **Guarantees.** [`PayloadStore::put`] writes its arguments atomically and returns after one sync. A body
//! (a batch or a block) stays readable by its ID until it is dropped. Epoch changes are never dropped.
//!
//! **Periods.** The key of a body starts with its arrival period, so old bodies can be deleted by key range
//! and by whole files. An index maps each ID to its period. The caller defines the length of a period, and
//! period numbers must never decrease. A second put of a body has no effect. Dropping a period moves the
//! bodies that the caller still needs into a newer period.
//!
//! **Limits.** Both writes and reads check a body against the size limit of its wire message.

mod chunks;
mod drop;

use std::path::Path;
use std::sync::Mutex;

use cybermesh_proto::consensus::{Batch as BatchMessage, Block, DecisionCertificate, EpochChange, Item};
use cybermesh_proto::wire::Wire;
use cybermesh_proto::{BatchId, BlockId, Digest, Epoch, Height};

use crate::db::{Batch, Db, DbSpec, Row};
use crate::error::{StateError, ensure_within};
use crate::failpoints::{Failpoint, SyncKind};
use crate::family::{AccessPattern, Family, MemoryBudget};
use crate::owner::Owner;

const NAME: &str = "payload store";
/// The layout version, which is the first byte of every key.
const KEY_VERSION: u8 = 2;
/// One put is limited to 64 MiB, the size of four full blocks.
const PUT_BYTES_MAX: usize = 64 * 1024 * 1024;

const MARKS: Family = Family::new("marks", AccessPattern::Ordered);
const BATCHES: Family = Family::new("batches", AccessPattern::Bodies);
const BLOCKS: Family = Family::new("blocks", AccessPattern::Bodies);
const PERIODS: Family = Family::new("periods", AccessPattern::Hashes);
const ARRIVALS: Family = Family::new("arrivals", AccessPattern::Ordered);
const CERTIFICATES: Family = Family::new("certificates", AccessPattern::Ordered);
const EPOCH_CHANGES: Family = Family::new("epoch_changes", AccessPattern::Ordered);

pub(crate) const SPEC: DbSpec = DbSpec {
    name: NAME,
    families: &[MARKS, BATCHES, BLOCKS, PERIODS, ARRIVALS, CERTIFICATES, EPOCH_CHANGES, DEFAULT],
    sync: SyncKind::Payload,
    before: Failpoint::PayloadBefore,
    after: Failpoint::PayloadAfter,
};
/// RocksDB requires this family. The store leaves it empty.
const DEFAULT: Family = Family::new("default", AccessPattern::Ordered);
const OWNER_KEY: &[u8] = &[KEY_VERSION, b'o'];

/// The period in which a body arrived. Period numbers never decrease.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Period(pub u32);

/// A value to store, in its wire encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Payload<'a> {
    /// A batch.
    Batch(BatchId, &'a [u8]),
    /// A block.
    Block(BlockId, &'a [u8]),
    /// A decision certificate. A later certificate for the same height replaces it.
    Certificate(Height, &'a [u8]),
    /// The epoch change that ends the given epoch. The store never drops it.
    EpochChange(Epoch, &'a [u8]),
}

/// A kind of body, with its column family, its tag in index keys and its size limit.
#[derive(Clone, Copy)]
struct BodyKind {
    family: Family,
    number: u8,
    limit: usize,
}

const BATCH_KIND: BodyKind = BodyKind { family: BATCHES, number: 1, limit: BatchMessage::BYTES_MAX };
const BLOCK_KIND: BodyKind = BodyKind { family: BLOCKS, number: 2, limit: Block::BYTES_MAX };
const BODY_KINDS: [BodyKind; 2] = [BATCH_KIND, BLOCK_KIND];

/// An open payload store.
pub struct PayloadStore {
    db: Db,
    /// Serializes writers, because a put reads the index before it writes.
    write_lock: Mutex<()>,
}

impl PayloadStore {
    /// Creates an empty store. The call fails if `path` exists.
    pub fn create(path: &Path, owner: &Owner, memory: &MemoryBudget) -> Result<(), StateError> {
        Db::create(SPEC, path, memory, |batch| batch.put(&MARKS, OWNER_KEY, &owner.to_bytes()))
    }

    /// Opens the store and checks that it belongs to `owner`.
    pub fn open(path: &Path, owner: &Owner, memory: &MemoryBudget) -> Result<Self, StateError> {
        Self::from_db(Db::open(SPEC, path, memory)?, owner)
    }

    /// Checks that the store would open, without modifying it. No other process may write to the store
    /// meanwhile.
    pub fn check(path: &Path, owner: &Owner, memory: &MemoryBudget) -> Result<(), StateError> {
        Self::from_db(Db::open_read_only(SPEC, path, memory)?, owner).map(drop)
    }

    fn from_db(db: Db, owner: &Owner) -> Result<Self, StateError> {
        owner.check("the owner of the payload store", &db.get_required(&MARKS, OWNER_KEY)?)?;
        Ok(Self { db, write_lock: Mutex::new(()) })
    }

    /// Returns the size of all memtables in bytes.
    pub fn memtable_bytes(&self) -> Result<u64, StateError> {
        self.db.memtable_bytes()
    }

    /// Writes all payloads atomically and returns after they are synced to disk.
    pub fn put(&self, period: Period, payloads: &[Payload<'_>]) -> Result<(), StateError> {
        let _guard = self.write_lock.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let mut batch = self.db.batch();
        for payload in payloads {
            match *payload {
                Payload::Batch(id, bytes) => {
                    self.put_if_absent(&mut batch, BATCH_KIND, period, &id.0, bytes)?
                }
                Payload::Block(id, bytes) => {
                    self.put_if_absent(&mut batch, BLOCK_KIND, period, &id.0, bytes)?
                }
                Payload::Certificate(height, bytes) => {
                    ensure_within("a decision certificate", bytes.len(), DecisionCertificate::BYTES_MAX)?;
                    batch.put(&CERTIFICATES, &number_key(height.get()), bytes);
                }
                Payload::EpochChange(epoch, bytes) => {
                    ensure_within("an epoch change", bytes.len(), EpochChange::BYTES_MAX)?;
                    batch.put(&EPOCH_CHANGES, &number_key(epoch.get()), bytes);
                }
            }
            ensure_within("total size of a payload write", batch.size_in_bytes(), PUT_BYTES_MAX)?;
        }
        self.db.write(batch)
    }

    fn put_if_absent(
        &self,
        batch: &mut Batch<'_>,
        kind: BodyKind,
        period: Period,
        id: &Digest,
        bytes: &[u8],
    ) -> Result<(), StateError> {
        ensure_within(kind.family.name, bytes.len(), kind.limit)?;
        if self.period(kind, id)?.is_none() {
            write_body(batch, kind, period, id, bytes);
        }
        Ok(())
    }

    /// Returns the period under which a body is stored.
    fn period(&self, kind: BodyKind, id: &Digest) -> Result<Option<Period>, StateError> {
        let key = index_key(kind, id);
        let Some(found) = self.db.get(&PERIODS, &key)? else {
            return Ok(None);
        };
        let period =
            found.try_into().map_err(|_| StateError::damaged(PERIODS.name, &key, "invalid period"))?;
        Ok(Some(Period(u32::from_be_bytes(period))))
    }

    /// Reads a body. A concurrent drop between the index read and the body read looks like corruption, so a
    /// failed read is retried under the write lock.
    fn find(&self, kind: BodyKind, id: &Digest) -> Result<Option<Vec<u8>>, StateError> {
        self.read(kind, id).or_else(|_| {
            let _guard = self.write_lock.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            self.read(kind, id)
        })
    }

    fn read(&self, kind: BodyKind, id: &Digest) -> Result<Option<Vec<u8>>, StateError> {
        let Some(period) = self.period(kind, id)? else {
            return Ok(None);
        };
        let bytes = self.body_at(kind, period, id)?;
        ensure_within(kind.family.name, bytes.len(), kind.limit)?;
        Ok(Some(bytes))
    }

    fn body_at(&self, kind: BodyKind, period: Period, id: &Digest) -> Result<Vec<u8>, StateError> {
        let key = body_key(period, id);
        if kind.family == BATCHES {
            chunks::read(&self.db, &key)
        } else {
            self.db.get_required(&kind.family, &key)
        }
    }

    /// Returns the encoded batch, if it is stored.
    pub fn batch(&self, id: &BatchId) -> Result<Option<Vec<u8>>, StateError> {
        self.find(BATCH_KIND, &id.0)
    }

    /// Reads one item without loading its whole batch. Returns `None` if the batch is not stored or has no
    /// such item.
    pub fn item(&self, batch: &BatchId, index: u32) -> Result<Option<Item>, StateError> {
        let Some(period) = self.period(BATCH_KIND, &batch.0)? else { return Ok(None) };
        chunks::item(&self.db, &body_key(period, &batch.0), index)
    }

    /// Returns the IDs of the batches that arrived in `period`.
    pub fn batches_of(&self, period: Period) -> Result<Vec<BatchId>, StateError> {
        let from = [&[KEY_VERSION], period.0.to_be_bytes().as_slice(), &[BATCH_KIND.number]].concat();
        let below = [&[KEY_VERSION], period.0.to_be_bytes().as_slice(), &[BATCH_KIND.number + 1]].concat();
        let named = |row: Result<Row, StateError>| {
            let (key, _) = row?;
            let id = key.get(from.len()..).and_then(Digest::from_slice);
            id.map(BatchId).ok_or_else(|| StateError::damaged(ARRIVALS.name, &key, "invalid batch ID"))
        };
        self.db.scan(&ARRIVALS, &from, &below)?.map(named).collect()
    }

    /// Returns whether a batch is stored, without reading its body.
    pub fn contains_batch(&self, id: &BatchId) -> Result<bool, StateError> {
        Ok(self.period(BATCH_KIND, &id.0)?.is_some())
    }

    /// Returns whether a block is stored, without reading its body.
    pub fn contains_block(&self, id: &BlockId) -> Result<bool, StateError> {
        Ok(self.period(BLOCK_KIND, &id.0)?.is_some())
    }

    /// Returns the encoded block, if it is stored.
    pub fn block(&self, id: &BlockId) -> Result<Option<Vec<u8>>, StateError> {
        self.find(BLOCK_KIND, &id.0)
    }

    /// Returns the first decision certificate at or above `height`. A later certificate also proves `height`,
    /// through the history root.
    pub fn certificate_from(&self, height: Height) -> Result<Option<(Height, Vec<u8>)>, StateError> {
        let row = self.db.first(&CERTIFICATES, &number_key(height.get()), &[KEY_VERSION + 1])?;
        parse_numbered_row(&CERTIFICATES, row)
            .map(|found| found.map(|(number, bytes)| (Height::new(number), bytes)))
    }

    /// Returns the newest decision certificate at or below `height`.
    pub fn certificate_to(&self, height: Height) -> Result<Option<(Height, Vec<u8>)>, StateError> {
        let row = self.db.last(&CERTIFICATES, &[KEY_VERSION], &number_key(height.next().get()))?;
        parse_numbered_row(&CERTIFICATES, row)
            .map(|found| found.map(|(number, bytes)| (Height::new(number), bytes)))
    }

    /// Returns the encoded epoch change that ends `epoch`.
    pub fn epoch_change(&self, epoch: Epoch) -> Result<Option<Vec<u8>>, StateError> {
        self.db.get(&EPOCH_CHANGES, &number_key(epoch.get()))
    }

    /// Returns the size of each family's table files in bytes.
    pub fn table_bytes(&self) -> Result<Vec<(&'static str, u64)>, StateError> {
        self.db.table_bytes()
    }

    /// Reclaims the disk space of dropped data. The call is slow.
    pub fn compact(&self) -> Result<(), StateError> {
        self.db.compact()
    }
}

fn write_body(batch: &mut Batch<'_>, kind: BodyKind, period: Period, id: &Digest, bytes: &[u8]) {
    let key = body_key(period, id);
    if kind.family == BATCHES {
        chunks::put(batch, &key, bytes);
    } else {
        batch.put(&kind.family, &key, bytes);
    }
    batch.put(&PERIODS, &index_key(kind, id), &period.0.to_be_bytes());
    batch.put(&ARRIVALS, &arrival_key(period, kind, id), &[]);
}

/// Builds the 37-byte key `version ‖ period ‖ id`.
fn body_key(period: Period, id: &Digest) -> Vec<u8> {
    [&[KEY_VERSION], period.0.to_be_bytes().as_slice(), id.as_bytes()].concat()
}

/// Builds the 34-byte key `version ‖ kind ‖ id`.
fn index_key(kind: BodyKind, id: &Digest) -> Vec<u8> {
    [&[KEY_VERSION, kind.number], id.as_bytes().as_slice()].concat()
}

/// Builds the 38-byte key `version ‖ period ‖ kind ‖ id`.
fn arrival_key(period: Period, kind: BodyKind, id: &Digest) -> Vec<u8> {
    [&[KEY_VERSION], period.0.to_be_bytes().as_slice(), &[kind.number], id.as_bytes()].concat()
}

/// Builds the 9-byte key `version ‖ number`.
fn number_key(number: u64) -> Vec<u8> {
    [&[KEY_VERSION], number.to_be_bytes().as_slice()].concat()
}

fn parse_numbered_row(
    family: &Family,
    row: Option<(Vec<u8>, Vec<u8>)>,
) -> Result<Option<(u64, Vec<u8>)>, StateError> {
    let Some((key, bytes)) = row else {
        return Ok(None);
    };
    let number = key.get(1..).and_then(|number| number.try_into().ok()).map(u64::from_be_bytes);
    number
        .map(|number| Some((number, bytes)))
        .ok_or_else(|| StateError::damaged(family.name, &key, "invalid number in the key"))
}
