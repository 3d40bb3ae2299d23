//! A cluster of real `cybermesh` processes on this machine, for `cybermesh dev`, the demo and tests.
//!
//! **Guarantees**: each node and each bridge is a separate process with its own log file. None outlives the
//! process that created the cluster.

mod bridge;
mod cluster;
pub(crate) mod demo;
pub(crate) mod demo_host;
pub(crate) mod pointer;

pub use crate::bench::processor_us;
pub(crate) use bridge::BRIDGE_ROLE;
pub use bridge::{LocalBridge, bridge_clients};
pub(crate) use cluster::private_tempdir;
pub use cluster::{
    AGENT_HOME, AGENT_TICKET, LocalCluster, LocalNode, SENSOR, SENSOR_KEY, SERVICE_KEY, free_ports,
};
pub(crate) use cluster::{DETECTOR, dev_plan, first_producer};
