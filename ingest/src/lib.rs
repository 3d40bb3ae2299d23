//! The ingest room: the bus edge, both ways.
//!
//! **Promises**: no position moves past an event that is not final for this node; every decided record comes to stand in its topic,
//! once and in order for whoever follows the rule; neither a dead node nor a lying one withholds anything.
//!
//! **Two pure cores**, `step(input) → effects`, and thin threads around them: [`source`] for what comes in, [`relay`] for what
//! goes out. `docs/bus.md` has the map, the threads and the bounds. [`gateway`] is a process of its own, which signs for others.

// A broker chooses most numbers here, and an overflow would end the process.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

pub mod gateway;
pub mod kafka;
pub mod relay;
pub mod source;
