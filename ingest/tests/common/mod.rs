//! A chain, a bus and nodes without processes, disks or sockets.
#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    missing_docs,
    dead_code,
    reason = "a fixture: what cannot be made must be seen, and no test uses all of it"
)]

pub mod bus;
pub mod chain;
pub mod instant_node;
pub mod node;
pub mod raw;
