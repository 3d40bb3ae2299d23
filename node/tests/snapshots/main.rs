//! Tests snapshots of a node with real stores, executor and keys.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, missing_docs)]

mod commands;
#[path = "../common/mod.rs"]
mod common;
mod forgeries;
mod recover;
mod repair;
mod source;
mod stores;
#[path = "../test_node/mod.rs"]
mod test_node;
