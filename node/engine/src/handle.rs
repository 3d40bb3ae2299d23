//! What a running engine offers to those who ask and submit: APIs, sources, the command line of the same process.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cybermesh_proto::agree::ItemKind;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::{Code, DecisionHash, Digest, Epoch, Height, ItemId, Refusal, TimeUs, View};
use cybermesh_state::{PayloadStore, StateReader};
use prometheus::IntCounter;
use tokio::sync::{broadcast, oneshot, watch};

use crate::bus_feed::BusFeed;
use crate::mailbox::{Mailbox, Taken};

/// The newest certified decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CertifiedHead {
    /// Its height.
    pub height: Height,
    /// Its hash.
    pub decision: DecisionHash,
    /// The time of its block.
    pub time_us: TimeUs,
}

/// What an engine can do now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeState {
    /// It takes part.
    Ready,
    /// It is not ready yet, or not any more for a while, and why.
    Waiting(String),
    /// It keeps no promise any more: it neither votes nor serves, and says what happened.
    Halted(String),
}

/// Where an engine stands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// What it can do.
    pub state: NodeState,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its view.
    pub view: View,
    /// The newest applied height.
    pub applied: Height,
    /// The newest certified height.
    pub certified: Height,
    /// Items admitted that are not final.
    pub waiting: u64,
    /// Network keys of the members there is a link to.
    pub linked: Vec<[u8; 32]>,
}

/// That an item was admitted: every check before a block was passed, and this node will have it decided.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Admitted {
    /// Its identity: its outcome is found by it.
    pub id: ItemId,
    /// Whether it was known already: admitted, or decided.
    pub known: bool,
}

/// An admitted item that leaves this node without an outcome: it may be handed in again, here or elsewhere.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dropped {
    /// Which one.
    pub id: ItemId,
    /// Why.
    pub reason: Refusal,
}

/// Where the answer to an item comes that was handed in.
pub type PendingAdmission = oneshot::Receiver<Result<Admitted, Refusal>>;

/// Waits for the answer to an item that was handed in.
pub async fn answer(answered: PendingAdmission) -> Result<Admitted, Refusal> {
    answered.await.map_err(|_| Refusal::new(Code::NodeStopping, "the engine has ended"))?
}

/// 4,096 items that left; who reads too slowly misses some.
const DROPPED_MAX: usize = 4096;

/// The way into a running engine; to be cloned.
#[derive(Clone)]
pub struct EngineHandle {
    /// The chain.
    pub genesis: Arc<TrustedGenesis>,
    /// The state, its proofs and logs.
    pub state: StateReader,
    /// Batches, blocks and certificates.
    pub payload: Arc<PayloadStore>,
    /// The newest certified decision; changes when one is on disk.
    pub certified: watch::Receiver<CertifiedHead>,
    /// Where the engine stands.
    pub status: watch::Receiver<Status>,
    /// What the bus edge and the writer of the state tell each other.
    pub bus_feed: Arc<BusFeed>,
    pub(crate) dropped: broadcast::Sender<Dropped>,
    pub(crate) submissions: Submissions,
}

impl EngineHandle {
    /// A door to whoever takes the submissions.
    #[must_use]
    pub fn new(
        genesis: Arc<TrustedGenesis>,
        state: StateReader,
        payload: Arc<PayloadStore>,
        certified: watch::Receiver<CertifiedHead>,
        status: watch::Receiver<Status>,
        submissions: Submissions,
    ) -> Self {
        let (bus_feed, dropped) = (Arc::default(), broadcast::channel(DROPPED_MAX).0);
        Self { genesis, state, payload, certified, status, bus_feed, dropped, submissions }
    }

    /// Hands an item in and waits until it is admitted or refused. If the future is dropped, the item may still be admitted.
    pub async fn submit(&self, from: Submitter, kind: ItemKind, bytes: Vec<u8>) -> Result<Admitted, Refusal> {
        answer(self.enqueue(from, kind, bytes)?).await
    }

    /// Hands an item in without waiting: [`answer`] has the answer later. Answers to one submitter come in the order of its calls,
    /// except that refusals may come before.
    pub fn enqueue(
        &self,
        from: Submitter,
        kind: ItemKind,
        bytes: Vec<u8>,
    ) -> Result<PendingAdmission, Refusal> {
        let (answer, answered) = oneshot::channel();
        self.submissions.put(from, Submission { kind, bytes, answer })?;
        Ok(answered)
    }

    /// Whether a submitter that has much more to hand in should go on: half of its queue is free.
    #[must_use]
    pub fn has_capacity(&self, from: Submitter) -> bool {
        self.submissions.is_half_free(from)
    }

    /// Items that leave without an outcome from now on. Who reads too slowly misses some, and finds no outcome either.
    #[must_use]
    pub fn dropped(&self) -> broadcast::Receiver<Dropped> {
        self.dropped.subscribe()
    }
}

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
        Self { queues: Arc::new(Mailbox::with_item_cost(SUBMISSION_BYTES, refused)), unswept: Arc::default() }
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
            Taken::TimedOut | Taken::Closed => None,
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
    fn reconnecting_flooder_is_swept_without_displacing_others() {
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
