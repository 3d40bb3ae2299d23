//! Connects a node to Apache Kafka: events come in on `ai.*`, and proven records go out on `control.*`.
//!
//! [`source`] (inbound) and [`relay`] (outbound) are pure state machines, and [`kafka`] drives them against a
//! broker. [`bridge`] runs both for one node. `docs/internals/bus.md` describes the threads and limits.
//!
//! # Guarantees
//!
//! - A partition's stored offset, its *position*, passes an event only after the outcome is certified or the
//!   dead letter is stored. A crash therefore loses no event.
//! - Every decided record reaches its topic. A verifying consumer applies each record once and in order.
//! - A crashed or Byzantine node cannot suppress events or records, because another node takes over.

// Most numbers in this crate come from the broker, and an overflow would end the process.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

pub mod bridge;
pub mod dlq_entry;
pub mod kafka;
pub mod relay;
pub mod source;
