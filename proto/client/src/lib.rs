//! A verifying gRPC client that trusts no node.
//!
//! **Guarantees**: [`Client`] returns decided data only after verifying it against the genesis
//! hash. The documentation of each method names the parts that cannot be proven, such as a node's
//! status or the completeness of a range of keys.
//!
//! **Refusals**: the client refuses replies without a proof, from another chain or a past epoch, or
//! to another request ([`ClientError::InvalidReply`]). A reply in an unknown format is as invalid
//! as a false one.
//!
//! **Limits**: one node cannot prove that no newer decision exists. [`Cluster`] therefore checks
//! the age of each result, and compares nodes when in doubt.
//!
//! | to | use |
//! |---|---|
//! | run a query, whichever node is dead, stale or lying | [`Cluster::read`] |
//! | get a signed item decided | [`Cluster::submit`], [`Cluster::submit_bundle`] |
//! | follow all decided records | [`Cluster::follow`] |
//! | within a query, get a verified answer of the service `Query` | [`Client::ask`], [`Client::event`], [`Client::height`] |
//! | within a query, read other rows and complete lists at one height | [`Client::read`] |
//! | within a query, read the keys for which payloads are encrypted | [`Client::reader`], [`Client::readers`] |
//! | complete the first digits of an id | [`prefix`] |

mod agent;
mod audit;
mod backoff;
mod channel;
mod cluster;
mod connect;
mod endpoints;
mod error;
mod heights;
mod parse_error;
pub mod prefix;
mod pruning;
mod race;
mod readers;
mod replies;
mod rpc;
mod source;
mod state;
mod stored;
mod token;
mod traffic;
mod window;

pub use agent::AgentStream;
pub use audit::FirstLeaf;
pub use backoff::Backoff;
pub use channel::NodeChannel;
pub use cluster::{
    AGE_MS_MAX, Cluster, Delivery, NodeStatus, Notice, Number, Rows, Sent, Vote, behind,
    is_permanent,
};
pub use connect::{Channels, connect, is_loopback};
pub use cybermesh_verify::heights::Detail;
pub use endpoints::{Endpoint, Endpoints, LoginSettings, OwnProducer, genesis_as_hex};
pub use error::{ClientError, OTHER_CLUSTER_REMEDY, unknown_outcome};
pub use heights::HeightSource;
pub use parse_error::ParseError;
pub use race::PATIENCE;
pub use readers::{DECISION_AGE_MS_MAX, check_recent, unknown_reader};
pub use rpc::{CALLS_MAX, Client, ProvenItem, ProvenRow};
pub use source::{Contents, ProvenHeight, ReadHeights, SourceError};
pub use state::ProvenSubtree;
pub use stored::{next_seq, read_row, require_audit, tenant_of_key};
pub use window::{AdaptiveWindow, WindowLimits};
