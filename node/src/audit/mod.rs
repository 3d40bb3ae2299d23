//! The node's local audit log of refused connections and requests.
//!
//! Each line is a JSON object whose `previous` field is the RFC 6962 leaf hash of the preceding line. An
//! auditor with a copy of the last line or of the root can detect any earlier modification, deletion or
//! insertion.
//!
//! **Guarantees.** A log line counts every client that a listener refuses. The log has space of its own on a
//! full disk. After that space is used up, the counts wait in memory. Any other failed write stops the node.
//!
//! **Limits.** Refusals with the same listener, address and code share one count, and at most [`ENTRIES_MAX`]
//! counts name an address. During sustained refusals, the node writes one line per count each minute.
//! [`Rotation`] bounds the size and number of the files.
//!
//! **Crashes.** The next start removes a torn line. Up to one minute of refusals can be missing.

mod check;
mod log;
mod refusals;

pub(crate) use check::{CheckReport, check_files};
pub use log::{Log, Rotation};
pub use refusals::{ENTRIES_MAX, Refusals, run_writer};
