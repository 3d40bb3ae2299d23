//! A cluster of real `cybermesh` processes on this machine, for `cybermesh dev`, the demo and tests.
//!
//! **Guarantees**: each node is a separate process with its own log file. No node outlives the process that
//! created the cluster.

mod cluster;
mod demo;
mod demo_load;

pub use crate::bench::processor_us;
pub use cluster::{AGENT_HOME, AGENT_TICKET, LocalCluster, LocalNode, free_ports};
pub use demo::demo;
