//! One immutable sparse Merkle tree. An update copies the changed paths, and shares all other nodes.
//!
//! The shape depends only on the leaves. A branch of at most [`BUCKET_MAX`] leaves is one sorted array, whose inner
//! hashes are computed on demand. An inner node holds two levels of the tree, which halves the allocations of an update and
//! the cache misses of a lookup.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::Digest;
use cybermesh_proto::state_proof::{EMPTY_STATE, StateLeaf, bit, inner_hash, root_of_leaves};
use cybermesh_proto::state_range::{Span, StateRange};
use smallvec::SmallVec;

use crate::parallel::join;

/// With up to 8 leaves in a bucket, a row takes about 110 bytes, and a change hashes about 10 nodes of its bucket.
const BUCKET_MAX: usize = 8;

/// The stamp of a leaf that never counts as old.
pub(super) const NEVER: u64 = u64::MAX;

/// The content of a leaf.
pub(super) trait Value: Clone + Send + Sync {
    /// Returns the hash of the leaf's value.
    fn hash(&self) -> Digest;

    /// Returns the time in ms by which the leaf counts as old.
    fn stamp(&self) -> u64 {
        NEVER
    }
}

/// A hashed key with its content.
pub(super) type Leaf<V> = (Digest, V);

/// A tree, or a branch of it.
#[derive(Clone)]
pub(super) struct Trie<V> {
    pub(super) hash: Digest,
    pub(super) len: u64,
    /// The lowest stamp of the leaves.
    pub(super) stamp: u64,
    node: Node<V>,
}

#[derive(Clone)]
enum Node<V> {
    Bucket(Arc<[Leaf<V>]>),
    Inner(Arc<[Half<V>; 2]>),
}

/// The level between an inner node and its four children.
#[derive(Clone)]
struct Half<V> {
    hash: Digest,
    quarters: [Trie<V>; 2],
}

/// A branch at any level, as a proof sees it.
enum Branch<'a, V> {
    Trie(&'a Trie<V>),
    Half(&'a Half<V>),
    Leaves(&'a [Leaf<V>]),
}

impl<V> Default for Trie<V> {
    fn default() -> Self {
        Self { hash: EMPTY_STATE, len: 0, stamp: NEVER, node: Node::Bucket(Arc::default()) }
    }
}

/// The lists of a [`StateRange`], before their sizes are checked.
#[derive(Default)]
pub(super) struct RangeProof {
    pub(super) shape: Vec<u8>,
    pub(super) leaves: Vec<StateLeaf>,
    pub(super) outside: Vec<Digest>,
}

impl<V: Value> Trie<V> {
    /// Returns the content of a leaf.
    pub(super) fn get(&self, key: &Digest) -> Option<&V> {
        let mut branch = self;
        let mut depth = 0;
        loop {
            match &branch.node {
                Node::Bucket(leaves) => return leaves.iter().find(|leaf| leaf.0 == *key).map(|leaf| &leaf.1),
                Node::Inner(halves) => branch = quarters(halves).into_iter().nth(quarter_of(key, depth))?,
            }
            depth = depth.saturating_add(2);
        }
    }

    /// Returns the tree after the changes, which must ascend strictly by key. `None` deletes a leaf.
    pub(super) fn update(&self, changes: &[Leaf<Option<V>>]) -> Self {
        self.update_at(0, changes, 1)
    }

    /// Works like [`Self::update`] for a branch at `depth`, on several threads.
    pub(super) fn update_at(&self, depth: usize, changes: &[Leaf<Option<V>>], threads: usize) -> Self {
        match &self.node {
            _ if changes.is_empty() => self.clone(),
            Node::Bucket(leaves) => Self::merge(depth, leaves, changes),
            Node::Inner(halves) => {
                let [left, right] = &**halves;
                let [low, high] = split(changes, depth);
                let below = depth.saturating_add(1);
                let left = |threads| left.update_at(below, low, threads);
                let right = |threads| right.update_at(below, high, threads);
                let branch = Self::inner(join(threads, changes.len(), left, right));
                if branch.len > BUCKET_MAX as u64 {
                    return branch;
                }
                Self { node: Node::Bucket(branch.leaves_from(Digest::ZERO).cloned().collect()), ..branch }
            }
        }
    }

    /// Applies sorted changes to sorted leaves.
    fn merge(depth: usize, leaves: &[Leaf<V>], changes: &[Leaf<Option<V>>]) -> Self {
        let mut merged = SmallVec::<[Leaf<V>; 2 * BUCKET_MAX]>::new();
        let mut leaves = leaves.iter().peekable();
        for (key, value) in changes {
            while let Some(leaf) = leaves.next_if(|leaf| leaf.0 <= *key) {
                if leaf.0 < *key {
                    merged.push(leaf.clone());
                }
            }
            merged.extend(value.clone().map(|value| (*key, value)));
        }
        merged.extend(leaves.cloned());
        Self::build(depth, &merged)
    }

    fn build(depth: usize, leaves: &[Leaf<V>]) -> Self {
        if leaves.is_empty() {
            return Self::default();
        }
        if leaves.len() > BUCKET_MAX {
            let quarter = |leaves| Self::build(depth.saturating_add(2), leaves);
            let half = |leaves| Half::new(split(leaves, depth.saturating_add(1)).map(quarter));
            return Self::inner(split(leaves, depth).map(half));
        }

        Self {
            hash: bucket_hash(leaves, depth),
            len: leaves.len() as u64,
            stamp: leaves.iter().map(|leaf| leaf.1.stamp()).min().unwrap_or(NEVER),
            node: Node::Bucket(leaves.into()),
        }
    }

    fn inner(halves: [Half<V>; 2]) -> Self {
        let [left, right] = &halves;
        Self {
            hash: parent_hash(left.hash, left.len(), right.hash, right.len()),
            len: left.len().saturating_add(right.len()),
            stamp: quarters(&halves).iter().map(|quarter| quarter.stamp).fold(NEVER, u64::min),
            node: Node::Inner(Arc::new(halves)),
        }
    }

    /// Returns the leaves whose keys are at least `from`, ascending.
    pub(super) fn leaves_from(&self, from: Digest) -> impl Iterator<Item = &Leaf<V>> {
        let mut later = vec![self];
        let mut depth = 0;
        while let Some(Node::Inner(halves)) = later.last().copied().map(|branch| &branch.node) {
            later.pop();
            later.extend(quarters(halves).into_iter().skip(quarter_of(&from, depth)).rev());
            depth = depth.saturating_add(2);
        }

        let buckets = std::iter::from_fn(move || {
            loop {
                match &later.pop()?.node {
                    Node::Bucket(leaves) => return Some(leaves.iter()),
                    Node::Inner(halves) => later.extend(quarters(halves).into_iter().rev()),
                }
            }
        });
        buckets.flatten().skip_while(move |leaf| leaf.0 < from)
    }

    /// Returns the leaves that have a stamp, ascending by stamp and then by key. Each leaf costs about one path.
    pub(super) fn oldest(&self) -> impl Iterator<Item = &Leaf<V>> {
        enum Open<'a, V> {
            Branch(&'a Trie<V>, Span),
            Leaf(&'a Leaf<V>),
        }

        // Open branches are disjoint, so their lowest keys order them as their leaves would.
        let mut open = BTreeMap::from([(Reverse((self.stamp, Digest::ZERO)), Open::Branch(self, Span::ALL))]);
        std::iter::from_fn(move || {
            loop {
                let (Reverse((stamp, _)), next) = open.pop_last()?;
                match next {
                    _ if stamp == NEVER => return None,
                    Open::Leaf(leaf) => return Some(leaf),
                    Open::Branch(Self { node: Node::Bucket(leaves), .. }, _) => {
                        open.extend(
                            leaves.iter().map(|leaf| (Reverse((leaf.1.stamp(), leaf.0)), Open::Leaf(leaf))),
                        );
                    }
                    Open::Branch(Self { node: Node::Inner(halves), .. }, span) => {
                        let (low, high) = span.halves()?;
                        let spans = [low.halves()?, high.halves()?].into_iter().flat_map(<[Span; 2]>::from);
                        for (quarter, span) in quarters(halves).into_iter().zip(spans) {
                            open.insert(Reverse((quarter.stamp, span.low())), Open::Branch(quarter, span));
                        }
                    }
                }
            }
        })
    }

    /// Returns the leaf at the end of a key's path, and the sibling hashes from there up.
    pub(super) fn path(&self, key: &Digest) -> (Option<StateLeaf>, Vec<Digest>) {
        let mut siblings = Vec::new();
        let mut branch = Branch::Trie(self);
        while branch.len() > 1 {
            let depth = siblings.len();
            let [left, right] = branch.halves(depth);
            let (own, other) = if bit(key, depth) { (right, left) } else { (left, right) };
            siblings.push(other.hash(depth.saturating_add(1)));
            branch = own;
        }
        siblings.reverse();
        (branch.only_leaf(), siblings)
    }

    /// Returns the proof of the leaves with `from <= key <= to`.
    pub(super) fn prove_range(&self, from: &Digest, to: &Digest) -> RangeProof {
        let mut proof = RangeProof::default();
        Branch::Trie(self).prove_range(Span::ALL, from, to, &mut proof);
        proof
    }
}

impl<V: Value> Half<V> {
    fn new(quarters: [Trie<V>; 2]) -> Self {
        let [left, right] = &quarters;
        Self { hash: parent_hash(left.hash, left.len, right.hash, right.len), quarters }
    }

    const fn len(&self) -> u64 {
        let [left, right] = &self.quarters;
        left.len.saturating_add(right.len)
    }

    fn update_at(&self, depth: usize, changes: &[Leaf<Option<V>>], threads: usize) -> Self {
        if changes.is_empty() {
            return self.clone();
        }
        let [left, right] = &self.quarters;
        let [low, high] = split(changes, depth);
        let below = depth.saturating_add(1);
        let left = |threads| left.update_at(below, low, threads);
        let right = |threads| right.update_at(below, high, threads);
        Self::new(join(threads, changes.len(), left, right))
    }
}

impl<V: Value> Branch<'_, V> {
    fn hash(&self, depth: usize) -> Digest {
        match *self {
            Self::Trie(trie) => trie.hash,
            Self::Half(half) => half.hash,
            Self::Leaves(leaves) => bucket_hash(leaves, depth),
        }
    }

    const fn len(&self) -> u64 {
        match *self {
            Self::Trie(trie) => trie.len,
            Self::Half(half) => half.len(),
            Self::Leaves(leaves) => leaves.len() as u64,
        }
    }

    /// Returns both halves of a branch of at least two leaves.
    fn halves(&self, depth: usize) -> [Self; 2] {
        match *self {
            Self::Trie(Trie { node: Node::Inner(halves), .. }) => halves.each_ref().map(Self::Half),
            Self::Trie(Trie { node: Node::Bucket(leaves), .. }) => split(leaves, depth).map(Self::Leaves),
            Self::Half(half) => half.quarters.each_ref().map(Self::Trie),
            Self::Leaves(leaves) => split(leaves, depth).map(Self::Leaves),
        }
    }

    /// Returns the leaf of a branch of at most one leaf.
    fn only_leaf(&self) -> Option<StateLeaf> {
        match *self {
            Self::Trie(trie) => trie.leaves_from(Digest::ZERO).next().map(state_leaf),
            Self::Half(half) => half.quarters.iter().find_map(|quarter| Self::Trie(quarter).only_leaf()),
            Self::Leaves(leaves) => leaves.first().map(state_leaf),
        }
    }

    fn prove_range(&self, span: Span, from: &Digest, to: &Digest, proof: &mut RangeProof) {
        if !span.overlaps(from, to) {
            return proof.outside.push(self.hash(span.depth()));
        }
        match span.halves() {
            Some((low, high)) if self.len() > 1 => {
                proof.shape.push(StateRange::INNER);
                let [left, right] = self.halves(span.depth());
                left.prove_range(low, from, to, proof);
                right.prove_range(high, from, to, proof);
            }
            _ => {
                proof.shape.push(if self.len() == 0 { StateRange::EMPTY } else { StateRange::LEAF });
                proof.leaves.extend(self.only_leaf());
            }
        }
    }
}

/// Returns the hash of a branch from the hash and the number of leaves of each half.
fn parent_hash(left: Digest, left_len: u64, right: Digest, right_len: u64) -> Digest {
    // A single leaf has the same hash at any depth.
    match (left_len, right_len) {
        (0 | 1, 0) => left,
        (0, 1) => right,
        _ => inner_hash(&left, &right),
    }
}

/// Returns the children of an inner node, ascending.
const fn quarters<V>([left, right]: &[Half<V>; 2]) -> [&Trie<V>; 4] {
    let [first, second] = &left.quarters;
    let [third, fourth] = &right.quarters;
    [first, second, third, fourth]
}

/// Returns the position of a key's path among the children of an inner node at `depth`.
fn quarter_of(key: &Digest, depth: usize) -> usize {
    (usize::from(bit(key, depth)) << 1) | usize::from(bit(key, depth.saturating_add(1)))
}

fn state_leaf<V: Value>((key, value): &Leaf<V>) -> StateLeaf {
    StateLeaf { key: *key, value: value.hash() }
}

fn bucket_hash<V: Value>(leaves: &[Leaf<V>], depth: usize) -> Digest {
    let mut hashed = [StateLeaf { key: Digest::ZERO, value: Digest::ZERO }; BUCKET_MAX];
    for (slot, leaf) in hashed.iter_mut().zip(leaves) {
        *slot = state_leaf(leaf);
    }
    root_of_leaves(hashed.get(..leaves.len()).unwrap_or(&hashed), depth)
}

/// Splits sorted leaves by the step of their paths at `depth`.
fn split<V>(leaves: &[Leaf<V>], depth: usize) -> [&[Leaf<V>]; 2] {
    leaves.split_at(leaves.partition_point(|leaf| !bit(&leaf.0, depth))).into()
}
