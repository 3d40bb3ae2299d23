//! One immutable sparse Merkle tree. An update copies the changed paths, and shares all other nodes.
//!
//! The shape depends only on the leaves. A branch of at most [`BUCKET_MAX`] leaves is one sorted array, whose inner
//! hashes are computed on demand.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::Digest;
use cybermesh_proto::state_proof::{EMPTY_STATE, StateLeaf, bit, inner_hash, root_of_leaves};
use cybermesh_proto::state_range::{Span, StateRange};

/// With up to 8 leaves in a bucket, a row takes about 110 bytes, and a change hashes about 12 nodes of its bucket.
const BUCKET_MAX: usize = 8;

/// The stamp of a leaf that never counts as old.
pub(super) const NEVER: u64 = u64::MAX;

/// The content of a leaf.
pub(super) trait Value: Clone {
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
    Inner(Arc<(Trie<V>, Trie<V>)>),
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
                Node::Inner(halves) => branch = if bit(key, depth) { &halves.1 } else { &halves.0 },
            }
            depth = depth.saturating_add(1);
        }
    }

    /// Returns the tree after the changes, which must ascend strictly by key. `None` deletes a leaf.
    pub(super) fn update(&self, changes: &[Leaf<Option<V>>]) -> Self {
        self.update_at(0, changes)
    }

    fn update_at(&self, depth: usize, changes: &[Leaf<Option<V>>]) -> Self {
        match &self.node {
            _ if changes.is_empty() => self.clone(),
            Node::Bucket(leaves) => Self::build(depth, &merge(leaves, changes)),
            Node::Inner(halves) => {
                let (left, right) = split(changes, depth);
                let below = depth.saturating_add(1);
                let branch = Self::inner([halves.0.update_at(below, left), halves.1.update_at(below, right)]);
                if branch.len > BUCKET_MAX as u64 {
                    return branch;
                }
                Self { node: Node::Bucket(branch.leaves_from(Digest::ZERO).cloned().collect()), ..branch }
            }
        }
    }

    fn build(depth: usize, leaves: &[Leaf<V>]) -> Self {
        if leaves.len() > BUCKET_MAX {
            let (left, right) = split(leaves, depth);
            return Self::inner([left, right].map(|half| Self::build(depth.saturating_add(1), half)));
        }
        Self {
            hash: bucket_hash(leaves, depth),
            len: leaves.len() as u64,
            stamp: leaves.iter().map(|leaf| leaf.1.stamp()).min().unwrap_or(NEVER),
            node: Node::Bucket(leaves.into()),
        }
    }

    fn inner(halves: [Self; 2]) -> Self {
        let [left, right] = &halves;
        let len = left.len.saturating_add(right.len);
        // A deletion can leave a single leaf, which has the same hash at any depth.
        let hash = match len {
            0 | 1 if right.len == 0 => left.hash,
            1 => right.hash,
            _ => inner_hash(&left.hash, &right.hash),
        };
        Self { hash, len, stamp: left.stamp.min(right.stamp), node: Node::Inner(Arc::new(halves.into())) }
    }

    /// Returns the leaves whose keys are at least `from`, ascending.
    pub(super) fn leaves_from(&self, from: Digest) -> impl Iterator<Item = &Leaf<V>> {
        let mut later = Vec::new();
        let mut branch = self;
        let mut depth = 0;
        while let Node::Inner(halves) = &branch.node {
            if bit(&from, depth) {
                branch = &halves.1;
            } else {
                branch = &halves.0;
                later.push(&halves.1);
            }
            depth = depth.saturating_add(1);
        }
        later.push(branch);
        let buckets = std::iter::from_fn(move || {
            loop {
                match &later.pop()?.node {
                    Node::Bucket(leaves) => return Some(leaves.iter()),
                    Node::Inner(halves) => later.extend([&halves.1, &halves.0]),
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
                        for (half, span) in
                            [&halves.0, &halves.1].into_iter().zip(<[Span; 2]>::from(span.halves()?))
                        {
                            open.insert(Reverse((half.stamp, span.low())), Open::Branch(half, span));
                        }
                    }
                }
            }
        })
    }

    /// Returns both halves of a branch of at least two leaves.
    fn halves(&self, depth: usize) -> [Self; 2] {
        match &self.node {
            Node::Inner(halves) => (**halves).clone().into(),
            Node::Bucket(leaves) => {
                <[_; 2]>::from(split(leaves, depth)).map(|half| Self::build(depth.saturating_add(1), half))
            }
        }
    }

    /// Returns the leaf of a branch of at most one leaf.
    fn only_leaf(&self) -> Option<StateLeaf> {
        self.leaves_from(Digest::ZERO).next().map(state_leaf)
    }

    /// Returns the leaf at the end of a key's path, and the sibling hashes from there up.
    pub(super) fn path(&self, key: &Digest) -> (Option<StateLeaf>, Vec<Digest>) {
        let mut siblings = Vec::new();
        let mut branch = self.clone();
        while branch.len > 1 {
            let [left, right] = branch.halves(siblings.len());
            let (own, other) = if bit(key, siblings.len()) { (right, left) } else { (left, right) };
            siblings.push(other.hash);
            branch = own;
        }
        siblings.reverse();
        (branch.only_leaf(), siblings)
    }

    /// Appends the proof of the leaves with `from <= key <= to`. `span` is the span of this branch.
    pub(super) fn prove_range(&self, span: Span, from: &Digest, to: &Digest, proof: &mut RangeProof) {
        if !span.overlaps(from, to) {
            return proof.outside.push(self.hash);
        }
        match span.halves() {
            Some((low, high)) if self.len > 1 => {
                proof.shape.push(StateRange::INNER);
                let [left, right] = self.halves(span.depth());
                left.prove_range(low, from, to, proof);
                right.prove_range(high, from, to, proof);
            }
            _ => {
                proof.shape.push(if self.len == 0 { StateRange::EMPTY } else { StateRange::LEAF });
                proof.leaves.extend(self.only_leaf());
            }
        }
    }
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
fn split<V>(leaves: &[Leaf<V>], depth: usize) -> (&[Leaf<V>], &[Leaf<V>]) {
    leaves.split_at(leaves.partition_point(|leaf| !bit(&leaf.0, depth)))
}

/// Applies sorted changes to sorted leaves.
fn merge<V: Clone>(leaves: &[Leaf<V>], changes: &[Leaf<Option<V>>]) -> Vec<Leaf<V>> {
    let mut merged = Vec::with_capacity(leaves.len().saturating_add(changes.len()));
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
    merged
}
