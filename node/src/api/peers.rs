//! What a node says of its peers.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use cybermesh_net::{LinkError, LinkState, PeerState};

use super::pb;

/// Gives the peers as they are now.
pub type PeerList = Arc<dyn Fn() -> Vec<PeerState> + Send + Sync>;

impl From<PeerState> for pb::Peer {
    fn from(peer: PeerState) -> Self {
        Self {
            name: peer.name,
            key: peer.key.0.to_vec(),
            role: peer.role.name().to_owned(),
            address: peer.address.unwrap_or_default(),
            link: peer.link.map(pb::Link::from),
            last_error: peer.last_error.map(describe).unwrap_or_default(),
        }
    }
}

impl From<LinkState> for pb::Link {
    fn from(link: LinkState) -> Self {
        let since = link.since.duration_since(UNIX_EPOCH).unwrap_or_default();
        let round_trip = link.round_trip.unwrap_or_default();
        Self {
            key_exchange: link.key_exchange.name().to_owned(),
            remote: link.remote,
            since_ms: u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
            round_trip_us: u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX),
        }
    }
}

fn describe(error: LinkError) -> String {
    match error {
        LinkError::Unreachable => "does not answer".into(),
        LinkError::Refused(code) => format!("refused: {code}"),
        LinkError::RefusedByPeer(code) => format!("refuses us: {code}"),
    }
}
