//! A proof of the value or the absence of one state key at one height.
//!
//! The state is a sparse Merkle tree over hashed keys, with the first bit at the root. An empty subtree
//! hashes to [`EMPTY_STATE`]. A subtree with a single key hashes to that key's leaf, at any depth. Every
//! other subtree hashes to the [`inner_hash`] of its children. The three cases have separate domains and a
//! leaf includes its key, so no node can be passed off as another.
//!
//! This module defines the format and the hashing. The executor creates proofs, and `cybermesh-verify`
//! verifies them against a decision.

use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use crate::hash::sha256;
use crate::limits::{STATE_KEY_BYTES_MAX, STATE_PROOF_STEPS_MAX, STATE_VALUE_BYTES_MAX};
use crate::refusal::ensure;
use crate::wire::{Blob, List, Wire};
use crate::{Code, Digest, Height, Refusal};

/// The hash of an empty subtree or an empty tree.
pub const EMPTY_STATE: Digest = Digest::new(*b"SPARSE_MERKLE_PLACEHOLDER_HASH__");

/// The hash prefix of a leaf.
const LEAF: &[u8] = b"JMT::LeafNode";

/// The hash prefix of an inner node. The misspelling comes from the `jmt` crate and is part of the format.
const INNER: &[u8] = b"JMT::IntrnalNode";

/// A key of the state.
pub type StateKey = Blob<STATE_KEY_BYTES_MAX>;

/// A value of the state.
pub type StateValue = Blob<STATE_VALUE_BYTES_MAX>;

/// Returns the path of a key in the tree. Each bit selects a child.
#[must_use]
pub fn key_hash(key: &[u8]) -> Digest {
    sha256(&[key])
}

/// Returns the hash under which a leaf commits to its value.
#[must_use]
pub fn value_hash(value: &[u8]) -> Digest {
    sha256(&[value])
}

/// Returns the hash of an inner node.
#[must_use]
pub fn inner_hash(left: &Digest, right: &Digest) -> Digest {
    sha256(&[INNER, left.as_bytes(), right.as_bytes()])
}

/// A leaf of the state tree.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct StateLeaf {
    /// Hash of the key.
    pub key: Digest,
    /// Hash of its value.
    pub value: Digest,
}

impl StateLeaf {
    /// The leaf of this key with this value.
    #[must_use]
    pub fn of(key: &[u8], value: &[u8]) -> Self {
        Self { key: key_hash(key), value: value_hash(value) }
    }

    /// The hash.
    #[must_use]
    pub fn hash(&self) -> Digest {
        sha256(&[LEAF, self.key.as_bytes(), self.value.as_bytes()])
    }
}

/// A proof of the value or the absence of one key.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct StateProof {
    /// The format version, which is 1.
    pub version: u16,
    /// The height of the proven state.
    pub height: Height,
    /// The key.
    pub key: StateKey,
    /// The value, or `None` if the key is absent.
    pub value: Option<StateValue>,
    /// The leaf of another key at which the path of an absent key ends, if any.
    pub neighbour: Option<StateLeaf>,
    /// The sibling hashes from the leaf up to the root.
    pub siblings: List<Digest, STATE_PROOF_STEPS_MAX>,
}

impl StateProof {
    /// The format version that this code writes and reads.
    pub const VERSION: u16 = 1;

    /// Computes the root that the proof leads to. The caller must compare the result with a trusted root.
    pub fn root(&self) -> Result<Digest, Refusal> {
        self.check_shape()?;
        let key = key_hash(self.key.as_slice());
        let depth = self.siblings.len();
        let end = match (&self.value, &self.neighbour) {
            (Some(value), _) => StateLeaf { key, value: value_hash(value.as_slice()) }.hash(),
            (None, Some(leaf)) => {
                // The neighbour proves absence only if it is on the key's path and has a different key.
                let shared = shared_bits(&leaf.key, &key);
                ensure(shared >= depth && leaf.key != key, Code::StateProofNeighbour, || {
                    format!("invalid neighbour: {shared} bits shared at depth {depth}").into()
                })?;
                leaf.hash()
            }
            (None, None) => EMPTY_STATE,
        };
        let turns = bits(&key).rev().skip(KEY_BITS.saturating_sub(depth));
        Ok(self.siblings.iter().zip(turns).fold(end, |own, (sibling, right)| {
            if right { inner_hash(sibling, &own) } else { inner_hash(&own, sibling) }
        }))
    }
}

/// The number of bits in a digest.
const KEY_BITS: usize = 256;

/// Returns the path from the root to a hashed key. `true` selects the right child.
fn bits(key: &Digest) -> impl DoubleEndedIterator<Item = bool> + '_ {
    key.as_bytes().iter().flat_map(|byte| [7_u8, 6, 5, 4, 3, 2, 1, 0].map(|shift| (byte >> shift) & 1 == 1))
}

fn shared_bits(one: &Digest, other: &Digest) -> usize {
    bits(one).zip(bits(other)).take_while(|(a, b)| a == b).count()
}

impl Wire for StateProof {
    const NAME: &'static str = "state proof";
    /// The limit covers the key, the value, one leaf, all steps with their framing, and 256 bytes for the
    /// rest.
    const BYTES_MAX: usize =
        STATE_KEY_BYTES_MAX + STATE_VALUE_BYTES_MAX + 64 + STATE_PROOF_STEPS_MAX * 34 + 256;

    fn check_shape(&self) -> Result<(), Refusal> {
        let known = self.version == Self::VERSION;
        ensure(known, Code::WireVersion, || {
            format!("unsupported state proof version {}", self.version).into()
        })?;
        ensure(!self.key.as_slice().is_empty(), Code::StateProofForm, || "the key is empty".into())?;
        let one = self.value.is_none() || self.neighbour.is_none();
        ensure(one, Code::StateProofForm, || "the proof has both a value and a neighbour".into())
    }
}
