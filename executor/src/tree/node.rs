//! Tree nodes and their storage encoding.
//!
//! ```text
//!   empty   0
//!   inner   1 ‖ for each of 16 slots: 0, or 1 ‖ hash (32) ‖ version (8) ‖ kind ‖ children (8) ‖ leaves below (8)
//!   leaf    2 ‖ hash of the key (32) ‖ hash of the value (32)
//!   kind    0 leaf, or 1 inner ‖ leaves below (8)
//! ```
//!
//! Numbers are little-endian. The tests check that the encoding matches the `jmt` library.

use cybermesh_proto::Digest;
use cybermesh_proto::state_proof::{EMPTY_STATE, StateLeaf, inner_hash};

use super::TreeStore;
use crate::view::ViewError;

const EMPTY: u8 = 0;
const INNER: u8 = 1;
const LEAF: u8 = 2;

/// An inner node takes 33 bytes, and at most 49 more for each child.
const INNER_BYTES: usize = 33;
const CHILD_BYTES_MAX: usize = 49;

/// A child of an inner node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Child {
    /// The child's hash.
    pub hash: Digest,
    /// The version that wrote the child.
    pub version: u64,
    /// The number of leaves in the child's subtree. An inner node has at least two, so 1 denotes a leaf.
    pub leaves: u64,
}

/// The children of an inner node, by the next nibble of their path.
pub(super) type Children = [Option<Child>; 16];

/// A stored node. An inner node covers four levels of the binary tree.
#[derive(Clone, Debug)]
pub(super) enum Node {
    Empty,
    Leaf(StateLeaf),
    Inner(Box<Children>),
}

/// A range of an inner node's children, viewed as a binary subtree.
pub(super) enum Part {
    Empty,
    /// A single child represents the range: either the only leaf, or the child in a range of one slot.
    One(u8, Child),
    Several,
}

impl Child {
    pub(super) const fn is_leaf(&self) -> bool {
        self.leaves == 1
    }
}

impl Node {
    /// The hash of the node.
    pub(super) fn hash(&self) -> Digest {
        match self {
            Self::Empty => EMPTY_STATE,
            Self::Leaf(leaf) => leaf.hash(),
            Self::Inner(children) => fold(children.as_slice()),
        }
    }

    /// The number of leaves in the node's subtree.
    pub(super) fn leaves(&self) -> u64 {
        match self {
            Self::Empty => 0,
            Self::Leaf(_) => 1,
            Self::Inner(children) => sums(children).1,
        }
    }

    /// Encodes the node for storage.
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Empty => vec![EMPTY],
            Self::Leaf(leaf) => [&[LEAF], leaf.key.as_bytes().as_slice(), leaf.value.as_bytes()].concat(),
            Self::Inner(children) => encode_inner(children),
        }
    }

    /// Decodes a stored node. Returns `None` for invalid bytes.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.split_first()?;
        let mut rest = Reader(rest);
        let shape = match *kind {
            EMPTY => Self::Empty,
            LEAF => Self::Leaf(StateLeaf { key: rest.digest()?, value: rest.digest()? }),
            INNER => Self::Inner(decode_inner(&mut rest)?),
            _ => return None,
        };
        rest.0.is_empty().then_some(shape)
    }
}

fn encode_inner(children: &Children) -> Vec<u8> {
    let children_bytes = children.iter().flatten().count().saturating_mul(CHILD_BYTES_MAX);
    let mut bytes = Vec::with_capacity(INNER_BYTES.saturating_add(children_bytes));
    bytes.push(INNER);
    for child in children {
        let Some(child) = child else {
            bytes.push(0);
            continue;
        };
        bytes.push(1);
        bytes.extend_from_slice(child.hash.as_bytes());
        bytes.extend_from_slice(&child.version.to_le_bytes());
        bytes.push(u8::from(!child.is_leaf()));
        if !child.is_leaf() {
            bytes.extend_from_slice(&child.leaves.to_le_bytes());
        }
    }
    let (count, leaves) = sums(children);
    bytes.extend_from_slice(&count.to_le_bytes());
    bytes.extend_from_slice(&leaves.to_le_bytes());
    bytes
}

fn decode_inner(rest: &mut Reader<'_>) -> Option<Box<Children>> {
    let mut children = Box::new([None; 16]);
    for slot in children.iter_mut() {
        if !rest.flag()? {
            continue;
        }
        let hash = rest.digest()?;
        let version = rest.number()?;
        let leaves = if rest.flag()? { rest.number().filter(|leaves| *leaves > 1)? } else { 1 };
        *slot = Some(Child { hash, version, leaves });
    }
    (sums(&children) == (rest.number()?, rest.number()?)).then_some(children)
}

/// Returns the number of children and the total number of leaves below them.
fn sums(children: &Children) -> (u64, u64) {
    let sum = |(count, leaves): (u64, u64), child: &Child| {
        (count.saturating_add(1), leaves.saturating_add(child.leaves))
    };
    children.iter().flatten().fold((0, 0), sum)
}

/// The remaining input of the decoder.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*head)
    }

    fn digest(&mut self) -> Option<Digest> {
        self.take().map(Digest::new)
    }

    fn number(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn flag(&mut self) -> Option<bool> {
        match self.take()? {
            [0] => Some(false),
            [1] => Some(true),
            _ => None,
        }
    }
}

/// Classifies a range of children whose length is a power of two.
pub(super) fn part(children: &[Option<Child>]) -> Part {
    let mut present = (0_u8..).zip(children).filter_map(|(slot, child)| child.map(|child| (slot, child)));
    match (present.next(), present.next()) {
        (None, _) => Part::Empty,
        (Some((slot, child)), None) if child.is_leaf() || children.len() == 1 => Part::One(slot, child),
        _ => Part::Several,
    }
}

/// Returns the Merkle hash of a range of children.
pub(super) fn fold(children: &[Option<Child>]) -> Digest {
    match part(children) {
        Part::Empty => EMPTY_STATE,
        Part::One(_, child) => child.hash,
        Part::Several => {
            let (left, right) = children.split_at(children.len() / 2);
            inner_hash(&fold(left), &fold(right))
        }
    }
}

/// Reads the node under a storage key.
pub(super) fn read(store: &dyn TreeStore, name: &[u8]) -> Result<Option<Node>, ViewError> {
    let Some(bytes) = store.node(name)? else { return Ok(None) };
    let damaged = || ViewError::Fault(format!("tree node {name:02x?} is damaged"));
    Node::decode(&bytes).map(Some).ok_or_else(damaged)
}

/// Reads a node, or returns an error if the node is missing.
pub(super) fn read_required(store: &dyn TreeStore, name: &[u8]) -> Result<Node, ViewError> {
    read(store, name)?.ok_or_else(|| ViewError::Fault(format!("tree node {name:02x?} is missing")))
}
