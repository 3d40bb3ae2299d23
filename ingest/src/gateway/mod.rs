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

mod batch;
mod cursor;
mod mapping;
mod rule;
mod settings;
mod stream;

pub(crate) use batch::Batch;
pub use cursor::{Cursor, Entry, EntryId, Plan};
pub use mapping::{Field, Format, Mapping};
pub use rule::Rule;
pub use settings::{
    DirectSource, RedisAccess, RedisUrl, STREAMS_MAX, ServerTls, Settings, Source, Transport,
};
pub use stream::{
    BATCH_EVENTS_MAX, BacklogWatch, Checkpoint, Origin, ResumePoint, StartAt, Stream, StreamProgress,
    TRANSACTION_RECORDS_MAX, UnsignedEvent, Watermarks, resume_point, unused_seq,
};
