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
//! **Limits**: one node cannot prove that no newer decision exists, so every result includes its
//! height and time.
//!
//! | to | use |
//! |---|---|
//! | ask one node, or the first node that answers | [`Client`], [`Cluster`] |
//! | follow all decided records, across failing nodes | [`HeightSource`] |
//! | get a verified answer of the service `Query` | [`Client::ask`], [`Client::event`], [`Client::height`] |
//! | read tickets, revisions and the usage of quotas | [`lookup`] |
//! | read other rows and complete lists at one height | [`Client::read`] |
//! | read the keys for which payloads are encrypted | [`Client::reader`], [`Client::readers`] |
//! | follow the rows of an agent | [`Client::agent_events`] |
//! | get signed bundles decided, with proof | [`Nodes`] |
//! | sign and submit a change of the administrators | [`motion`] |
//! | read and change roles and grants | [`rights`] |
//! | send one signed item | [`Cluster::deliver`], [`send()`] |
//! | deny, allow, lift, judge, approve, suspend and resume | [`operator`] |
//! | complete the first digits of an id | [`prefix`] |
//! | execute a rejected event again | [`redrive`] |
//! | number, bundle and resend events until each has a proven result | [`Counter`], [`submitter::Submitter`], [`Pipeline`] |

mod agent;
mod audit;
mod backoff;
mod bundling;
mod channel;
mod cluster;
mod connect;
mod counter;
mod draft;
mod endpoints;
mod error;
mod heights;
mod key_signer;
mod linger;
pub mod lookup;
pub mod motion;
mod nodes;
mod numbering;
pub mod operator;
mod own_stream;
mod parse_error;
mod pipeline;
pub mod prefix;
mod pruning;
mod race;
mod readers;
pub mod redrive;
mod reject_clauses;
mod replies;
pub mod rights;
mod rpc;
pub mod schedule;
mod send;
mod source;
mod state;
mod stored;
pub mod submitter;
pub mod survey;
mod token;

pub use agent::AgentStream;
pub use audit::FirstLeaf;
pub use backoff::Backoff;
pub use bundling::{BundleSize, draft_bundle, sign_bundle};
pub use channel::NodeChannel;
pub use cluster::Cluster;
pub use connect::{Channels, connect, is_loopback};
pub use counter::Counter;
pub use cybermesh_verify::heights::Detail;
pub use draft::{DRAFT_BYTES_MAX, Draft, Members, marking, too_large};
pub use endpoints::{Endpoint, Endpoints, LoginSettings, OwnProducer, genesis_as_hex};
pub use error::ClientError;
pub use heights::HeightSource;
pub use key_signer::KeySigner;
pub use linger::{Held, Linger, LingerMs};
pub use nodes::{Delivery, Nodes, Number};
pub use numbering::{
    BATCH_EVENTS_MAX, BundlePosition, UnsignedEvent, WINDOW_EVENTS_MAX, unused_seq,
};
pub use own_stream::OwnStream;
pub use parse_error::ParseError;
pub use pipeline::Pipeline;
pub use race::PATIENCE;
pub use readers::{DECISION_AGE_MS_MAX, check_recent, unknown_reader};
pub use reject_clauses::RejectClauses;
pub use rpc::{Client, ProvenItem, ProvenRow};
pub use send::{Sent, send};
pub use source::{Contents, ProvenHeight, ReadHeights, SourceError};
pub use state::ProvenSubtree;
pub use stored::{next_seq, read_row, require_audit, tenant_of_key};
