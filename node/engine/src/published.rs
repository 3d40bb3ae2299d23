//! Relates the outbound records that Kafka has not confirmed to the heights that this node keeps.
//!
//! A snapshot contains no records. A joining peer therefore gets a snapshot from before the first unconfirmed
//! record, and computes the records again while it replays the later blocks.

use cybermesh_consensus::retention::partition_point;
use cybermesh_executor::outbound;
use cybermesh_executor::rows::{Confirmed, Space, keys, read};
use cybermesh_proto::Height;
use cybermesh_proto::genesis::Bus;
use cybermesh_state::StateError;

use crate::shared::Shared;

/// Returns the newest height up to which all outbound records were confirmed at the height `certified`. The
/// result is at least the oldest state.
pub(crate) fn published(shared: &Shared, certified: Height) -> Result<Height, StateError> {
    let is_confirmed = |height: Height| Ok(unconfirmed(shared, height.next(), certified)? == 0);
    partition_point(shared.state.oldest(), certified, is_confirmed)
}

/// Counts the unconfirmed records from before this node's snapshot, which only other nodes can publish.
pub(crate) fn missing_records(shared: &Shared) -> Result<u64, StateError> {
    let certified = shared.certified_height();
    match unconfirmed(shared, shared.state.oldest(), certified) {
        // Pruning passes only confirmed records.
        Err(StateError::Pruned { .. }) => Ok(0),
        result => result,
    }
}

/// Returns the height of the snapshot for a joining peer. The height never precedes the last epoch change,
/// because the peer refuses a head that rests on retired keys.
pub(crate) fn offered_height(shared: &Shared) -> Result<Height, StateError> {
    let certified = shared.certified_height();
    let epoch_root = shared.committees.current().map_or(Height::ZERO, |committee| committee.root.height);
    let first = shared.payload.certificate_from(epoch_root.max(shared.state.oldest()))?;
    Ok(published(shared, certified)?.max(first.map_or(certified, |(height, _)| height)))
}

/// Counts the records up to `height` that were unconfirmed at the height `certified`.
fn unconfirmed(shared: &Shared, height: Height, certified: Height) -> Result<u64, StateError> {
    let Shared { state, chain, .. } = shared;
    if chain.bus == Bus::None {
        return Ok(0);
    }
    let newest = state.at(certified)?;
    let epoch = state.decision(height)?.map(|decision| decision.epoch).unwrap_or_default();
    let mut count = 0;
    for heads in outbound::heads(chain, &state.at(height)?, epoch)?.0.iter() {
        let confirmed: Confirmed =
            read(&newest, &keys::by_topic(Space::Confirmed, heads.topic))?.unwrap_or_default();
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
