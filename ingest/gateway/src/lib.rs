//! The gateway turns unsigned records into events, for detectors that cannot sign.
//!
//! ```text
//!   record ─▶ Mapping (fields) ─▶ BatchKeys (sequence number, encryption) ─▶ event, to be bundled and sent
//!                ├─ filtered ─▶ counted, and uses no sequence number
//!                └─ invalid or rejected ─▶ dead letter, which uses no sequence number
//! ```
//!
//! **Guarantees**: rereading a record gives the same event, and no two records share a sequence
//! number. Each partition has its own stream, and the next sequence number is committed together
//! with the offset (ADR 0064), so both guarantees survive a crash. A log or a Redis stream keeps
//! the same in its cursor.
//!
//! # Code map
//!
//! | files | topic |
//! |---|---|
//! | `settings`, `source_table`, `source`, `rules` | the configuration file, the kinds of sources, and the presets |
//! | `serve`, `keys`, `sources/direct` | the start of all sources |
//! | `sources/` | one module for each kind of input |
//! | `wrapped`, `document`, `mapping`, `fields`, `times`, `geo`, `jails`, `person`, `encryption` | from a record to an event |
//! | `delivery`, `window`, `memory`, `cursor`, `chain` | from events to the chain, exactly once |
//! | `dead_letters`, `dead_retry` | refused records |
//! | `tally`, `evidence`, `audience`, `reporter`, `survey` | counts, problems, reports, and `cybermesh gateway check` |

// Most numbers in this crate come from a broker, and an overflow would end the process.
#![cfg_attr(
    not(test),
    deny(clippy::arithmetic_side_effects, clippy::indexing_slicing)
)]

mod audience;
mod chain;
mod cursor;
mod dead_letters;
mod dead_retry;
mod delivery;
mod document;
mod encryption;
mod envelope;
mod evidence;
mod fields;
mod geo;
mod host;
mod jails;
mod keys;
mod mapping;
mod memory;
mod near_miss;
mod person;
mod repeats;
mod reporter;
mod rules;
mod serve;
mod settings;
mod source;
mod source_table;
mod sources;
mod survey;
mod tally;
mod texts;
mod times;
mod window;
mod wrapped;

use cybermesh_proto::{Code, Refusal};
use cybermesh_service::{Failure, files};

pub use chain::{ChainStream, Conditions};
pub use dead_letters::DeadLetters;
pub use delivery::Delivery;
pub use encryption::BatchKeys;
pub use fields::Fields;
pub use host::{HOST_LOGS, serve_host};
pub use jails::jail_remedy;
pub use keys::Start;
pub use mapping::{Mapped, Mapping, RECORD_EVENTS_MAX};
pub use rules::{PRESETS, Preset};
pub use serve::serve;
pub use settings::{ServerTls, Settings, ShortOptions};
pub use source::{DirectSource, RedisUrl, STREAMS_MAX, SocketSource, Source, StartAt, Transport};
pub use sources::kafka::{GatewayError, Member};
pub use survey::{Sighting, Skipped, Survey, Unmatched, read_journal};
pub use tally::{Counts, Tally};

/// The remedy for an invalid file. The remedy of the code applies to a node's settings.
pub const CONFIG_REMEDY: &str =
    "correct the file of --config; docs/reference/settings.md lists its keys";
/// The configuration file has at most 1 MiB, enough for thousands of templates.
const CONFIG_BYTES_MAX: usize = 1024 * 1024;

/// Reads a gateway's configuration file.
pub fn read_config(file: &std::path::Path) -> Result<Settings, Failure> {
    let text = files::read(file, CONFIG_BYTES_MAX)?;
    let invalid = Failure::usage(format!("{} is invalid", file.display()), CONFIG_REMEDY);
    let settings = Settings::parse_in(&String::from_utf8_lossy(&text), &file.with_file_name(""));
    settings.map_err(|why| Failure {
        because: Some(why),
        ..invalid
    })
}

/// Refuses a setting. The note says what is wrong, and how to correct it.
fn bad_setting(note: impl std::fmt::Display) -> Refusal {
    Refusal::new(Code::ConfigField, note.to_string())
}
