//! Who a peer is and how it stands, in our words and in libp2p's.

use std::time::{Duration, SystemTime};

use cybermesh_proto::Code;
use cybermesh_proto::network::Peer;
use cybermesh_proto::wire::Fixed;
use libp2p::PeerId;
use libp2p::identity::{PublicKey, ed25519};
use rustls::{CommonState, NamedGroup};

/// What a peer is to this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum PeerRole {
    /// A validator of this epoch, its keys proven.
    Member,
    /// A peer of the configuration; only its network key is proven.
    Observer,
}

impl PeerRole {
    /// The word used in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Member => "member",
            Self::Observer => "observer",
        }
    }
}

/// Why there was no link at the last attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkError {
    /// Nobody answered, or what answered does not speak our protocol.
    Unreachable,
    /// This node refused the peer.
    Refused(Code),
    /// The peer refused this node.
    RefusedByPeer(Code),
}

/// How a known peer stands.
#[derive(Clone, PartialEq, Debug)]
pub struct PeerState {
    /// Its name, or the beginning of its key.
    pub name: String,
    /// Its network key.
    pub key: Fixed<32>,
    /// What it is to this node.
    pub role: PeerRole,
    /// Where it is dialled, if this node knows.
    pub address: Option<String>,
    /// The link, if there is one.
    pub link: Option<LinkState>,
    /// Points of blame; they decay.
    pub penalty: f64,
    /// Why there was no link at the last attempt.
    pub last_error: Option<LinkError>,
}

/// A link to a peer.
#[derive(Clone, PartialEq, Debug)]
pub struct LinkState {
    /// Its number.
    pub number: Peer,
    /// The key exchange of its newest connection.
    pub key_exchange: KeyExchange,
    /// Where the peer is, as this node sees it.
    pub remote: String,
    /// Since when.
    pub since: SystemTime,
    /// How long an answer takes, once measured.
    pub round_trip: Option<Duration>,
}

/// The name that libp2p gives to a network key.
pub(crate) fn peer_id(key: &Fixed<32>) -> Option<PeerId> {
    ed25519::PublicKey::try_from_bytes(&key.0).ok().map(|key| PublicKey::from(key).to_peer_id())
}

/// The network key inside libp2p's name; `None` for keys that are not Ed25519.
pub(crate) fn network_key(peer: &PeerId) -> Option<Fixed<32>> {
    let key = PublicKey::try_decode_protobuf(peer.as_ref().digest()).ok()?;
    key.try_into_ed25519().ok().map(|key| Fixed(key.to_bytes()))
}

/// The key exchange of a link. Whoever records a classical one today reads it when quantum computers come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum KeyExchange {
    /// X25519 and ML-KEM-768 together; holds as long as one of them does.
    X25519MlKem768,
    /// X25519 alone: classical.
    X25519,
    /// Any other: treated as classical.
    Other,
}

impl KeyExchange {
    /// Its name in metrics, logs and tables.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::X25519MlKem768 => "X25519MLKEM768",
            Self::X25519 => "X25519",
            Self::Other => "other",
        }
    }

    /// Whether it withstands a quantum computer.
    #[must_use]
    pub const fn is_post_quantum(self) -> bool {
        matches!(self, Self::X25519MlKem768)
    }

    /// What a finished handshake agreed on.
    pub(crate) fn of(state: &CommonState) -> Self {
        match state.negotiated_key_exchange_group().map(|group| group.name()) {
            Some(NamedGroup::X25519MLKEM768) => Self::X25519MlKem768,
            Some(NamedGroup::X25519) => Self::X25519,
            _ => Self::Other,
        }
    }
}
