//! One immutable sparse Merkle tree. An update copies the changed paths, and shares all other
//! nodes.
//!
//! The shape depends only on the leaves. A branch of at most `BUCKET_MAX` leaves is one sorted
//! array, whose inner hashes are computed on demand. An inner node holds two levels of the tree,
//! which halves the allocations of an update and the cache misses of a lookup.

use std::sync::Arc;

use cybermesh_proto::Digest;
use cybermesh_proto::state_proof::{EMPTY_STATE, StateLeaf, bit, inner_hash};
use smallvec::SmallVec;

use crate::parallel::join;

/// With up to 8 leaves in a bucket, a change hashes about 7 nodes of its bucket.
const BUCKET_MAX: usize = 8;

/// The stamp of a leaf that never counts as old.
pub const NEVER: u64 = u64::MAX;

/// The content of a leaf.
pub trait Value: Clone + Send + Sync {
    /// Returns the hash of the leaf's value.
    fn hash(&self) -> Digest;

    /// Returns the hash of the leaf under `key`.
    fn leaf_hash(&self, key: &Digest) -> Digest {
        StateLeaf {
            key: *key,
            value: self.hash(),
        }
        .hash()
    }

    /// Returns the time in ms by which the leaf counts as old.
    fn stamp(&self) -> u64 {
        NEVER
    }

    /// Returns the memory to which the leaf points, so that a caller can bring it into the
    /// processor's cache.
    fn memory(&self) -> &[u8] {
        &[]
    }
}

/// The content of a leaf that is too large to copy, so that the leaf holds an [`Arc`] of it.
pub trait SharedValue: Send + Sync {
    /// Returns the hash of the leaf's value.
    fn hash(&self) -> Digest;
}

impl<V: SharedValue> Value for Arc<V> {
    fn hash(&self) -> Digest {
        V::hash(self)
    }
}

/// A hashed key with its content.
pub type Leaf<V> = (Digest, V);

/// What the parent of a branch must know about it.
#[derive(Clone, Copy)]
pub struct Summary {
    /// The hash of the branch.
    pub hash: Digest,
    /// The number of leaves.
    pub len: u64,
    /// The lowest stamp of the leaves.
    pub stamp: u64,
}

/// A tree, or a branch of it.
#[derive(Clone)]
pub struct Trie<V> {
    /// What its parent knows about it.
    pub summary: Summary,
    /// Its content.
    pub node: Node<V>,
}

/// The content of a branch.
#[derive(Clone)]
pub enum Node<V> {
    /// A few leaves, ascending by key.
    Bucket(Arc<[Leaf<V>]>),
    /// Two halves with their quarters.
    Inner(Arc<[Half<V>; 2]>),
}

/// The level between an inner node and its four children.
#[derive(Clone)]
pub struct Half<V> {
    hash: Digest,
    /// The left and the right child.
    pub quarters: [Trie<V>; 2],
}

impl Summary {
    /// The summary of a branch without leaves.
    pub const EMPTY: Self = Self {
        hash: EMPTY_STATE,
        len: 0,
        stamp: NEVER,
    };

    /// Returns the summary of a branch from those of its halves.
    pub fn of_halves(left: &Self, right: &Self) -> Self {
        // A single leaf has the same hash at any depth.
        let hash = match (left.len, right.len) {
            (0 | 1, 0) => left.hash,
            (0, 1) => right.hash,
            _ => inner_hash(&left.hash, &right.hash),
        };
        Self {
            hash,
            len: left.len.saturating_add(right.len),
            stamp: left.stamp.min(right.stamp),
        }
    }

    /// Returns the summary of the branch at `depth` that has these sorted leaves.
    pub fn of_leaves<V: Value>(leaves: &[Leaf<V>], depth: usize) -> Self {
        match leaves {
            [] => Self::EMPTY,
            [(key, value)] => Self {
                hash: value.leaf_hash(key),
                len: 1,
                stamp: value.stamp(),
            },
            _ => {
                let [left, right] = split(leaves, depth);
                let below = depth.saturating_add(1);
                Self::of_halves(
                    &Self::of_leaves(left, below),
                    &Self::of_leaves(right, below),
                )
            }
        }
    }
}

impl<V> Default for Trie<V> {
    fn default() -> Self {
        Self {
            summary: Summary::EMPTY,
            node: Node::Bucket(Arc::default()),
        }
    }
}

impl<V: Value> Trie<V> {
    /// Builds the branch at `depth` from leaves that ascend strictly by key.
    pub fn build(depth: usize, leaves: &[Leaf<V>]) -> Self {
        if leaves.is_empty() {
            return Self::default();
        }
        if leaves.len() > BUCKET_MAX {
            let below = depth.saturating_add(1);
            return Self::inner(split(leaves, depth).map(|half| Half::build(below, half)));
        }
        Self {
            summary: Summary::of_leaves(leaves, depth),
            node: Node::Bucket(leaves.into()),
        }
    }

    /// Returns the content of a leaf.
    pub fn get(&self, key: &Digest) -> Option<&V> {
        self.get_at(0, key)
    }

    /// Works like [`Self::get`] for a branch at `depth`.
    pub fn get_at(&self, depth: usize, key: &Digest) -> Option<&V> {
        match &self.node {
            Node::Bucket(leaves) => leaves
                .iter()
                .find(|(leaf_key, _)| leaf_key == key)
                .map(|(_, value)| value),
            Node::Inner(halves) => {
                let half = side(halves, bit(key, depth));
                let quarter = side(&half.quarters, bit(key, depth.saturating_add(1)));
                quarter.get_at(depth.saturating_add(2), key)
            }
        }
    }

    /// Returns the tree after the changes, which must ascend strictly by key. `None` deletes a
    /// leaf.
    pub fn update(&self, changes: &[Leaf<Option<V>>]) -> Self {
        self.update_at(0, changes, 1)
    }

    /// Works like [`Self::update`] for a branch at `depth`, on several threads.
    pub fn update_at(&self, depth: usize, changes: &[Leaf<Option<V>>], threads: usize) -> Self {
        if changes.is_empty() {
            return self.clone();
        }
        match &self.node {
            Node::Bucket(leaves) => Self::merge(depth, leaves, changes),
            Node::Inner(halves) => {
                let [left, right] = &**halves;
                let [low, high] = split(changes, depth);
                let below = depth.saturating_add(1);
                let branch = Self::inner(join(
                    threads,
                    changes.len(),
                    |threads| left.update_at(below, low, threads),
                    |threads| right.update_at(below, high, threads),
                ));
                if branch.summary.len > BUCKET_MAX as u64 {
                    return branch;
                }
                // The shape depends only on the leaves, so a branch that has shrunk becomes a
                // bucket.
                Self {
                    node: Node::Bucket(branch.to_leaves().into()),
                    ..branch
                }
            }
        }
    }

    /// Returns copies of all leaves, ascending.
    pub fn to_leaves(&self) -> Vec<Leaf<V>> {
        match &self.node {
            Node::Bucket(leaves) => leaves.to_vec(),
            Node::Inner(halves) => halves
                .iter()
                .flat_map(|half| &half.quarters)
                .flat_map(Self::to_leaves)
                .collect(),
        }
    }

    /// Applies sorted changes to sorted leaves.
    fn merge(depth: usize, leaves: &[Leaf<V>], changes: &[Leaf<Option<V>>]) -> Self {
        let mut merged = SmallVec::<[Leaf<V>; 2 * BUCKET_MAX]>::new();
        let mut leaves = leaves.iter().peekable();
        for (key, value) in changes {
            // The leaves before the changed key stay, and the old leaf under that key goes.
            while let Some(leaf) = leaves.next_if(|(leaf_key, _)| leaf_key <= key) {
                let (leaf_key, _) = leaf;
                if leaf_key < key {
                    merged.push(leaf.clone());
                }
            }
            if let Some(value) = value {
                merged.push((*key, value.clone()));
            }
        }
        merged.extend(leaves.cloned());
        Self::build(depth, &merged)
    }

    fn inner(halves: [Half<V>; 2]) -> Self {
        let [left, right] = &halves;
        let summary = Summary::of_halves(&left.summary(), &right.summary());
        Self {
            summary,
            node: Node::Inner(Arc::new(halves)),
        }
    }
}

impl<V: Value> Half<V> {
    fn build(depth: usize, leaves: &[Leaf<V>]) -> Self {
        let below = depth.saturating_add(1);
        Self::new(split(leaves, depth).map(|quarter| Trie::build(below, quarter)))
    }

    fn new(quarters: [Trie<V>; 2]) -> Self {
        let [left, right] = &quarters;
        Self {
            hash: Summary::of_halves(&left.summary, &right.summary).hash,
            quarters,
        }
    }

    /// Returns what its parent must know about it.
    pub fn summary(&self) -> Summary {
        let [left, right] = self.quarters.each_ref().map(|quarter| &quarter.summary);
        Summary {
            hash: self.hash,
            len: left.len.saturating_add(right.len),
            stamp: left.stamp.min(right.stamp),
        }
    }

    fn update_at(&self, depth: usize, changes: &[Leaf<Option<V>>], threads: usize) -> Self {
        if changes.is_empty() {
            return self.clone();
        }
        let [left, right] = &self.quarters;
        let [low, high] = split(changes, depth);
        let below = depth.saturating_add(1);
        Self::new(join(
            threads,
            changes.len(),
            |threads| left.update_at(below, low, threads),
            |threads| right.update_at(below, high, threads),
        ))
    }
}

/// Returns the left or the right one of two halves.
const fn side<T>([left, right]: &[T; 2], is_right: bool) -> &T {
    if is_right { right } else { left }
}

/// Splits sorted leaves by the step of their paths at `depth`.
pub fn split<V>(leaves: &[Leaf<V>], depth: usize) -> [&[Leaf<V>]; 2] {
    let (left, right) = leaves.split_at(leaves.partition_point(|(key, _)| !bit(key, depth)));
    [left, right]
}
