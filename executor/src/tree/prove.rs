//! Builds proofs of single keys and of key ranges, at any stored height. Range proofs are meant for snapshot
//! transfer.

use cybermesh_proto::limits::STATE_RANGE_LEAVES_MAX;
use cybermesh_proto::state_proof::{StateKey, StateLeaf, StateProof, StateValue, key_hash, value_hash};
use cybermesh_proto::state_range::{Span, StateRange};
use cybermesh_proto::wire::{Blob, List};
use cybermesh_proto::{Digest, Height};

use super::node::{Child, Node, Part, fold, part, read_required};
use super::{TreeStore, at_height, key};
use crate::view::ViewError;

/// Proves the value or the absence of a key after a height.
pub fn prove(store: &dyn TreeStore, height: Height, key: &[u8]) -> Result<StateProof, ViewError> {
    let name = StateKey::new(key.to_vec()).filter(|name| !name.as_slice().is_empty());
    let name = name.ok_or_else(|| ViewError(format!("invalid key length: {} bytes", key.len())))?;
    let hashed = key_hash(key);
    let (leaf, siblings) = walk(store, height, &hashed)?;
    let (value, neighbour) = match leaf {
        Some(leaf) if leaf.key == hashed => (Some(value(store, height, &leaf)?), None),
        other => (None, other),
    };
    let siblings =
        List::new(siblings).ok_or_else(|| ViewError("the proof has more than 256 siblings".to_owned()))?;
    Ok(StateProof { version: StateProof::VERSION, height, key: name, value, neighbour, siblings })
}

/// Reads a leaf's value and checks it against the leaf, so that a corrupt value never enters a proof.
fn value(store: &dyn TreeStore, height: Height, leaf: &StateLeaf) -> Result<StateValue, ViewError> {
    let found = store.value(&leaf.key, height)?;
    let valid = found.filter(|value| value_hash(value) == leaf.value).and_then(StateValue::new);
    valid
        .ok_or_else(|| ViewError(format!("no value of key {} matches the tree of height {height}", leaf.key)))
}

/// Returns the leaf at the end of a key's path and the sibling hashes, deepest first.
fn walk(
    store: &dyn TreeStore,
    height: Height,
    hashed: &Digest,
) -> Result<(Option<StateLeaf>, Vec<Digest>), ViewError> {
    let mut siblings = Vec::new();
    let mut path = Vec::new();
    let mut nibbles = key::nibbles(hashed);
    let mut shape = at_height(store, height)?;
    let found = loop {
        let children = match shape {
            Node::Empty => break None,
            Node::Leaf(leaf) => break Some(leaf),
            Node::Inner(children) => children,
        };
        // A path has at most 64 nibbles. A longer path indicates a corrupt store.
        let nibble = nibbles.next().ok_or_else(|| ViewError("a tree path exceeds 64 nibbles".to_owned()))?;
        let Some((slot, version)) = descend(children.as_slice(), nibble, &mut siblings) else { break None };
        path.push(slot);
        shape = read_required(store, &key::encode(version, path.iter().copied()))?;
    };
    siblings.reverse();
    Ok((found, siblings))
}

/// Descends up to four binary levels within an inner node. Returns the slot and version of the child reached.
fn descend(children: &[Option<Child>], nibble: u8, siblings: &mut Vec<Digest>) -> Option<(u8, u64)> {
    let mut own = children;
    let mut first = 0_u8;
    // An inner node has at least two leaves, so the first level always exists.
    for bit in [8_u8, 4, 2, 1] {
        let (left, right) = own.split_at(own.len() / 2);
        if nibble & bit == 0 {
            siblings.push(fold(right));
            own = left;
        } else {
            siblings.push(fold(left));
            own = right;
            first |= bit;
        }
        match part(own) {
            Part::Empty => return None,
            Part::One(slot, child) => return Some((first | slot, child.version)),
            Part::Several => {}
        }
    }
    None
}

/// Proves up to `limit` consecutive leaves, starting at the hashed key `from`. The range ends at the last
/// leaf if the limit is reached, and otherwise at the highest possible key.
pub fn prove_range(
    store: &dyn TreeStore,
    height: Height,
    from: &Digest,
    limit: usize,
) -> Result<StateRange, ViewError> {
    // The proof may include one extra leaf on each side of the range.
    if limit == 0 || limit > STATE_RANGE_LEAVES_MAX.saturating_sub(2) {
        return Err(ViewError(format!("invalid range limit: {limit} leaves")));
    }
    let mut writer = RangeWriter {
        store,
        from: *from,
        to: Digest::new([0xff; 32]),
        limit,
        shape: Vec::new(),
        leaves: Vec::new(),
        outside: Vec::new(),
        path: Vec::new(),
    };
    writer.node(at_height(store, height)?, Span::ALL)?;
    let parts = Blob::new(writer.shape).zip(List::new(writer.leaves)).zip(List::new(writer.outside));
    let ((shape, leaves), outside) =
        parts.ok_or_else(|| ViewError("the range proof exceeds its size limits".to_owned()))?;
    let from = writer.from;
    let to = writer.to;
    Ok(StateRange { version: StateRange::VERSION, height, from, to, shape, leaves, outside })
}

struct RangeWriter<'a> {
    store: &'a dyn TreeStore,
    from: Digest,
    /// The end of the range. The end moves to the current leaf when the limit is reached, which excludes all
    /// later subtrees.
    to: Digest,
    limit: usize,
    shape: Vec<u8>,
    leaves: Vec<StateLeaf>,
    outside: Vec<Digest>,
    path: Vec<u8>,
}

impl RangeWriter<'_> {
    fn node(&mut self, shape: Node, span: Span) -> Result<(), ViewError> {
        match shape {
            Node::Empty => self.shape.push(StateRange::EMPTY),
            Node::Leaf(leaf) => {
                self.shape.push(StateRange::LEAF);
                self.leaves.push(leaf);
                if leaf.key >= self.from && leaf.key <= self.to {
                    self.limit = self.limit.saturating_sub(1);
                    if self.limit == 0 {
                        self.to = leaf.key;
                    }
                }
            }
            Node::Inner(children) => self.children(children.as_slice(), 0, span)?,
        }
        Ok(())
    }

    fn children(&mut self, children: &[Option<Child>], first: u8, span: Span) -> Result<(), ViewError> {
        if !span.overlaps(&self.from, &self.to) {
            self.outside.push(fold(children));
            return Ok(());
        }
        match part(children) {
            Part::Empty => self.shape.push(StateRange::EMPTY),
            Part::One(slot, child) => {
                self.path.push(first | slot);
                let shape =
                    read_required(self.store, &key::encode(child.version, self.path.iter().copied()))?;
                self.node(shape, span)?;
                self.path.pop();
            }
            Part::Several => {
                self.shape.push(StateRange::INNER);
                let halves = children.split_at(children.len() / 2);
                let spans =
                    span.halves().ok_or_else(|| ViewError("a tree path exceeds 64 nibbles".to_owned()))?;
                let second = u8::try_from(halves.0.len()).unwrap_or_default();
                self.children(halves.0, first, spans.0)?;
                self.children(halves.1, first | second, spans.1)?;
            }
        }
        Ok(())
    }
}
