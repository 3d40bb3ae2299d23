//! Makes the batches of a throttled stream retry roughly in order.
//!
//! A wide window can hold many minutes of a quota. If all its batches competed, an early one could
//! lose for so long that the chain would report its numbers as missing.

use std::collections::BTreeSet;

use tokio::sync::watch;

use crate::WINDOW_EVENTS_MIN;

/// The first numbers of the batches that a stream has in flight.
#[derive(Clone, Default)]
pub(super) struct OpenBatches(watch::Sender<BTreeSet<u64>>);

/// A batch that counts as in flight until this is dropped.
pub(super) struct OpenBatch<'a> {
    all: &'a OpenBatches,
    first_seq: u64,
}

impl OpenBatches {
    pub(super) fn open(&self, first_seq: u64) -> OpenBatch<'_> {
        self.0.send_if_modified(|open| open.insert(first_seq));
        OpenBatch {
            all: self,
            first_seq,
        }
    }
}

impl OpenBatch<'_> {
    /// Waits until the batch begins within the narrowest window from the oldest one.
    pub(super) async fn near_front(&self) {
        let too_old = self.first_seq.saturating_sub(WINDOW_EVENTS_MIN as u64);
        let mut changes = self.all.0.subscribe();
        while changes
            .borrow_and_update()
            .range(..too_old)
            .next()
            .is_some()
        {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}

impl Drop for OpenBatch<'_> {
    fn drop(&mut self) {
        self.all
            .0
            .send_if_modified(|open| open.remove(&self.first_seq));
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn batch_far_behind_the_oldest_one_waits_until_that_has_ended() {
        let all = OpenBatches::default();
        let [oldest, near, far] = [1, 513, 769].map(|first_seq| all.open(first_seq));
        assert!(oldest.near_front().now_or_never().is_some());
        assert!(near.near_front().now_or_never().is_some());

        let mut waiting = Box::pin(far.near_front());
        assert!((&mut waiting).now_or_never().is_none());
        drop(oldest);
        assert!(waiting.now_or_never().is_some());
    }
}
