//! Verifies state proofs and range proofs.

use cybermesh_proto::consensus::Decision;
use cybermesh_proto::state_proof::{StateLeaf, StateProof};
use cybermesh_proto::state_range::StateRange;
use cybermesh_proto::{Code, Digest, Height, Refusal};

/// Verifies a proof against a trusted state root.
pub fn check_state_proof(proof: &StateProof, state_root: &Digest) -> Result<(), Refusal> {
    check_root(&proof.root()?, state_root)
}

/// Verifies a range against a trusted state root, and returns the leaves of the range. The caller must
/// compare its keys and values with the hashes in the leaves.
pub fn check_state_range(range: &StateRange, state_root: &Digest) -> Result<Vec<StateLeaf>, Refusal> {
    let (root, leaves) = range.root()?;
    check_root(&root, state_root)?;
    Ok(leaves)
}

/// Verifies a range against the decision of its height, and returns the leaves of the range.
pub fn check_range(range: &StateRange, decision: &Decision) -> Result<Vec<StateLeaf>, Refusal> {
    check_height(range.height, decision)?;
    check_state_range(range, &decision.state_root)
}

fn check_height(height: Height, decision: &Decision) -> Result<(), Refusal> {
    if height == decision.height {
        return Ok(());
    }
    let note =
        format!("the proof is for height {height}, but the decision is for height {}", decision.height);
    Err(Refusal::new(Code::StateProofHeight, note))
}

fn check_root(found: &Digest, state_root: &Digest) -> Result<(), Refusal> {
    if found == state_root {
        return Ok(());
    }
    Err(Refusal::new(
        Code::StateProofRoot,
        format!("the path leads to {found}, but the state root is {state_root}"),
    ))
}

/// Verifies a proof against the decision of its height. The caller must verify that the decision is
/// certified.
pub fn check_state(proof: &StateProof, decision: &Decision) -> Result<(), Refusal> {
    check_height(proof.height, decision)?;
    check_state_proof(proof, &decision.state_root)
}
