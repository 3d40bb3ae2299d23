//! The applied blocks that the `apply` thread buffers for the bridge, which gets them once they are certified.
//!
//! **Limits**: the feed buffers 32 MiB of ids. A slow bridge misses the oldest blocks and looks up those outcomes
//! instead.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cybermesh_proto::{Height, ItemId, TimeUs};

/// The feed buffers 1,048,576 ids of 32 bytes, which is one minute at the highest rate.
const ITEMS_MAX: usize = 1 << 20;
/// The feed buffers 16,384 blocks, so that empty blocks are limited, too.
const BLOCKS_MAX: usize = 1 << 14;

/// The summary of an applied block for the bridge.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AppliedBlock {
    /// The height of the block.
    pub height: Height,
    /// The time of the block.
    pub time_us: TimeUs,
    /// Whether the block had capacity for another full batch.
    pub had_capacity: bool,
    /// The transactions that got a final outcome in this block, except `event.seq_used`. The bridge must find out whether
    /// such an event was decided earlier, or whether its number is closed.
    pub finalized: Vec<ItemId>,
}

/// The buffer between the `apply` thread and the bridge's call. The buffer is `None` while no bridge is attached.
#[derive(Default)]
pub struct BusFeed(Mutex<Option<Buffer>>);

#[derive(Default)]
struct Buffer {
    blocks: VecDeque<AppliedBlock>,
    items: usize,
}

impl BusFeed {
    fn lock(&self) -> MutexGuard<'_, Option<Buffer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts buffering applied blocks.
    pub fn subscribe(&self) {
        self.lock().get_or_insert_default();
    }

    /// Stops buffering, and drops the buffered blocks.
    pub fn unsubscribe(&self) {
        *self.lock() = None;
    }

    /// Removes and returns the buffered blocks up to the certified height.
    pub fn take_certified(&self, certified: Height) -> Vec<AppliedBlock> {
        let mut taken = Vec::new();
        if let Some(Buffer { blocks, items }) = &mut *self.lock() {
            while let Some(block) = blocks.pop_front_if(|block| block.height <= certified) {
                *items -= block.finalized.len();
                taken.push(block);
            }
        }
        taken
    }

    /// Buffers an applied block if a bridge is attached.
    pub(crate) fn push(&self, applied: impl FnOnce() -> AppliedBlock) {
        let Some(Buffer { blocks, items }) = &mut *self.lock() else { return };
        let applied = applied();
        *items += applied.finalized.len();
        blocks.push_back(applied);
        while (*items > ITEMS_MAX || blocks.len() > BLOCKS_MAX)
            && let Some(missed) = blocks.pop_front()
        {
            *items -= missed.finalized.len();
        }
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
    fn applied_block_reaches_only_an_attached_bridge() {
        let (mut node, bus_feed) =
            (crate::test_node::TestNode::new(), std::sync::Arc::new(BusFeed::default()));
        bus_feed.subscribe();
        node.apply_first(&bus_feed);
        assert_eq!(heights(&bus_feed, 1), [1]);
        bus_feed.push(|| applied(2, 1));
        bus_feed.unsubscribe();
        bus_feed.push(|| applied(3, 1));
        assert!(heights(&bus_feed, 3).is_empty());
    }

    #[test]
    fn stalled_reader_loses_the_oldest_blocks() {
        let bus_feed = BusFeed::default();
        bus_feed.subscribe();
        (1..=5).for_each(|height| bus_feed.push(|| applied(height, ITEMS_MAX / 2)));
        assert_eq!(heights(&bus_feed, 9), [4, 5]);
        (0..=BLOCKS_MAX as u64).for_each(|height| bus_feed.push(|| applied(height, 0)));
        assert_eq!(heights(&bus_feed, 1), [1], "empty blocks are limited, too");
    }
}
