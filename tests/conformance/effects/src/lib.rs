//! Test support for the executor: an in-memory chain that applies blocks without consensus.
//!
//! Signatures are dummies, because voters verify them before a block reaches the executor.
//! [`TestChain`] is the chain, and [`accounts`] has its producers, analysts and operators.
//! [`scenario`] generates hostile random input, which [`trace`] exports for the Python reference
//! executor.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a broken fixture must fail loudly"
)]

pub mod accounts;
pub mod agents;
pub mod attacks;
pub mod bundling;
mod campaigns;
pub mod clock;
pub mod fleet;
#[cfg(test)]
mod fuzz;
pub mod golden;
mod hosts;
pub mod items;
pub mod load;
mod partners;
pub mod policies;
pub mod policy_load;
pub mod proofs;
pub mod random_policy;
pub mod scenario;
pub mod system_items;
pub mod trace;
pub mod trap;
mod upgrades;

pub mod chain;

pub use accounts::Account;
pub use chain::{BEGIN_MS, Setup, TestChain, codes, genesis, outbound_leaf};
