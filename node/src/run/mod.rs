//! Assembles a running node. The parts start in this order and stop in roughly the reverse order:
//!
//! ```text
//!   home ─▶ listeners ─▶ stores ─▶ network ─▶ engine ─▶ API, bus, admin port
//! ```

mod capture;
mod memory;
mod node;

pub(crate) use node::OPEN_FILES_MIN;
pub use node::{ExitReason, RunningNode, start};
