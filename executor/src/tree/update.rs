//! The next version of the tree: one walk down for all keys of a block, each node read, hashed and written once.
//!
//! An inner node stands where two leaves or more share a path, a leaf as high as it stands alone. So what a subtree
//! becomes depends on its leaves alone, not on the order in which they came:
//!
//! ```text
//!   inner node  each child with the changes below it; if a lone leaf is left, that leaf
//!   leaf        it and the changes that reach it: nothing, a leaf, or inner nodes down to where they part
//! ```
//!
//! A leaf is written by the node above it: only there is it known how high it stands.

use cybermesh_proto::Digest;
use cybermesh_proto::state_proof::StateLeaf;

use super::node::{Child, Children, Node, read_required};
use super::{TreeStore, key};
use crate::view::{Row, ViewError};

/// A hashed key, and the hash of its new value; `None` where it is deleted.
pub(super) type Change = (Digest, Option<Digest>);

/// A version in the making.
pub(super) struct Updater<'a> {
    store: &'a dyn TreeStore,
    version: u64,
    /// The way to the node at work.
    path: Vec<u8>,
    /// Names and nodes of this version.
    pub(super) nodes: Vec<Row>,
    /// Names of the nodes that it supersedes.
    pub(super) stale: Vec<Vec<u8>>,
}

/// What a subtree has become.
enum Subtree {
    Empty,
    /// Not written yet.
    Leaf(StateLeaf),
    Inner(Child),
}

/// An inner node at work.
struct Inner {
    children: Box<Children>,
    /// Leaves among them that are not written yet, by their place.
    fresh: Vec<(u8, StateLeaf)>,
}

impl<'a> Updater<'a> {
    pub(super) fn new(store: &'a dyn TreeStore, version: u64) -> Self {
        Self { store, version, path: Vec::with_capacity(64), nodes: Vec::new(), stale: Vec::new() }
    }

    /// Grows the tree from the root before it, and gives the new root's hash. The changes ascend, each key once.
    pub(super) fn update(&mut self, before: Node, changes: &[Change]) -> Result<Digest, ViewError> {
        let root = match self.change(before, changes)? {
            Subtree::Inner(root) => return Ok(root.hash),
            Subtree::Empty => Node::Empty,
            Subtree::Leaf(leaf) => Node::Leaf(leaf),
        };
        self.write(&root);
        Ok(root.hash())
    }

    /// The node at the end of the path, with the changes below it.
    fn change(&mut self, node: Node, changes: &[Change]) -> Result<Subtree, ViewError> {
        let children = match node {
            Node::Empty => return self.build(&merged(None, changes)?),
            Node::Leaf(leaf) => {
                if !key::nibbles(&leaf.key).take(self.path.len()).eq(self.path.iter().copied()) {
                    return Err(ViewError(format!("the leaf {} stands in a foreign place", leaf.key)));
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

    /// New nodes over these leaves.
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

    /// Goes to each child that keys lead to, and does its work there.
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
            // 64 nibbles end every path; a longer one is a circle in a damaged store.
            let slot = nibble(first, depth).ok_or_else(|| ViewError("a path without an end".to_owned()))?;
            let (own, others) = rest.split_at(rest.partition_point(|one| nibble(one, depth) <= Some(slot)));
            self.path.push(slot);
            work(self, slot, own)?;
            self.path.pop();
            rest = others;
        }
        Ok(())
    }

    /// What an inner node has become. One with a single leaf below it gives way to that leaf.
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

    /// The one leaf that an inner node has left.
    fn only_leaf(&mut self, inner: &Inner) -> Result<StateLeaf, ViewError> {
        if let Some((_, leaf)) = inner.fresh.first() {
            return Ok(*leaf);
        }
        let found = (0_u8..).zip(inner.children.iter()).find_map(|(slot, child)| Some((slot, (*child)?)));
        let lost = || ViewError("an inner node of the tree has no leaf where it names one".to_owned());
        let (slot, child) = found.ok_or_else(lost)?;
        self.path.push(slot);
        let node = self.supersede(&child)?;
        self.path.pop();
        if let Node::Leaf(leaf) = node { Ok(leaf) } else { Err(lost()) }
    }

    /// The node at the end of the path as it was; from this version on it is no part of the tree.
    fn supersede(&mut self, child: &Child) -> Result<Node, ViewError> {
        let name = key::encode(child.version, self.path.iter().copied());
        let node = read_required(self.store, &name)?;
        self.stale.push(name);
        Ok(node)
    }

    /// Writes the node at the end of the path.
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

/// The leaves that a leaf and the changes in its place come to, ascending.
fn merged(mut before: Option<StateLeaf>, changes: &[Change]) -> Result<Vec<StateLeaf>, ViewError> {
    let mut leaves = Vec::with_capacity(changes.len().saturating_add(1));
    for (key, value) in changes {
        leaves.extend(before.take_if(|leaf| leaf.key < *key));
        if before.take_if(|leaf| leaf.key == *key).map(|leaf| leaf.value) == *value {
            return Err(ViewError(format!("the write to the hashed key {key} changes nothing")));
        }
        leaves.extend(value.map(|value| StateLeaf { key: *key, value }));
    }
    leaves.extend(before);
    Ok(leaves)
}
