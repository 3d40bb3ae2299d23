//! The state in memory: tenants, their subtrees, and the rows with their hashes.
//! [`cybermesh_proto::state_proof`] defines the hashing.
//!
//! A [`Tree`] is the state after one block, and never changes for its owner. A block makes a new
//! one that shares all unchanged rows, so an early result is dropped by dropping its tree. Nothing
//! of it survives a crash: [`Builder`] rebuilds it from the rows and the salts on disk.
//!
//! | module | contents |
//! |---|---|
//! | `subtree` | the rows of one subtree |
//! | `table`, `versioned` | the tree of a tenant's subjects, which changes in place, and its earlier versions |
//! | `branch`, `prove` | walks through tables and [tries](cybermesh_model::trie), and the proofs |

mod branch;
pub mod memory;
mod prove;
mod subtree;
mod table;
mod versioned;

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::sync::{Arc, Mutex, PoisonError};

use cybermesh_model::active_policies::ActivePolicies;
use cybermesh_model::parallel;
use cybermesh_model::rows::{Space, keys};
use cybermesh_model::trie::{Leaf, SharedValue, Trie, Value};
use cybermesh_model::view::{RawRow, Result, View, ViewError, Writes};
use cybermesh_proto::Digest;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::{Entry, key_hash, next_hash, scope_of, subtree_of, value_hash};
use rpds::RedBlackTreeSetSync;

use branch::Branch;
pub use prove::{part, prove, prove_entry};
pub use subtree::StoredRow;
use subtree::{Subtree, is_of_subjects};

/// A scan takes 64 rows at a time, so that it holds no lock while its caller works.
const SCAN_STEP: usize = 64;

/// The rows after one block, with their tree.
pub trait TreeView: View {
    /// The tree of the rows.
    fn tree(&self) -> &Tree;
}

/// The state after one block. Clones share all rows.
#[derive(Clone, Default)]
pub struct Tree {
    tenants: Trie<Arc<Tenant>>,
    /// The keys of all rows but those of subjects, which no search by key needs.
    ordered: RedBlackTreeSetSync<Box<[u8]>>,
    /// The decoded policies of the tenants that have asked for them. A change of any policy begins
    /// an empty map.
    policies: Arc<Mutex<BTreeMap<String, Arc<ActivePolicies>>>>,
}

struct Tenant {
    name: String,
    subtrees: Trie<Arc<Subtree>>,
}

/// The new subtrees of one tenant by their hashed ids. `None` deletes a subtree.
struct TenantChanges {
    name: String,
    changes: Vec<Leaf<Option<Arc<Subtree>>>>,
}

/// The tree after some writes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TreeUpdate {
    /// The new tree.
    pub tree: Tree,
    /// The hashes of the written keys, in the order of the writes. A store need not compute them
    /// again.
    pub key_hashes: Vec<Digest>,
    /// The ids of the changed subtrees, ascending.
    pub subtrees: Vec<Vec<u8>>,
}

impl Tree {
    /// Returns the state root.
    #[must_use]
    pub const fn root(&self) -> Digest {
        self.tenants.summary.hash
    }

    /// Returns the names of the tenants and `*`, ascending by hash.
    pub fn tenants(&self) -> impl Iterator<Item = &str> {
        values(&self.tenants).map(|tenant| tenant.name.as_str())
    }

    /// Returns whether the tree has an entry for a tenant or for `*`.
    #[must_use]
    pub fn has_tenant(&self, name: &str) -> bool {
        self.tenant(name).is_some()
    }

    /// Returns the ids and entries of all subtrees.
    pub fn entries(&self) -> impl Iterator<Item = (&[u8], Entry)> {
        self.subtrees()
            .map(|subtree| (subtree.id.as_slice(), subtree.entry()))
    }

    /// Returns the entry of a subtree, or `None` if the subtree has no rows.
    #[must_use]
    pub fn entry(&self, subtree: &[u8]) -> Option<Entry> {
        self.subtree(subtree).map(Subtree::entry)
    }

    /// Returns the number of all rows.
    #[must_use]
    pub fn row_count(&self) -> u64 {
        self.subtrees().map(|subtree| subtree.summary().len).sum()
    }

    /// Returns the bytes of the keys and values of all rows.
    #[must_use]
    pub fn row_bytes(&self) -> u64 {
        self.subtrees().map(|subtree| subtree.bytes).sum()
    }

    /// Returns the bytes of the keys and values of a subtree.
    #[must_use]
    pub fn bytes_of(&self, subtree: &[u8]) -> u64 {
        self.subtree(subtree).map_or(0, |found| found.bytes)
    }

    /// Returns the row under a key.
    #[must_use]
    pub fn row(&self, key: &[u8]) -> Option<StoredRow> {
        self.subtree(subtree_of(key)?)?.get(&key_hash(key))
    }

    /// Returns the rows under many keys. Neighbouring keys of one subtree are looked up together,
    /// which is faster.
    #[must_use]
    pub fn rows(&self, keys: &[impl AsRef<[u8]>]) -> Vec<Option<StoredRow>> {
        let mut rows = Vec::with_capacity(keys.len());
        for (id, group) in by_subtree(keys, AsRef::as_ref) {
            match id.and_then(|id| self.subtree(id)) {
                Some(subtree) => {
                    let hashes: Vec<_> = group.iter().map(|key| key_hash(key.as_ref())).collect();
                    rows.extend(subtree.get_many(&hashes));
                }
                None => rows.extend(group.iter().map(|_| None)),
            }
        }
        rows
    }

    /// Returns the rows of a subtree whose hashed keys are at least `from`, ascending by these
    /// hashes.
    pub fn leaves_from(
        &self,
        subtree: &[u8],
        from: Digest,
    ) -> impl Iterator<Item = (Digest, StoredRow)> + use<'_> {
        let subtree = self.subtree(subtree);
        let mut resume_at = Some(from);
        let steps = std::iter::from_fn(move || {
            let first = resume_at?;
            let step: Vec<_> =
                subtree?.read(|root| root.leaves_from(first).take(SCAN_STEP).cloned().collect());

            // A step that is not full has reached the end of the subtree.
            resume_at = match step.last() {
                Some((last, _)) if step.len() == SCAN_STEP => next_hash(last),
                _ => None,
            };
            Some(step)
        });
        steps.flatten()
    }

    /// Works like [`Self::leaves_from`], and copies each row.
    pub fn rows_from(
        &self,
        subtree: &[u8],
        from: Digest,
    ) -> impl Iterator<Item = RawRow> + use<'_> {
        self.leaves_from(subtree, from).map(|(_, row)| row.to_row())
    }

    /// Returns the rows of a scope's subjects by their age and then by hashed key. The first search
    /// finds `expected` rows, and each further one four times as many.
    pub fn oldest_scores(
        &self,
        scope: &str,
        expected: usize,
    ) -> impl Iterator<Item = StoredRow> + use<'_> {
        let subtree = self.subtree(&keys::subtree(Space::Subjects, scope));
        let mut already_returned = 0;
        let mut next_count = Some(expected.max(1));
        let steps = std::iter::from_fn(move || {
            let count = next_count?;
            let subtree = subtree?;
            let hashes: Vec<_> =
                subtree.read(|root| root.oldest(count).iter().map(|(hash, _)| *hash).collect());

            // A search that finds fewer rows than it asked for has found all.
            next_count = if hashes.len() == count {
                Some(count.saturating_mul(4))
            } else {
                None
            };

            // Each search begins with the oldest row again, so only its tail is new.
            let rows = subtree.get_many(hashes.get(already_returned..)?);
            already_returned = hashes.len();
            Some(rows)
        });
        steps.flatten().flatten()
    }

    /// Returns the policies that apply to a tenant, or those of `*` alone. They are decoded once
    /// for many blocks.
    pub fn active_policies(&self, tenant: &str) -> Result<Arc<ActivePolicies>> {
        let mut decoded = self.policies.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = decoded.get(tenant) {
            return Ok(Arc::clone(known));
        }
        let active = Arc::new(ActivePolicies::read(self, tenant)?);
        // Only the chain's own tenants are kept, which bounds the map.
        if self.has_tenant(tenant) {
            decoded.insert(tenant.into(), Arc::clone(&active));
        }
        Ok(active)
    }

    /// Returns the tree without the subjects, for a slow reader of other rows. That tree keeps no
    /// replaced subject in memory, and has another root.
    #[must_use]
    pub fn without_subjects(&self) -> Self {
        let mut emptied = Vec::new();
        for subtree in self.subtrees() {
            if Space::of(&subtree.id) == Some(Space::Subjects) {
                emptied.push(Subtree::build(&subtree.id, subtree.salt, &[]));
            }
        }
        let mut tree = self.clone();
        tree.replace_subtrees(emptied);
        tree
    }

    /// Applies writes. `salt` returns the new salt for the id of each changed subtree.
    ///
    /// The call refuses unsorted or repeated keys, keys without a scope, oversized rows, and writes
    /// that change nothing.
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
            return Err(ViewError::Fault(
                "the keys of the writes are not strictly ascending".into(),
            ));
        }

        let mut tree = self.clone();
        let mut key_hashes = Vec::with_capacity(writes.len());
        let mut changed = Vec::new();
        for (id, group) in by_subtree(writes, |(key, _)| key) {
            let id =
                id.ok_or_else(|| ViewError::Fault("the key of a write has no scope".into()))?;
            let changes = parallel::map(threads, group, &|writes| {
                writes
                    .iter()
                    .map(|(key, value)| change_of(key, value.as_deref()))
                    .collect()
            });
            let mut changes = changes.into_iter().collect::<Result<Vec<_>>>()?;
            key_hashes.extend(changes.iter().map(|(hash, _)| *hash));

            // The writes ascend by key, but a subtree orders its rows by the hashes of their keys.
            changes.sort_unstable_by_key(|(hash, _)| *hash);
            changed.push(tree.changed_subtree(id, salt(id), changes, threads)?);
        }

        let subtrees: Vec<_> = changed.iter().map(|subtree| subtree.id.clone()).collect();
        // The cache of decoded policies is shared with the old tree, so the new one gets its own.
        if subtrees
            .iter()
            .any(|id| Space::of(id) == Some(Space::Policies))
        {
            tree.policies = Arc::default();
        }
        tree.replace_subtrees(changed);
        Ok(TreeUpdate {
            tree,
            key_hashes,
            subtrees,
        })
    }

    /// Returns a subtree after its sorted changes, and records its new and deleted keys.
    fn changed_subtree(
        &mut self,
        id: &[u8],
        salt: Digest,
        changes: Vec<Leaf<Option<StoredRow>>>,
        threads: usize,
    ) -> Result<Subtree> {
        let replaced = match self.subtree(id) {
            Some(before) => {
                let hashes: Vec<_> = changes.iter().map(|(hash, _)| *hash).collect();
                before.get_many(&hashes)
            }
            None => vec![None; changes.len()],
        };

        for ((hash, new), old) in changes.iter().zip(&replaced) {
            if old == new {
                return Err(ViewError::Fault(format!(
                    "the write to the hashed key {hash} changes nothing"
                )));
            }
            // Subjects have no order by key, because it would cost a second write for each of them.
            if is_of_subjects(id) {
                continue;
            }
            match (old, new) {
                (None, Some(created)) => self.ordered.insert_mut(created.key().into()),
                (Some(deleted), None) => {
                    self.ordered.remove_mut(deleted.key());
                }
                _ => {}
            }
        }

        Ok(match self.subtree(id) {
            Some(before) => before.update(salt, &changes, &replaced, threads),
            None => {
                let leaves: Vec<_> = changes
                    .into_iter()
                    .filter_map(|(hash, row)| Some((hash, row?)))
                    .collect();
                Subtree::build(id, salt, &leaves)
            }
        })
    }

    /// Replaces subtrees. An empty subtree loses its entry, and so does a tenant without subtrees.
    fn replace_subtrees(&mut self, subtrees: Vec<Subtree>) {
        // A trie takes its changes ascending by hashed key, so the map is keyed by the tenant's
        // hash.
        let mut by_tenant: BTreeMap<Digest, TenantChanges> = BTreeMap::new();
        for subtree in subtrees {
            let name = tenant_of(scope_of(&subtree.id).unwrap_or_default());
            let tenant = by_tenant
                .entry(key_hash(name.as_bytes()))
                .or_insert_with(|| TenantChanges {
                    name: name.into(),
                    changes: Vec::new(),
                });

            let hash = key_hash(&subtree.id);
            let replacement = if subtree.summary().len > 0 {
                Some(Arc::new(subtree))
            } else {
                None
            };
            tenant.changes.push((hash, replacement));
        }

        let mut tenants = Vec::with_capacity(by_tenant.len());
        for (hash, TenantChanges { name, mut changes }) in by_tenant {
            changes.sort_unstable_by_key(|(hash, _)| *hash);
            let before = self
                .tenants
                .get(&hash)
                .map(|tenant| tenant.subtrees.clone())
                .unwrap_or_default();
            let subtrees = before.update(&changes);

            let replacement = if subtrees.summary.len > 0 {
                Some(Arc::new(Tenant { name, subtrees }))
            } else {
                None
            };
            tenants.push((hash, replacement));
        }
        self.tenants = self.tenants.update(&tenants);
    }

    fn tenant(&self, name: &str) -> Option<&Tenant> {
        self.tenants
            .get(&key_hash(name.as_bytes()))
            .map(Arc::as_ref)
    }

    fn subtree(&self, id: &[u8]) -> Option<&Subtree> {
        self.tenant(tenant_of(scope_of(id)?))?
            .subtrees
            .get(&key_hash(id))
            .map(Arc::as_ref)
    }

    fn subtrees(&self) -> impl Iterator<Item = &Arc<Subtree>> {
        values(&self.tenants).flat_map(|tenant| values(&tenant.subtrees))
    }
}

impl View for Tree {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.row(key).map(|row| row.value().to_vec()))
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<RawRow>> {
        // `range` panics on a reversed range.
        let mut keys = self
            .ordered
            .range::<[u8], _>((Included(from), Excluded(below.max(from))));
        Ok(keys
            .next()
            .and_then(|key| self.row(key))
            .map(|row| row.to_row()))
    }
}

impl TreeView for Tree {
    fn tree(&self) -> &Tree {
        self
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
    /// The tree, which has only its order of keys so far.
    tree: Tree,
    subtrees: Vec<Subtree>,
    /// The id and the rows of the subtree that is not complete yet.
    id: Vec<u8>,
    leaves: Vec<Leaf<StoredRow>>,
}

impl Builder {
    /// Adds the next row, and returns the hash of its key.
    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<Digest> {
        let id = subtree_of(key)
            .ok_or_else(|| ViewError::Fault("the key of a row has no scope".into()))?;
        let (hash, row) = StoredRow::leaf(key, value)?;
        let last_hash = self.leaves.last().map(|(last, _)| *last);
        let is_ascending = (self.id.as_slice(), last_hash) < (id, Some(hash));
        if !is_ascending {
            return Err(ViewError::Fault(
                "the rows of a new tree are not strictly ascending".into(),
            ));
        }

        if self.id != id {
            self.complete_subtree();
            self.id = id.to_vec();
        }
        if !is_of_subjects(id) {
            self.tree.ordered.insert_mut(key.into());
        }
        self.leaves.push((hash, row));
        Ok(hash)
    }

    /// Returns the tree. `salt` returns the salt for the id of each subtree.
    pub fn finish(mut self, salt: impl Fn(&[u8]) -> Digest) -> Tree {
        self.complete_subtree();
        for subtree in &mut self.subtrees {
            subtree.salt = salt(&subtree.id);
        }
        self.tree.replace_subtrees(self.subtrees);
        self.tree
    }

    fn complete_subtree(&mut self) {
        let leaves = std::mem::take(&mut self.leaves);
        if !leaves.is_empty() {
            // `finish` sets the real salt, on which only the subtree's entry depends.
            self.subtrees
                .push(Subtree::build(&self.id, Digest::ZERO, &leaves));
        }
    }
}

/// Returns the change of a subtree that a write causes.
fn change_of(key: &[u8], value: Option<&[u8]>) -> Result<Leaf<Option<StoredRow>>> {
    let Some(value) = value else {
        return Ok((key_hash(key), None));
    };
    let (hash, row) = StoredRow::leaf(key, value)?;
    Ok((hash, Some(row)))
}

/// Splits items into the runs whose keys lie in one subtree, each with the id of that subtree.
fn by_subtree<T>(
    mut items: &[T],
    key_of: fn(&T) -> &[u8],
) -> impl Iterator<Item = (Option<&[u8]>, &[T])> {
    std::iter::from_fn(move || {
        let id = subtree_of(key_of(items.first()?));
        let run_length = match id {
            Some(id) => items
                .iter()
                .take_while(|item| key_of(item).starts_with(id))
                .count(),
            // A key without a scope forms a run of its own.
            None => 1,
        };
        let group = items.split_off(..run_length)?;
        Some((id, group))
    })
}

/// Returns the contents of all leaves of a trie, ascending by their hashed keys.
fn values<V: Value>(trie: &Trie<V>) -> impl Iterator<Item = &V> {
    Branch::Trie(trie)
        .leaves_from(Digest::ZERO)
        .map(|(_, value)| value)
}

impl SharedValue for Subtree {
    fn hash(&self) -> Digest {
        value_hash(&self.entry().to_bytes())
    }
}

impl SharedValue for Tenant {
    fn hash(&self) -> Digest {
        value_hash(self.subtrees.summary.hash.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tree_without_subjects_keeps_the_rules_and_frees_the_subjects() {
        let subjects = keys::subtree(Space::Subjects, "acme");
        let rules = keys::subtree(Space::Rules, "acme");
        let row = |id: &[u8]| ([id, b"name"].concat(), Some(vec![1]));
        let mut writes = vec![row(&subjects), row(&rules)];
        writes.sort();
        let update = Tree::default().update(&writes, |_| Digest::ZERO);
        let tree = update.unwrap().tree;
        let table = tree.subtrees().find(|subtree| subtree.id == subjects);
        let table = Arc::downgrade(table.unwrap());

        let kept = tree.without_subjects();
        assert_eq!(kept.entry(&rules), tree.entry(&rules));
        assert_eq!(kept.row_count(), 1);

        drop(tree);
        assert_eq!(table.strong_count(), 0);
    }
}
