//! The link to one peer, over one connection or, for a moment, several.
//!
//! Two validators that dial each other at once get two connections. Both read both, so nothing is lost; both write on the one that
//! the peer with the lower key dialled, and that peer closes the other one. A connection that comes long after another is no such
//! coincidence: the peer has lost the old one, which is dead and does not know it, so the new one is taken.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use cybermesh_proto::network::Peer;
use cybermesh_proto::peer::Kind;
use libp2p::swarm::ConnectionId;
use libp2p::{PeerId, Stream};
use tokio::sync::oneshot;

use super::{Lane, StreamKey, Writer};
use crate::send_queue::SendQueue;
use crate::{KeyExchange, PeerRole};

/// 10 s: a dial, TLS and a hello take no longer, so connections further apart were not made at once.
const SIMULTANEOUS_WITHIN: Duration = Duration::from_secs(10);
/// 2 s for what is under way on a connection that is given up.
const GRACE: Duration = Duration::from_secs(2);

/// The link to one peer.
pub(crate) struct Link {
    pub peer: PeerId,
    pub number: Peer,
    pub role: PeerRole,
    pub key_exchange: KeyExchange,
    pub since: SystemTime,
    pub round_trip: Option<Duration>,
    pub send_queue: Arc<SendQueue>,
    /// Kinds whose gossip the peer takes.
    pub subscriptions: BTreeSet<Kind>,
    /// In the order in which they came.
    connections: Vec<Connection>,
}

/// One connection of a link.
pub(crate) struct Connection {
    pub id: ConnectionId,
    /// Whether the side with the lower key dialled it.
    pub by_lower: bool,
    pub since: Instant,
    pub remote: String,
    writers: [WriterState; 2],
}

/// A stream that this node writes.
enum WriterState {
    /// Not opened yet, or with a writer that is finishing.
    Unavailable,
    Idle(Stream),
    /// Dropping the sender stops the writer after its message.
    Writing {
        _stop: oneshot::Sender<()>,
    },
}

impl Connection {
    pub(crate) fn new(id: ConnectionId, by_lower: bool, since: Instant, remote: String) -> Self {
        Self { id, by_lower, since, remote, writers: [WriterState::Unavailable, WriterState::Unavailable] }
    }

    fn writer(&mut self, lane: Lane) -> &mut WriterState {
        let [small, payload] = &mut self.writers;
        match lane {
            Lane::Small => small,
            Lane::Payload => payload,
        }
    }
}

impl Link {
    pub(crate) fn new(
        peer: PeerId,
        number: Peer,
        role: PeerRole,
        key_exchange: KeyExchange,
        send_queue: Arc<SendQueue>,
    ) -> Self {
        let (since, subscriptions, connections) = (SystemTime::now(), BTreeSet::new(), Vec::new());
        Self {
            peer,
            number,
            role,
            key_exchange,
            since,
            round_trip: None,
            send_queue,
            subscriptions,
            connections,
        }
    }

    pub(crate) fn add(&mut self, connection: Connection) {
        self.connections.push(connection);
    }

    /// Takes a connection away; its writers stop. Answers whether it was the last one.
    pub(crate) fn remove(&mut self, id: ConnectionId) -> bool {
        self.connections.retain(|connection| connection.id != id);
        self.connections.is_empty()
    }

    /// Puts a stream of ours back, or in for the first time.
    pub(crate) fn put(&mut self, id: ConnectionId, lane: Lane, stream: Stream) {
        if let Some(connection) = self.connections.iter_mut().find(|connection| connection.id == id) {
            *connection.writer(lane) = WriterState::Idle(stream);
        }
    }

    /// Where the peer is, by the connection that is written.
    pub(crate) fn remote(&self) -> String {
        self.chosen().map(|connection| connection.remote.clone()).unwrap_or_default()
    }

    /// The connection that is written.
    fn chosen(&self) -> Option<&Connection> {
        self.connections.iter().reduce(|chosen, next| {
            let at_once = next.since.saturating_duration_since(chosen.since) < SIMULTANEOUS_WITHIN;
            if at_once && chosen.by_lower && !next.by_lower { chosen } else { next }
        })
    }

    /// Stops the writers of all connections but the chosen one, and gives the writers to be started there.
    pub(crate) fn assign_writers(&mut self) -> Vec<Writer> {
        let Some(chosen) = self.chosen().map(|connection| connection.id) else { return Vec::new() };
        let (peer, send_queue) = (self.peer, self.send_queue.clone());
        let mut writers = Vec::new();
        for connection in &mut self.connections {
            let id = connection.id;
            for lane in Lane::ALL {
                let writer = connection.writer(lane);
                *writer = match std::mem::replace(writer, WriterState::Unavailable) {
                    WriterState::Idle(stream) if id == chosen => {
                        let (stopper, stop) = oneshot::channel();
                        let key = StreamKey { peer, connection: id, lane };
                        writers.push(Writer { key, stream, send_queue: send_queue.clone(), stop });
                        WriterState::Writing { _stop: stopper }
                    }
                    WriterState::Writing { .. } if id != chosen => WriterState::Unavailable,
                    unchanged => unchanged,
                };
            }
        }
        writers
    }

    /// Connections that nobody needs any more.
    pub(crate) fn surplus(&self, now: Instant) -> Vec<ConnectionId> {
        let newest = self.connections.iter().map(|connection| connection.since).max();
        let Some(chosen) = self.chosen().filter(|_| newest.is_some_and(|newest| now > newest + GRACE)) else {
            return Vec::new();
        };
        self.connections.iter().map(|connection| connection.id).filter(|id| *id != chosen.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;

    fn link() -> Link {
        let metrics = Metrics::new(&prometheus::Registry::new()).unwrap();
        let send_queue = Arc::new(SendQueue::new(&metrics));
        Link::new(PeerId::random(), Peer(1), PeerRole::Member, KeyExchange::X25519MlKem768, send_queue)
    }

    fn connection(id: usize, by_lower: bool, since: Instant) -> Connection {
        Connection::new(ConnectionId::new_unchecked(id), by_lower, since, String::new())
    }

    fn chosen(link: &Link) -> ConnectionId {
        link.chosen().unwrap().id
    }

    #[test]
    fn simultaneous_connections_resolve_to_the_one_dialled_by_the_lower_key() {
        let now = Instant::now();
        for order in [[true, false], [false, true]] {
            let mut link = link();
            for (id, by_lower) in order.into_iter().enumerate() {
                link.add(connection(id, by_lower, now));
            }
            assert_eq!(
                chosen(&link),
                ConnectionId::new_unchecked(order.iter().position(|lower| *lower).unwrap())
            );
        }
    }

    #[test]
    fn a_connection_that_comes_long_after_another_takes_over() {
        let (mut link, now) = (link(), Instant::now());
        link.add(connection(0, true, now));
        link.add(connection(1, false, now + SIMULTANEOUS_WITHIN));
        assert_eq!(chosen(&link), ConnectionId::new_unchecked(1));
    }

    #[test]
    fn surplus_connection_closes_after_the_grace_period() {
        let (mut link, now) = (link(), Instant::now());
        link.add(connection(0, true, now));
        link.add(connection(1, false, now));
        assert_eq!(link.surplus(now + GRACE), []);
        let later = now + GRACE + Duration::from_millis(1);
        assert_eq!(link.surplus(later), [ConnectionId::new_unchecked(1)]);
        assert!(!link.remove(ConnectionId::new_unchecked(1)));
        assert_eq!(link.surplus(later), []);
    }
}
