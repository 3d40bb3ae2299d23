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

use super::{Lane, Place, Writer};
use crate::outbox::Outbox;
use crate::{KeyExchange, PeerRole};

/// 10 s: a dial, TLS and a hello take no longer, so connections further apart were not made at once.
const DUEL_MAX: Duration = Duration::from_secs(10);
/// 2 s for what is under way on a connection that is given up.
const GRACE: Duration = Duration::from_secs(2);

/// The link to one peer.
pub(crate) struct Link {
    pub peer: PeerId,
    pub number: Peer,
    pub standing: PeerRole,
    pub key_exchange: KeyExchange,
    pub since: SystemTime,
    pub round_trip: Option<Duration>,
    pub outbox: Arc<Outbox>,
    /// Kinds whose gossip the peer takes.
    pub takes: BTreeSet<Kind>,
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
    pens: [Pen; 2],
}

/// A stream that this node writes.
enum Pen {
    /// Not opened yet, or with a writer that is finishing.
    Away,
    Idle(Stream),
    /// Dropping the sender stops the writer after its message.
    Writing {
        _stop: oneshot::Sender<()>,
    },
}

impl Connection {
    pub(crate) fn new(id: ConnectionId, by_lower: bool, since: Instant, remote: String) -> Self {
        Self { id, by_lower, since, remote, pens: [Pen::Away, Pen::Away] }
    }

    fn pen(&mut self, lane: Lane) -> &mut Pen {
        let [small, payload] = &mut self.pens;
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
        standing: PeerRole,
        key_exchange: KeyExchange,
        outbox: Arc<Outbox>,
    ) -> Self {
        let (since, takes, connections) = (SystemTime::now(), BTreeSet::new(), Vec::new());
        Self { peer, number, standing, key_exchange, since, round_trip: None, outbox, takes, connections }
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
            *connection.pen(lane) = Pen::Idle(stream);
        }
    }

    /// Where the peer is, by the connection that is written.
    pub(crate) fn remote(&self) -> String {
        self.chosen().map(|connection| connection.remote.clone()).unwrap_or_default()
    }

    /// The connection that is written.
    fn chosen(&self) -> Option<&Connection> {
        self.connections.iter().reduce(|chosen, next| {
            let at_once = next.since.saturating_duration_since(chosen.since) < DUEL_MAX;
            if at_once && chosen.by_lower && !next.by_lower { chosen } else { next }
        })
    }

    /// Stops the writers of all connections but the chosen one, and gives the writers to be started there.
    pub(crate) fn settle(&mut self) -> Vec<Writer> {
        let Some(chosen) = self.chosen().map(|connection| connection.id) else { return Vec::new() };
        let (peer, outbox) = (self.peer, self.outbox.clone());
        let mut writers = Vec::new();
        for connection in &mut self.connections {
            let id = connection.id;
            for lane in Lane::ALL {
                let pen = connection.pen(lane);
                *pen = match std::mem::replace(pen, Pen::Away) {
                    Pen::Idle(stream) if id == chosen => {
                        let (stopper, stop) = oneshot::channel();
                        let place = Place { peer, connection: id, lane };
                        writers.push(Writer { place, stream, outbox: outbox.clone(), stop });
                        Pen::Writing { _stop: stopper }
                    }
                    Pen::Writing { .. } if id != chosen => Pen::Away,
                    as_it_was => as_it_was,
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
        let outbox = Arc::new(Outbox::new(&metrics));
        Link::new(PeerId::random(), Peer(1), PeerRole::Member, KeyExchange::X25519MlKem768, outbox)
    }

    fn connection(id: usize, by_lower: bool, since: Instant) -> Connection {
        Connection::new(ConnectionId::new_unchecked(id), by_lower, since, String::new())
    }

    fn chosen(link: &Link) -> ConnectionId {
        link.chosen().unwrap().id
    }

    #[test]
    fn of_two_connections_made_at_once_both_sides_choose_the_one_of_the_lower_key() {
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
        link.add(connection(1, false, now + DUEL_MAX));
        assert_eq!(chosen(&link), ConnectionId::new_unchecked(1));
    }

    #[test]
    fn the_connection_given_up_is_closed_after_a_grace_and_the_last_one_never() {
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
