//! Tests the mempool through its inputs and effects.
#![allow(clippy::unwrap_used, clippy::panic)]

mod agents;
mod allowances;
mod blocks;
mod bundles;
mod checks;
mod common;
mod disk;
mod evidence;
mod laws;
mod machine;
mod packing;
mod private;
mod shares;
mod signatures;
