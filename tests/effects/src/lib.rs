//! A small world in which blocks have their effect: a chain with producers, analysts and operators, whose events are
//! decided at once. Signatures are not made here: every voter has checked them before a block is decided.
//!
//! [`TestChain`] is the chain, [`accounts`] who speaks, [`scenario`] a long random and hostile tale, [`trace`] what the
//! second implementation reads.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a broken fixture must fail loudly"
)]

pub mod accounts;
pub mod clock;
pub mod golden;
pub mod items;
pub mod load;
pub mod proofs;
pub mod scenario;
pub mod system_items;
pub mod trace;

pub mod chain;

pub use accounts::Account;
pub use chain::{BEGIN_MS, Setup, TestChain, codes, genesis};
