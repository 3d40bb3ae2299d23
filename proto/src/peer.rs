//! What peers send each other: the kind of each message, its number on the wire, its limit, and its way.
//!
//! **Ways.** Gossip reaches everybody even where two peers have no link, and may lose, delay or reorder; what has to arrive
//! goes straight to its peer. Payload has a stream of its own, so that no vote waits behind a batch.

use crate::agree::{
    Attestation, Batch, BlocksResponse, CatchUpResponse, Evidence, Heartbeat, OwnStatements,
    OwnStatementsRequest, Proposal, RecoveryReport, RecoveryRequest, SyncRequest, Timeout, Vote,
};
use crate::wire::Wire;

/// How a message travels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
    /// To everybody, passed on by those who have checked it. Sent again, it goes straight.
    Gossip,
    /// Straight to its peer, before anything large.
    Direct,
    /// Straight to its peer, beside what is small.
    Payload,
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $number:literal, $name:literal, $way:ident, $max:expr;)+) => {
        /// What a message between peers is.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[repr(u8)]
        pub enum Kind {
            $($(#[$doc])* $kind = $number,)+
        }

        impl Kind {
            /// All kinds, ascending by number.
            pub const ALL: &'static [Self] = &[$(Self::$kind,)+];

            /// Its name in metrics and logs; gossip topics are `consensus/<name>`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$kind => $name,)+ }
            }

            /// How it travels.
            #[must_use]
            pub const fn way(self) -> Way {
                match self { $(Self::$kind => Way::$way,)+ }
            }

            /// The most bytes that a message of this kind has; more are refused before they are read.
            #[must_use]
            pub const fn bytes_max(self) -> usize {
                match self { $(Self::$kind => $max,)+ }
            }

            /// The kind of a number on the wire.
            #[must_use]
            pub const fn from_number(number: u8) -> Option<Self> {
                match number { $($number => Some(Self::$kind),)+ _ => None }
            }
        }
    };
}

kinds! {
    /// A leader's proposal.
    Proposal = 1, "proposal", Gossip, Proposal::BYTES_MAX;
    /// A vote.
    Vote = 2, "vote", Direct, Vote::BYTES_MAX;
    /// A timeout, with the certificates beside it.
    Timeout = 3, "viewchange", Gossip, Timeout::BYTES_MAX;
    /// An attestation of a decision.
    Attestation = 4, "attest", Direct, Attestation::BYTES_MAX;
    /// A sign of life.
    Heartbeat = 5, "heartbeat", Gossip, Heartbeat::BYTES_MAX;
    /// Evidence against a validator.
    Evidence = 6, "evidence", Gossip, Evidence::BYTES_MAX;
    /// A question: what is newer, blocks, a batch.
    SyncRequest = 7, "sync-request", Direct, SyncRequest::BYTES_MAX;
    /// The certificates that moved a peer on.
    CatchUpResponse = 8, "catch-up-response", Direct, CatchUpResponse::BYTES_MAX;
    /// Blocks that were asked for.
    BlocksResponse = 9, "blocks-response", Payload, BlocksResponse::BYTES_MAX;
    /// A batch, pushed or asked for.
    Batch = 10, "batch", Payload, Batch::BYTES_MAX;
    /// A timeout has arrived: 16 bytes, epoch and view.
    Acknowledgement = 11, "acknowledgement", Direct, 16;
    /// A question for the newest statements of the one who asks.
    OwnStatementsRequest = 12, "own-statements-request", Direct, OwnStatementsRequest::BYTES_MAX;
    /// The answer to it.
    OwnStatements = 13, "own-statements", Direct, OwnStatements::BYTES_MAX;
    /// A question of a node that forgot what it signed.
    RecoveryRequest = 14, "recovery-request", Direct, RecoveryRequest::BYTES_MAX;
    /// The signed report to it.
    RecoveryReport = 15, "recovery-report", Direct, RecoveryReport::BYTES_MAX;
}
