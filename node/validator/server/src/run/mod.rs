//! Assembles a running node. The parts start in this order and stop in roughly the reverse order:
//!
//! ```text
//!   home ─▶ listeners ─▶ stores ─▶ network ─▶ engine ─▶ API ─▶ join, admin port
//! ```

mod api_runtime;
mod capture;
mod first_changes;
mod inbox;
mod join;
mod memory;
mod node;
mod scrub;

pub use node::{ExitReason, RunningNode, start};
