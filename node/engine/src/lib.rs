//! The engine: everything between sockets and disks that makes a running validator of a pure core.
//!
//! **Promises**: effects are performed in their order; a statement leaves only after what it commits this node to is on disk;
//! votes wait behind no payload; every queue is bounded; a storage error, a broken rule or another result than the certified
//! one ends the node's part, and [`Status`] says why.
//!
//! **Knows nothing of**: libp2p, gRPC, files of configuration. Peers come in through [`Network`], readers through [`EngineHandle`].
//!
//! ```text
//!              Ear ─▶ post ───────────▶ agree ◀──▶ apply ─▶ state store
//!   network ──┤                          │  ▲ ╲
//!              └───▶ clerks ◀──▶ desk ◀──┘  │  safety record
//!   Door ─▶ gate ─────────────▶   │         │
//!                                 └─▶ keeper ─▶ payload store
//! ```
//!
//! | thread | owns | its queue | when that is full |
//! |---|---|---|---|
//! | `agree` | core, safety record, signer | 24 MiB of messages of each peer | dropped; they are sent again |
//! | `post` | – | 24 MiB of small messages of each peer | dropped; they are sent again |
//! | `clerk`, some | – | 24 MiB of large messages and questions of each peer | dropped; batches are offered again |
//! | `desk` | mempool, what is asked for | 24 MiB of batches of each peer | dropped; they are asked for |
//! | `keeper` | payload store's writes | what the others may have under way | – |
//! | `apply` | state store's writes | the same: at most the bound of ordering | – |
//! | `gate` | – | 24 MiB of submissions of each client, as many of the bus and of reports | refused: `mempool.full` |
//!
//! Peers and submitters are served in turn, by bytes: a flood delays only its sender.

mod admission;
mod apply;
mod bus_feed;
mod caches;
mod clock;
mod committees;
mod consensus;
mod engine;
mod error;
mod gossip_limiter;
mod handle;
mod mailbox;
mod mempool;
mod messages;
mod metrics;
mod payload_writer;
mod recovery;
mod registry;
mod serve;
mod shared;
mod spent;
#[cfg(test)]
mod test_node;
mod verifier;

pub use bus_feed::{AppliedBlock, BusFeed};
pub use engine::{Engine, EngineParts};
pub use error::EngineError;
pub use handle::{
    Admitted, CertifiedHead, Dropped, EngineHandle, NodeState, PendingAdmission, SUBMISSION_BYTES, Status,
    Submission, Submissions, Submitter, answer,
};
pub use verifier::InboundSink;
