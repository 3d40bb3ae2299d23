//! The pure logic of the outbound path. One node at a time writes `control.*`, and all nodes verify it.
//!
//! ```text
//!   certified outbox ─▶ Publisher ─▶ control.* ─▶ Follower ─▶ reports to the chain
//!                           ▲                        │
//!                           └─ last sequence numbers ┘
//! ```

mod follower;
mod publisher;

pub use follower::{Checkpoint, Follower};
pub use publisher::{Effect, Input, OutboundRecord, OutboxReader, Publisher, StoreReadError, Term};
