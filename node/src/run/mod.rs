//! A node that runs: everything put together, started in order, ended in order.
//!
//! ```text
//!   home ─▶ addresses taken ─▶ stores ─▶ links ─▶ engine ─▶ API, admin port        and back, in the other order
//! ```

mod capture;
mod memory;
mod node;

pub(crate) use node::OPEN_FILES_MIN;
pub use node::{ExitReason, RunningNode, start};
