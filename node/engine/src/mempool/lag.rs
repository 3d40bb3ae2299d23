//! Whether the outbound topics are so far behind that blocks take duties only.

use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::publisher::backlog;
use cybermesh_executor::rows::{Space, keys, read};
use cybermesh_mempool::PayloadPolicy;
use cybermesh_proto::Height;
use cybermesh_proto::genesis::Bus;
use cybermesh_state::StateError;

use crate::shared::Shared;

/// Leaders hold events back at the bound.
pub(crate) const LEADER: u64 = 1;
/// Voters refuse them at twice the bound: a leader may know of older reports than they do.
pub(super) const VOTER: u64 = 2;

/// Whether every record that was decided up to a height is published, and confirmed by the reports of f+1 nodes.
pub(super) fn is_published(shared: &Shared, height: Height) -> bool {
    payload(shared, height, 0) == PayloadPolicy::Any
}

/// What a block may order by the state of a height, with so many times the bound.
pub(crate) fn payload(shared: &Shared, height: Height, times: u64) -> PayloadPolicy {
    if shared.chain.bus == Bus::None {
        return PayloadPolicy::Any;
    }
    match lags(shared, height, times) {
        Ok(true) => PayloadPolicy::SystemOnly,
        // A node that has not come so far, or keeps no state as old, cannot tell; enough others can.
        Ok(false) | Err(StateError::Ahead { .. } | StateError::Pruned { .. }) => PayloadPolicy::Any,
        Err(error) => shared.or_halt(Err(error)).unwrap_or(PayloadPolicy::Any),
    }
}

fn lags(shared: &Shared, height: Height, times: u64) -> Result<bool, StateError> {
    let state = shared.state.at(height)?;
    let epoch = shared.state.decision(height)?.map(|decision| decision.epoch).unwrap_or_default();
    let numbers: Parameters = read(&state, &keys::single(Space::Parameters))?.unwrap_or_default();
    Ok(backlog(&shared.chain, &state, epoch)? > numbers.backlog.saturating_mul(times))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::test_node::TestNode;

    #[test]
    fn events_wait_while_more_records_do_than_may() {
        let mut node = TestNode::new();
        // The first block begins a publisher's term, and says so on a topic that nobody has read yet.
        node.apply_first(&Arc::default());
        let by = |height, times| payload(&node.shared, Height::new(height), times);
        assert_eq!(
            (by(0, 0), by(1, 0), by(1, LEADER)),
            (PayloadPolicy::Any, PayloadPolicy::SystemOnly, PayloadPolicy::Any)
        );
        assert_eq!(by(2, 0), PayloadPolicy::Any, "a height that is not applied here");
    }
}
