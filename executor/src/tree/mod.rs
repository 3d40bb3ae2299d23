//! The versioned Jellyfish Merkle tree over the state. Every height has a version, even for an empty block.
//!
//! [`next_version`] refuses a root other than the parent's, because a missing version would otherwise
//! silently start a new tree. The function also refuses unsorted or duplicate keys, and writes that change
//! nothing.
//!
//! Each version marks the previous root as stale, so pruning can reclaim every node. Lost or swapped nodes
//! cause an error, or at worst a root that no other validator attests.
//!
//! The nodes match the nodes of the `jmt` library, which the tests use as an oracle.

mod build;
mod key;
mod node;
mod prove;
mod range;
mod update;
mod witness;

use cybermesh_proto::limits::{STATE_KEY_BYTES_MAX, STATE_VALUE_BYTES_MAX};
use cybermesh_proto::state_proof::{key_hash, value_hash};
use cybermesh_proto::{Digest, Height};

use crate::view::{ViewError, Writes};
pub use build::Builder;
use node::{Node, read};
pub use prove::prove;
pub use range::{RangeQuery, check_nodes, prove_range};
pub use witness::{WitnessNode, witness};

use update::Updater;

/// The reads that tree updates and proofs need from a store.
pub trait TreeStore {
    /// Returns the node with this encoded key.
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError>;

    /// Returns the value of a row after a height.
    fn value(&self, key: &[u8], at: Height) -> Result<Option<Vec<u8>>, ViewError>;
}

/// The nodes that one version adds or supersedes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TreeUpdate {
    /// The version.
    pub height: Height,
    /// The root of this version.
    pub root: Digest,
    /// Encoded node keys (version first, big endian) and nodes.
    pub nodes: Vec<(Vec<u8>, Vec<u8>)>,
    /// The hashes of the written keys, in the order of the writes. A store need not compute them again.
    pub key_hashes: Vec<Digest>,
    /// Nodes that no version from this height on refers to.
    pub stale_nodes: Vec<Vec<u8>>,
}

/// Builds the tree of height 0.
pub fn genesis(writes: &Writes) -> Result<TreeUpdate, ViewError> {
    put(&EmptyStore, Height::ZERO, Node::Empty, writes)
}

/// Builds the version of `height` by applying `writes` to the tree with root `before`.
pub fn next_version(
    store: &dyn TreeStore,
    height: Height,
    before: &Digest,
    writes: &Writes,
) -> Result<TreeUpdate, ViewError> {
    let below = height.get().checked_sub(1).map(Height::new);
    let below = below.ok_or_else(|| ViewError::Fault("height 0 has no previous tree version".to_owned()))?;
    let root = at_height(store, below)?;
    let found = root.hash();
    if found != *before {
        return Err(ViewError::Fault(format!(
            "the tree of height {below} has root {found}, expected {before}"
        )));
    }
    let mut update = put(store, height, root, writes)?;
    update.stale_nodes.push(key::root(below));
    update.stale_nodes.sort_by_cached_key(|name| key::prefix(name));
    Ok(update)
}

/// The root after a height.
pub fn root(store: &dyn TreeStore, height: Height) -> Result<Digest, ViewError> {
    at_height(store, height).map(|shape| shape.hash())
}

/// Returns the number of rows after a height.
pub fn row_count(store: &dyn TreeStore, height: Height) -> Result<u64, ViewError> {
    at_height(store, height).map(|root| root.leaves())
}

/// Returns the storage key of a height's root node.
#[must_use]
pub fn root_key(height: Height) -> Vec<u8> {
    key::root(height)
}

fn at_height(store: &dyn TreeStore, height: Height) -> Result<Node, ViewError> {
    read(store, &key::root(height))?
        .ok_or_else(|| ViewError::Fault(format!("no tree of height {height} is kept")))
}

/// Checks that the keys are strictly ascending and that keys and values are within their size limits.
fn check_writes(writes: &Writes) -> Result<(), ViewError> {
    let ascending = writes.iter().zip(writes.iter().skip(1)).all(|((one, _), (next, _))| one < next);
    if !ascending {
        return Err(ViewError::Fault("the keys of the writes are not strictly ascending".to_owned()));
    }
    let valid = |key: &[u8], value: usize| {
        !key.is_empty() && key.len() <= STATE_KEY_BYTES_MAX && value <= STATE_VALUE_BYTES_MAX
    };
    match writes.iter().find(|(key, value)| !valid(key, value.as_ref().map_or(0, Vec::len))) {
        None => Ok(()),
        Some((key, _)) => Err(ViewError::Fault(format!(
            "a write with a key of {} bytes is outside the size bounds",
            key.len()
        ))),
    }
}

fn put(
    store: &dyn TreeStore,
    height: Height,
    before: Node,
    writes: &Writes,
) -> Result<TreeUpdate, ViewError> {
    check_writes(writes)?;
    let mut changes: Vec<_> =
        writes.iter().map(|(key, value)| (key_hash(key), value.as_deref().map(value_hash))).collect();
    let key_hashes = changes.iter().map(|(key, _)| *key).collect();
    changes.sort_unstable_by_key(|(key, _)| *key);
    let mut update = Updater::new(store, height.get());
    let root = update.update(before, &changes)?;
    let Updater { mut nodes, stale: stale_nodes, .. } = update;
    // A store writes sorted keys faster.
    nodes.sort_by_cached_key(|(name, _)| key::prefix(name));
    Ok(TreeUpdate { height, root, nodes, key_hashes, stale_nodes })
}

/// The store before the first version.
struct EmptyStore;

impl TreeStore for EmptyStore {
    fn node(&self, _key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(None)
    }

    fn value(&self, _key: &[u8], _at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(None)
    }
}
