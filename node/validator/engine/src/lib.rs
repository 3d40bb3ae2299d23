//! The threads that drive the pure consensus core, the batch state machine and the executor, and
//! connect them to the stores and the network.
//!
//! The engine does not depend on libp2p, gRPC or configuration files. Messages leave through a
//! [`Network`](cybermesh_proto::network::Network) and arrive through the [`InboundSink`]. The API
//! uses an [`EngineHandle`].
//!
//! **Guarantees**: effects are performed in order. A proposal, vote, timeout or attestation leaves
//! the node only after its safety record is on disk. A batch may leave before its write. Votes
//! never queue behind batches, and every queue is bounded.
//!
//! **Failures**: a full disk pauses the engine. Any other failed write ends the process. A broken
//! invariant, or a result that differs from the certified result, halts the engine, and [`Status`]
//! gives the reason. In an epoch that is too new for this binary, the engine signs and admits
//! nothing, but answers reads and its peers' requests.
//!
//! ```text
//!                                  safety record
//!                                        ▲
//!   InboundSink ─┬─────────────────▶ consensus ◀──▶ apply ─▶ state store
//!                │                     ▲   ▲
//!                │                     ▼   └──────────┐
//!                └─▶ workers ◀───▶ mempool ◀──▶ payload_writer ─▶ payload store
//!                                      ▲
//!   EngineHandle ──▶ admission ────────┘
//! ```
//!
//! | thread | job | queue limit | when the queue is full |
//! |---|---|---|---|
//! | `consensus` | verifies small messages, drives the core, signs, writes the safety record | 24 MiB per peer | drops; the peer resends |
//! | `signer` (only with a token) | signs for `consensus`, and retries while the token is away | the statements that the core expects | – |
//! | `worker` (one or more) | verifies batches and blocks, serves sync requests | 24 MiB per peer | drops; the peer resends |
//! | `snapshots` | serves pieces of snapshots, and pins versions | 6 requests per peer | drops; the peer resends |
//! | `mempool` | drives the batch state machine | 24 MiB per peer | drops; the batch is requested later |
//! | `payload_writer` | writes the payload store | the senders' work in flight | – |
//! | `apply` | executes blocks, writes the state store | one execution at a time, ordered by the core | – |
//! | `retention` | sets the horizon of pruning, drops old payload and files, writes index files | – | – |
//! | `admission` | validates submitted items | 24 MiB per submitter | refuses with `mempool.full` |
//! | `disk` | measures the free space | – | – |
//!
//! Peers and submitters are served fairly by bytes, so a flood delays only its sender.

mod admission;
mod apply;
mod caches;
mod clock;
mod committees;
mod consensus;
mod disk;
mod engine;
mod error;
mod finality;
mod handle;
mod heartbeats;
mod load;
mod locks;
mod mailbox;
mod mempool;
mod messages;
mod metrics;
mod observer;
mod payload_writer;
mod pins;
mod readiness;
mod recent;
mod recovery;
mod registry;
mod repeats;
mod replay;
mod retention;
mod serve;
mod shared;
mod signer;
mod spent;
mod surplus;
#[cfg(test)]
mod test_node;
mod timed;
mod verifier;

pub use cybermesh_mempool::DiskSpace;
pub use disk::{DiskProbe, DiskReading, report_full_disk};
pub use engine::{Engine, EngineParts};
pub use error::EngineError;
pub use handle::{
    Admitted, BlockOutcomes, Capacity, CertifiedHead, Dropped, EngineHandle, ItemSender, NodeState,
    PendingAdmission, QcSummary, Rebuild, SUBMISSION_BYTES, Status, Submission, Submissions,
    answer,
};
pub use heartbeats::Heartbeats;
pub use recent::RecentBatches;
pub use replay::{Replayed, certified_on_disk, replay};
pub use timed::{TimedBlock, TimedBlocks, TimedEvent};
pub use verifier::InboundSink;
