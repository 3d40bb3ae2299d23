//! Reads a witness: the part of a tree that suffices to apply writes to some keys and to compute the new root.
//!
//! The witness opens the paths of the keys, and every leaf beside these paths, because a deletion moves such a leaf
//! up. All other subtrees have at least two leaves and never move, so their hashes suffice.

use cybermesh_proto::state_proof::StateLeaf;
use cybermesh_proto::state_range::Span;
use cybermesh_proto::{Digest, Height};

use super::node::{Child, Node, Part, fold, part, read_required};
use super::range::halves;
use super::{TreeStore, at_height, key};
use crate::view::ViewError;

/// A node of the binary tree in a witness.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WitnessNode {
    /// An empty subtree.
    Empty,
    /// A subtree of one leaf.
    Leaf(StateLeaf),
    /// An inner node. Its left and its right subtree follow.
    Inner,
    /// The hash of an inner node that lies on no key's path.
    Closed(Digest),
}

/// Returns the witness for ascending hashed keys in the tree of `height`, in pre-order.
pub fn witness(
    store: &dyn TreeStore,
    height: Height,
    keys: &[Digest],
) -> Result<Vec<WitnessNode>, ViewError> {
    let mut writer = WitnessWriter { store, path: Vec::new(), nodes: Vec::new() };
    writer.node(&at_height(store, height)?, Span::ALL, keys)?;
    Ok(writer.nodes)
}

struct WitnessWriter<'a> {
    store: &'a dyn TreeStore,
    /// The nibble path of the current stored node.
    path: Vec<u8>,
    nodes: Vec<WitnessNode>,
}

impl WitnessWriter<'_> {
    fn node(&mut self, node: &Node, span: Span, keys: &[Digest]) -> Result<(), ViewError> {
        match node {
            Node::Empty => self.nodes.push(WitnessNode::Empty),
            Node::Leaf(leaf) => self.nodes.push(WitnessNode::Leaf(*leaf)),
            Node::Inner(children) => self.children(children.as_slice(), 0, span, keys)?,
        }
        Ok(())
    }

    /// Writes the children of the current node that begin at the slot `first`.
    fn children(
        &mut self,
        children: &[Option<Child>],
        first: u8,
        span: Span,
        keys: &[Digest],
    ) -> Result<(), ViewError> {
        match part(children) {
            Part::Empty => self.nodes.push(WitnessNode::Empty),
            Part::One(slot, child) if child.is_leaf() || !keys.is_empty() => {
                self.path.push(first | slot);
                let node = read_required(self.store, &key::encode(child.version, self.path.iter().copied()))?;
                self.node(&node, span, keys)?;
                self.path.pop();
            }
            Part::Several if !keys.is_empty() => {
                self.nodes.push(WitnessNode::Inner);
                let (low, high) = halves(span)?;
                let (low_keys, high_keys) = keys.split_at(keys.partition_point(|key| low.contains(key)));
                let (left, right) = children.split_at(children.len() / 2);
                self.children(left, first, low, low_keys)?;
                self.children(right, first | u8::try_from(left.len()).unwrap_or_default(), high, high_keys)?;
            }
            Part::One(..) | Part::Several => self.nodes.push(WitnessNode::Closed(fold(children))),
        }
        Ok(())
    }
}
