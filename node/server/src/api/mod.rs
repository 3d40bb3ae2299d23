//! The node's gRPC API for queries and submissions. The [`http`] module serves the same data as JSON.
//!
//! **Guarantees.** A reply about decided data refers to one certified height, names it, and carries a proof
//! that verifies from the genesis hash. An admitted item is either decided or reported as refused. Each
//! refusal has a stable code and a remedy.
//!
//! **Refusals.** The API does not listen beyond loopback without TLS. The API refuses requests without a
//! [right](crate::access), oversized requests, and all store reads after the node has halted.
//!
//! **Limits.** The server allows 256 connections and 2,048 of agents, and each client 64 MiB for requests and replies. At most 16 row
//! reads, 2 block reads and 4 searches run at once, so clients cannot starve consensus of disk I/O. Each call declares
//! its other limits as constants.
//!
//! **Crashes.** The API has no persistent state. A client without an outcome queries the item ID again or
//! resends the same bytes.
//!
//! ```text
//! listener ─▶ acceptor ─▶ authorize ─▶ service ─┬▶ ReadPool ─▶ crate::chain ─▶ visibility    queries
//!                                               └▶ visibility ─▶ EngineHandle ─▶ engine      submissions
//! ```

mod acceptor;
mod address_filter;
mod admitted;
mod agents;
pub(crate) mod authorize;
mod budget;
mod chain;
mod connection;
mod heights;
mod history;
pub mod http;
mod items;
mod listener;
mod load;
mod log;
mod metered;
mod metrics;
mod needs;
mod query;
mod queues;
mod reads;
mod rows;
mod search;
mod serve;
mod service;
mod slots;
mod snapshot;
mod visibility;

pub use address_filter::AddressFilter;
pub use listener::{Listener, Shared, bind};
pub use serve::{ServeError, serve};
pub use service::PeerList;
pub(crate) use service::peer_reply;
