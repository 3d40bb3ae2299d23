//! The bridge, a client that connects a cluster with Kafka. `docs/concepts/bus.md` describes it.
//!
//! ```text
//!   ai.*      ─▶ group NAME.in  ─▶ Backlog ─▶ any node ─▶ proof or dead letter ─▶ offset
//!   control.* ◀─ group NAME.out ◀─ a sink of the forwarder ◀─ verified heights of any node
//! ```
//!
//! # Guarantees
//!
//! - An offset passes a record only after its events have provably used their numbers, or its dead
//!   letter is stored. A key over its quota gets an offset of its own.
//! - Every decided record reaches its topic in order, maybe more than once. A gap stops the writer.
//! - The bridge uses no topic whose settings can lose records. A problem in one direction does not
//!   stop the other.
//! - The bridge leaves its groups while it reaches too few nodes.
//!
//! The bridge has no disk. After a crash, another member continues at the offsets of about a second
//! before.

// Most numbers in this crate come from the broker, and an overflow would end the process.
#![cfg_attr(
    not(test),
    deny(clippy::arithmetic_side_effects, clippy::indexing_slicing)
)]

mod backlog;
mod content;
mod context;
pub mod dlq;
mod inbound;
mod member;
mod metrics;
mod outbound;
mod reread;
mod serve;
mod throttled;
mod topics;

pub use context::Settings;
pub use outbound::resend_control;
pub use serve::serve;
pub use topics::{inbound_topics, outbound_topics};
