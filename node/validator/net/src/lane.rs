//! The two lanes of a link, which keep votes from waiting behind batches.

use cybermesh_proto::peer::{Kind, Transport};

/// One of the two streams that each side of a connection writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Lane {
    /// Consensus messages, including gossiped kinds that are sent directly.
    Small,
    /// Batches and blocks.
    Payload,
}

impl Lane {
    pub(crate) const ALL: [Self; 2] = [Self::Small, Self::Payload];

    /// Returns the lane for direct messages of this kind.
    pub(crate) const fn of(kind: Kind) -> Self {
        match kind.transport() {
            Transport::Gossip | Transport::Direct => Self::Small,
            Transport::Payload => Self::Payload,
        }
    }

    /// Returns the name of the lane in metrics.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Small => "small",
            Self::Payload => "payload",
        }
    }
}

impl AsRef<str> for Lane {
    /// Returns the libp2p protocol id of the lane.
    fn as_ref(&self) -> &str {
        match self {
            Self::Small => "/cybermesh/small/1",
            Self::Payload => "/cybermesh/payload/1",
        }
    }
}
