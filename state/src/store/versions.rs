//! The versions of the state that a store keeps in memory, and all reads of rows.
//!
//! A [`Version`] is a tree and a snapshot of the database. It never changes, so a reader needs no lock, and may hold it
//! after the store has dropped it. The store keeps the newest certified height, the newest heights above it, and the
//! heights of the last seconds. After a start, undo records lead back from the newest height to the certified one.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Included};
use std::sync::{Arc, PoisonError};

use cybermesh_executor::context::applied::Writes;
use cybermesh_executor::tree::{self, Scan, Tree, TreeUpdate, TreeView};
use cybermesh_model::view::{Row, View, ViewError};
use cybermesh_proto::state_proof::{StateProof, key_hash, subtree_of};
use cybermesh_proto::{Digest, Height, TimeUs};

use super::rows::{self, Undo};
use super::{KEYS, ROWS, StateReader, StateStore, UNDO, keys};
use crate::db::Snapshot;
use crate::error::{Result, ensure_equal};
use crate::expiry::Floor;

/// A version below the certified height stays for 10 s of block time, so that a client can read it in several calls.
const KEPT_US: u64 = 10_000_000;
/// Such versions end earlier once the blocks after them have written 65,536 rows, whose old paths take about 70 MB.
const KEPT_WRITES_MAX: usize = 64 * 1024;
/// At most 512 such versions stay, because each is a snapshot that RocksDB's flushes must respect.
const KEPT_MAX: usize = 512;
/// At most 128 versions above the certified height stay. A node that catches up gets its next certificate only at
/// the end.
const UNCERTIFIED_MAX: usize = 128;

/// The rows after one height, without their tree.
#[derive(Clone)]
struct Rows {
    snapshot: Arc<Snapshot>,
    /// The values that blocks between this height and the snapshot replaced, lowest block last.
    undone: Vec<Arc<Layer>>,
}

type Layer = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// The state after one height.
#[derive(Clone)]
pub struct Version {
    height: Height,
    tree: Tree,
    rows: Rows,
}

/// The versions of consecutive heights up to the newest.
pub(super) struct Versions {
    pub(super) newest: Version,
    /// The earlier versions, ascending. Each has the time and the number of writes of the block after it.
    earlier: VecDeque<(Version, TimeUs, usize)>,
    /// The certified version, if it precedes all `earlier` versions.
    certified: Option<Version>,
}

impl Versions {
    pub(super) fn new(newest: Version) -> Self {
        Self { newest, earlier: VecDeque::new(), certified: None }
    }

    fn oldest(&self) -> &Version {
        self.earlier.front().map_or(&self.newest, |(version, ..)| version)
    }

    /// Adds the version of a block. Returns the dropped versions, so that the caller frees them outside its lock.
    pub(super) fn push(
        &mut self,
        version: Version,
        time: TimeUs,
        writes: usize,
        certified: Height,
    ) -> Vec<Version> {
        self.earlier.push_back((std::mem::replace(&mut self.newest, version), time, writes));

        let below = self.earlier.iter().take_while(|(version, ..)| version.height < certified);
        let mut writes: usize = below.map(|(.., writes)| writes).sum();
        let mut dropped = Vec::new();
        while let Some((version, replaced_at, replaced)) = self.earlier.front()
            && version.height < certified
            && (time.get().saturating_sub(replaced_at.get()) > KEPT_US
                || writes > KEPT_WRITES_MAX
                || self.earlier.len() > KEPT_MAX)
        {
            writes -= replaced;
            dropped.extend(self.earlier.pop_front().map(|(version, ..)| version));
        }

        dropped.extend(self.certified.take_if(|version| version.height < certified));
        while self.earlier.len() > UNCERTIFIED_MAX
            && let Some((version, ..)) =
                self.earlier.pop_front_if(|(version, ..)| version.height >= certified)
        {
            if version.height == certified {
                self.certified = Some(version);
            } else {
                dropped.push(version);
            }
        }
        dropped
    }
}

impl Version {
    /// Creates the version of the newest write.
    pub(super) fn new(height: Height, tree: Tree, snapshot: Snapshot) -> Self {
        Self { height, tree, rows: Rows { snapshot: Arc::new(snapshot), undone: Vec::new() } }
    }

    /// Returns the height after which the state stands.
    #[must_use]
    pub const fn height(&self) -> Height {
        self.height
    }

    /// Returns a row or its absence with the proof, or `None` for an invalid key or an unknown tenant.
    pub fn proof(&self, key: &[u8]) -> Result<Option<StateProof>> {
        Ok(tree::prove(self, self.height, key)?)
    }

    pub(super) fn snapshot(&self) -> &Snapshot {
        &self.rows.snapshot
    }

    /// Returns a row as the snapshot has it, without the undone values.
    pub(super) fn stored(&self, subtree: &[u8], hash: Digest) -> Result<Option<Row>> {
        self.rows.stored(&keys::row(subtree, &hash))
    }

    /// Turns this version into that of the preceding height, with the tree and the rows of its undo record.
    pub(super) fn go_back(&mut self, height: Height, tree: Tree, replaced: Writes) {
        self.height = height;
        self.tree = tree;
        let mut layer = self.rows.undone.pop().map(Arc::unwrap_or_clone).unwrap_or_default();
        layer.extend(replaced);
        self.rows.undone.push(Arc::new(layer));
    }

    /// Returns the value of a row. The tree knows which rows exist, so an absent row costs no read.
    fn value(&self, key: &[u8], hash: Digest) -> Result<Option<Vec<u8>>, ViewError> {
        let subtree = subtree_of(key).unwrap_or_default();
        if self.tree.value_hash(subtree, &hash).is_none() {
            return Ok(None);
        }
        self.rows.read(key, &hash)?.map(Some).ok_or_else(|| ViewError::differs(subtree))
    }
}

impl Rows {
    fn read(&self, key: &[u8], hash: &Digest) -> Result<Option<Vec<u8>>> {
        match self.undone.iter().rev().find_map(|layer| layer.get(key)) {
            Some(value) => Ok(value.clone()),
            None => Ok(self.stored(&rows::name_of(key, hash))?.map(|(_, value)| value)),
        }
    }

    fn stored(&self, name: &[u8]) -> Result<Option<Row>> {
        self.snapshot.get(&ROWS, name)?.map(|bytes| rows::decode_owned(name, &bytes)).transpose()
    }

    /// Returns the first row of `view` in a range. `view` must show these rows.
    fn first_of(&self, view: &dyn View, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        let mut first: Option<Row> = None;
        let mut stored = self.snapshot.cursor(&KEYS, &keys::key(&[from]), &keys::key(&[below]))?;
        while first.is_none()
            && let Some((name, _)) = stored.row()?
        {
            let key = name.get(1..).unwrap_or_default();
            first = view.get(key)?.map(|value| (key.to_vec(), value));
            stored.advance();
        }

        // A later block may have deleted an earlier key.
        for layer in &self.undone {
            let below = first.as_ref().map_or(below, |(key, _)| key).max(from).to_vec();
            let keys = layer.range::<[u8], _>((Included(from), Excluded(below.as_slice())));
            for (key, _) in keys.filter(|(key, _)| rows::is_ordered(key)) {
                if let Some(value) = view.get(key)? {
                    first = Some((key.clone(), value));
                    break;
                }
            }
        }
        Ok(first)
    }
}

impl View for Version {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.value(key, key_hash(key))
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        self.rows.first_of(self, from, below)
    }
}

impl TreeView for Version {
    fn tree(&self) -> &Tree {
        &self.tree
    }

    fn rows_from(&self, subtree: &[u8], from: Digest) -> Result<Scan<'_>, ViewError> {
        // Only the versions that undo records have restored have layers. The value of the lowest block wins.
        let mut undone = BTreeMap::new();
        for layer in &self.rows.undone {
            let rows = layer.range(subtree.to_vec()..).take_while(|(key, _)| key.starts_with(subtree));
            undone.extend(rows.map(|(key, value)| (key_hash(key), (key, value))));
        }
        let mut undone = undone.split_off(&from);

        let end = keys::prefix_end(&keys::key(&[subtree]));
        let mut stored = self.rows.snapshot.cursor(&ROWS, &keys::row(subtree, &from), &end)?;
        let mut next = move || -> Result<Option<Row>> {
            loop {
                let row = stored.row()?;
                let hash = row.and_then(|(name, _)| name.last_chunk().copied()).map(Digest::new);
                let Some(entry) =
                    undone.first_entry().filter(|entry| hash.is_none_or(|hash| *entry.key() <= hash))
                else {
                    let Some((name, bytes)) = row else { return Ok(None) };
                    let row = rows::decode_owned(name, bytes)?;
                    stored.advance();
                    return Ok(Some(row));
                };
                if hash == Some(*entry.key()) {
                    stored.advance();
                }
                if let (key, Some(value)) = entry.remove() {
                    return Ok(Some((key.clone(), value.clone())));
                }
            }
        };
        Ok(Box::new(std::iter::from_fn(move || next().map_err(ViewError::from).transpose())))
    }
}

impl StateReader {
    pub(super) fn versions<T>(&self, read: impl FnOnce(&Versions) -> T) -> T {
        read(&self.versions.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the state after the newest block.
    #[must_use]
    pub fn current(&self) -> Version {
        self.versions(|versions| versions.newest.clone())
    }

    /// Returns the oldest height whose rows can be proven.
    #[must_use]
    pub fn oldest_version(&self) -> Height {
        self.versions(|versions| versions.certified.as_ref().unwrap_or(versions.oldest()).height)
    }

    /// Returns the state after a recent height.
    pub fn at(&self, height: Height) -> Result<Version> {
        self.versions(|versions| {
            if let Some(certified) = versions.certified.as_ref().filter(|version| version.height == height) {
                return Ok(certified.clone());
            }
            let oldest = versions.oldest().height;
            super::check_height(height, oldest, versions.newest.height)?;
            let found = versions.earlier.get((height.get() - oldest.get()) as usize);
            Ok(found.map_or(&versions.newest, |(version, ..)| version).clone())
        })
    }

    /// Returns the undo record that restores `height` from the tree of the next height, and the restored tree. The
    /// root of that tree must equal the root in the decision.
    pub(super) fn undo(&self, height: Height, after: &Tree) -> Result<(Undo, TreeUpdate)> {
        let record = self.retained(Floor::Undo, height, || self.db.get_required(&UNDO, &keys::at(height)))?;
        let undo = Undo::decode(height, &record)?;
        let update = after.update(&undo.rows, |id| rows::salt(&undo.entries, id))?;
        if let Some(decision) = self.decision(height)? {
            ensure_equal("root of a restored state", &decision.state_root, &update.tree.root())?;
        }
        Ok((undo, update))
    }
}

impl StateStore {
    /// Restores the version of `certified` and the newest versions above it, and compares each with its decision. A
    /// node calls this method after it has opened the store, and for a certificate of a dropped version.
    pub fn restore_from(&mut self, certified: Height) -> Result<()> {
        let reader = &self.reader;
        let lock = || reader.versions.write().unwrap_or_else(PoisonError::into_inner);
        let mut kept = lock().oldest().clone();
        let mut tree = kept.tree.clone();

        // One layer undoes all blocks below the kept versions.
        let mut layer = Layer::new();
        for height in (certified.get()..kept.height.get()).rev().map(Height::new) {
            let (undo, update) = reader.undo(height, &tree)?;
            tree = update.tree;
            let writes = undo.rows.len();
            for (key, value) in undo.rows {
                // A row that the blocks created and deleted again needs no memory.
                if value.is_none()
                    && kept.tree.value_hash(subtree_of(&key).unwrap_or_default(), &key_hash(&key)).is_none()
                {
                    layer.remove(&key);
                } else {
                    layer.insert(key, value);
                }
            }

            let has_room = lock().earlier.len() < UNCERTIFIED_MAX;
            if has_room || height == certified {
                kept.height = height;
                kept.tree = tree.clone();
                kept.rows.undone.push(Arc::new(std::mem::take(&mut layer)));
                if has_room {
                    let time = reader.time_of(height.next())?;
                    lock().earlier.push_front((kept.clone(), time, writes));
                } else {
                    lock().certified = Some(kept.clone());
                }
            }
        }
        Ok(())
    }
}

/// Reads the state after the newest block. Two reads may see different heights.
impl View for StateReader {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.current().get(key)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        self.current().first(from, below)
    }
}

/// Reads the state after the newest block, through the cache of rows.
impl View for StateStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.reader.db.check_not_poisoned()?;
        // The cache comes first, because a path through a large tree misses the processor's cache at each level.
        let hash = key_hash(key);
        if let Some(value) = self.reader.cache().get(hash) {
            return Ok(Some(value));
        }
        let value = self.newest.value(key, hash)?;
        value.iter().for_each(|value| self.reader.cache().insert(hash, value.clone()));
        Ok(value)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        self.newest.rows.first_of(self, from, below)
    }
}

impl TreeView for StateStore {
    fn tree(&self) -> &Tree {
        &self.newest.tree
    }

    fn rows_from(&self, subtree: &[u8], from: Digest) -> Result<Scan<'_>, ViewError> {
        self.newest.rows_from(subtree, from)
    }

    fn row(&self, subtree: &[u8], hash: Digest) -> Result<Row, ViewError> {
        self.newest.stored(subtree, hash)?.ok_or_else(|| ViewError::differs(subtree))
    }
}
