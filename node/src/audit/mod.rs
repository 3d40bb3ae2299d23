//! A node's own log: whom it turned away, and why.
//!
//! One JSON object a line. `previous` is the hash of the line before it, as a leaf of an RFC 6962 tree: who has a copy of the last line, or
//! of the root, finds out whether anything before it was changed, removed or put in between.
//!
//! **Promises**: nobody is refused at an address of this node without a line that counts him; a node that cannot write it ends.
//!
//! **Bounds**: those of one place and reason are counted together, and at most [`ENTRIES_MAX`] places at once; while it goes on, a line
//! comes every minute. [`Rotation`] bounds the size and the number of the files.
//!
//! **After a crash** a line that was half written is removed. Up to a minute of knocking can be missing.

mod check;
mod log;
mod refusals;

pub(crate) use check::{CheckReport, check_files};
pub(crate) use log::Leaf;
pub use log::{Log, Rotation};
pub use refusals::{ENTRIES_MAX, Refusals, run_writer};
