//! The load generator behind `cybermesh bench`.
//!
//! **Open loop**: each event has a scheduled time that does not depend on earlier events. Latency
//! counts from that time, not from the actual send, so a stalled cluster and the wait for a bundle
//! show in every delayed event.
//!
//! **Guarantees**: bundles are signed before the clock starts. Every event is counted as applied,
//! ended with another code, refused or without outcome. CPU time is reported separately for nodes,
//! their threads and this process. Each round is compared with the cost of signature verification
//! alone. A node that fails leaves its events without an outcome, and later rounds use the others.
//!
//! **Limits**: the benchmark trusts a node's report that an event is applied or certified, and
//! verifies no receipts or records.

mod broker;
mod connection;
mod rounds;
mod schedule;
mod search;
mod stats;
mod usage;
mod workload;

pub use rounds::{Bench, BenchRound, highest, round};
pub use schedule::Load;
pub use stats::Stats;
pub use usage::{Usage, processor_us};
pub use workload::Subjects;
