//! The queues of submitted items.
//!
//! **Promises**: each submitter has a queue of its own, and the queues are served in turn, by bytes. So a flood delays only its own
//! sender: events from the bus, reports of this node and other clients are admitted meanwhile. An item stands in its queue as soon as it is
//! handed in. No place is kept for a future that waits: a client that stops reading its answers delays no other client.
//!
//! **Limits**: 24 MiB for each submitter ([`Mailbox`]). An item that finds no room there is refused with `mempool.full`. Beyond
//! [`SWEEP_ABOVE`] in all queues, items are dropped whose submitter no longer waits for the answer. The others count in the memory budget
//! of the API. So the sum is bounded, and a client that floods and reconnects takes no room from another one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cybermesh_proto::agree::ItemKind;
use cybermesh_proto::{Code, Digest, Refusal};
use prometheus::IntCounter;
use tokio::sync::oneshot;

use crate::door::Admitted;
use crate::mailbox::{Mailbox, Taken};

/// 1 KiB that each item counts besides its bytes: its place in the queue and the way back for its answer. 24,576 tiny items fill a queue.
pub const SUBMISSION_BYTES: usize = 1024;
/// 32 MiB in all queues, more than one submitter can have: beyond that, abandoned items are dropped.
const SWEEP_ABOVE: usize = 32 * 1024 * 1024;
/// 8 MiB are handed in between two sweeps, because a sweep visits every item.
const SWEEP_EVERY: usize = 8 * 1024 * 1024;

/// The sender of a submitted item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Submitter {
    /// A client with the certificate of this SHA-256, over however many connections.
    Certificate(Digest),
    /// A client without a certificate, known by its connection alone.
    Connection(u64),
    /// The sources on the bus.
    Bus,
    /// This node, about the records that it published.
    Reports,
}

/// Where the answer to a submission goes.
pub(crate) type Answer = oneshot::Sender<Result<Admitted, Refusal>>;

/// An item handed in, and where the answer goes.
pub struct Submission {
    /// The kind of the item.
    pub kind: ItemKind,
    /// Its bytes as they came.
    pub bytes: Vec<u8>,
    /// Where the answer goes.
    pub answer: oneshot::Sender<Result<Admitted, Refusal>>,
}

/// All queues of submitters; to be cloned.
#[derive(Clone)]
pub struct Submissions {
    queues: Arc<Mailbox<Submission, Submitter>>,
    /// The bytes that were handed in since the last sweep.
    unswept: Arc<AtomicUsize>,
}

impl Submissions {
    /// Empty queues, and where they count what they refuse.
    #[must_use]
    pub fn new(refused: IntCounter) -> Self {
        Self { queues: Arc::new(Mailbox::counting(SUBMISSION_BYTES, refused)), unswept: Arc::default() }
    }

    /// Puts an item at the end of its submitter's queue.
    pub(crate) fn put(&self, from: Submitter, submission: Submission) -> Result<(), Refusal> {
        let bytes = submission.bytes.len() + SUBMISSION_BYTES;
        if self.unswept.fetch_add(bytes, Ordering::Relaxed) + bytes > SWEEP_EVERY {
            self.unswept.store(bytes, Ordering::Relaxed);
            self.queues.sweep(SWEEP_ABOVE, |one| !one.answer.is_closed());
        }
        if self.queues.offer(from, submission.bytes.len(), submission) {
            Ok(())
        } else if self.queues.is_closed() {
            Err(Refusal::new(Code::NodeStopping, "the engine has ended"))
        } else {
            Err(Refusal::new(Code::MempoolFull, "too many submissions of this client wait"))
        }
    }

    /// Whether half of a submitter's queue is free.
    pub(crate) fn is_half_free(&self, from: Submitter) -> bool {
        self.queues.is_half_free(&from)
    }

    /// Waits for the next item; `None` after the end.
    #[must_use]
    pub fn take(&self) -> Option<Submission> {
        match self.queues.take(None) {
            Taken::Item(submission) => Some(submission),
            Taken::Late | Taken::Closed => None,
        }
    }

    /// The next item, if one waits.
    #[must_use]
    pub fn try_take(&self) -> Option<Submission> {
        self.queues.try_take()
    }

    /// Closes all queues. Submitters that wait for an answer learn that the engine has ended.
    pub fn close(&self) {
        self.queues.close();
    }

    /// How many items wait.
    pub(crate) fn depth(&self) -> usize {
        self.queues.depth()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_floods_and_reconnects_leaves_little_behind_and_displaces_no_other() {
        const MIB: usize = 1024 * 1024;
        let submissions = Submissions::new(IntCounter::new("refused", "Refused items").unwrap());
        let put = |from| {
            let (answer, answered) = oneshot::channel();
            submissions.put(from, Submission { kind: ItemKind::Event, bytes: vec![0; MIB], answer }).unwrap();
            answered
        };
        let mut others = Vec::new();
        for connection in 1..=10 {
            let flood: Vec<_> = (0..23).map(|_| put(Submitter::Connection(connection))).collect();
            drop(flood);
            others.extend([put(Submitter::Bus), put(Submitter::Connection(0))]);
            assert!(submissions.depth() <= others.len() + 40, "{} MiB wait", submissions.depth());
        }
        let served = std::iter::from_fn(|| submissions.try_take()).filter(|one| !one.answer.is_closed());
        assert_eq!(served.count(), others.len());
    }
}
