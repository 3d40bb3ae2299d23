//! What comes in: records of `ai.*`, read by every node, handed in by one of them.
//!
//! ```text
//!   record ─▶ value: a signed event? ─▶ partition: whose turn, decided, refused? ─▶ position moves over what is final
//!                     └─ no ─▶ letter: to the topic of dead letters
//! ```

mod answer;
mod begin;
mod dead_letter;
mod partition;
mod position;
mod record;
mod takeover;
mod value;
mod window;

pub use begin::{LogAnomaly, ResumePoint, resume_point};
pub use dead_letter::{
    DEAD_LETTER_HEADERS, DeadLetter, RecordRef, dead_letter, dead_letter_ref, parse_dead_letter,
};
pub use partition::{Effect, Input, Limits, PartitionState};
pub use position::Position;
pub use record::Record;
pub use takeover::{TakeoverClock, rank};
pub use value::{EventMeta, event_meta, signed_event};
