//! Tests a node's APIs, and the clients that must not trust them.

pub mod access;
pub mod audit;
#[cfg(feature = "gate")]
pub mod cluster;
pub mod forged_replies;
pub mod grpc;
pub mod http;
pub mod memory;
pub mod pqc;
pub mod pruned;
pub mod test_node;
pub mod tls;
