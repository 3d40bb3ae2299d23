//! The exchange between the Kafka consumer and the `apply` thread.
//!
//! The consumer sets source positions, which the `apply` thread persists with one of the next blocks. The
//! `apply` thread pushes applied blocks, which the consumer can take once they are certified.
//!
//! **Limits**: a block carries at most 4,096 positions, chosen round-robin. The feed buffers 32 MiB of item
//! ids. A slow consumer misses the oldest blocks and finds those outcomes in the state instead.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use cybermesh_proto::{Height, ItemId, TimeUs};
use cybermesh_state::{SOURCES_MAX, SourcePosition};

/// The feed buffers 1,048,576 ids of 32 bytes, which is one minute at the highest rate.
const ITEMS_MAX: usize = 1 << 20;

/// The summary of an applied block for the Kafka consumer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppliedBlock {
    /// The height of the block.
    pub height: Height,
    /// The time of the block.
    pub time_us: TimeUs,
    /// Whether the block had capacity for another full batch.
    pub had_capacity: bool,
    /// The items that got their final outcome in this block.
    pub finalized: Vec<ItemId>,
}

/// The state that the Kafka consumer and the `apply` thread share.
#[derive(Default)]
pub struct BusFeed(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    positions: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The key at which the round-robin over the sources continues.
    next_source: Vec<u8>,
    /// Whether the consumer has read events that have no final outcome yet.
    pending: bool,
    /// The buffered blocks, or `None` until the consumer subscribes.
    applied: Option<VecDeque<AppliedBlock>>,
    items: usize,
}

impl BusFeed {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the position up to which a source is finished. The position replaces an unwritten one and is
    /// persisted with one of the next blocks.
    pub fn set_position(&self, source: Vec<u8>, position: Vec<u8>) {
        self.lock().positions.insert(source, position);
    }

    /// Sets whether consumed events are waiting for further blocks. The chain keeps its fast pace while they
    /// are.
    pub fn set_pending(&self, pending: bool) {
        self.lock().pending = pending;
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.lock().pending
    }

    /// Starts buffering applied blocks.
    pub fn subscribe(&self) {
        self.lock().applied.get_or_insert_default();
    }

    /// Removes and returns the buffered blocks up to the certified height.
    pub fn take_certified(&self, certified: Height) -> Vec<AppliedBlock> {
        let mut inner = self.lock();
        let mut blocks = Vec::new();
        while let Some(applied) =
            inner.applied.as_mut().and_then(|applied| applied.pop_front_if(|one| one.height <= certified))
        {
            inner.items -= applied.finalized.len();
            blocks.push(applied);
        }
        blocks
    }

    /// Buffers an applied block if the consumer has subscribed.
    pub(crate) fn push(&self, applied: impl FnOnce() -> AppliedBlock) {
        let mut inner = self.lock();
        let Inner { applied: Some(waiting), items, .. } = &mut *inner else { return };
        let applied = applied();
        *items += applied.finalized.len();
        waiting.push_back(applied);
        while *items > ITEMS_MAX
            && let Some(missed) = waiting.pop_front()
        {
            *items -= missed.finalized.len();
        }
    }

    /// Takes up to [`SOURCES_MAX`] positions for the block that is being written. Sources take turns, so busy
    /// sources cannot starve the others.
    pub(crate) fn take_positions(&self) -> Vec<SourcePosition> {
        let Inner { positions, next_source, .. } = &mut *self.lock();
        let mut next = positions.split_off(next_source);
        let mut chosen = Vec::new();
        while chosen.len() < SOURCES_MAX
            && let Some((source, position)) = next.pop_first().or_else(|| positions.pop_first())
        {
            chosen.push(SourcePosition { source, position });
        }
        positions.append(&mut next);
        if let Some(last) = chosen.last() {
            next_source.clone_from(&last.source);
            next_source.push(0);
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cybermesh_proto::Digest;

    fn applied(height: u64, items: usize) -> AppliedBlock {
        let ended = vec![ItemId(Digest::ZERO); items];
        AppliedBlock {
            height: Height::new(height),
            time_us: TimeUs::new(height),
            had_capacity: true,
            finalized: ended,
        }
    }

    fn heights(bus_feed: &BusFeed, certified: u64) -> Vec<u64> {
        bus_feed.take_certified(Height::new(certified)).iter().map(|one| one.height.get()).collect()
    }

    #[test]
    fn blocks_are_delivered_once_after_certification() {
        let bus_feed = BusFeed::default();
        bus_feed.push(|| applied(1, 1));
        bus_feed.subscribe();
        (2..=4).for_each(|height| bus_feed.push(|| applied(height, 1)));
        assert_eq!(
            (heights(&bus_feed, 3), heights(&bus_feed, 3), heights(&bus_feed, 9)),
            (vec![2, 3], vec![], vec![4])
        );
    }

    #[test]
    fn positions_are_written_once_with_the_next_block() {
        let (mut node, bus_feed) =
            (crate::test_node::TestNode::new(), std::sync::Arc::new(BusFeed::default()));
        bus_feed.subscribe();
        bus_feed.set_position(b"a topic/0".to_vec(), vec![1]);
        bus_feed.set_position(b"a topic/0".to_vec(), vec![2]);
        node.apply_first(&bus_feed);
        assert_eq!(node.shared.state.source_position(b"a topic/0").unwrap(), Some(vec![2]));
        assert_eq!((bus_feed.take_positions(), heights(&bus_feed, 1)), (vec![], vec![1]));
    }

    #[test]
    fn excess_positions_are_written_round_robin() {
        let (mut node, bus_feed) =
            (crate::test_node::TestNode::new(), std::sync::Arc::new(BusFeed::default()));
        let name = |number: usize| format!("{number:04}").into_bytes();
        let set_all = || (0..=SOURCES_MAX).for_each(|number| bus_feed.set_position(name(number), vec![1]));
        set_all();
        node.apply_first(&bus_feed);
        let position = |number| node.shared.state.source_position(&name(number)).unwrap();
        assert_eq!((position(SOURCES_MAX - 1), position(SOURCES_MAX)), (Some(vec![1]), None));
        set_all();
        let second = bus_feed.take_positions();
        assert_eq!((second.len(), &second[0].source), (SOURCES_MAX, &name(SOURCES_MAX)));
        assert_eq!((bus_feed.take_positions().len(), bus_feed.take_positions().len()), (1, 0));
    }

    #[test]
    fn stalled_reader_loses_the_oldest_blocks() {
        let bus_feed = BusFeed::default();
        bus_feed.subscribe();
        (1..=5).for_each(|height| bus_feed.push(|| applied(height, ITEMS_MAX / 2)));
        assert_eq!(heights(&bus_feed, 9), [4, 5]);
    }
}
