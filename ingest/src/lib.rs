//! The parts that bridge, gateway and forwarder share: the Kafka client, and the formats of records and dead letters.

// Most numbers in this crate come from the broker, and an overflow would end the process.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

pub mod dead_file;
pub mod dlq_entry;
pub mod kafka;
pub mod source;
