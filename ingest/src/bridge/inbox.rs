//! The node's replies that the inbound thread has not read yet, merged into one.
//!
//! **Limits**: the inbox keeps every answer of admission, because the partitions limit the bundles that wait for one.
//! A blocked thread misses the oldest blocks and drops. Its partitions then submit those bundles again.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use cybermesh_api::pb;

/// The inbox keeps 16 MiB of blocks, which is half a minute at the highest rate.
const BLOCK_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Each block counts 256 bytes beyond its IDs, so that empty blocks are limited, too.
const BLOCK_OVERHEAD: usize = 256;
/// The inbox keeps 16,384 dropped bundles, four times as many as the node buffers.
const DROPPED_MAX: usize = 16 * 1024;

/// The content of several replies. [`pb::AttachReply`] describes the fields.
#[derive(Default)]
pub(super) struct Replies {
    pub(super) answered: u64,
    pub(super) refused: Vec<pb::Refused>,
    pub(super) known: Vec<u64>,
    pub(super) dropped: VecDeque<pb::DroppedBundle>,
    pub(super) blocks: VecDeque<pb::CertifiedBlock>,
    pub(super) idle: bool,
    block_bytes: usize,
}

#[derive(Default)]
pub(super) struct Inbox(Mutex<Replies>);

impl Inbox {
    pub(super) fn put(&self, reply: pb::AttachReply) {
        let mut unread = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        unread.answered = reply.answered;
        unread.refused.extend(reply.refused);
        unread.known.extend(reply.known);
        unread.idle |= reply.idle;
        unread.dropped.extend(reply.dropped);
        let excess = unread.dropped.len().saturating_sub(DROPPED_MAX);
        unread.dropped.drain(..excess);
        unread.block_bytes = reply.blocks.iter().map(size).fold(unread.block_bytes, usize::saturating_add);
        unread.blocks.extend(reply.blocks);
        while unread.block_bytes > BLOCK_BYTES_MAX
            && let Some(missed) = unread.blocks.pop_front()
        {
            unread.block_bytes = unread.block_bytes.saturating_sub(size(&missed));
        }
    }

    pub(super) fn take(&self) -> Replies {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

fn size(block: &pb::CertifiedBlock) -> usize {
    block.final_ids.len().saturating_add(BLOCK_OVERHEAD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_thread_misses_the_oldest_blocks_but_no_answer() {
        let inbox = Inbox::default();
        for height in 1..=5 {
            let final_ids = vec![0; BLOCK_BYTES_MAX / 2 - BLOCK_OVERHEAD];
            let blocks = vec![pb::CertifiedBlock { height, final_ids, ..pb::CertifiedBlock::default() }];
            let known = vec![height - 1];
            inbox.put(pb::AttachReply { answered: height, known, blocks, ..pb::AttachReply::default() });
        }
        let replies = inbox.take();
        assert_eq!(replies.blocks.iter().map(|block| block.height).collect::<Vec<_>>(), [4, 5]);
        assert_eq!((replies.answered, replies.known), (5, vec![0, 1, 2, 3, 4]));
        assert!(inbox.take().blocks.is_empty());
    }
}
