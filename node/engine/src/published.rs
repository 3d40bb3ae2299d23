//! The engine's part in an outage of Kafka: it keeps the heights whose records Kafka may lack, and carries these
//! records between peers.
//!
//! The engine knows nothing of Kafka. The node tells it how far the records are published, and builds the responses.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use cybermesh_proto::Height;
use cybermesh_proto::commits::{RecordsRequest, RecordsResponse};
use cybermesh_proto::network::{Destination, Network, Peer, RawMessage};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::{Fixed, List, decode_canonical, encode_canonical};

use crate::committees::Committees;

/// Builds the response to a peer. `None` leaves the request unanswered.
type Server = Box<dyn Fn(RecordsRequest) -> Option<RecordsResponse> + Send + Sync>;

/// The state behind [`Publishing`].
pub(crate) struct Published {
    has_bridge: bool,
    /// The node's own Ed25519 key.
    key: Fixed<32>,
    committees: Arc<Committees>,
    network: Arc<dyn Network>,
    height: AtomicU64,
    is_fetching: AtomicBool,
    server: OnceLock<Server>,
    /// The peer whose response the node waits for. All other responses are dropped.
    awaited: Mutex<Option<(Peer, SyncSender<Vec<u8>>)>>,
}

impl Published {
    pub(crate) fn new(
        has_bridge: bool,
        key: Fixed<32>,
        committees: Arc<Committees>,
        network: Arc<dyn Network>,
    ) -> Self {
        let (height, is_fetching, server, awaited) = Default::default();
        Self { has_bridge, key, committees, network, height, is_fetching, server, awaited }
    }

    /// Returns the newest height up to which all records are published, or `None` for a node without a bridge.
    pub(crate) fn height(&self) -> Option<Height> {
        self.has_bridge.then(|| Height::new(self.height.load(Ordering::Relaxed)))
    }

    pub(crate) fn is_fetching(&self) -> bool {
        self.is_fetching.load(Ordering::Relaxed)
    }

    /// Returns the response to a peer. A node with a bridge is silent until it knows its positions.
    pub(crate) fn response(&self, request: RecordsRequest) -> Option<RecordsResponse> {
        if !self.has_bridge {
            return Some(RecordsResponse { request, kept_after: None, records: List::default() });
        }
        self.server.get()?(request)
    }

    pub(crate) fn on_response(&self, raw: RawMessage) {
        if let Some((_, waiting)) = self.awaited().as_ref().filter(|(peer, _)| *peer == raw.from) {
            // A full channel drops the flood of the asked peer.
            drop(waiting.try_send(raw.bytes));
        }
    }

    fn awaited(&self) -> MutexGuard<'_, Option<(Peer, SyncSender<Vec<u8>>)>> {
        self.awaited.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The network keys of a node's peers.
#[derive(Default)]
pub struct Peers {
    /// The other validators, those of the previous epoch, and all linked peers.
    pub all: BTreeSet<Fixed<32>>,
    /// The other validators.
    pub validators: BTreeSet<Fixed<32>>,
    /// The number of validators that may lie or be silent.
    pub faults: usize,
}

/// The handle for a node with a bridge. Its methods do nothing once the engine is gone.
#[derive(Clone, Default)]
pub struct Publishing(pub(crate) Weak<Published>);

impl Publishing {
    /// Allows pruning up to `height`, within the operator's windows. The engine prunes nothing before the first call.
    pub fn release(&self, height: Height) {
        if let Some(published) = self.0.upgrade() {
            published.height.store(height.get(), Ordering::Relaxed);
        }
    }

    /// While the node fetches, the validators of the previous epoch may link, because they may have the only copies.
    pub fn set_fetching(&self, is_fetching: bool) {
        if let Some(published) = self.0.upgrade() {
            published.is_fetching.store(is_fetching, Ordering::Relaxed);
        }
    }

    /// Sets the function that answers peers on the `snapshots` thread. Only the first call has an effect.
    pub fn serve(&self, server: impl Fn(RecordsRequest) -> Option<RecordsResponse> + Send + Sync + 'static) {
        if let Some(published) = self.0.upgrade() {
            published.server.get_or_init(|| Box::new(server));
        }
    }

    /// Returns the peers that the node can ask.
    #[must_use]
    pub fn peers(&self) -> Peers {
        let mut peers = Peers::default();
        let Some(published) = self.0.upgrade() else { return peers };
        if let Some(committee) = published.committees.current() {
            let others = committee.set.iter().filter(|member| member.ed25519 != published.key);
            peers.validators = others.map(|member| member.libp2p).collect();
            peers.faults = committee.set.f();
        }
        let links = published.committees.links().into_iter().map(Fixed);
        peers.all = links.chain(peers.validators.iter().copied()).collect();
        let former = published.committees.removed(true).into_iter().filter(|former| former.may_link);
        peers.all.extend(former.map(|former| former.key));
        peers
    }

    /// Asks a peer, and blocks until its unverified response. The result is `None` without a link, and for a late or
    /// malformed response. Only one thread may ask.
    #[must_use]
    pub fn ask(&self, key: Fixed<32>, request: RecordsRequest, timeout: Duration) -> Option<RecordsResponse> {
        let published = self.0.upgrade()?;
        let peer = published.committees.link_of(key)?;
        // The channel also has room for the late response to the previous request.
        let (sender, responses) = sync_channel(2);
        *published.awaited() = Some((peer, sender));
        published.network.send(
            Destination::Peer(peer),
            Kind::RecordsRequest,
            encode_canonical(&request).into(),
        );
        let next = |_| decode_canonical::<RecordsResponse>(&responses.recv_timeout(timeout).ok()?).ok();
        let response = (0..2).map_while(next).find(|response| response.request == request);
        *published.awaited() = None;
        response
    }
}
