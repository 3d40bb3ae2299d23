//! Between the engine and its peers: the same words on both sides, so that neither has to know the other.

use std::sync::Arc;

use cybermesh_consensus::Peer;
use cybermesh_engine::{Arrival, InboundSink, Network, Ticket, To, Verdict};
use cybermesh_net::{EventReceiver, Member, NetworkHandle, PeerNumber};
use cybermesh_proto::agree::Validator;
use cybermesh_proto::peer::Kind;

use super::capture::Capture;

/// The links as the engine uses them.
pub(super) struct Peers(pub(super) NetworkHandle);

impl Network for Peers {
    fn send(&self, to: To, kind: Kind, bytes: Arc<[u8]>) {
        let to = match to {
            To::All => cybermesh_net::Destination::All,
            To::Member(key) => cybermesh_net::Destination::Member(key),
            To::Peer(peer) => cybermesh_net::Destination::Peer(PeerNumber(peer.0)),
        };
        self.0.send(to, kind, bytes);
    }

    fn judged(&self, ticket: Ticket, verdict: Verdict) {
        let verdict = match verdict {
            Verdict::Good => cybermesh_net::Verdict::Good,
            Verdict::Unclear => cybermesh_net::Verdict::Unclear,
            Verdict::Bad => cybermesh_net::Verdict::Bad,
        };
        self.0.judged(cybermesh_net::Ticket(ticket.0), verdict);
    }

    fn members(&self, members: Vec<Validator>) {
        self.0.members(members.iter().map(Member::from).collect());
    }

    fn blame(&self, peer: Peer) {
        self.0.blame(PeerNumber(peer.0));
    }
}

/// Brings the engine whatever arrives, until the network ends.
pub(super) async fn listen(mut arrivals: EventReceiver, ear: InboundSink, mut capture: Option<Capture>) {
    while let Some(arrival) = arrivals.next().await {
        if let (Some(capture), cybermesh_net::Arrival::Message { kind, bytes, .. }) = (&mut capture, &arrival)
        {
            capture.keep(*kind, bytes);
        }
        ear.on_event(match arrival {
            cybermesh_net::Arrival::Message { from, kind, bytes, ticket } => Arrival::Message {
                from: Peer(from.0),
                kind,
                bytes,
                ticket: ticket.map(|ticket| Ticket(ticket.0)),
            },
            cybermesh_net::Arrival::Connected { peer, key, .. } => Arrival::Connected(Peer(peer.0), key),
            cybermesh_net::Arrival::Gone(peer) => Arrival::Gone(Peer(peer.0)),
        });
    }
}
