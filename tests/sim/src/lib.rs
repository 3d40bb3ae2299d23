//! The deterministic simulator: production cores on a virtual network, clock and disk.
//!
//! A plan and a seed determine a run, which has the same trace hash on every machine. The simulator
//! checks all [`properties`] during the run, and prints a replay command for each failure.
//!
//! The simulator runs the production code of the pure crates: proto, verify, consensus, mempool,
//! and the executor with its in-memory store.
//!
//! | module | content |
//! |---|---|
//! | [`plan`] | the description of a run |
//! | [`world`] | the event loop, fault injection and clients |
//! | [`mod@env`], [`committees`] | the clock, the event queue, the trace and the other state that all nodes share |
//! | [`fault_search`] | the search for the planted faults of `faults.toml` |
//! | [`net`], [`disk`] | the simulated network and storage |
//! | [`node`] | the driver of one node |
//! | [`byzantine`], [`twins`] | Byzantine behaviours |
//! | [`properties`] | the safety and liveness checks |
//! | [`run`], [`sweep`] | a single run, and runs over many seeds |
//! | [`costs`] | the cost of a decision |
// The simulator is test code, so an impossible state may panic.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

pub mod accounts;
pub mod byzantine;
pub mod committees;
pub mod costs;
pub mod disk;
pub mod env;
pub mod fault_search;
pub mod fingerprint;
pub mod keys;
pub mod ledger;
pub mod net;
pub mod node;
pub mod plan;
pub mod properties;
mod random_faults;
pub mod run;
pub mod setup;
pub mod sweep;
pub mod twins;
pub mod world;
