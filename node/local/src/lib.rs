//! A cluster of real `cybermesh` processes on this machine, for `cybermesh dev`, the demo and
//! tests.
//!
//! **Guarantees**: each node and each bridge is a separate process with its own log file. None
//! outlives the process that created the cluster.
//!
//! | modules | content |
//! |---|---|
//! | [`dev`], [`mod@pointer`], [`compose`] | the clusters of `cybermesh dev` and of `compose.yaml` |
//! | [`client_directory`], [`first_changes`], [`presets`] | the files and policies with which a new cluster begins |
//! | [`demo`], [`demo_host`], [`demo_data`] | the demo |
//! | [`mod@bench`], [`admin`] | the load generator, and a reader of a node's metrics |

pub mod admin;
pub mod bench;
mod bridge;
pub mod client_directory;
mod cluster;
pub mod compose;
pub mod demo;
pub mod demo_data;
pub mod demo_host;
pub mod dev;
pub mod first_changes;
pub mod pointer;
pub mod presets;
pub mod produce;

pub use bench::processor_us;
pub use bridge::{LocalBridge, bridge_clients};
pub use cluster::{
    AGENT_HOME, AGENT_TICKET, GATEWAY_KEY, GATEWAY_PRODUCER, LocalCluster, LocalNode, SERVICE_KEY,
    free_ports,
};
