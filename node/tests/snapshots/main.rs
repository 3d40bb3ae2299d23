//! Tests snapshots of a node with real stores, executor and keys.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, missing_docs)]

#[allow(dead_code)]
#[path = "../access/client.rs"]
mod client;
mod commands;
#[path = "../common/mod.rs"]
mod common;
mod forgeries;
mod reads;
mod recover;
mod repair;
#[allow(dead_code)]
#[path = "../access/server.rs"]
mod server;
mod source;
mod stores;
#[path = "../test_node/mod.rs"]
mod test_node;
