//! Tests the executor with whole blocks.
#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing)]

mod access;
mod costs;
mod determinism;
mod effects;
mod gaps;
mod governance;
mod members;
mod outbound;
mod publisher;
mod redrive;
mod registry;
mod repetitions;
mod tenants;
mod totality;
mod years;
