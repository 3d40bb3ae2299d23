//! Verifies that a list of writes is exactly the change of the state in each of some consecutive blocks.
//!
//! A [`ChangeProof`] contains the writes and a *witness*: the state tree before the first block, in which subtrees
//! that no write enters are *closed*, which means replaced by their hashes. The verifier applies each block's writes to
//! the witness, and compares the root with the block's decision. Hashed keys mix all key spaces, so a proof cannot
//! leave out the writes of any space.
//!
//! # Soundness
//!
//! The caller trusts the decisions. The first of them contains the hash of the previous decision, and so fixes the
//! state root before the first block.
//!
//! 1. Leaves, inner nodes and the empty tree hash in separate domains. Unless SHA-256 collides, a witness with a true
//!    root is therefore the true tree, and each closed hash stands for the true subtree at its position.
//! 2. A write follows the path of its key. The verifier refuses a write that meets a closed subtree, so the write finds
//!    the true old value. The verifier also refuses a write that changes nothing, and two writes to one key in a block.
//! 3. Applying writes changes only their own leaves, and keeps all other leaves and all closed hashes.
//! 4. The result has the true new root, so by (1) it is the true new tree. Equal closed hashes stand for equal leaves.
//!
//! The two states thus differ in the listed keys and in no other key, and each listed value is the true new value. The
//! result is the witness for the next block, to which the same argument applies.

use cybermesh_proto::consensus::Decision;
use cybermesh_proto::state_proof::{
    EMPTY_STATE, StateKey, StateLeaf, StateValue, inner_hash, key_hash, value_hash,
};
use cybermesh_proto::state_range::Span;
use cybermesh_proto::wire::{Blob, List, Wire, decode_canonical};
use cybermesh_proto::{Code, Digest, Refusal};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

/// A proof covers at most 256 blocks, which is several seconds of a busy chain.
pub const HEIGHTS_MAX: usize = 256;
/// A proof has at most 32,768 writes. With their witness, so many small rows fill about [`ChangeProof::BYTES_MAX`].
pub const WRITES_MAX: usize = 32 * 1024;
/// A witness has at most 32 nodes for each write of a full proof, and then takes about 80 MB in the verifier.
const NODES_MAX: usize = 32 * WRITES_MAX;

/// A row that a block created, changed or deleted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct StateWrite {
    /// The plain key.
    pub key: StateKey,
    /// The new value, or `None` if the block deleted the row.
    pub value: Option<StateValue>,
}

/// The writes of consecutive blocks, with their witness.
#[derive(Clone, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct ChangeProof {
    /// The decision before the first block.
    pub previous: Decision,
    /// The type of each node of the witness, in pre-order.
    pub shape: Blob<NODES_MAX>,
    /// The hashes of the leaves and the closed subtrees, in the order of the shape.
    pub hashes: List<Digest, NODES_MAX>,
    /// The number of writes of each block.
    pub counts: List<u32, HEIGHTS_MAX>,
    /// The writes, block after block.
    pub writes: List<StateWrite, WRITES_MAX>,
}

impl ChangeProof {
    /// An empty subtree.
    pub const EMPTY: u8 = 0;
    /// A leaf, which takes the hashes of its key and its value.
    pub const LEAF: u8 = 1;
    /// An inner node. Its left and its right subtree follow.
    pub const INNER: u8 = 2;
    /// A closed subtree, which takes one hash.
    pub const CLOSED: u8 = 3;
}

impl Wire for ChangeProof {
    const NAME: &'static str = "change proof";
    /// The limit is a quarter of the memory that a node grants one client.
    const BYTES_MAX: usize = 16 * 1024 * 1024;
}

/// Verifies an encoded [`ChangeProof`], and returns all writes of a non-empty prefix of the decisions, one list for each.
/// The caller must verify that the decisions are consecutive and certified.
pub fn check_changes(bytes: &[u8], decisions: &[Decision]) -> Result<Vec<Vec<StateWrite>>, Refusal> {
    let proof: ChangeProof = decode_canonical(bytes)?;
    if proof.counts.is_empty() || proof.counts.len() > decisions.len() {
        return Err(malformed("the proof covers no block, or more blocks than requested"));
    }
    if decisions.first().map(|first| first.previous) != Some(proof.previous.hash()) {
        return Err(Refusal::new(Code::StateProofHeight, "the proof begins after another decision"));
    }
    let mut reader = Reader { shape: proof.shape.as_slice().iter(), hashes: proof.hashes.iter() };
    let mut tree = reader.tree(Span::ALL)?;
    tree.check_root(&proof.previous)?;
    let mut rest: &[StateWrite] = &proof.writes;
    let mut blocks = Vec::new();
    for (count, decision) in proof.counts.iter().zip(decisions) {
        let (writes, later) = rest.split_at_checked(*count as usize).ok_or_else(incomplete)?;
        let mut changes: Vec<_> = writes.iter().map(Change::of).collect();
        changes.sort_unstable_by_key(|change| change.key);
        tree = tree.apply(Span::ALL, &changes)?;
        tree.check_root(decision)?;
        blocks.push(writes.to_vec());
        rest = later;
    }
    if !rest.is_empty() || reader.shape.next().is_some() || reader.hashes.next().is_some() {
        return Err(malformed("the proof has unused elements"));
    }
    Ok(blocks)
}

fn malformed(note: &'static str) -> Refusal {
    Refusal::new(Code::StateProofForm, note)
}

fn incomplete() -> Refusal {
    malformed("an element of the proof is missing or invalid")
}

/// Splits a span. The refusal limits each recursion to 256 calls, and ends the descent of two writes to one key.
fn halves(span: Span) -> Result<(Span, Span), Refusal> {
    span.halves().ok_or_else(|| malformed("a path has more than 256 steps, or a block writes a key twice"))
}

/// The hashes of a write.
struct Change {
    key: Digest,
    value: Option<Digest>,
}

impl Change {
    fn of(write: &StateWrite) -> Self {
        let value = write.value.as_ref().map(|value| value_hash(value.as_slice()));
        Self { key: key_hash(write.key.as_slice()), value }
    }

    /// Returns the subtree that replaces the key's old value.
    fn replace(&self, old: Option<Digest>) -> Result<Tree, Refusal> {
        if self.value == old {
            return Err(malformed("a write changes nothing"));
        }
        Ok(self.value.map_or(Tree::Empty, |value| Tree::Leaf(StateLeaf { key: self.key, value })))
    }
}

/// A subtree of the witness.
enum Tree {
    Empty,
    Leaf(StateLeaf),
    Inner(Digest, Box<(Tree, Tree)>),
    Closed(Digest),
}

impl Tree {
    fn inner(left: Self, right: Self) -> Self {
        Self::Inner(inner_hash(&left.hash(), &right.hash()), Box::new((left, right)))
    }

    fn hash(&self) -> Digest {
        match self {
            Self::Empty => EMPTY_STATE,
            Self::Leaf(leaf) => leaf.hash(),
            Self::Inner(hash, _) | Self::Closed(hash) => *hash,
        }
    }

    fn check_root(&self, decision: &Decision) -> Result<(), Refusal> {
        if self.hash() == decision.state_root {
            return Ok(());
        }
        let note = format!("the proof does not lead to the state root of height {}", decision.height);
        Err(Refusal::new(Code::StateProofRoot, note))
    }

    /// Applies changes that lie in `span` and ascend by key.
    fn apply(self, span: Span, changes: &[Change]) -> Result<Self, Refusal> {
        match (&self, changes) {
            (_, []) => return Ok(self),
            (Self::Empty, [change]) => return change.replace(None),
            (Self::Leaf(leaf), [change]) if leaf.key == change.key => {
                return change.replace(Some(leaf.value));
            }
            _ => {}
        }
        let (low, high) = halves(span)?;
        let (left, right) = match self {
            Self::Empty => (Self::Empty, Self::Empty),
            Self::Leaf(leaf) if low.contains(&leaf.key) => (Self::Leaf(leaf), Self::Empty),
            Self::Leaf(leaf) => (Self::Empty, Self::Leaf(leaf)),
            Self::Inner(_, children) => *children,
            Self::Closed(_) => return Err(malformed("a write meets a closed subtree")),
        };
        let (lower, higher) = changes.split_at(changes.partition_point(|change| low.contains(&change.key)));
        Ok(match (left.apply(low, lower)?, right.apply(high, higher)?) {
            // A subtree with at most one leaf has no inner node.
            (Self::Empty, Self::Empty) => Self::Empty,
            (Self::Leaf(leaf), Self::Empty) | (Self::Empty, Self::Leaf(leaf)) => Self::Leaf(leaf),
            (left, right) => Self::inner(left, right),
        })
    }
}

/// The unread parts of a witness.
struct Reader<'a> {
    shape: core::slice::Iter<'a, u8>,
    hashes: core::slice::Iter<'a, Digest>,
}

impl Reader<'_> {
    fn tree(&mut self, span: Span) -> Result<Tree, Refusal> {
        match self.shape.next().copied() {
            Some(ChangeProof::EMPTY) => Ok(Tree::Empty),
            Some(ChangeProof::LEAF) => {
                Ok(Tree::Leaf(StateLeaf { key: self.digest()?, value: self.digest()? }))
            }
            Some(ChangeProof::INNER) => {
                let (low, high) = halves(span)?;
                Ok(Tree::inner(self.tree(low)?, self.tree(high)?))
            }
            Some(ChangeProof::CLOSED) => self.digest().map(Tree::Closed),
            _ => Err(incomplete()),
        }
    }

    fn digest(&mut self) -> Result<Digest, Refusal> {
        self.hashes.next().copied().ok_or_else(incomplete)
    }
}
