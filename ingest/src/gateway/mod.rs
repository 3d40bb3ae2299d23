//! The gateway turns unsigned records into events, for detectors that cannot sign.
//!
//! ```text
//!   record ─▶ Mapping (fields) ─▶ Stream (sequence number) ─▶ event, to be signed and sent
//!                └─ invalid ─▶ dead letter, which uses no sequence number
//! ```
//!
//! **Guarantees**: rereading a record gives the same event, and no two records share a sequence number. Each
//! partition has its own stream, and the next sequence number is committed together with the offset
//! ([`Checkpoint`]), so both guarantees survive a crash.

mod mapping;
mod rule;
mod settings;
mod stream;

pub use mapping::{Field, Format, Mapping};
pub use rule::Rule;
pub use settings::{STREAMS_MAX, Settings, Source};
pub use stream::{
    Checkpoint, Origin, ResumePoint, StartAt, Stream, TRANSACTION_RECORDS_MAX, Watermarks, resume_point,
};
