//! A verifying gRPC client that trusts no node.
//!
//! **Guarantees**: [`Client`] returns decided data only after verifying it against the genesis hash. The
//! documentation of each method names the parts that cannot be proven, such as a node's status or the
//! completeness of a list.
//!
//! **Refusals**: the client refuses replies without a proof, from another chain or a past epoch, or to
//! another request ([`ClientError::InvalidReply`]).
//!
//! **Limits**: one node cannot prove that no newer decision exists, so every result includes its height and
//! time.

mod audit;
mod backoff;
mod channel;
mod connect;
mod endpoints;
mod error;
mod heights;
mod pruning;
mod row_changes;
mod rpc;
mod send;

pub use audit::FirstLeaf;
pub use backoff::Backoff;
pub use channel::NodeChannel;
pub use connect::{Channels, connect};
pub use endpoints::{Endpoint, Endpoints};
pub use error::ClientError;
pub use heights::HeightSource;
pub use row_changes::NodeRows;
pub use rpc::{Client, ProvenBlock, ProvenItem, ProvenRow};
pub use send::{Sent, send};
