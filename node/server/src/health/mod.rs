//! The node's own view of its health: the answers to `/v1/health`, `/v1/history` and `/v1/kafka`.
//!
//! ```text
//! metrics ─▶ sampler ─▶ Tracker: alerts, history ─┐
//! disk    ─▶ sampler ─▶ checks ───────────────────┼▶ Monitor ─▶ HTTP port, admin port ─▶ cybermesh doctor
//! bridge  ─▶ reports ─▶ KafkaStatus ──────────────┘
//! ```
//!
//! **Guarantees.** A request reads only memory, so a halted node and a node with a slow disk or broker still
//! answer. Each source has its own task, and delays no other source. An answer contains names, paths and numbers, but
//! no secret and no text from a broker, because the admin port has no access control.
//!
//! **Limits.** The answers are the node's own word, without proof. The history has 1,440 rows.
//!
//! **Crashes.** A restart forgets the history, and the durations of the alerts begin again.

mod alerts;
pub mod checks;
mod fleet;
pub mod home;
mod kafka;
mod memory;
mod monitor;
mod policies;
mod readers;
mod rules;
mod sample;
pub(crate) mod sampler;
mod tracker;

pub(crate) use kafka::{DeadLetterCount, Kafka, PartitionLag};
pub use monitor::Monitor;
pub(crate) use monitor::{Health, History};
