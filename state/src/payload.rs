//! The payload store, which persists batches, blocks, decision certificates and epoch changes as
//! they arrive.
//!
//! **Guarantees.** [`PayloadStore::put`] writes its arguments atomically and returns after one
//! sync. A body (a batch or a block) stays readable by its ID until it is dropped. Epoch changes
//! are never dropped.
//!
//! **Deferred certificates.** [`PayloadStore::defer_certificate`] shows a certificate to readers
//! before it is on disk. The next put writes it, so it needs no sync of its own. A crash loses the
//! deferred certificates.
//!
//! **Signatures.** Only a peer that fetches a batch needs its author's signature, which is almost
//! half of what a lone event stores. The signature therefore has a row of its own, and expires with
//! the blocks that can order the batch.
//!
//! **Heights.** The key of a block starts with its height, and the key of a batch with the highest
//! registry height so far, so old bodies leave the disk in whole files. An index maps each ID to
//! its key, and a body exists only while it has an index entry. A second put of a body has no
//! effect, and neither has a put below the heights that this process has dropped.
//!
//! **Limits.** Both writes and reads check a body against the size limit of its wire message.

mod chunks;
mod drop;
#[doc(hidden)]
pub mod location;
mod signature;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cybermesh_proto::consensus::{Batch, Block, DecisionCertificate, EpochChange, Item};
use cybermesh_proto::wire::{Bytes, Wire, decode_canonical};
use cybermesh_proto::{BatchId, BlockId, Digest, Epoch, Height};

use crate::bytes::number_from;
use crate::db::{Access, Db, DbBatch, DbSpec, Row, WaitForSpace};
use crate::error::{Result, StateError, ensure_within};
use crate::expiry::{Expiry, Floor, Growth};
use crate::failpoints::{Failpoint, SyncKind};
use crate::family::{AccessPattern, DEFAULT, Family, MemoryBudget};
use crate::owner::Owner;

use location::BodyLocation;

const NAME: &str = "payload store";
/// The layout version, which is the first byte of every key.
const KEY_VERSION: u8 = 1;
/// One put is limited to 64 MiB, the size of four full blocks.
const PUT_BYTES_MAX: usize = 64 * 1024 * 1024;
/// At most 128 certificates are deferred, which take up to 10 MiB.
const DEFERRED_MAX: usize = 128;

const MARKS: Family = Family::new("marks", AccessPattern::Ordered);
const BATCHES: Family = Family::new("batches", AccessPattern::Bodies);
const SIGNATURES: Family = Family::new("signatures", AccessPattern::Transient);
const BLOCKS: Family = Family::new("blocks", AccessPattern::Bodies);
const HEIGHTS: Family = Family::new("heights", AccessPattern::Scattered);
const BODIES: Family = Family::new("bodies", AccessPattern::Ordered);
const CERTIFICATES: Family = Family::new("certificates", AccessPattern::Ordered);
const EPOCH_CHANGES: Family = Family::new("epoch_changes", AccessPattern::Ordered);

pub(crate) const SPEC: DbSpec = DbSpec {
    name: NAME,
    families: &[
        MARKS,
        BATCHES,
        SIGNATURES,
        BLOCKS,
        HEIGHTS,
        BODIES,
        CERTIFICATES,
        EPOCH_CHANGES,
        DEFAULT,
    ],
    expiring: &[
        Expiry {
            family: BLOCKS,
            floor: BLOCK_KIND.floor,
        },
        Expiry {
            family: CERTIFICATES,
            floor: BLOCK_KIND.floor,
        },
        Expiry {
            family: BATCHES,
            floor: BATCH_KIND.floor,
        },
        Expiry {
            family: SIGNATURES,
            floor: Floor::Signatures,
        },
    ],
    migrations: &[],
    sync: SyncKind::Payload,
    before_write: Failpoint::PayloadBefore,
    after_write: Failpoint::PayloadAfter,
};
const OWNER_KEY: &[u8] = &[KEY_VERSION, b'o'];

/// A value to store, in its wire encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Payload<'a> {
    /// A batch, with the registry height in its header.
    Batch(Height, BatchId, &'a [u8]),
    /// A block, with its height.
    Block(Height, BlockId, &'a [u8]),
    /// A decision certificate. A later certificate for the same height replaces it.
    Certificate(Height, &'a [u8]),
    /// The epoch change that ends the given epoch. The store never drops it.
    EpochChange(Epoch, &'a [u8]),
}

/// A kind of body, with its column family, its tag in index keys, its size limit and its floor.
#[derive(Clone, Copy)]
struct BodyKind {
    family: Family,
    tag: u8,
    limit: usize,
    floor: Floor,
}

const BATCH_KIND: BodyKind = BodyKind {
    family: BATCHES,
    tag: 1,
    limit: Batch::BYTES_MAX,
    floor: Floor::Journal,
};
const BLOCK_KIND: BodyKind = BodyKind {
    family: BLOCKS,
    tag: 2,
    limit: Block::BYTES_MAX,
    floor: Floor::Blocks,
};

/// An open payload store.
pub struct PayloadStore {
    pub(crate) db: Db,
    /// Serializes writers, because a put reads the index before it writes. The value is the
    /// location of the newest batch.
    write_lock: Mutex<BodyLocation>,
    /// The certificates that wait for the next put.
    deferred: Mutex<BTreeMap<Height, Bytes>>,
}

impl PayloadStore {
    /// Returns whether an error names this store. Both stores have a family `marks`, but this store
    /// reads its marks only when it opens.
    #[must_use]
    pub fn is_origin_of(error: &StateError) -> bool {
        match error {
            StateError::Damaged { family, .. } => {
                *family != MARKS.name && SPEC.families.iter().any(|listed| listed.name == *family)
            }
            StateError::Disk { store, .. } | StateError::Poisoned { store, .. } => *store == NAME,
            _ => false,
        }
    }

    /// Creates an empty store. The call fails if `path` exists.
    pub fn create(path: &Path, owner: &Owner, memory: &MemoryBudget) -> Result<()> {
        Db::create(SPEC, path, memory, |batch| {
            batch.put(&MARKS, OWNER_KEY, &owner.to_bytes())
        })
    }

    /// Opens the store and checks that it belongs to `owner`.
    pub fn open(path: &Path, owner: &Owner, memory: &MemoryBudget) -> Result<Self> {
        Self::from_db(Db::open(SPEC, path, memory, Access::ReadWrite)?, owner)
    }

    /// Checks that the store would open, without modifying it. No other process may write to the
    /// store meanwhile.
    pub fn check(path: &Path, owner: &Owner, memory: &MemoryBudget) -> Result<()> {
        Self::from_db(Db::open(SPEC, path, memory, Access::ReadOnly)?, owner)?;
        Ok(())
    }

    fn from_db(db: Db, owner: &Owner) -> Result<Self> {
        owner.check(
            "the owner of the payload store",
            &db.get_required(&MARKS, OWNER_KEY)?,
        )?;
        Ok(Self {
            db,
            write_lock: Mutex::default(),
            deferred: Mutex::default(),
        })
    }

    /// Makes writes wait on a full disk, instead of failing with [`StateError::Full`].
    pub fn on_full_disk(&self, wait: WaitForSpace) {
        self.db.on_full_disk(wait);
    }

    /// Returns the size of all memtables in bytes.
    pub fn memtable_bytes(&self) -> Result<u64> {
        self.db.memtable_bytes()
    }

    /// Makes an encoded certificate readable, and leaves its write to the next put. The call never
    /// waits for the disk.
    pub fn defer_certificate(&self, height: Height, bytes: Vec<u8>) {
        let mut deferred = self.deferred();
        deferred.insert(height, bytes.into());
        if deferred.len() > DEFERRED_MAX {
            // The oldest certificate can go, because a later one also proves its height.
            deferred.pop_first();
        }
    }

    /// Returns whether a certificate waits for the next put.
    pub fn has_deferred_certificates(&self) -> bool {
        !self.deferred().is_empty()
    }

    fn deferred(&self) -> MutexGuard<'_, BTreeMap<Height, Bytes>> {
        self.deferred.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_writes(&self) -> MutexGuard<'_, BodyLocation> {
        self.write_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes all payloads and the deferred certificates atomically, and returns after they are
    /// synced to disk.
    pub fn put(&self, payloads: &[Payload<'_>]) -> Result<()> {
        let mut newest_batch = self.lock_writes();

        let mut batch = self.db.batch();
        // The write uses a copy, so readers and `defer_certificate` do not wait for the disk.
        let deferred = self.deferred().clone();
        let certificates = deferred
            .iter()
            .map(|(height, bytes)| Payload::Certificate(*height, bytes));
        for payload in certificates.chain(payloads.iter().copied()) {
            match payload {
                Payload::Batch(height, id, bytes) => {
                    *newest_batch = newest_batch.next(height);
                    self.put_if_absent(&mut batch, BATCH_KIND, *newest_batch, &id.0, bytes)?;
                }
                Payload::Block(height, id, bytes) => {
                    let location = BodyLocation::of_block(height);
                    self.put_if_absent(&mut batch, BLOCK_KIND, location, &id.0, bytes)?;
                }
                Payload::Certificate(height, bytes) => {
                    ensure_within(
                        "a decision certificate",
                        bytes.len(),
                        DecisionCertificate::BYTES_MAX,
                    )?;
                    batch.put(&CERTIFICATES, &number_key(height.get()), bytes);
                }
                Payload::EpochChange(epoch, bytes) => {
                    ensure_within("an epoch change", bytes.len(), EpochChange::BYTES_MAX)?;
                    batch.put(&EPOCH_CHANGES, &number_key(epoch.get()), bytes);
                }
            }
            ensure_within(
                "total size of a payload write",
                batch.size_in_bytes(),
                PUT_BYTES_MAX,
            )?;
        }

        if batch.len() == 0 {
            // There is nothing to sync, but a poisoned store must not acknowledge a put.
            return self.db.check_not_poisoned();
        }
        self.db.write(batch)?;

        // The certificates leave memory only now that they are on disk, so no reader misses them.
        self.deferred()
            .retain(|height, _| !deferred.contains_key(height));
        Ok(())
    }

    /// Adds a body and its index entries to `batch`, unless the body is stored already or too old.
    fn put_if_absent(
        &self,
        batch: &mut DbBatch<'_>,
        kind: BodyKind,
        location: BodyLocation,
        id: &Digest,
        bytes: &[u8],
    ) -> Result<()> {
        ensure_within(kind.family.name, bytes.len(), kind.limit)?;

        // Compaction may drop a body below the floor at any time, so no index entry may name it.
        let is_expired = location.height < self.db.expired.get(kind.floor);
        if is_expired || self.locate(kind, id)?.is_some() {
            return Ok(());
        }

        let key = location.key(id);
        if kind.family == BATCHES {
            signature::put_apart(batch, &key, bytes);
        } else {
            batch.put(&kind.family, &key, bytes);
        }
        batch.put(&HEIGHTS, &index_key(kind, id), &location.to_bytes());
        batch.put(&BODIES, &list_key(kind, location.height, id), &[]);
        Ok(())
    }

    /// Returns the location of a stored body.
    fn locate(&self, kind: BodyKind, id: &Digest) -> Result<Option<BodyLocation>> {
        let key = index_key(kind, id);
        self.db.get_with(&HEIGHTS, &key, |value| {
            BodyLocation::from_bytes(value).ok_or_else(|| HEIGHTS.damaged(&key, "invalid height"))
        })
    }

    /// Runs a read. A concurrent drop between the index read and the body read looks like
    /// corruption, so a failed read is retried under the write lock.
    fn retrying<T>(&self, read: impl Fn() -> Result<T>) -> Result<T> {
        if let Ok(found) = read() {
            return Ok(found);
        }
        let _guard = self.lock_writes();
        read()
    }

    fn read(&self, kind: BodyKind, id: &Digest) -> Result<Option<Vec<u8>>> {
        let Some(location) = self.locate(kind, id)? else {
            return Ok(None);
        };
        let key = location.key(id);
        let bytes = if kind.family == BATCHES {
            chunks::read(&self.db, &key)?
        } else {
            self.db.get_required(&kind.family, &key)?
        };
        ensure_within(kind.family.name, bytes.len(), kind.limit)?;
        Ok(Some(bytes))
    }

    /// Returns the encoded batch with an empty signature, if the batch is stored. A peer would
    /// refuse these bytes, and gets those of [`Self::signed_batch`].
    pub fn batch(&self, id: &BatchId) -> Result<Option<Vec<u8>>> {
        self.retrying(|| self.read(BATCH_KIND, &id.0))
    }

    /// Reads the item that contains a transaction of a batch, without loading the whole batch. The
    /// result also has the index of the transaction in that item. Returns `None` if the batch is
    /// not stored or has no such transaction.
    pub fn item(&self, batch: &BatchId, index: u32) -> Result<Option<(Item, usize)>> {
        self.retrying(|| {
            let Some(location) = self.locate(BATCH_KIND, &batch.0)? else {
                return Ok(None);
            };
            chunks::item(&self.db, &location.key(&batch.0), index)
        })
    }

    /// Returns the IDs of the batches whose registry height is in `first..=last`.
    pub fn batches_between(&self, first: Height, last: Height) -> Result<Vec<BatchId>> {
        let from = list_key(BATCH_KIND, first, &Digest::ZERO);
        let below = list_key(BATCH_KIND, last.next(), &Digest::ZERO);

        let mut ids = Vec::new();
        for row in self.db.scan(&BODIES, &from, &below)? {
            let (key, _) = row?;
            ids.push(BatchId(listed_id(&key)?));
        }
        Ok(ids)
    }

    /// Returns whether a batch is stored, without reading its body.
    pub fn contains_batch(&self, id: &BatchId) -> Result<bool> {
        Ok(self.locate(BATCH_KIND, &id.0)?.is_some())
    }

    /// Returns whether a block is stored, without reading its body.
    pub fn contains_block(&self, id: &BlockId) -> Result<bool> {
        Ok(self.locate(BLOCK_KIND, &id.0)?.is_some())
    }

    /// Returns the encoded block, if it is stored.
    pub fn block(&self, id: &BlockId) -> Result<Option<Vec<u8>>> {
        self.retrying(|| self.read(BLOCK_KIND, &id.0))
    }

    /// Returns the first decision certificate at or above `height`. A later certificate also proves
    /// `height`, through the history root.
    pub fn certificate_from(&self, height: Height) -> Result<Option<(Height, Vec<u8>)>> {
        // Expired certificates can stay on disk for a while, so the search begins at the floor.
        let height = height.max(self.db.expired.get(Floor::Blocks));

        // A put moves certificates from memory to disk, so reading memory first misses none.
        let deferred = self.deferred().range(height..).next().map(copy_certificate);
        let row = self
            .db
            .first(&CERTIFICATES, &number_key(height.get()), &[KEY_VERSION + 1])?;
        let synced = parse_certificate(row)?;

        match (&synced, &deferred) {
            (Some((on_disk, _)), Some((in_memory, _))) if in_memory < on_disk => Ok(deferred),
            (Some(_), _) => Ok(synced),
            (None, _) => Ok(deferred),
        }
    }

    /// Returns the newest decision certificate at or below `height`.
    pub fn certificate_to(&self, height: Height) -> Result<Option<(Height, Vec<u8>)>> {
        // A put moves certificates from memory to disk, so reading memory first misses none.
        let deferred = self
            .deferred()
            .range(..=height)
            .next_back()
            .map(copy_certificate);
        let synced = self.synced_certificate_to(height)?;

        match (&synced, &deferred) {
            (Some((on_disk, _)), Some((in_memory, _))) if on_disk > in_memory => Ok(synced),
            (_, Some(_)) => Ok(deferred),
            (_, None) => Ok(synced),
        }
    }

    /// Returns the newest decision certificate at or below `height` that survives a crash.
    pub fn synced_certificate_to(&self, height: Height) -> Result<Option<(Height, Vec<u8>)>> {
        let oldest = number_key(self.db.expired.get(Floor::Blocks).get());
        parse_certificate(
            self.db
                .last(&CERTIFICATES, &oldest, &number_key(height.next().get()))?,
        )
    }

    /// Returns the encoded epoch change that ends `epoch`.
    pub fn epoch_change(&self, epoch: Epoch) -> Result<Option<Vec<u8>>> {
        self.db.get(&EPOCH_CHANGES, &number_key(epoch.get()))
    }

    /// Returns the size of the memtables and the current table files in bytes.
    pub fn stored_bytes(&self) -> Result<u64> {
        self.db.stored_bytes()
    }

    pub(crate) fn take_growth(&self) -> Result<Growth> {
        let blocks = self.db.take_growth(&[BLOCKS, CERTIFICATES, SIGNATURES])?;
        let events = self.db.take_growth(&[BATCHES, HEIGHTS, BODIES])?;
        Ok(Growth { blocks, events })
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

    /// Reclaims the disk space of dropped data. The call is slow.
    pub fn compact(&self) -> Result<()> {
        self.db.compact()
    }

    /// Checks for the [scrub](crate::scrub) the body that a row of `bodies` lists, and returns its
    /// size. Decoding a body compares its content with the hashes in its header.
    pub(crate) fn scrub_row(&self, family: &Family, key: &[u8]) -> Result<usize> {
        if *family != BODIES {
            return Ok(0);
        }

        let is_batch = key.get(1) == Some(&BATCH_KIND.tag);
        let kind = if is_batch { BATCH_KIND } else { BLOCK_KIND };
        let id = listed_id(key)?;
        let body = self.retrying(|| {
            let body = self.read(kind, &id)?;
            // A drop deletes the rows of `bodies` and `heights` in one write. If only the row of
            // `bodies` is left, the other one was lost.
            if body.is_none() && self.db.get(&BODIES, key)?.is_some() {
                return Err(HEIGHTS.damaged(&index_key(kind, &id), "missing row"));
            }
            Ok(body)
        })?;
        let Some(body) = body else { return Ok(0) };

        let decoded_id = if is_batch {
            decode_canonical::<Batch>(&body).map(|batch| batch.header.id().0)
        } else {
            decode_canonical::<Block>(&body).map(|block| block.header.id().0)
        };
        if decoded_id.ok() != Some(id) {
            return Err(kind
                .family
                .damaged(id.as_bytes(), "the body does not match its ID"));
        }
        Ok(body.len())
    }
}

/// Builds the 34-byte key `version ‖ kind ‖ id` of `heights`, which locates a body by its ID.
fn index_key(kind: BodyKind, id: &Digest) -> Vec<u8> {
    [&[KEY_VERSION, kind.tag], id.as_bytes().as_slice()].concat()
}

/// Builds the 42-byte key `version ‖ kind ‖ height ‖ id` of `bodies`, which lists them by height.
fn list_key(kind: BodyKind, height: Height, id: &Digest) -> Vec<u8> {
    [
        &[KEY_VERSION, kind.tag],
        height.get().to_be_bytes().as_slice(),
        id.as_bytes(),
    ]
    .concat()
}

/// Decodes the ID at the end of a [`list_key`].
fn listed_id(key: &[u8]) -> Result<Digest> {
    let id = key
        .last_chunk()
        .ok_or_else(|| BODIES.damaged(key, "invalid ID"))?;
    Ok(Digest::new(*id))
}

/// Builds the 9-byte key `version ‖ number`.
fn number_key(number: u64) -> Vec<u8> {
    [&[KEY_VERSION], number.to_be_bytes().as_slice()].concat()
}

fn copy_certificate((height, bytes): (&Height, &Bytes)) -> (Height, Vec<u8>) {
    (*height, bytes.to_vec())
}

fn parse_certificate(row: Option<Row>) -> Result<Option<(Height, Vec<u8>)>> {
    let Some((key, bytes)) = row else {
        return Ok(None);
    };
    let number = number_from(&key, 1)
        .ok_or_else(|| CERTIFICATES.damaged(&key, "invalid number in the key"))?;
    Ok(Some((Height::new(number), bytes)))
}
