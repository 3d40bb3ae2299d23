//! Verifies inclusion and consistency proofs. Sizes and roots must come from a certified decision, never from
//! the proof.
//!
//! The functions accept every size. The empty tree contains no leaf and is a prefix of every tree. Trees of
//! equal size are consistent if and only if their roots are equal. An inclusion proof of the wrong length is
//! refused before any hashing.

use super::{empty_root, node_hash};
use crate::limits::PROOF_STEPS_MAX;
use crate::wire::List;
use crate::{Code, Digest, Refusal};

/// The sibling hashes of a proof, from the leaf upwards.
pub type Path = List<Digest, PROOF_STEPS_MAX>;

/// Checks that `leaf` (already hashed as a leaf) is number `index` of the tree of `size` leaves under `root`.
pub fn verify_inclusion(
    leaf: &Digest,
    index: u64,
    size: u64,
    path: &[Digest],
    root: &Digest,
) -> Result<(), Refusal> {
    if root_by_path(leaf, index, size, path)? == *root {
        Ok(())
    } else {
        Err(Refusal::new(Code::ProofRoot, "the path leads to a different root"))
    }
}

/// Returns the root to which the path leads from leaf number `index` of `size` leaves.
pub(crate) fn root_by_path(leaf: &Digest, index: u64, size: u64, path: &[Digest]) -> Result<Digest, Refusal> {
    let Some(mut last) = size.checked_sub(1).filter(|last| index <= *last) else {
        return Err(Refusal::new(
            Code::ProofIndex,
            format!("leaf {index} does not exist in a tree of {size} leaves"),
        ));
    };
    let expected = path_length(index, last);
    if path.len() != expected {
        return Err(Refusal::new(
            Code::ProofLength,
            format!("the path has {} steps, expected {expected}", path.len()),
        ));
    }
    let mut node = index;
    let mut hash = *leaf;
    for sibling in path {
        // The node is a right child or the last node of its level. The loop skips the levels in which the
        // last node has no sibling.
        if node & 1 == 1 || node == last {
            hash = node_hash(sibling, &hash);
            while node & 1 == 0 && node != 0 {
                node >>= 1;
                last >>= 1;
            }
        } else {
            hash = node_hash(&hash, sibling);
        }
        node >>= 1;
        last >>= 1;
    }
    Ok(hash)
}

/// Returns the length of the path for leaf `index` in a tree whose last leaf is `last`.
fn path_length(index: u64, last: u64) -> usize {
    let mut node = index;
    let mut last = last;
    let mut steps = 0_usize;
    while last > 0 {
        if node & 1 == 1 || node != last {
            steps = steps.saturating_add(1);
        }
        node >>= 1;
        last >>= 1;
    }
    steps
}

/// Checks that the tree of `old_size` leaves under `old_root` is a prefix of the newer one.
pub fn verify_consistency(
    (old_size, old_root): (u64, &Digest),
    (new_size, new_root): (u64, &Digest),
    path: &[Digest],
) -> Result<(), Refusal> {
    if old_size > new_size {
        return Err(Refusal::new(Code::ProofIndex, format!("{old_size} leaves cannot precede {new_size}")));
    }
    if old_size == 0 || old_size == new_size {
        return trivial_consistency((old_size, old_root), (new_size, new_root), path);
    }
    // The old root itself is left out of the proof when the old tree is one perfect subtree.
    let mut steps = path.iter();
    let mut node = old_size.saturating_sub(1);
    let mut last = new_size.saturating_sub(1);
    while node & 1 == 1 {
        node >>= 1;
        last >>= 1;
    }
    let start = if old_size.is_power_of_two() { Some(old_root) } else { steps.next() };
    let Some(start) = start else {
        return Err(Refusal::new(Code::ProofLength, "the consistency proof is empty"));
    };
    let mut old_hash = *start;
    let mut new_hash = *start;
    for sibling in steps {
        if last == 0 {
            return Err(Refusal::new(Code::ProofLength, "the consistency proof is too long"));
        }
        if node & 1 == 1 || node == last {
            old_hash = node_hash(sibling, &old_hash);
            new_hash = node_hash(sibling, &new_hash);
            while node & 1 == 0 && node != 0 {
                node >>= 1;
                last >>= 1;
            }
        } else {
            new_hash = node_hash(&new_hash, sibling);
        }
        node >>= 1;
        last >>= 1;
    }
    if last != 0 {
        return Err(Refusal::new(Code::ProofLength, "the consistency proof is too short"));
    }
    if old_hash != *old_root || new_hash != *new_root {
        return Err(Refusal::new(Code::ProofRoot, "the proof leads to different roots"));
    }
    Ok(())
}

fn trivial_consistency(
    (old_size, old_root): (u64, &Digest),
    (new_size, new_root): (u64, &Digest),
    path: &[Digest],
) -> Result<(), Refusal> {
    if !path.is_empty() {
        return Err(Refusal::new(Code::ProofLength, "the proof must be empty for these sizes"));
    }
    let old_is_valid = if old_size == 0 { *old_root == empty_root() } else { old_root == new_root };
    let new_is_valid = new_size != 0 || *new_root == empty_root();
    if old_is_valid && new_is_valid { Ok(()) } else { Err(Refusal::new(Code::ProofRoot, "the roots differ")) }
}
