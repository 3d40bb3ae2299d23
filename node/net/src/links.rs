//! The handle of a running network.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, PoisonError, RwLock};

use cybermesh_proto::agree::Validator;
use cybermesh_proto::network::{Destination, MessageAcceptance, MessageId, Network, Peer};
use cybermesh_proto::peer::{Kind, Way};
use cybermesh_proto::wire::Fixed;
use tokio::sync::{mpsc, oneshot, watch};

use crate::metrics::Metrics;
use crate::outbox::Outbox;
use crate::{Member, PeerRole, PeerState};

/// 1,024 calls: the hub takes one within microseconds; this many wait only when it gets no processor.
pub(crate) const CALLS_MAX: usize = 1024;

/// What the hub is asked for.
pub(crate) enum Call {
    Publish(Kind, Arc<[u8]>),
    Judged(MessageId, MessageAcceptance),
    Blame(Peer),
    Stop(oneshot::Sender<()>),
}

/// What everybody may see.
#[derive(Clone, Default)]
pub(crate) struct Board {
    pub peers: Vec<PeerState>,
    pub listening: Vec<SocketAddr>,
}

/// The outboxes of all links, written by the hub alone.
#[derive(Default)]
pub(crate) struct Directory(RwLock<BTreeMap<Peer, Entry>>);

pub(crate) struct Entry {
    pub key: Fixed<32>,
    pub standing: PeerRole,
    pub outbox: Arc<Outbox>,
}

impl Directory {
    pub(crate) fn add(&self, number: Peer, entry: Entry) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).insert(number, entry);
    }

    pub(crate) fn remove(&self, number: Peer) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).remove(&number);
    }

    /// Puts a message into the outbox of each peer that is meant; counts it as dropped when there is none.
    pub(crate) fn post(&self, kind: Kind, bytes: &Arc<[u8]>, meant: impl Fn(Peer, &Entry) -> bool) -> bool {
        let entries = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let mut found = false;
        for (_, entry) in entries.iter().filter(|(number, entry)| meant(**number, entry)) {
            entry.outbox.push(kind, bytes.clone());
            found = true;
        }
        found
    }
}

/// The handle of a running network; to be cloned. No call but [`Self::wait_until`] and [`Self::stop`] waits. The network ends with its
/// last handle.
#[derive(Clone)]
pub struct NetworkHandle {
    pub(crate) calls: mpsc::Sender<Call>,
    pub(crate) members: Arc<watch::Sender<Vec<Member>>>,
    pub(crate) board: watch::Receiver<Board>,
    pub(crate) directory: Arc<Directory>,
    pub(crate) metrics: Metrics,
}

impl Network for NetworkHandle {
    fn send(&self, to: Destination, kind: Kind, bytes: Arc<[u8]>) {
        if bytes.len() > kind.bytes_max() {
            self.metrics.dropped(kind, "too_long");
            return;
        }
        let sent = match to {
            Destination::All => {
                let gossip = kind.way() == Way::Gossip;
                (gossip && self.calls.try_send(Call::Publish(kind, bytes.clone())).is_ok())
                    || self.directory.post(kind, &bytes, |_, entry| entry.standing == PeerRole::Member)
            }
            Destination::Member(key) => self.directory.post(kind, &bytes, |_, entry| entry.key == key),
            Destination::Peer(peer) => self.directory.post(kind, &bytes, |number, _| number == peer),
        };
        if !sent {
            self.metrics.dropped(kind, "no_link");
        }
    }

    fn report_validation(&self, gossip_id: MessageId, verdict: MessageAcceptance) {
        self.call(Call::Judged(gossip_id, verdict));
    }

    fn set_members(&self, members: Vec<Validator>) {
        self.members.send_replace(members.iter().map(Member::from).collect());
    }

    fn penalize(&self, peer: Peer) {
        self.call(Call::Blame(peer));
    }
}

impl NetworkHandle {
    /// How all known peers stand, linked or not.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerState> {
        self.board.borrow().peers.clone()
    }

    /// Where the network listens.
    #[must_use]
    pub fn listening(&self) -> Vec<SocketAddr> {
        self.board.borrow().listening.clone()
    }

    /// Waits until the peers stand as asked; `false` when the network ends before.
    pub async fn wait_until(&self, mut holds: impl FnMut(&[PeerState]) -> bool) -> bool {
        self.board.clone().wait_for(|board| holds(&board.peers)).await.is_ok()
    }

    /// Ends the network: closes all links, frees its addresses, then returns. What waits to be written is dropped.
    pub async fn stop(self) {
        let (answer, ended) = oneshot::channel();
        if self.calls.send(Call::Stop(answer)).await.is_ok() {
            // An error says that the hub has ended by itself: that is what is wanted.
            ended.await.unwrap_or_default();
        }
    }

    fn call(&self, call: Call) {
        if self.calls.try_send(call).is_err() {
            self.metrics.call_dropped();
        }
    }
}
