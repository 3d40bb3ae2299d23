//! What the threads share: their mailboxes, the network, committees, numbers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cybermesh_consensus::{Input, Peer};
use cybermesh_executor::chain::Chain;
use cybermesh_keys::Signer;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{BlockId, Height};
use cybermesh_state::{PayloadStore, StateError, StateReader, end_process};
use tokio::sync::watch;

use crate::apply::Apply;
use crate::clerk::Task;
use crate::committees::Committees;
use crate::desk::MempoolMsg;
use crate::door::{CertifiedHead, NodeState, Status};
use crate::keeper::Keep;
use crate::mailbox::Mailbox;
use crate::metrics::Metrics;
use crate::network::{Network, Ticket};
use crate::once::Once;
use crate::recent::Recent;
use crate::registry::KnownKeys;
use crate::submissions::Submissions;

/// A small message of a peer, as it arrived.
pub(crate) struct Letter {
    pub(crate) from: Peer,
    pub(crate) kind: cybermesh_proto::peer::Kind,
    pub(crate) bytes: Vec<u8>,
    pub(crate) ticket: Option<Ticket>,
}

/// Everything that more than one thread uses.
pub(crate) struct Wires {
    pub(crate) genesis: Arc<TrustedGenesis>,
    pub(crate) chain: Chain,
    pub(crate) signer: Arc<dyn Signer>,
    /// This node's Ed25519 key: its place in every set.
    pub(crate) key: Fixed<32>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) committees: Committees,
    pub(crate) state: StateReader,
    pub(crate) payload: Arc<PayloadStore>,
    pub(crate) recent: Recent,
    pub(crate) keys: KnownKeys,
    /// How signatures of validators are checked.
    pub(crate) signatures: Once,
    pub(crate) metrics: Metrics,

    pub(crate) submissions: Submissions,
    pub(crate) core: Mailbox<Input>,
    pub(crate) post: Mailbox<Letter>,
    pub(crate) clerks: Mailbox<Task>,
    pub(crate) desk: Mailbox<MempoolMsg>,
    pub(crate) keeper: Mailbox<Keep>,
    pub(crate) apply: Mailbox<Apply>,

    pub(crate) certified: watch::Sender<CertifiedHead>,
    pub(crate) status: watch::Sender<Status>,
    /// The newest generation of the safety record whose sync has returned.
    pub(crate) synced: AtomicU64,
    /// The newest certified height.
    pub(crate) certified_height: AtomicU64,
}

/// The parts that are not made here.
pub(crate) struct Ends {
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

impl Wires {
    pub(crate) fn new(ends: Ends) -> Self {
        let height = ends.certified.borrow().height.get();
        // What stands already stands from the start on, for whoever watches.
        ends.metrics.certified.set(i64::try_from(height).unwrap_or(i64::MAX));
        let dropped = ends.metrics.dropped.clone();
        let dropped = |queue: &str| dropped.with_label_values(&[queue]);
        Self {
            chain: Chain::new(&ends.genesis),
            genesis: ends.genesis,
            signer: ends.signer,
            key: ends.key,
            network: ends.network,
            committees: ends.committees,
            synced: AtomicU64::new(ends.state.synced_generation()),
            keys: KnownKeys::new(&ends.state),
            state: ends.state,
            payload: ends.payload,
            recent: Recent::default(),
            signatures: Once::default(),
            metrics: ends.metrics,
            submissions: Submissions::new(dropped("gate")),
            core: Mailbox::new(dropped("core")),
            post: Mailbox::new(dropped("post")),
            clerks: Mailbox::new(dropped("clerks")),
            desk: Mailbox::new(dropped("desk")),
            keeper: Mailbox::new(dropped("keeper")),
            apply: Mailbox::new(dropped("apply")),
            certified: ends.certified,
            status: ends.status,
            certified_height: AtomicU64::new(height),
        }
    }

    /// The newest certified height.
    pub(crate) fn certified_height(&self) -> Height {
        Height::new(self.certified_height.load(Ordering::Acquire))
    }

    /// Tells the core something that a peer caused, in a message of so many bytes.
    pub(crate) fn tell_core(&self, from: Peer, bytes: usize, input: Input) {
        self.core.offer(self.committees.key_of(from), bytes, input);
    }

    /// Hands the clerks something that a peer caused.
    pub(crate) fn task(&self, from: Peer, task: Task) {
        self.clerks.offer(self.committees.key_of(from), task.bytes(), task);
    }

    /// A promise can be kept no more: nothing further leaves this node, and whoever runs it is told why. Not for a store that
    /// failed: see [`Self::sound`].
    pub(crate) fn fail(&self, why: impl std::fmt::Display) {
        let why = why.to_string();
        tracing::error!(event = "halt", why);
        self.status.send_modify(|status| status.state = NodeState::Halted(why));
        self.close();
    }

    /// Ends every thread.
    pub(crate) fn close(&self) {
        self.submissions.close();
        self.core.close();
        self.post.close();
        self.clerks.close();
        self.desk.close();
        self.keeper.close();
        self.apply.close();
    }

    /// The value. A store that failed ends the process here and now: nobody knows what is on disk, and closing the store would
    /// write more. Other errors end the engine.
    pub(crate) fn sound<T>(&self, result: Result<T, StateError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) if error.is_fatal() => end_process(&error),
            Err(error) => {
                self.fail(error);
                None
            }
        }
    }

    /// The bytes of a stored block, decoded.
    pub(crate) fn block(&self, id: BlockId) -> Option<cybermesh_proto::agree::Block> {
        let bytes = self.sound(self.payload.block(&id))??;
        let decoded = cybermesh_proto::wire::decode_canonical(&bytes);
        decoded.map_err(|refusal| self.fail(format!("a stored block: {refusal}"))).ok()
    }
}
