//! Tests the consensus core through its inputs and effects.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::arithmetic_side_effects
)]

mod attestations;
mod bounds;
mod common;
mod divergence;
mod enumerated;
mod epochs_and_catch_up;
mod fetch;
mod invariants;
mod links;
mod pace;
mod private;
mod pruned;
mod record_file;
mod retention;
mod signer_recovery;
mod size_limit;
mod start;
mod steady;
mod versions;
mod views;
mod voting;
mod watermark;

// The private modules find this one at the root of their crate.
use private::coverage;
