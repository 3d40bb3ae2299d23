//! Tests access control through the sockets of a node with real stores, executor and keys.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, missing_docs)]

mod allowed_ips;
mod client;
#[path = "../common/mod.rs"]
mod common;
mod connections;
mod console;
mod credentials;
mod issuer;
mod log;
mod logins;
mod memory;
mod model;
mod proofs;
mod reads;
mod routes;
mod server;
mod streams;
mod table;
#[path = "../test_node/mod.rs"]
mod test_node;
