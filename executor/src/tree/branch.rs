//! Walks through a tree: lists its leaves, finds the oldest, and collects the hashes of proofs.
//!
//! A [`Branch`] hides how the nodes lie in memory, so a [trie](cybermesh_model::trie) and a
//! [table](super::table) share each walk.

use std::cmp::Ordering;

use cybermesh_model::trie::{Half, Leaf, NEVER, Node, Summary, Trie, Value, split};
use cybermesh_proto::Digest;
use cybermesh_proto::state_proof::{StateLeaf, bit};
use cybermesh_proto::state_range::{Span, StateRange};

/// Nodes in an array. Node 1 is the root, and the halves of node n are the nodes 2n and 2n + 1.
pub(super) trait Numbered<V> {
    fn branch(&self, number: usize) -> Branch<'_, V>;
}

/// A branch at any level.
pub(super) enum Branch<'a, V> {
    /// An inner node of a table: the array, the node's number, and its summary.
    Numbered(&'a dyn Numbered<V>, usize, &'a Summary),
    Trie(&'a Trie<V>),
    Half(&'a Half<V>),
    Leaves(&'a [Leaf<V>]),
}

/// What lies directly below a branch.
enum Children<'a, V> {
    Halves([Branch<'a, V>; 2]),
    Leaves(&'a [Leaf<V>]),
}

/// The lists of a [`StateRange`], before their sizes are checked.
#[derive(Default)]
pub(super) struct RangeProof {
    pub(super) shape: Vec<u8>,
    pub(super) leaves: Vec<StateLeaf>,
    pub(super) outside: Vec<Digest>,
}

impl<V> Clone for Branch<'_, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<V> Copy for Branch<'_, V> {}

impl<'a, V: Value> Branch<'a, V> {
    /// Returns the leaves of a whole tree whose keys are at least `from`, ascending.
    pub(super) fn leaves_from(self, from: Digest) -> impl Iterator<Item = &'a Leaf<V>> {
        // The walk goes down to the bucket of `from`, and stacks the right halves that it passes.
        let mut later = Vec::new();
        let mut branch = self;
        let mut depth = 0;
        while let Children::Halves([left, right]) = branch.children() {
            if bit(&from, depth) {
                branch = right;
            } else {
                later.push(right);
                branch = left;
            }
            depth = depth.saturating_add(1);
        }
        later.push(branch);

        let buckets = std::iter::from_fn(move || {
            loop {
                match later.pop()?.children() {
                    Children::Leaves(leaves) => return Some(leaves),
                    Children::Halves([left, right]) => later.extend([right, left]),
                }
            }
        });
        // The first bucket can have keys below `from`.
        buckets.flatten().skip_while(move |(key, _)| *key < from)
    }

    /// Returns the `count` oldest leaves of a whole tree, ascending by stamp and then by key.
    ///
    /// These leaves lie below the `count` oldest branches of each level. The search therefore goes
    /// down level by level, where the loads do not depend on each other, and so their cache misses
    /// overlap.
    pub(super) fn oldest(self, count: usize) -> Vec<&'a Leaf<V>> {
        let mut found = Vec::new();
        let mut level = vec![self];
        while !level.is_empty() {
            let mut below = Vec::with_capacity(level.len().saturating_mul(2));
            for branch in level {
                match branch.children() {
                    Children::Halves(halves) => below.extend(halves),
                    Children::Leaves(leaves) => found.extend(leaves),
                }
            }
            level = oldest_of(below, count, Self::stamp);
        }

        // The leaves come from several levels, so they are not in the order of their keys.
        found.retain(|(_, value)| value.stamp() != NEVER);
        if found.len() > count {
            found.select_nth_unstable_by(count, |left, right| by_age(left, right));
            found.truncate(count);
        }
        found.sort_unstable_by(|left, right| by_age(left, right));
        found
    }

    /// Returns the leaf at the end of a key's path through a whole tree, and the sibling hashes
    /// from there up.
    pub(super) fn path(self, key: &Digest) -> (Option<StateLeaf>, Vec<Digest>) {
        let mut siblings = Vec::new();
        let mut branch = self;
        while branch.len() > 1 {
            let depth = siblings.len();
            let [left, right] = branch.halves(depth);
            let (on_path, sibling) = if bit(key, depth) {
                (right, left)
            } else {
                (left, right)
            };
            siblings.push(sibling.hash(depth.saturating_add(1)));
            branch = on_path;
        }
        siblings.reverse();
        (branch.only_leaf(), siblings)
    }

    /// Returns the proof of the leaves of a whole tree with `from <= key <= to`.
    pub(super) fn prove_range(self, from: &Digest, to: &Digest) -> RangeProof {
        let mut proof = RangeProof::default();
        self.prove_span(Span::ALL, from, to, &mut proof);
        proof
    }

    /// Adds this branch, which has the keys in `span`, to the proof of a range.
    fn prove_span(self, span: Span, from: &Digest, to: &Digest, proof: &mut RangeProof) {
        // A branch outside the range shows only its hash.
        if !span.overlaps(from, to) {
            proof.outside.push(self.hash(span.depth()));
            return;
        }
        match span.halves() {
            Some((low, high)) if self.len() > 1 => {
                proof.shape.push(StateRange::INNER);
                let [left, right] = self.halves(span.depth());
                left.prove_span(low, from, to, proof);
                right.prove_span(high, from, to, proof);
            }
            _ => {
                proof.shape.push(if self.len() == 0 {
                    StateRange::EMPTY
                } else {
                    StateRange::LEAF
                });
                if let Some(leaf) = self.only_leaf() {
                    proof.leaves.push(leaf);
                }
            }
        }
    }

    fn children(self) -> Children<'a, V> {
        match self {
            Self::Numbered(nodes, number, _) => {
                let left = number.saturating_mul(2);
                Children::Halves([nodes.branch(left), nodes.branch(left | 1)])
            }
            Self::Trie(Trie {
                node: Node::Inner(halves),
                ..
            }) => Children::Halves(halves.each_ref().map(Self::Half)),
            Self::Half(half) => Children::Halves(half.quarters.each_ref().map(Self::Trie)),
            Self::Trie(Trie {
                node: Node::Bucket(leaves),
                ..
            }) => Children::Leaves(leaves),
            Self::Leaves(leaves) => Children::Leaves(leaves),
        }
    }

    /// Returns both halves of a branch at `depth`.
    fn halves(self, depth: usize) -> [Self; 2] {
        match self.children() {
            Children::Halves(halves) => halves,
            Children::Leaves(leaves) => split(leaves, depth).map(Self::Leaves),
        }
    }

    fn hash(self, depth: usize) -> Digest {
        match self {
            Self::Numbered(.., summary) | Self::Trie(Trie { summary, .. }) => summary.hash,
            Self::Half(half) => half.summary().hash,
            Self::Leaves(leaves) => Summary::of_leaves(leaves, depth).hash,
        }
    }

    fn len(self) -> u64 {
        match self {
            Self::Numbered(.., summary) | Self::Trie(Trie { summary, .. }) => summary.len,
            Self::Half(half) => half.summary().len,
            Self::Leaves(leaves) => leaves.len() as u64,
        }
    }

    /// Returns the lowest stamp of the leaves.
    fn stamp(self) -> u64 {
        match self {
            Self::Numbered(.., summary) | Self::Trie(Trie { summary, .. }) => summary.stamp,
            Self::Half(half) => half.summary().stamp,
            Self::Leaves(leaves) => leaves
                .iter()
                .map(|(_, value)| value.stamp())
                .min()
                .unwrap_or(NEVER),
        }
    }

    /// Returns the leaf of a branch of at most one leaf.
    fn only_leaf(self) -> Option<StateLeaf> {
        match self.children() {
            Children::Halves(halves) => halves.into_iter().find(|half| half.len() > 0)?.only_leaf(),
            Children::Leaves(leaves) => leaves.first().map(|(key, value)| StateLeaf {
                key: *key,
                value: value.hash(),
            }),
        }
    }
}

/// Orders leaves by stamp, and then by key.
fn by_age<V: Value>((left_key, left): &Leaf<V>, (right_key, right): &Leaf<V>) -> Ordering {
    left.stamp()
        .cmp(&right.stamp())
        .then_with(|| left_key.cmp(right_key))
}

/// The place of an item in the order of age. Among equal stamps, the earlier item is older.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AgeRank {
    stamp: u64,
    position: usize,
}

/// Keeps the `count` oldest items, in their order. An item with the stamp [`NEVER`] is never kept.
fn oldest_of<T: Copy>(items: Vec<T>, count: usize, stamp: fn(T) -> u64) -> Vec<T> {
    let ranks = items.iter().enumerate().map(|(position, item)| AgeRank {
        stamp: stamp(*item),
        position,
    });

    let mut first_dropped = AgeRank {
        stamp: NEVER,
        position: 0,
    };
    if items.len() > count {
        let mut all_ranks: Vec<_> = ranks.clone().collect();
        let (_, rank_after_count, _) = all_ranks.select_nth_unstable(count);
        first_dropped = first_dropped.min(*rank_after_count);
    }

    items
        .iter()
        .zip(ranks)
        .filter(|(_, rank)| *rank < first_dropped)
        .map(|(item, _)| *item)
        .collect()
}
