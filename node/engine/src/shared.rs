//! What the threads share: their mailboxes, the network, committees, numbers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cybermesh_consensus::Input;
use cybermesh_executor::chain::Chain;
use cybermesh_keys::Signer;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::network::{Network, Peer, RawMessage};
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{BlockId, Height};
use cybermesh_state::{PayloadStore, StateError, StateReader, end_process};
use tokio::sync::watch;

use crate::caches::{BatchCache, KeyCache, SignatureCache};
use crate::committees::Committees;
use crate::handle::{CertifiedHead, NodeState, Status, Submissions};
use crate::mailbox::Mailbox;
use crate::messages::{ApplyMsg, MempoolMsg, PayloadWrite, WorkerTask};
use crate::metrics::Metrics;

/// Everything that more than one thread uses.
pub(crate) struct Shared {
    pub(crate) genesis: Arc<TrustedGenesis>,
    pub(crate) chain: Chain,
    pub(crate) signer: Arc<dyn Signer>,
    /// This node's Ed25519 key: its place in every set.
    pub(crate) key: Fixed<32>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) committees: Committees,
    pub(crate) state: StateReader,
    pub(crate) payload: Arc<PayloadStore>,
    pub(crate) batch_cache: BatchCache,
    pub(crate) keys: KeyCache,
    /// How signatures of validators are checked.
    pub(crate) signatures: SignatureCache,
    pub(crate) metrics: Metrics,

    pub(crate) submissions: Submissions,
    pub(crate) consensus: Mailbox<Input>,
    pub(crate) verifier: Mailbox<RawMessage>,
    pub(crate) workers: Mailbox<WorkerTask>,
    pub(crate) mempool: Mailbox<MempoolMsg>,
    pub(crate) payload_writer: Mailbox<PayloadWrite>,
    pub(crate) apply: Mailbox<ApplyMsg>,

    pub(crate) certified: watch::Sender<CertifiedHead>,
    pub(crate) status: watch::Sender<Status>,
    /// The newest generation of the safety record whose sync has returned.
    pub(crate) synced: AtomicU64,
    /// The newest certified height.
    pub(crate) certified_height: AtomicU64,
}

/// The parts that are not made here.
pub(crate) struct SharedParts {
    pub(crate) genesis: Arc<TrustedGenesis>,
    pub(crate) signer: Arc<dyn Signer>,
    pub(crate) key: Fixed<32>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) committees: Committees,
    pub(crate) state: StateReader,
    pub(crate) payload: Arc<PayloadStore>,
    pub(crate) metrics: Metrics,
    pub(crate) certified: watch::Sender<CertifiedHead>,
    pub(crate) status: watch::Sender<Status>,
}

impl Shared {
    pub(crate) fn new(parts: SharedParts) -> Self {
        let height = parts.certified.borrow().height.get();
        // What stands already stands from the start on, for whoever watches.
        parts.metrics.certified.set(i64::try_from(height).unwrap_or(i64::MAX));
        let dropped = parts.metrics.dropped.clone();
        let dropped = |queue: &str| dropped.with_label_values(&[queue]);
        Self {
            chain: Chain::new(&parts.genesis),
            genesis: parts.genesis,
            signer: parts.signer,
            key: parts.key,
            network: parts.network,
            committees: parts.committees,
            synced: AtomicU64::new(parts.state.synced_generation()),
            keys: KeyCache::new(&parts.state),
            state: parts.state,
            payload: parts.payload,
            batch_cache: BatchCache::default(),
            signatures: SignatureCache::default(),
            metrics: parts.metrics,
            submissions: Submissions::new(dropped("admission")),
            consensus: Mailbox::new(dropped("consensus")),
            verifier: Mailbox::new(dropped("verifier")),
            workers: Mailbox::new(dropped("workers")),
            mempool: Mailbox::new(dropped("mempool")),
            payload_writer: Mailbox::new(dropped("payload_writer")),
            apply: Mailbox::new(dropped("apply")),
            certified: parts.certified,
            status: parts.status,
            certified_height: AtomicU64::new(height),
        }
    }

    /// The newest certified height.
    pub(crate) fn certified_height(&self) -> Height {
        Height::new(self.certified_height.load(Ordering::Acquire))
    }

    /// Tells the core something that a peer caused, in a message of so many bytes.
    pub(crate) fn offer_input(&self, from: Peer, bytes: usize, input: Input) {
        self.consensus.offer(self.committees.key_of(from), bytes, input);
    }

    /// Hands the clerks something that a peer caused.
    pub(crate) fn offer_task(&self, from: Peer, task: WorkerTask) {
        self.workers.offer(self.committees.key_of(from), task.bytes(), task);
    }

    /// A promise can be kept no more: nothing further leaves this node, and whoever runs it is told why. Not for a store that
    /// failed: see [`Self::or_halt`].
    pub(crate) fn halt(&self, reason: impl std::fmt::Display) {
        let reason = reason.to_string();
        tracing::error!(event = "halt", reason);
        self.status.send_modify(|status| status.state = NodeState::Halted(reason));
        self.close();
    }

    /// Ends every thread.
    pub(crate) fn close(&self) {
        self.submissions.close();
        self.consensus.close();
        self.verifier.close();
        self.workers.close();
        self.mempool.close();
        self.payload_writer.close();
        self.apply.close();
    }

    /// The value. A store that failed ends the process here and now: nobody knows what is on disk, and closing the store would
    /// write more. Other errors end the engine.
    pub(crate) fn or_halt<T>(&self, result: Result<T, StateError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) if error.is_fatal() => end_process(&error),
            Err(error) => {
                self.halt(error);
                None
            }
        }
    }

    /// The bytes of a stored block, decoded.
    pub(crate) fn block(&self, id: BlockId) -> Option<cybermesh_proto::agree::Block> {
        let bytes = self.or_halt(self.payload.block(&id))??;
        let decoded = cybermesh_proto::wire::decode_canonical(&bytes);
        decoded.map_err(|refusal| self.halt(format!("a stored block: {refusal}"))).ok()
    }
}
