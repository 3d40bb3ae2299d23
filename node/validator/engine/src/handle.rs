//! The handle through which the API reads the chain and submits items, and the queues behind it.
//!
//! Each submitter has its own queue, and the queues are served fairly by bytes, so a flood delays
//! only its sender. An item enters its queue immediately. No slot is reserved for a waiting future,
//! so a client that stops reading its answers delays no other client.
//!
//! **Limits**: each submitter may queue 24 MiB ([`Mailbox`]), and further items are refused with
//! `mempool.full`. Above [`PURGE_ABOVE`] in total, the queues drop items whose submitter no longer
//! waits for the answer. All other items count against the memory budget of the API. The total is
//! therefore bounded, even if a flooding client keeps reconnecting.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::{
    BlockId, Code, DecisionHash, Digest, Epoch, Height, ItemId, Refusal, TimeUs, View,
};
use cybermesh_state::{PayloadStore, StateError, StateReader};
use prometheus::IntCounter;
use tokio::sync::{broadcast, oneshot, watch};

use crate::heartbeats::Heartbeats;
use crate::mailbox::{Mailbox, Taken};
use crate::recent::RecentBatches;

/// The newest certified decision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CertifiedHead {
    /// The height of the decision.
    pub height: Height,
    /// The hash of the decision.
    pub decision: DecisionHash,
    /// The time of the decided block.
    pub time_us: TimeUs,
}

/// Whether the node takes part in consensus.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NodeState {
    /// The node takes part in consensus.
    Ready,
    /// The node is not ready, for the given reason, but serves reads.
    Waiting(String),
    /// The node has halted for the given reason, and neither votes nor serves.
    Halted(String),
}

/// The view, the height and the block that a QC certifies.
pub type QcSummary = (View, Height, BlockId);

/// The history that a node's disk holds at the present rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Capacity {
    /// The time for which the disk holds events.
    pub time: std::time::Duration,
    /// The bytes that the disk and the size limit leave to the stores.
    pub bytes: u64,
    /// The time over which the node has measured the rate.
    pub measured: std::time::Duration,
}

/// The progress and readiness of the engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The readiness of the node.
    pub state: NodeState,
    /// The current epoch.
    pub epoch: Epoch,
    /// The active protocol version, or 0 without an engine.
    pub protocol: u32,
    /// The height from which the node attests nothing, because it has attested another result
    /// there.
    pub abstains: Option<Height>,
    /// The current view.
    pub view: View,
    /// The newest applied height.
    pub applied: Height,
    /// The newest certified height.
    pub certified: Height,
    /// The number of admitted events and other items without a final outcome.
    pub waiting: u64,
    /// The network keys of the connected peers.
    pub linked: Vec<[u8; 32]>,
    /// The newest QC, once consensus runs.
    pub highest_qc: Option<QcSummary>,
    /// The QC of the newest decided block, once consensus runs.
    pub decided_qc: Option<QcSummary>,
    /// Whether the node was removed from the validators more than a minute ago, or before it
    /// started.
    pub is_removed: bool,
    /// Whether the node has caught up with the chain since the engine started. Unlike readiness,
    /// this needs neither a quorum nor a place among the validators.
    pub has_caught_up: bool,
    /// The history that the disk holds, once the rate is measured.
    pub capacity: Option<Capacity>,
}

impl Status {
    /// Returns the status of a node that has no links and knows no block.
    #[must_use]
    pub const fn new(state: NodeState) -> Self {
        Self {
            has_caught_up: matches!(state, NodeState::Ready),
            state,
            epoch: Epoch::ZERO,
            protocol: 0,
            abstains: None,
            capacity: None,
            view: View::ZERO,
            applied: Height::ZERO,
            certified: Height::ZERO,
            waiting: 0,
            linked: Vec::new(),
            highest_qc: None,
            decided_qc: None,
            is_removed: false,
        }
    }

    /// Returns the reason why the node serves nothing but its status. A removed node learns no new
    /// rule and no revocation, so its answers would be wrong for good.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        match &self.state {
            NodeState::Halted(reason) => Some(Refusal::new(Code::NodeHalted, reason.clone())),
            NodeState::Waiting(reason) if self.is_removed => {
                Some(Refusal::new(Code::NodeHalted, reason.clone()))
            }
            _ => None,
        }
    }
}

/// A reason to replace the state store by a snapshot. The remedy for a later variant includes the
/// remedies for all earlier variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rebuild {
    /// The node started with an empty state store.
    Empty,
    /// The peers have pruned the next block.
    Behind,
    /// The state store is damaged.
    DamagedState,
    /// The payload store is damaged, so the node needs two new stores.
    DamagedPayload,
}

impl Rebuild {
    /// Returns the reason that a failed read gives. Only a failed checksum counts, because a new
    /// store lacks the past events.
    #[must_use]
    pub fn after(error: &StateError) -> Option<Self> {
        if !error.is_corruption() {
            None
        } else if PayloadStore::is_origin_of(error) {
            Some(Self::DamagedPayload)
        } else {
            Some(Self::DamagedState)
        }
    }
}

/// The confirmation that an item passed all admission checks, and that this node will try to get it
/// decided.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Admitted {
    /// The id of the item. A bundle of several events has no outcome under this id.
    pub id: ItemId,
    /// The ids that get outcomes: those of a bundle's events in their order, or else `id`.
    pub ids: Vec<ItemId>,
    /// Whether the item was already admitted, or all of `ids` are decided. A new bundle may repeat
    /// decided events. Its block gives them `event.seq_used`, and the state has their first
    /// outcome.
    pub known: bool,
}

/// An admitted item that this node dropped before all its outcomes were final. The item may be
/// submitted again to any node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dropped {
    /// The id of the item, as in [`Admitted`].
    pub id: ItemId,
    /// Those of [`Admitted::ids`] to which the item has given no final outcome. The other outcomes
    /// are sent earlier.
    pub ids: Vec<ItemId>,
    /// The reason why the item was dropped.
    pub reason: Refusal,
}

/// The outcomes of the transactions of an applied block.
#[derive(Debug)]
pub struct BlockOutcomes {
    /// The height of the block.
    pub height: Height,
    /// The first final outcome of each event and each other item in the block.
    pub outcomes: BTreeMap<ItemId, u16>,
}

/// The receiver for the result of an enqueued submission.
pub type PendingAdmission = oneshot::Receiver<Result<Admitted, Refusal>>;

/// Waits for the result of an enqueued submission.
pub async fn answer(answered: PendingAdmission) -> Result<Admitted, Refusal> {
    match answered.await {
        Ok(result) => result,
        // The engine drops the sender without an answer when it stops or halts.
        Err(_) => Err(Refusal::new(Code::NodeStopping, "the engine has stopped")),
    }
}

/// The channel buffers 4,096 dropped items. A slow subscriber misses the oldest.
const DROPPED_MAX: usize = 4096;
/// The channel buffers the outcomes of 16 blocks, at most a few MiB each. A slow subscriber misses
/// the oldest.
const OUTCOMES_MAX: usize = 16;

/// A cloneable handle to a running engine.
#[derive(Clone)]
pub struct EngineHandle {
    /// The genesis of the chain.
    pub genesis: Arc<TrustedGenesis>,
    /// The state, its proofs and logs.
    pub state: StateReader,
    /// Batches, blocks and certificates.
    pub payload: Arc<PayloadStore>,
    /// The batches of the newest blocks, which need no decoding.
    pub recent: RecentBatches,
    /// The newest certified decision, updated after its result is on disk. A crash may set it back
    /// for a moment.
    pub certified: watch::Receiver<CertifiedHead>,
    /// The status of the engine.
    pub status: watch::Receiver<Status>,
    /// The gravest pending reason to fetch a snapshot. The engine only asks, and goes on with its
    /// stores.
    pub rebuild: watch::Sender<Option<Rebuild>>,
    /// Whether the peers' snapshots are too new for this binary. The join sets the flag, which
    /// changes only the status.
    pub snapshots_too_new: Arc<AtomicBool>,
    /// The reason for the halt of an observer that disagrees with the quorum.
    pub dispute: Arc<OnceLock<String>>,
    /// The newest heartbeat of each validator.
    pub heartbeats: Heartbeats,
    pub(crate) dropped: broadcast::Sender<Dropped>,
    pub(crate) outcomes: broadcast::Sender<Arc<BlockOutcomes>>,
    pub(crate) submissions: Submissions,
}

impl EngineHandle {
    /// Creates a handle that puts submitted items into `submissions`.
    #[must_use]
    pub fn new(
        genesis: Arc<TrustedGenesis>,
        state: StateReader,
        payload: Arc<PayloadStore>,
        certified: watch::Receiver<CertifiedHead>,
        status: watch::Receiver<Status>,
        submissions: Submissions,
    ) -> Self {
        Self {
            genesis,
            state,
            payload,
            recent: RecentBatches::default(),
            certified,
            status,
            rebuild: watch::Sender::new(None),
            snapshots_too_new: Arc::default(),
            dispute: Arc::default(),
            heartbeats: Heartbeats::default(),
            dropped: broadcast::Sender::new(DROPPED_MAX),
            outcomes: broadcast::Sender::new(OUTCOMES_MAX),
            submissions,
        }
    }

    /// Asks the node to fetch a snapshot, unless the same or a graver reason is pending. The engine
    /// goes on meanwhile.
    pub fn request_rebuild(&self, reason: Rebuild) {
        self.rebuild.send_if_modified(|pending| {
            let is_graver = pending.is_none_or(|pending| reason > pending);
            if is_graver {
                *pending = Some(reason);
            }
            is_graver
        });
    }

    /// Asks the node to fetch a snapshot if a read has met a damaged row.
    pub(crate) fn request_rebuild_if_damaged(&self, error: &StateError) {
        if let Some(reason) = Rebuild::after(error) {
            self.request_rebuild(reason);
        }
    }

    /// Requests a snapshot if a read has met a damaged row, and returns the text of the error.
    pub fn failed_read(&self, error: &StateError) -> String {
        self.request_rebuild_if_damaged(error);
        error.to_string()
    }

    /// Submits an item and waits until it is admitted or refused. If the future is dropped, the
    /// item may still be admitted.
    pub async fn submit(
        &self,
        from: ItemSender,
        kind: ItemKind,
        bytes: Vec<u8>,
    ) -> Result<Admitted, Refusal> {
        answer(self.enqueue(from, kind, bytes)?).await
    }

    /// Submits an item without waiting. [`answer`] awaits the result. A submitter gets its results
    /// in submission order, except that refusals may come earlier.
    pub fn enqueue(
        &self,
        from: ItemSender,
        kind: ItemKind,
        bytes: Vec<u8>,
    ) -> Result<PendingAdmission, Refusal> {
        let (answer, answered) = oneshot::channel();
        self.submissions.put(
            from,
            Submission {
                kind,
                bytes,
                answer,
            },
        )?;
        Ok(answered)
    }

    /// Returns whether at least half of the submitter's queue is free. A bulk submitter should
    /// pause otherwise.
    #[must_use]
    pub fn has_capacity(&self, from: ItemSender) -> bool {
        self.submissions.queues.is_half_free(&from)
    }

    /// Subscribes to dropped items. A slow subscriber misses some of them, and will find no outcome
    /// for those items either.
    #[must_use]
    pub fn dropped(&self) -> broadcast::Receiver<Dropped> {
        self.dropped.subscribe()
    }

    /// Subscribes to the outcomes of applied blocks. A slow subscriber must read the missed
    /// outcomes from the state.
    #[must_use]
    pub fn outcomes(&self) -> broadcast::Receiver<Arc<BlockOutcomes>> {
        self.outcomes.subscribe()
    }
}

/// Each item counts 1 KiB beyond its length, for its queue slot and its answer channel. A queue
/// takes at most 24,576 items.
pub const SUBMISSION_BYTES: usize = 1024;
/// Abandoned items are dropped when all queues together exceed 32 MiB, which is more than one
/// submitter can queue.
const PURGE_ABOVE: usize = 32 * 1024 * 1024;
/// A purge runs only once per 8 MiB of submissions, because it visits every item.
const PURGE_EVERY: usize = 8 * 1024 * 1024;

/// The sender of a submitted item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ItemSender {
    /// A client identified by the SHA-256 of its principal's name, across all its connections.
    Principal(Digest),
    /// A loopback client without a credential, known by its connection alone.
    Connection(u64),
    /// An agent, or all agents of a tenant, identified by the SHA-256 of the path or the tenant.
    Agent(Digest),
    /// This node, when it reports on its own audit log.
    Reports,
}

/// The sender for the result of a submission.
pub(crate) type AdmissionReply = oneshot::Sender<Result<Admitted, Refusal>>;

/// A submitted item with the channel for its result.
pub struct Submission {
    /// The kind of the item.
    pub kind: ItemKind,
    /// The unverified bytes of the item.
    pub bytes: Vec<u8>,
    /// The sender for the result.
    pub answer: oneshot::Sender<Result<Admitted, Refusal>>,
}

/// The queues of all submitters. Clones share the queues.
#[derive(Clone)]
pub struct Submissions {
    queues: Arc<Mailbox<Submission, ItemSender>>,
    /// The number of bytes submitted since the last purge.
    unpurged: Arc<AtomicUsize>,
}

impl Submissions {
    /// Creates empty queues that count their refusals in `refused`.
    #[must_use]
    pub fn new(refused: IntCounter) -> Self {
        Self {
            queues: Arc::new(Mailbox::with_item_cost(SUBMISSION_BYTES, refused)),
            unpurged: Arc::default(),
        }
    }

    /// Puts an item at the end of its submitter's queue.
    pub(crate) fn put(&self, from: ItemSender, submission: Submission) -> Result<(), Refusal> {
        let bytes = submission.bytes.len() + SUBMISSION_BYTES;
        let unpurged = self.unpurged.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if unpurged > PURGE_EVERY {
            self.unpurged.store(bytes, Ordering::Relaxed);
            // A flooding client gets a new queue with each connection. Dropping the items whose
            // submitters have left keeps the total bounded.
            self.queues
                .purge(PURGE_ABOVE, |queued| !queued.answer.is_closed());
        }

        if self.queues.offer(from, submission.bytes.len(), submission) {
            Ok(())
        } else if self.queues.is_closed() {
            Err(Refusal::new(Code::NodeStopping, "the engine has stopped"))
        } else {
            Err(Refusal::new(
                Code::MempoolFull,
                "the submission queue of this client is full",
            ))
        }
    }

    /// Waits for the next item. The function returns `None` once the queues are closed.
    #[must_use]
    pub fn take(&self) -> Option<Submission> {
        match self.queues.take(None) {
            Taken::Item(submission) => Some(submission),
            Taken::TimedOut | Taken::Closed => None,
        }
    }

    /// Returns the next item without waiting.
    #[must_use]
    pub fn try_take(&self) -> Option<Submission> {
        self.queues.try_take()
    }

    /// Closes all queues. Submitters that wait for an answer learn that the engine has ended.
    pub fn close(&self) {
        self.queues.close();
    }

    /// Returns the number of queued items.
    pub(crate) fn depth(&self) -> usize {
        self.queues.depth()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconnecting_flooder_is_purged_without_displacing_others() {
        const MIB: usize = 1024 * 1024;
        let submissions = Submissions::new(IntCounter::new("refused", "Refused items").unwrap());
        let put = |from| {
            let (answer, answered) = oneshot::channel();
            submissions
                .put(
                    from,
                    Submission {
                        kind: ItemKind::Event,
                        bytes: vec![0; MIB],
                        answer,
                    },
                )
                .unwrap();
            answered
        };
        let mut others = Vec::new();
        for connection in 1..=10 {
            // The flooder fills the queue of a new connection, and leaves without its answers.
            let flood: Vec<_> = (0..23)
                .map(|_| put(ItemSender::Connection(connection)))
                .collect();
            drop(flood);
            others.extend([put(ItemSender::Reports), put(ItemSender::Connection(0))]);
            // The queues tolerate 32 MiB, and a purge comes every 8 MiB.
            assert!(
                submissions.depth() <= others.len() + 40,
                "{} MiB are queued",
                submissions.depth()
            );
        }
        let served = std::iter::from_fn(|| submissions.try_take())
            .filter(|submission| !submission.answer.is_closed());
        assert_eq!(served.count(), others.len());
    }
}
