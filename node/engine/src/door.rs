//! What a running engine offers to those who ask and submit: APIs, sources, the command line of the same process.

use std::sync::Arc;

use cybermesh_proto::agree::ItemKind;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::{Code, DecisionHash, Epoch, Height, ItemId, Refusal, TimeUs, View};
use cybermesh_state::{PayloadStore, StateReader};
use tokio::sync::{broadcast, oneshot, watch};

use crate::edge::BusFeed;
use crate::submissions::{Submission, Submissions, Submitter};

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
const LEFT: usize = 4096;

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
        let (edge, left) = (Arc::default(), broadcast::channel(LEFT).0);
        Self { genesis, state, payload, certified, status, bus_feed: edge, dropped: left, submissions }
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
