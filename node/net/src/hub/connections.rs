//! Connections that come and go, their streams, and dialling.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use cybermesh_proto::network::Peer;
use libp2p::core::ConnectedPoint;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionId, DialError, ListenError, SwarmEvent};
use libp2p::{Multiaddr, PeerId, ping};

use super::{BehaviourEvent, Done, Hub};
use crate::LinkError;
use crate::link::{Connection, End, Happening, Link, Reader, StreamEvent};
use crate::links::Entry;
use crate::outbox::Outbox;
use crate::peer::network_key;
use crate::score::{BAD_STREAM, Score};

impl Hub {
    pub(super) fn on_connection(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::ConnectionEstablished { peer_id, connection_id, endpoint, .. } => {
                self.on_established(peer_id, connection_id, &endpoint);
            }
            SwarmEvent::ConnectionClosed { peer_id, connection_id, cause, .. } => {
                tracing::debug!(event = "connection_closed", peer = %peer_id, cause = cause.map(tracing::field::display));
                self.on_closed(&peer_id, connection_id);
            }
            SwarmEvent::OutgoingConnectionError { peer_id: Some(peer), error, .. } => {
                self.on_dial_failed(peer, &error)
            }
            // Strangers cause this as often as they like: it costs a count. The gate counts whom it refuses itself.
            SwarmEvent::IncomingConnectionError { error, .. } => {
                if matches!(error, ListenError::Denied { .. }) {
                    self.metrics.refused("no_room", "us");
                }
                tracing::debug!(event = "incoming_failed", %error);
            }
            SwarmEvent::NewListenAddr { address, .. } => {
                self.listening.extend(socket_address(&address));
                self.show();
            }
            SwarmEvent::ListenerClosed { reason, .. } => {
                tracing::error!(event = "listener_closed", error = reason.err().map(tracing::field::display));
            }
            SwarmEvent::ListenerError { error, .. } => tracing::warn!(event = "listener_error", %error),
            _ => {}
        }
    }

    fn on_established(&mut self, peer: PeerId, id: ConnectionId, endpoint: &ConnectedPoint) {
        // The lists may have changed since the gate.
        let (Ok(invitation), Some(key)) = (self.guests.invited(&peer), network_key(&peer)) else {
            self.swarm.close_connection(id);
            return;
        };
        let now = Instant::now();
        let by_lower = endpoint.is_dialer() == (self.own < peer);
        let remote = endpoint.get_remote_address();
        let remote = socket_address(remote).map_or_else(|| remote.to_string(), |address| address.to_string());
        if !self.links.contains_key(&peer) {
            let number = Peer(self.next);
            self.next = self.next.wrapping_add(1);
            let (standing, key_exchange) = (invitation.standing(), self.guests.key_exchange(&peer));
            let outbox = Arc::new(Outbox::new(&self.metrics));
            self.links.insert(peer, Link::new(peer, number, standing, key_exchange, outbox.clone()));
            self.scores.entry(peer).or_insert_with(|| Score::new(now));
            self.metrics.link(key_exchange, standing, 1);
            self.inbox.connected(number, key);
            self.directory.add(number, Entry { key, standing, outbox });
            tracing::info!(event = "linked", %peer, remote, standing = standing.name(), key_exchange = key_exchange.name());
        }
        if let Some(link) = self.links.get_mut(&peer) {
            link.add(Connection::new(id, by_lower, now, remote));
        }
        self.book.linked(&peer, now);
        self.settle(&peer);
        self.show();
    }

    fn on_closed(&mut self, peer: &PeerId, id: ConnectionId) {
        let Some(link) = self.links.get_mut(peer) else {
            // It was closed as soon as it came.
            self.book.lost(peer, Instant::now());
            return;
        };
        if !link.remove(id) {
            self.settle(peer);
            return;
        }
        if let Some(link) = self.links.remove(peer) {
            self.directory.remove(link.number);
            self.former.note(link.number, *peer);
            self.metrics.link(link.key_exchange, link.standing, -1);
            self.inbox.gone(link.number);
            tracing::info!(event = "link_lost", %peer);
        }
        self.book.lost(peer, Instant::now());
        self.show();
    }

    /// Starts and stops writers as the choice of connection wants it.
    fn settle(&mut self, peer: &PeerId) {
        let writers = self.links.get_mut(peer).map(Link::settle).unwrap_or_default();
        for writer in writers {
            self.tasks.spawn(async move { Done::Stream(writer.run().await) });
        }
    }

    pub(super) fn on_stream(&mut self, event: StreamEvent) {
        let StreamEvent { peer, connection, happening } = event;
        let Some(link) = self.links.get_mut(&peer) else { return };
        match happening {
            Happening::Ours(lane, stream) => {
                link.put(connection, lane, stream);
                self.settle(&peer);
            }
            Happening::Theirs(lane, stream) => {
                let place = crate::link::Place { peer, connection, lane };
                let (number, inbox, metrics) = (link.number, self.inbox.clone(), self.metrics.clone());
                let reader = Reader { place, number, stream, inbox, metrics };
                self.tasks.spawn(async move { Done::Stream(reader.run().await) });
            }
            Happening::Refused => {
                self.swarm.close_connection(connection);
            }
        }
    }

    pub(super) fn on_stream_end(&mut self, end: End) {
        match end {
            End::Stopped(place, stream) => {
                if let Some(link) = self.links.get_mut(&place.peer) {
                    link.put(place.connection, place.lane, stream);
                }
                self.settle(&place.peer);
            }
            // One stream less is no link any more: a new one heals it.
            End::Broken(place) => {
                self.swarm.close_connection(place.connection);
            }
            End::Violated(place, violation) => {
                tracing::warn!(event = "stream_violated", peer = %place.peer, %violation);
                self.swarm.close_connection(place.connection);
                self.penalize(place.peer, BAD_STREAM);
            }
        }
    }

    pub(super) fn on_ping(&mut self, event: ping::Event) {
        match event.result {
            Ok(round_trip) => {
                if let Some(link) = self.links.get_mut(&event.peer) {
                    link.round_trip = Some(round_trip);
                }
                self.show();
            }
            Err(error) => {
                tracing::info!(event = "peer_silent", peer = %event.peer, %error);
                self.swarm.close_connection(event.connection);
            }
        }
    }

    /// Closes all connections to a peer; what follows, follows from their end.
    pub(super) fn close(&mut self, peer: &PeerId) {
        if self.swarm.disconnect_peer_id(*peer).is_err() {
            tracing::debug!(event = "closed_already", %peer);
        }
    }

    pub(super) fn dial(&mut self, peer: PeerId, addresses: Vec<Multiaddr>) {
        if self.links.contains_key(&peer) {
            return;
        }
        // A port of its own: dialled from the port it listens on, two peers that dial at once would meet in one connection, with
        // nobody to answer.
        let dial = DialOpts::peer_id(peer)
            .addresses(addresses)
            .condition(PeerCondition::DisconnectedAndNotDialing)
            .allocate_new_port()
            .build();
        self.guests.dialled(&peer);
        if let Err(error) = self.swarm.dial(dial) {
            self.on_dial_failed(peer, &error);
        }
    }

    fn on_dial_failed(&mut self, peer: PeerId, error: &DialError) {
        if self.links.contains_key(&peer) {
            return;
        }
        tracing::debug!(event = "dial_failed", %peer, %error);
        match error {
            DialError::WrongPeerId { obtained, .. } => {
                tracing::warn!(event = "other_peer_at_address", %peer, found = %obtained);
                self.guests.failed(peer, LinkError::Refused(cybermesh_proto::Code::PeerHello));
            }
            // The gate has noted more than this, if the peer got that far.
            _ => self.guests.unreachable(peer),
        }
        self.book.again(&peer, Instant::now());
        self.show();
    }
}

/// The address as people write it; `None` for anything but TCP over IP.
pub(super) fn socket_address(address: &Multiaddr) -> Option<SocketAddr> {
    let mut parts = address.iter();
    let host: IpAddr = match parts.next()? {
        Protocol::Ip4(host) => host.into(),
        Protocol::Ip6(host) => host.into(),
        _ => return None,
    };
    match parts.next()? {
        Protocol::Tcp(port) => Some(SocketAddr::new(host, port)),
        _ => None,
    }
}
