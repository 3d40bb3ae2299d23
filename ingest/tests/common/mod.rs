//! Test fixtures: an in-memory chain, a broker model and simulated bridges.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    missing_docs,
    dead_code,
    reason = "fixtures should fail loudly, and no test uses all of them"
)]

pub mod bridges;
pub mod bus;
pub mod chain;
pub mod instant_node;
pub mod liar;
pub mod node;
pub mod raw;
pub mod transaction;
pub mod world;
