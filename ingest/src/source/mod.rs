//! What comes in: records of `ai.*`, read by every node, handed in by one of them.
//!
//! ```text
//!   record ─▶ value: a signed event? ─▶ partition: whose turn, decided, refused? ─▶ position moves over what is final
//!                     └─ no ─▶ letter: to the topic of dead letters
//! ```

mod dead_letter;
mod messages;
mod partition;
mod position;
mod record;
mod takeover;

pub use dead_letter::{
    DEAD_LETTER_HEADERS, DeadLetter, RecordRef, dead_letter, dead_letter_ref, parse_dead_letter,
};
pub use messages::{Effect, Input, Limits};
pub use partition::PartitionState;
pub use position::{LogAnomaly, Position, ResumePoint, resume_point};
pub use record::{EventMeta, Record, event_meta, signed_event};
pub use takeover::{TakeoverClock, rank};
