//! Builds proofs of single keys, at any stored height.

use cybermesh_proto::state_proof::{StateKey, StateLeaf, StateProof, StateValue, key_hash, value_hash};
use cybermesh_proto::wire::List;
use cybermesh_proto::{Digest, Height};

use super::node::{Child, Node, Part, fold, part, read_required};
use super::{TreeStore, at_height, key};
use crate::view::ViewError;

/// Proves the value or the absence of a key after a height.
pub fn prove(store: &dyn TreeStore, height: Height, key: &[u8]) -> Result<StateProof, ViewError> {
    let name = StateKey::new(key.to_vec()).filter(|name| !name.as_slice().is_empty());
    let name = name.ok_or_else(|| ViewError::Fault(format!("invalid key length: {} bytes", key.len())))?;
    let hashed = key_hash(key);
    let (leaf, siblings) = walk(store, height, &hashed)?;
    let (value, neighbour) = match leaf {
        Some(leaf) if leaf.key == hashed => (Some(value(store, height, key, &leaf)?), None),
        other => (None, other),
    };
    let siblings = List::new(siblings)
        .ok_or_else(|| ViewError::Fault("the proof has more than 256 siblings".to_owned()))?;
    Ok(StateProof { version: StateProof::VERSION, height, key: name, value, neighbour, siblings })
}

/// Reads a leaf's value and checks it against the leaf, so that a corrupt value never enters a proof.
fn value(
    store: &dyn TreeStore,
    height: Height,
    key: &[u8],
    leaf: &StateLeaf,
) -> Result<StateValue, ViewError> {
    let found = store.value(key, height)?;
    let valid = found.filter(|value| value_hash(value) == leaf.value).and_then(StateValue::new);
    valid.ok_or_else(|| {
        ViewError::Fault(format!("no value of key {} matches the tree of height {height}", leaf.key))
    })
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
        let nibble =
            nibbles.next().ok_or_else(|| ViewError::Fault("a tree path exceeds 64 nibbles".to_owned()))?;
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
