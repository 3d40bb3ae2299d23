//! The gateway turns unsigned records into events, for detectors that cannot sign.
//!
//! ```text
//!   record ─▶ Mapping (fields) ─▶ Stream (sequence number) ─▶ event, to be signed and sent
//!                └─ invalid ─▶ dead letter, which uses no sequence number
//! ```
//!
//! **Guarantees**: rereading a record gives the same event, and no two records share a sequence number. Each
//! partition has its own stream, and the next sequence number is committed together with the offset
//! ([`Checkpoint`]), so both guarantees survive a crash. A Redis stream keeps the same in its [`Cursor`].

// Most numbers in this crate come from a broker, and an overflow would end the process.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

mod batch;
mod cursor;
mod direct;
mod http_source;
mod kafka_source;
mod mapping;
mod redis_source;
mod serve;
mod settings;
mod socket_source;
mod stream;

pub(crate) use batch::Batch;
pub use cursor::{Cursor, Entry, EntryId, Plan};
pub use direct::Start;
pub use kafka_source::{Gateway, GatewayError, GatewaySigner};
pub use mapping::{Field, Format, Mapping};
pub use serve::serve;
pub use settings::{
    DirectSource, RedisAccess, RedisUrl, STREAMS_MAX, ServerTls, Settings, SocketSource, Source, Transport,
};
pub use stream::{
    BacklogWatch, Checkpoint, Origin, ResumePoint, StartAt, Stream, StreamProgress, TRANSACTION_RECORDS_MAX,
    Watermarks, resume_point,
};

/// The remedy for an invalid file. The remedy of the code applies to a node's settings.
pub const CONFIG_REMEDY: &str = "correct the file of --config; docs/reference/gateway.md lists its keys";
