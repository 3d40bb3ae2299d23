//! Fills a new store with the state of one height: first the rows, in any order, and then their tree.
//!
//! The tree is built from the rows as they stand on disk, so its root also proves that they are complete.

use std::path::Path;

use cybermesh_executor::applied::{Quarantined, Writes};
use cybermesh_executor::tree::{Builder, TreeUpdate};
use cybermesh_executor::view::{LAST_HASH, Row, scan_all, space_of};
use cybermesh_proto::merkle::Frontier;
use cybermesh_proto::state_proof::{StateLeaf, key_hash, value_hash};
use cybermesh_proto::{BlockId, DecisionHash, Digest, Height, TimeUs};

use super::head::HeadSummary;
use super::reads::ConsensusContext;
use super::rows::Current;
use super::versions::{Version, put_nodes};
use super::{KEYS, Log, MARKS, ROWS, SPEC, StateStore, commit, floors, keys, tiles};
use crate::db::{Access, Batch, Db};
use crate::error::{StateError, ensure_equal};
use crate::family::MemoryBudget;
use crate::owner::Owner;

/// One write has the nodes of 16,384 leaves, about 3 MB.
const STEP_LEAVES: usize = 16 * 1024;

/// The genesis state from which a store is created.
#[derive(Clone, Copy, Debug)]
pub struct InitialState<'a> {
    /// The rows of the genesis.
    pub writes: &'a Writes,
    /// The state tree at height 0.
    pub tree: &'a TreeUpdate,
    /// The ID of the genesis block.
    pub block: BlockId,
    /// The validators that start in quarantine.
    pub quarantines: &'a [Quarantined],
    /// The earliest time at which scheduled work, such as a rule expiry, is due.
    pub due: Option<TimeUs>,
}

impl StateStore {
    /// Creates a store that contains the genesis state at height 0.
    pub fn create(
        path: &Path,
        owner: &Owner,
        memory: &MemoryBudget,
        first: &InitialState<'_>,
    ) -> Result<(), StateError> {
        ensure_equal("height of the initial state", &Height::ZERO, &first.tree.height)?;
        commit::check_rows(first.writes, first.tree)?;
        // Genesis validation has already rejected an oversized quarantine list.
        let context = ConsensusContext::of(None, first.quarantines, first.due).unwrap_or_default();
        let rows = first.writes.iter().filter_map(|(key, value)| Some((key.as_slice(), value.as_deref()?)));
        Db::create(SPEC, path, memory, |batch| {
            put_rows(batch, Height::ZERO, rows);
            put_nodes(batch, &first.tree.nodes);
            put_first_head(batch, owner, first.block, first.tree.root, &context);
        })
    }
}

/// A new store at height 0 that receives more rows than fit into memory, for a chain that continues another.
/// The store gets its owner and head last, so an unfinished store fails to open.
pub struct InitialLoader(Db);

impl InitialLoader {
    /// Creates the store. The path must not exist.
    pub fn begin(path: &Path, memory: &MemoryBudget) -> Result<Self, StateError> {
        Db::create(SPEC, path, memory, |_| {})?;
        Db::open(SPEC, path, memory, Access::ReadWrite).map(Self)
    }

    /// Writes rows, in any order. A row replaces an earlier row with the same key.
    pub fn add(&self, rows: &[Row]) -> Result<(), StateError> {
        let mut batch = self.0.batch();
        let rows = rows.iter().map(|(key, value)| (key.as_slice(), value.as_slice()));
        put_rows(&mut batch, Height::ZERO, rows);
        self.0.write(batch)
    }

    /// Builds the tree, closes the store and returns the state root. `block` is the root block of the genesis.
    /// `progress` receives the number of rows that the tree contains so far.
    pub fn finish(
        self,
        owner: &Owner,
        block: BlockId,
        mut progress: impl FnMut(u64),
    ) -> Result<Digest, StateError> {
        let root = build_tree(&self.0, Height::ZERO, |rows| {
            progress(rows);
            Ok(())
        })?;
        let mut batch = self.0.batch();
        put_first_head(&mut batch, owner, block, root, &ConsensusContext::default());
        self.0.write(batch)?;
        Ok(root)
    }
}

/// Writes the marks and the history of a store at height 0.
fn put_first_head(
    batch: &mut Batch<'_>,
    owner: &Owner,
    block: BlockId,
    state_root: Digest,
    context: &ConsensusContext,
) {
    let decision = DecisionHash(owner.chain.0);
    tiles::append(batch, Log::History, &mut Frontier::default(), &[decision.0.as_bytes()]);
    commit::put_head(batch, HeadSummary { height: Height::ZERO, decision, block, state_root }, context, 0);
    floors::put(batch, [Height::ZERO; 3]);
    batch.put(&MARKS, keys::OWNER, &owner.to_bytes());
}

/// Writes rows that stand since `height`. Writing a row twice does no harm.
pub(super) fn put_rows<'a>(
    batch: &mut Batch<'_>,
    height: Height,
    rows: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
) {
    let mut names = Vec::new();
    for (key, value) in rows {
        batch.put(&ROWS, &keys::row(space_of(key), &key_hash(key)), &Version { height, key, value }.encode());
        names.push(key);
    }
    // The memtable inserts sorted keys faster.
    names.sort_unstable();
    for name in names {
        batch.put(&KEYS, &keys::live(name), &[]);
    }
}

/// Writes the tree of all rows as the version `height`, and returns its root. `progress` receives the number
/// of rows done, and its error ends the build.
pub(super) fn build_tree(
    db: &Db,
    height: Height,
    mut progress: impl FnMut(u64) -> Result<(), StateError>,
) -> Result<Digest, StateError> {
    let write = |nodes: Vec<_>| {
        let mut batch = db.batch();
        put_nodes(&mut batch, &nodes);
        db.write(batch)
    };
    let rows = Current(db);
    let mut leaves = scan_all(&rows, &Digest::ZERO, &LAST_HASH)?
        .map(|row| row.map(|row| StateLeaf { key: row.hash, value: value_hash(&row.value) }));
    let mut builder = Builder::new(height);
    let mut done = 0;
    loop {
        let step: Vec<_> = leaves.by_ref().take(STEP_LEAVES).collect::<Result<_, _>>()?;
        if step.is_empty() {
            let (root, nodes) = builder.finish()?;
            write(nodes)?;
            return Ok(root);
        }
        write(builder.extend(&step)?)?;
        done += step.len() as u64;
        progress(done)?;
    }
}
