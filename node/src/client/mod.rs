//! A client that believes no node.
//!
//! **Promise**: what [`Client`] gives out as decided was proven from the genesis hash it was made with. What cannot be proven
//! (a node's own status, that a list is complete) is named so where it is given out.
//!
//! **Refuses**: answers without proof, of another chain, of a past epoch, or about something else than was asked for
//! ([`ClientError::InvalidReply`]).
//!
//! **What no client can know from one node**: whether there is something newer. Every answer names its height and time.

mod connect;
mod endpoints;
mod error;
mod rpc;
mod send;

pub use connect::{Channels, connect};
pub use endpoints::{Endpoint, Endpoints};
pub use error::ClientError;
pub use rpc::{Client, ProvenBlock, ProvenItem, ProvenRow};
pub use send::{Backoff, Sent, send};
