//! The pure logic of the inbound path.
//!
//! Every node reads every partition of the *source* topics, `ai.*`. A record contains one bundle. One node submits a
//! partition's bundles immediately, and the others take over if events remain undecided.
//!
//! ```text
//!   Record ─▶ bundle_meta ─▶ PartitionState ─▶ submit ─▶ decided ────────▶ Position advances
//!                                 └─ invalid or refused ─▶ dead letter ──────┘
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
pub use record::{BundleMeta, EventMeta, Record, bundle_bytes, bundle_meta, decode_bundle};
pub use takeover::{TakeoverClock, rank};
