//! What goes out: the records of `control.*`, written by one node at a time, followed by all.
//!
//! ```text
//!   topics ─▶ follower (a consumer, by the rule of consumers) ─▶ how far each partition is ─▶ reports ─▶ state: confirmed cursor
//!                 ▲                                                     │
//!   term is ours ─▶ publisher: fence ─▶ read on ─▶ publish from there ◀─┘   outbox: certified heights
//! ```

mod follower;
mod publisher;

pub use follower::{Checkpoint, Follower};
pub use publisher::{
    Effect, Input, OutboundRecord, OutboxReader, PublishError, Publisher, StoreReadError, Term,
};
