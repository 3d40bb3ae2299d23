//! The gateway: records of plain topics become events, for detectors that cannot sign.
//!
//! ```text
//!   record ─▶ mapping: what does it say? ─▶ stream: its number ─▶ event, to be signed and sent
//!                      └─ nothing ─▶ letter: to the topic of dead letters, without a number
//! ```
//!
//! **Promises**: a record gives the same event whenever it is read again, and no two records give events of one number. For that
//! a partition has a stream of its own, and the next number is kept with the offset that it belongs to ([`Checkpoint`]).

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
