//! What follows from blame.

use std::collections::VecDeque;
use std::time::Instant;

use cybermesh_proto::network::Peer;
use libp2p::PeerId;

use super::Hub;
use crate::score::BAD_MESSAGE;

/// 1,024 links that ended: a peer would have to come back that often before the check of its message is done.
const FORMER_MAX: usize = 1024;

/// Whose the links were that have ended, the newest first: blame comes later than the message, and follows the peer.
#[derive(Default)]
pub(crate) struct Former(VecDeque<(Peer, PeerId)>);

impl Former {
    pub(super) fn note(&mut self, number: Peer, peer: PeerId) {
        self.0.truncate(FORMER_MAX - 1);
        self.0.push_front((number, peer));
    }
}

impl Hub {
    pub(super) fn blame_number(&mut self, number: Peer) {
        let present = self.links.values().map(|link| (link.number, link.peer));
        let peer = present.chain(self.former.0.iter().copied()).find(|(other, _)| *other == number);
        if let Some((_, peer)) = peer {
            self.penalize(peer, BAD_MESSAGE);
        }
    }

    pub(super) fn penalize(&mut self, peer: PeerId, points: f64) {
        let now = Instant::now();
        let Some(score) = self.scores.get_mut(&peer) else { return };
        let term = score.penalize(points, now);
        self.metrics.penalized(term.is_some());
        tracing::warn!(event = "peer_blamed", %peer, points = score.points(now), shut_out_s = term.map(|term| term.as_secs()));
        if let Some(term) = term {
            self.guests.shut_out(peer, now + term);
            self.close(&peer);
            self.book.again(&peer, now + term);
        }
        self.tell_gossip(&peer, now);
        self.show();
    }

    /// Lets blame fade where there is some.
    pub(super) fn forgive(&mut self, now: Instant) {
        let penalized: Vec<_> =
            self.scores.iter().filter(|(_, score)| score.points(now) > 0.0).map(|(peer, _)| *peer).collect();
        for peer in penalized {
            self.tell_gossip(&peer, now);
        }
    }

    /// Gossip takes the score over: below its threshold a peer's messages are not looked at.
    fn tell_gossip(&mut self, peer: &PeerId, now: Instant) {
        let doubted = self.is_doubted(peer, now);
        let score = if doubted { super::gossip::DOUBTED } else { 0.0 };
        self.swarm.behaviour_mut().gossip.set_application_score(peer, score);
    }

    pub(super) fn is_doubted(&self, peer: &PeerId, now: Instant) -> bool {
        self.scores.get(peer).is_some_and(|score| score.is_doubted(now))
    }
}
