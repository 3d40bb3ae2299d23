//! The gateway turns unsigned records into events, for detectors that cannot sign.
//!
//! ```text
//!   record ─▶ Mapping (fields) ─▶ BatchKeys (sequence number, encryption) ─▶ event, to be bundled and sent
//!                ├─ filtered ─▶ counted, and uses no sequence number
//!                └─ invalid or denied ─▶ dead letter, which uses no sequence number
//! ```
//!
//! **Guarantees**: rereading a record gives the same event, and no two records share a sequence number. Each
//! partition has its own stream, and the next sequence number is committed together with the offset
//! (ADR 0064), so both guarantees survive a crash. A log or a Redis stream keeps the same in its cursor.

// Most numbers in this crate come from a broker, and an overflow would end the process.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

mod chain;
mod cursor;
mod dead_letters;
mod dead_retry;
mod delivery;
mod document;
mod encryption;
mod keys;
mod mapping;
mod person;
mod reporter;
mod rules;
pub mod serve;
mod settings;
mod source;
mod sources;
mod survey;
mod tally;
mod times;
mod window;

pub use chain::{Chain, Conditions};
pub use dead_letters::DeadLetters;
pub use delivery::Delivery;
pub use encryption::BatchKeys;
pub use keys::Start;
pub use mapping::{Fields, Filter, Mapped, Mapping, RECORD_EVENTS_MAX};
pub use rules::{PRESETS, Preset};
pub use serve::serve;
pub use settings::{RedisAccess, ServerTls, Settings, ShortOptions};
pub use source::{DirectSource, RedisUrl, STREAMS_MAX, SocketSource, Source, StartAt, Transport};
pub use sources::kafka::{GatewayError, Member};
pub use survey::{Skipped, Survey};
pub use tally::{Counts, Tally};

/// The remedy for an invalid file. The remedy of the code applies to a node's settings.
pub const CONFIG_REMEDY: &str = "correct the file of --config; docs/reference/gateway.md lists its keys";
