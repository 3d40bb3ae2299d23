//! The checks and messages of an observer, a node that follows the chain without voting.
//!
//! A validator executes a decided block without checking its items, because a quorum checked them
//! before voting. An observer audits that quorum, so it verifies every signature itself and halts
//! at the first invalid item. It can't check the heights that a snapshot replaced, and says so.

use cybermesh_mempool::CheckError;
use cybermesh_proto::consensus::{Batch, Header};
use cybermesh_proto::{Epoch, Height};

use crate::committees::validator_index;
use crate::error::EngineError;
use crate::registry::StateRegistry;
use crate::shared::Shared;

/// The advice for an observer that disagrees with the quorum. It must not simply adopt the
/// validators' build, because that build may be the one that cheats.
const KEEP_EVIDENCE: &str = "either the quorum is wrong or this node's build is; copy this node's home as evidence \
    before you change anything, and see docs/guides/audit.md#audit-the-validators-with-an-observer";

/// Returns whether this node has no vote in an epoch.
pub(crate) fn is_observer(shared: &Shared, epoch: Epoch) -> bool {
    let committee = shared.committees.of(epoch);
    committee.is_none_or(|committee| validator_index(&committee, &shared.key).is_none())
}

/// Halts the engine over a disagreement with the quorum.
pub(crate) fn halt(shared: &Shared, what: &str) {
    let reason = shared
        .handle
        .dispute
        .get_or_init(|| format!("{what}; {KEEP_EVIDENCE}"));
    shared.halt(reason);
}

/// Checks the time and the batches of the next block, as a validator does before it votes.
pub(crate) fn check_block(
    shared: &Shared,
    header: &Header,
    batches: &[Batch],
) -> Result<(), EngineError> {
    // The state forgets a motion once it has expired, so an earlier time would allow its replay.
    let newest = shared.state.time_of(shared.state.newest().height)?;
    if header.time_us < newest.max(shared.genesis.genesis().time_us) {
        return Err(EngineError::Backdated);
    }

    let registry = StateRegistry::new(shared);
    for batch in batches {
        match registry.checker().check_ordered(batch) {
            Ok(()) => {}
            Err(CheckError::Unreadable(error)) => return Err(error.into()),
            // All earlier blocks are applied, so a batch that has to wait names a future registry.
            Err(reason @ (CheckError::Refused(_) | CheckError::Wait(_))) => {
                let batch = batch.header.id();
                return Err(EngineError::RefusedBatch { batch, reason });
            }
        }
    }
    Ok(())
}

/// Describes an observer, with the heights that it hasn't checked.
pub(crate) fn describe(snapshot_height: Option<Height>) -> String {
    let role = "the node is an observer, and doesn't vote";
    match snapshot_height {
        None => format!("{role}; it checks every block since the genesis"),
        Some(height) => format!(
            "{role}; heights up to {height} came from a snapshot and are unchecked, and it checks every later block"
        ),
    }
}
