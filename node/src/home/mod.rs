//! The home of a node: a folder with everything that makes it this node.
//!
//! ```text
//!   config.toml            settings; names the genesis hash that this node trusts
//!   genesis.cbor           the genesis of its chain
//!   keys/validator.key     its private keys, mode 0600; keys/validator.key.pub for others
//!   tls/                   certificate and key of its API, and the authority of clients, where it serves other machines
//!   data/instance          the name of this installation: all three places below carry it
//!   data/safety/           the record that votes leave upon, and the marker of a first boot
//!   data/payload/          batches, blocks, certificates
//!   data/state/            the result of every decided block
//!   data/audit             whom this node turned away, line by line; older lines in audit.1, audit.2, …
//!   data/lost              the mark of a lost store, until everything is held again
//!   data/lock              held by the process that works here
//! ```
//!
//! **Promises**: [`Home::open`] changes nothing, and names whatever is wrong in one line. [`Home::stores`] gives the places
//! to one process at a time, and makes what is missing by the rules of a loss, never by guessing:
//!
//! | missing | then |
//! |---|---|
//! | a store, while the marker of a first boot stands | it is made; nothing was ever said upon it |
//! | the state store, or both stores, later | made anew, and the mark of a lost store is written *before* |
//! | the payload store alone | refused: the state rests on it, and has to be moved away too |
//! | the safety record | the node starts as one that forgot: without a marker, it asks the others before it signs |
//! | all of `data/` | both |
//!
//! **Refuses**: a store of another chain or installation, or one that is damaged. It is never moved, repaired or deleted
//! here: a person moves it away, and the next start makes it anew as a lost one.
//!
//! **Made** by [`make_cluster`] and [`make_joining`]; nothing that is there is overwritten.

mod authority;
mod cluster;
mod connections;
mod layout;
mod make;
mod open;
mod open_keys;
mod plan;
mod stores;

pub use authority::Authority;
pub(crate) use cluster::OPERATOR_KEY;
pub use cluster::make_cluster;
pub(crate) use connections::redacted;
pub(crate) use layout::AUDIT;
pub use make::{JoinPlan, make_joining, new_keys};
pub use open::Home;
pub use open_keys::open_keys;
pub use plan::{Administrators, Cluster, ClusterPlan, CreatedNode, KeyProtection, NodePlan, ProducerPlan};
pub use stores::{HomeLock, LostStoreMarker, Stores};
