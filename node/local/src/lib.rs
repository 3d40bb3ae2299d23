//! A cluster of real `cybermesh` processes on this machine, for `cybermesh dev`, the demo and tests.
//!
//! **Guarantees**: each node and each bridge is a separate process with its own log file. None outlives the
//! process that created the cluster.

pub mod admin;
pub mod bench;
mod bridge;
mod cluster;
pub mod demo;
pub mod demo_host;
pub mod pointer;
pub mod presets;
pub mod produce;

pub use bench::processor_us;
pub use bridge::BRIDGE_ROLE;
pub use bridge::{LocalBridge, bridge_clients};
pub use cluster::private_tempdir;
pub use cluster::{
    AGENT_HOME, AGENT_TICKET, LocalCluster, LocalNode, SENSOR, SENSOR_KEY, SERVICE_KEY, free_ports,
};
pub use cluster::{DETECTOR, dev_plan, first_producer};
