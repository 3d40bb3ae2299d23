//! Relates the outbound records that Kafka has not confirmed to the heights that this node keeps.
//!
//! A snapshot contains no records. A node that has joined therefore leaves the records up to its snapshot to its peers,
//! which keep them until Kafka has confirmed them.

use cybermesh_consensus::retention::partition_point;
use cybermesh_executor::rows::{Confirmed, Space, keys, read};
use cybermesh_executor::view::View;
use cybermesh_proto::Height;
use cybermesh_proto::genesis::Bus;
use cybermesh_state::StateError;

use crate::shared::Shared;

/// Returns the newest height up to which all outbound records were confirmed at the height `certified`. The
/// result is at least the height of the oldest block.
pub(crate) fn published(shared: &Shared, certified: Height) -> Result<Height, StateError> {
    let rows = shared.state.at(certified)?;
    let is_confirmed = |height: Height| Ok(unconfirmed(shared, height.next(), &rows)? == 0);
    partition_point(shared.state.oldest(), certified, is_confirmed)
}

/// Counts the unconfirmed records from before this node's snapshot, which only other nodes can publish.
pub(crate) fn missing_records(shared: &Shared) -> Result<u64, StateError> {
    let oldest = shared.state.oldest();
    match unconfirmed(shared, oldest, &shared.state.current()) {
        // Pruning passes only confirmed records.
        Err(StateError::Pruned { .. }) => Ok(0),
        result => result,
    }
}

/// Counts the records up to `height` that are unconfirmed in `rows`.
fn unconfirmed(shared: &Shared, height: Height, rows: &dyn View) -> Result<u64, StateError> {
    if shared.chain.bus == Bus::None {
        return Ok(0);
    }
    let mut count = 0;
    for heads in shared.state.heads(height)?.0.iter() {
        let confirmed: Confirmed =
            read(rows, &keys::by_topic(Space::Confirmed, heads.topic))?.unwrap_or_default();
        let ends = confirmed.ends.iter().map(|end| end.seq).chain(std::iter::repeat(0));
        count += heads.seqs.iter().zip(ends).map(|(head, end)| head.get().saturating_sub(end)).sum::<u64>();
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::test_node::TestNode;

    #[test]
    fn height_with_an_unconfirmed_record_is_not_published() {
        let mut node = TestNode::new();
        let batch = node.batch(1, 1, &node.producer);
        node.apply_first_with(&Arc::default(), &[batch]);
        assert_eq!(published(&node.shared, Height::new(1)), Ok(Height::ZERO));
    }
}
