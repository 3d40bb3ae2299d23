//! The state tree in memory: tenants, their subtrees, and the hashes of the rows. [`cybermesh_proto::state_proof`]
//! defines the hashing.
//!
//! A [`Tree`] never changes. A block makes a new one that shares all unchanged nodes, so an early result is dropped by
//! dropping its tree, and a reader holds a tree without a lock. The tree contains no row, but knows which rows exist
//! and which scores are oldest. Nothing of it survives a crash: [`Builder`] rebuilds it from the rows and the salts.

pub mod memory;
mod prove;
mod trie;

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_model::rows::{Space, keys};
use cybermesh_model::score::SubjectRow;
use cybermesh_model::view::{Result, Row, View, ViewError, Writes};
use cybermesh_proto::Digest;
use cybermesh_proto::limits::{STATE_KEY_BYTES_MAX, STATE_VALUE_BYTES_MAX};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::{Entry, key_hash, scope_of, subtree_of, value_hash};

use crate::parallel;
pub use prove::{part, prove, prove_entry};
use trie::{Leaf, NEVER, Trie, Value};

/// The builder adds 16,384 leaves at a time, so a start needs little memory beyond the tree.
const BUILD_STEP: usize = 16 * 1024;

/// Rows in ascending order of their hashed keys, read on demand. The caller stops at the first error.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<Row>> + 'a>;

/// The rows after one block, with their tree.
pub trait TreeView: View {
    /// The tree of the rows.
    fn tree(&self) -> &Tree;

    /// The rows of a subtree whose hashed keys are at least `from`.
    fn rows_from(&self, subtree: &[u8], from: Digest) -> Result<Scan<'_>>;

    /// The row of a leaf of the tree.
    fn row(&self, subtree: &[u8], hash: Digest) -> Result<Row> {
        self.rows_from(subtree, hash)?.next().ok_or_else(|| ViewError::differs(subtree))?
    }
}

/// The tree of one state. Clones share all nodes.
#[derive(Clone, Default)]
pub struct Tree {
    tenants: Trie<Arc<Tenant>>,
}

struct Tenant {
    name: String,
    subtrees: Trie<Arc<Subtree>>,
}

struct Subtree {
    id: Vec<u8>,
    salt: Digest,
    rows: Trie<RowLeaf>,
}

#[derive(Clone, Copy)]
struct RowLeaf {
    value: Digest,
    stamp: u64,
}

/// The tree after some writes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TreeUpdate {
    /// The new tree.
    pub tree: Tree,
    /// The hashes of the written keys, in the order of the writes. A store need not compute them again.
    pub key_hashes: Vec<Digest>,
    /// The ids of the changed subtrees, ascending.
    pub subtrees: Vec<Vec<u8>>,
}

/// A subject's row with its age.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OldScore<'a> {
    /// The id of the score's subtree.
    pub subtree: &'a [u8],
    /// The hash of the score's key.
    pub hash: Digest,
    /// The time from which the row ages, in ms.
    pub ages_from_ms: u64,
}

impl Tree {
    /// Returns the state root.
    #[must_use]
    pub const fn root(&self) -> Digest {
        self.tenants.hash
    }

    /// Returns the names of the tenants and `*`, ascending by hash.
    pub fn tenants(&self) -> impl Iterator<Item = &str> {
        self.tenants.leaves_from(Digest::ZERO).map(|(_, tenant)| tenant.name.as_str())
    }

    /// Returns whether the tree has an entry for a tenant or for `*`.
    #[must_use]
    pub fn has_tenant(&self, name: &str) -> bool {
        self.tenant(name).is_some()
    }

    /// Returns the ids and entries of all subtrees.
    pub fn entries(&self) -> impl Iterator<Item = (&[u8], Entry)> {
        let tenants = self.tenants.leaves_from(Digest::ZERO);
        let subtrees = tenants.flat_map(|(_, tenant)| tenant.subtrees.leaves_from(Digest::ZERO));
        subtrees.map(|(_, subtree)| (subtree.id.as_slice(), subtree.entry()))
    }

    /// Returns the entry of a subtree, or `None` if the subtree has no rows.
    #[must_use]
    pub fn entry(&self, subtree: &[u8]) -> Option<Entry> {
        self.subtree(subtree).map(Subtree::entry)
    }

    /// Returns the number of all rows.
    #[must_use]
    pub fn row_count(&self) -> u64 {
        self.entries().map(|(_, entry)| entry.rows).sum()
    }

    /// Returns the hash of a row's value, or `None` if the subtree has no row with this hashed key.
    #[must_use]
    pub fn value_hash(&self, subtree: &[u8], hash: &Digest) -> Option<Digest> {
        Some(self.subtree(subtree)?.rows.get(hash)?.value)
    }

    /// Returns the hashed keys of a subtree from `from` on, ascending.
    pub fn hashes_from(&self, subtree: &[u8], from: Digest) -> impl Iterator<Item = Digest> + use<'_> {
        self.subtree(subtree)
            .into_iter()
            .flat_map(move |found| found.rows.leaves_from(from))
            .map(|leaf| leaf.0)
    }

    /// Returns the scores of a scope by their age and then by hashed key.
    pub fn oldest_scores(&self, scope: &str) -> impl Iterator<Item = OldScore<'_>> + use<'_> {
        self.subtree(&keys::subtree(Space::Subjects, scope)).into_iter().flat_map(|found| {
            let leaves = found.rows.oldest();
            leaves.map(|(hash, leaf)| OldScore { subtree: &found.id, hash: *hash, ages_from_ms: leaf.stamp })
        })
    }

    /// Applies writes. `salt` returns the new salt for the id of each changed subtree.
    ///
    /// The call refuses unsorted or repeated keys, keys without a scope, oversized rows, and writes that change nothing.
    pub fn update(&self, writes: &Writes, salt: impl Fn(&[u8]) -> Digest) -> Result<TreeUpdate> {
        self.update_on(1, writes, salt)
    }

    /// Works like [`Self::update`], on several threads.
    pub(crate) fn update_on(
        &self,
        threads: usize,
        writes: &Writes,
        salt: impl Fn(&[u8]) -> Digest,
    ) -> Result<TreeUpdate> {
        if !writes.is_sorted_by(|(key, _), (next, _)| key < next) {
            return Err(ViewError::Fault("the keys of the writes are not strictly ascending".into()));
        }

        let mut key_hashes = Vec::with_capacity(writes.len());
        let mut changed = Vec::new();
        for group in writes.chunk_by(|(key, _), (next, _)| subtree_of(key) == subtree_of(next)) {
            let id = group.first().and_then(|(key, _)| subtree_of(key));
            let id = id.ok_or_else(|| ViewError::Fault("the key of a write has no scope".into()))?;
            let before = self.subtree(id).map(|subtree| subtree.rows.clone()).unwrap_or_default();
            let changes = parallel::map(threads, group, &|writes| {
                writes.iter().map(|(key, value)| change_of(&before, key, value.as_deref())).collect()
            });
            let mut changes = changes.into_iter().collect::<Result<Vec<_>, _>>()?;
            key_hashes.extend(changes.iter().map(|(hash, _)| *hash));
            changes.sort_unstable_by_key(|(hash, _)| *hash);
            let rows = before.update_at(0, &changes, threads);
            changed.push(Subtree { id: id.to_vec(), salt: salt(id), rows });
        }

        let subtrees = changed.iter().map(|subtree| subtree.id.clone()).collect();
        Ok(TreeUpdate { tree: self.with_subtrees(changed), key_hashes, subtrees })
    }

    /// Replaces subtrees. An empty subtree loses its entry, and so does a tenant without subtrees.
    fn with_subtrees(&self, subtrees: Vec<Subtree>) -> Self {
        let mut by_tenant: BTreeMap<Digest, (String, Vec<_>)> = BTreeMap::new();
        for subtree in subtrees {
            let name = tenant_of(scope_of(&subtree.id).unwrap_or_default());
            let (_, changes) =
                by_tenant.entry(key_hash(name.as_bytes())).or_insert_with(|| (name.into(), Vec::new()));
            changes.push((key_hash(&subtree.id), (subtree.rows.len > 0).then(|| Arc::new(subtree))));
        }

        let mut tenants = Vec::with_capacity(by_tenant.len());
        for (hash, (name, mut changes)) in by_tenant {
            changes.sort_unstable_by_key(|(hash, _)| *hash);
            let before = self.tenants.get(&hash).map(|tenant| tenant.subtrees.clone()).unwrap_or_default();
            let subtrees = before.update(&changes);
            tenants.push((hash, (subtrees.len > 0).then(|| Arc::new(Tenant { name, subtrees }))));
        }
        Self { tenants: self.tenants.update(&tenants) }
    }

    fn tenant(&self, name: &str) -> Option<&Tenant> {
        self.tenants.get(&key_hash(name.as_bytes())).map(Arc::as_ref)
    }

    fn subtree(&self, id: &[u8]) -> Option<&Subtree> {
        self.tenant(tenant_of(scope_of(id)?))?.subtrees.get(&key_hash(id)).map(Arc::as_ref)
    }
}

impl PartialEq for Tree {
    fn eq(&self, other: &Self) -> bool {
        self.root() == other.root()
    }
}

impl Eq for Tree {}

impl std::fmt::Debug for Tree {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Tree({})", self.root())
    }
}

/// Builds a tree from rows that ascend by subtree id and then by hashed key.
#[derive(Default)]
pub struct Builder {
    subtrees: Vec<Subtree>,
    last: Option<Digest>,
    /// The leaves that the last subtree does not contain yet.
    pending: Vec<Leaf<Option<RowLeaf>>>,
}

impl Builder {
    /// Adds the next row, and returns the hash of its key.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<Digest> {
        let id = subtree_of(key).ok_or_else(|| ViewError::Fault("the key of a row has no scope".into()))?;
        let hash = key_hash(key);
        let last = self.subtrees.last().map(|subtree| subtree.id.as_slice());
        if (last, self.last) >= (Some(id), Some(hash)) {
            return Err(ViewError::Fault("the rows of a new tree are not strictly ascending".into()));
        }

        if last != Some(id) {
            self.flush();
            self.subtrees.push(Subtree { id: id.to_vec(), salt: Digest::ZERO, rows: Trie::default() });
        } else if self.pending.len() >= BUILD_STEP {
            self.flush();
        }
        self.pending.push((hash, Some(RowLeaf::of(key, value)?)));
        self.last = Some(hash);
        Ok(hash)
    }

    /// Returns the tree. `salt` returns the salt for the id of each subtree.
    pub fn finish(mut self, salt: impl Fn(&[u8]) -> Digest) -> Tree {
        self.flush();
        for subtree in &mut self.subtrees {
            subtree.salt = salt(&subtree.id);
        }
        Tree::default().with_subtrees(self.subtrees)
    }

    fn flush(&mut self) {
        if let Some(subtree) = self.subtrees.last_mut() {
            subtree.rows = subtree.rows.update(&self.pending);
        }
        self.pending.clear();
    }
}

impl Subtree {
    const fn entry(&self) -> Entry {
        Entry { root: self.rows.hash, rows: self.rows.len, salt: self.salt }
    }
}

/// Returns the change of a subtree that a write causes.
fn change_of(before: &Trie<RowLeaf>, key: &[u8], value: Option<&[u8]>) -> Result<Leaf<Option<RowLeaf>>> {
    let hash = key_hash(key);
    let leaf = value.map(|value| RowLeaf::of(key, value)).transpose()?;
    if before.get(&hash).map(|old| old.value) == leaf.map(|new| new.value) {
        return Err(ViewError::Fault(format!("the write to the hashed key {hash} changes nothing")));
    }
    Ok((hash, leaf))
}

impl RowLeaf {
    fn of(key: &[u8], value: &[u8]) -> Result<Self> {
        if key.len() > STATE_KEY_BYTES_MAX || value.len() > STATE_VALUE_BYTES_MAX {
            return Err(ViewError::Fault(format!("a row with a key of {} bytes is too large", key.len())));
        }
        let stamp = if Space::of(key) == Some(Space::Subjects) { SubjectRow::peek_age(value) } else { None };
        Ok(Self { value: value_hash(value), stamp: stamp.unwrap_or(NEVER) })
    }
}

impl Value for RowLeaf {
    fn hash(&self) -> Digest {
        self.value
    }

    fn stamp(&self) -> u64 {
        self.stamp
    }
}

impl Value for Arc<Subtree> {
    fn hash(&self) -> Digest {
        value_hash(&self.entry().to_bytes())
    }
}

impl Value for Arc<Tenant> {
    fn hash(&self) -> Digest {
        value_hash(self.subtrees.hash.as_bytes())
    }
}
