//! The node's own view of its health: the answers to `/v1/health` and `/v1/history`.
//!
//! ```text
//! metrics ─▶ sampler ─▶ Tracker: alerts, history ─┐
//! disk    ─▶ sampler ─▶ checks ───────────────────┴▶ Monitor ─▶ HTTP port, admin port ─▶ cybermesh node doctor
//! ```
//!
//! **Guarantees.** A request reads only memory, so a halted node and a node with a slow disk still
//! answer. Each source has its own task, and delays no other source. An answer contains names,
//! paths and numbers, but no secret, because the admin port has no access control.
//!
//! **Limits.** The answers are reported by the node, and have no proof. The history has 1,440 rows.
//!
//! **Crashes.** A restart forgets the history, and the durations of the alerts begin again.

mod agents;
pub mod home;
mod memory;
mod newest;
mod policies;
mod readers;
mod rules;
pub(crate) mod sampler;
mod sources;
pub mod stopped;
