//! The versioned Merkle tree over the state's rows: one version for each height, also for empty blocks.
//!
//! **Refuses** to grow from another root than that of the parent's state: on top of a version that is missing it would
//! begin anew, and say nothing. Refuses keys out of order or twice, and writes that change nothing.
//!
//! Every root is stale from the next version on, also that of an empty block: nothing stays for ever that pruning does
//! not know of. A store that lost or swapped nodes is found out by an error, at the latest by a root that nobody attests.
//!
//! The tree is that of the `jmt` library, node for node; the tests hold `growth` to it.

mod key;
mod node;
mod prove;
mod update;

use cybermesh_proto::limits::{STATE_KEY_BYTES_MAX, STATE_VALUE_BYTES_MAX};
use cybermesh_proto::state_proof::{key_hash, value_hash};
use cybermesh_proto::{Digest, Height};

use crate::view::{ViewError, Writes};
use node::{Node, read};
pub use prove::{prove, prove_range};

use update::Updater;

/// What a store must answer for the tree to grow and to give proofs.
pub trait TreeStore {
    /// A node by its encoded key.
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError>;

    /// The value of a hashed key as of a height: that of the newest version at or below it.
    fn value(&self, key: &Digest, at: Height) -> Result<Option<Vec<u8>>, ViewError>;
}

/// What one version adds to the tree, and what it supersedes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TreeUpdate {
    /// The version.
    pub height: Height,
    /// The root after it.
    pub root: Digest,
    /// Encoded node keys (version first, big endian) and nodes.
    pub nodes: Vec<(Vec<u8>, Vec<u8>)>,
    /// Hashed keys with their new values; `None` for a deleted one.
    pub values: Vec<(Digest, Option<Vec<u8>>)>,
    /// Nodes that no version from this height on refers to.
    pub stale_nodes: Vec<Vec<u8>>,
}

/// The first version of a tree, that of height 0.
pub fn genesis(writes: &Writes) -> Result<TreeUpdate, ViewError> {
    put(&EmptyStore, Height::ZERO, Node::Empty, writes)
}

/// The tree's next version after these writes.
pub fn next_version(
    store: &dyn TreeStore,
    height: Height,
    before: &Digest,
    writes: &Writes,
) -> Result<TreeUpdate, ViewError> {
    let below = height.get().checked_sub(1).map(Height::new);
    let below = below.ok_or_else(|| ViewError("height 0 has no tree to grow from".to_owned()))?;
    let root = at_height(store, below)?;
    let found = root.hash();
    if found != *before {
        return Err(ViewError(format!("the tree of {below} has root {found}, the parent's state {before}")));
    }
    let mut update = put(store, height, root, writes)?;
    update.stale_nodes.push(key::root(below));
    update.stale_nodes.sort_unstable();
    Ok(update)
}

/// The root after a height.
pub fn root(store: &dyn TreeStore, height: Height) -> Result<Digest, ViewError> {
    at_height(store, height).map(|shape| shape.hash())
}

/// The name under which a store finds the root of a height.
#[must_use]
pub fn root_key(height: Height) -> Vec<u8> {
    key::root(height)
}

fn at_height(store: &dyn TreeStore, height: Height) -> Result<Node, ViewError> {
    read(store, &key::root(height))?.ok_or_else(|| ViewError(format!("no tree of height {height} is kept")))
}

/// What the caller promises: ascending keys, each once, nothing beyond its bound.
fn check_writes(writes: &Writes) -> Result<(), ViewError> {
    let ascending = writes.iter().zip(writes.iter().skip(1)).all(|((one, _), (next, _))| one < next);
    if !ascending {
        return Err(ViewError("writes are not in ascending order, each key once".to_owned()));
    }
    let valid = |key: &[u8], value: usize| {
        !key.is_empty() && key.len() <= STATE_KEY_BYTES_MAX && value <= STATE_VALUE_BYTES_MAX
    };
    match writes.iter().find(|(key, value)| !valid(key, value.as_ref().map_or(0, Vec::len))) {
        None => Ok(()),
        Some((key, _)) => {
            Err(ViewError(format!("a write of a key of {} bytes breaks its bounds", key.len())))
        }
    }
}

fn put(
    store: &dyn TreeStore,
    height: Height,
    before: Node,
    writes: &Writes,
) -> Result<TreeUpdate, ViewError> {
    check_writes(writes)?;
    let mut values: Vec<_> = writes.iter().map(|(key, value)| (key_hash(key), value.clone())).collect();
    values.sort_unstable_by_key(|(key, _)| *key);
    let changes: Vec<_> =
        values.iter().map(|(key, value)| (*key, value.as_deref().map(value_hash))).collect();
    let mut update = Updater::new(store, height.get());
    let root = update.update(before, &changes)?;
    let Updater { mut nodes, stale: stale_nodes, .. } = update;
    nodes.sort_unstable();
    Ok(TreeUpdate { height, root, nodes, values, stale_nodes })
}

/// The store before the first version.
struct EmptyStore;

impl TreeStore for EmptyStore {
    fn node(&self, _key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(None)
    }

    fn value(&self, _key: &Digest, _at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(None)
    }
}
