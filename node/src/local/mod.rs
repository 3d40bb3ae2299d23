//! A cluster on this machine: real processes of this very program, for `cybermesh dev`, the tour and tests.
//!
//! **Promises**: a node is started and killed as it would be anywhere, by its process; nothing outlives who made the cluster; the nodes'
//! own words are in a file each.

mod cluster;
mod demo;
mod demo_load;

pub use crate::bench::processor_us;
pub use cluster::{LocalCluster, LocalNode, free_ports};
pub use demo::demo;
