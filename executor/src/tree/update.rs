//! Builds the next tree version in one descent for all keys of a block. Each affected node is read, hashed
//! and written once.
//!
//! An inner node exists where at least two leaves share a path. A leaf sits at the shortest path that no
//! other leaf shares. A subtree therefore depends only on its leaves, not on their insertion order.
//!
//! - An inner node passes the changes to its children, and collapses if only one leaf remains.
//! - A leaf merges with the changes that reach it, which yields an empty subtree, a leaf or new inner nodes.
//!
//! The parent writes a leaf, because only the parent knows the leaf's final depth.

use cybermesh_proto::Digest;
use cybermesh_proto::state_proof::StateLeaf;

use super::node::{Child, Children, Node, read_required};
use super::{TreeStore, key};
use crate::view::{Row, ViewError};

/// A hashed key and the hash of its new value. `None` marks a deleted key.
pub(super) type Change = (Digest, Option<Digest>);

/// The builder of one tree version.
pub(super) struct Updater<'a> {
    store: &'a dyn TreeStore,
    version: u64,
    /// The nibble path of the current node.
    path: Vec<u8>,
    /// The keys and encodings of the new nodes.
    pub(super) nodes: Vec<Row>,
    /// The keys of the superseded nodes.
    pub(super) stale: Vec<Vec<u8>>,
}

/// A subtree after the update.
enum Subtree {
    Empty,
    /// A single leaf that has not been written yet.
    Leaf(StateLeaf),
    Inner(Child),
}

/// An inner node being updated.
struct Inner {
    children: Box<Children>,
    /// The child leaves that have not been written yet, with their slots.
    fresh: Vec<(u8, StateLeaf)>,
}

impl<'a> Updater<'a> {
    pub(super) fn new(store: &'a dyn TreeStore, version: u64) -> Self {
        Self { store, version, path: Vec::with_capacity(64), nodes: Vec::new(), stale: Vec::new() }
    }

    /// Applies `changes` to the root `before` and returns the new root hash. The keys must be strictly
    /// ascending.
    pub(super) fn update(&mut self, before: Node, changes: &[Change]) -> Result<Digest, ViewError> {
        let root = match self.change(before, changes)? {
            Subtree::Inner(root) => return Ok(root.hash),
            Subtree::Empty => Node::Empty,
            Subtree::Leaf(leaf) => Node::Leaf(leaf),
        };
        self.write(&root);
        Ok(root.hash())
    }

    /// Applies `changes` to the node at the current path.
    fn change(&mut self, node: Node, changes: &[Change]) -> Result<Subtree, ViewError> {
        let children = match node {
            Node::Empty => return self.build(&merged(None, changes)?),
            Node::Leaf(leaf) => {
                if !key::nibbles(&leaf.key).take(self.path.len()).eq(self.path.iter().copied()) {
                    return Err(ViewError::Fault(format!(
                        "leaf {} is stored under the wrong path",
                        leaf.key
                    )));
                }
                return self.build(&merged(Some(leaf), changes)?);
            }
            Node::Inner(children) => children,
        };
        let mut inner = Inner { children, fresh: Vec::new() };
        self.each_nibble(
            changes,
            |(key, _)| key,
            |updater, nibble, own| {
                let before = match inner.child(nibble) {
                    Some(child) => updater.supersede(&child)?,
                    None => Node::Empty,
                };
                inner.put(nibble, updater.change(before, own)?, updater.version);
                Ok(())
            },
        )?;
        self.finish(inner)
    }

    /// Builds a new subtree from sorted leaves.
    fn build(&mut self, leaves: &[StateLeaf]) -> Result<Subtree, ViewError> {
        match leaves {
            [] => return Ok(Subtree::Empty),
            [leaf] => return Ok(Subtree::Leaf(*leaf)),
            _ => {}
        }
        let mut inner = Inner { children: Box::new([None; 16]), fresh: Vec::new() };
        self.each_nibble(
            leaves,
            |leaf| &leaf.key,
            |updater, nibble, own| {
                inner.put(nibble, updater.build(own)?, updater.version);
                Ok(())
            },
        )?;
        self.finish(inner)
    }

    /// Groups `keyed` by the next nibble and calls `work` for each group.
    fn each_nibble<T>(
        &mut self,
        keyed: &[T],
        key: impl Fn(&T) -> &Digest,
        mut work: impl FnMut(&mut Self, u8, &[T]) -> Result<(), ViewError>,
    ) -> Result<(), ViewError> {
        let nibble = |one: &T, depth: usize| key::nibble(key(one), depth);
        let depth = self.path.len();
        let mut rest = keyed;
        while let Some(first) = rest.first() {
            // A path has at most 64 nibbles. A longer path indicates a corrupt store.
            let slot = nibble(first, depth)
                .ok_or_else(|| ViewError::Fault("a tree path exceeds 64 nibbles".to_owned()))?;
            let (own, others) = rest.split_at(rest.partition_point(|one| nibble(one, depth) <= Some(slot)));
            self.path.push(slot);
            work(self, slot, own)?;
            self.path.pop();
            rest = others;
        }
        Ok(())
    }

    /// Writes an updated inner node, or collapses the node if it has fewer than two leaves.
    fn finish(&mut self, inner: Inner) -> Result<Subtree, ViewError> {
        let leaves = inner.children.iter().flatten().map(|child| child.leaves).fold(0, u64::saturating_add);
        match leaves {
            0 => return Ok(Subtree::Empty),
            1 => return self.only_leaf(&inner).map(Subtree::Leaf),
            _ => {}
        }
        for (slot, leaf) in inner.fresh {
            self.path.push(slot);
            self.write(&Node::Leaf(leaf));
            self.path.pop();
        }
        let node = Node::Inner(inner.children);
        self.write(&node);
        Ok(Subtree::Inner(Child { hash: node.hash(), version: self.version, leaves }))
    }

    /// Returns the only remaining leaf of an inner node.
    fn only_leaf(&mut self, inner: &Inner) -> Result<StateLeaf, ViewError> {
        if let Some((_, leaf)) = inner.fresh.first() {
            return Ok(*leaf);
        }
        let found = (0_u8..).zip(inner.children.iter()).find_map(|(slot, child)| Some((slot, (*child)?)));
        let lost = || ViewError::Fault("an inner tree node refers to a missing leaf".to_owned());
        let (slot, child) = found.ok_or_else(lost)?;
        self.path.push(slot);
        let node = self.supersede(&child)?;
        self.path.pop();
        if let Node::Leaf(leaf) = node { Ok(leaf) } else { Err(lost()) }
    }

    /// Reads the old node at the current path and marks it as stale.
    fn supersede(&mut self, child: &Child) -> Result<Node, ViewError> {
        let name = key::encode(child.version, self.path.iter().copied());
        let node = read_required(self.store, &name)?;
        self.stale.push(name);
        Ok(node)
    }

    /// Writes a node at the current path.
    fn write(&mut self, node: &Node) {
        self.nodes.push((key::encode(self.version, self.path.iter().copied()), node.encode()));
    }
}

impl Inner {
    fn child(&self, slot: u8) -> Option<Child> {
        self.children.get(usize::from(slot)).copied().flatten()
    }

    fn put(&mut self, slot: u8, subtree: Subtree, version: u64) {
        let child = match subtree {
            Subtree::Empty => None,
            Subtree::Inner(child) => Some(child),
            Subtree::Leaf(leaf) => {
                self.fresh.push((slot, leaf));
                Some(Child { hash: leaf.hash(), version, leaves: 1 })
            }
        };
        if let Some(own) = self.children.get_mut(usize::from(slot)) {
            *own = child;
        }
    }
}

/// Merges an existing leaf with `changes` and returns the resulting leaves, sorted.
fn merged(mut before: Option<StateLeaf>, changes: &[Change]) -> Result<Vec<StateLeaf>, ViewError> {
    let mut leaves = Vec::with_capacity(changes.len().saturating_add(1));
    for (key, value) in changes {
        leaves.extend(before.take_if(|leaf| leaf.key < *key));
        if before.take_if(|leaf| leaf.key == *key).map(|leaf| leaf.value) == *value {
            return Err(ViewError::Fault(format!("the write to the hashed key {key} changes nothing")));
        }
        leaves.extend(value.map(|value| StateLeaf { key: *key, value }));
    }
    leaves.extend(before);
    Ok(leaves)
}
