//! Load on a running cluster, and what came of it.
//!
//! **Open loop**: each event has its moment, whatever became of those before. Times count from that moment and not from when the
//! event could be sent, so that a cluster that stands still shows in every event it kept waiting.
//!
//! **Promises**: events are signed before the clock runs; every event is accounted for as applied, ended otherwise, refused or
//! without outcome; the processor time of each node, of its threads and of this program are told apart; each round is
//! compared with what the signatures of its events cost alone.
//!
//! **Not measured here**: what a node says was applied or certified is its word; receipts prove it, one by one.

mod connection;
mod cpu;
mod rounds;
mod stats;

pub use cpu::processor_us;
pub(crate) use cpu::{CpuMeter, CpuTime, Process};
pub(crate) use rounds::{Load, Round, highest, round};
pub(crate) use stats::Stats;
