//! Runs the unit tests of private modules. Compiling only these modules again is much quicker than
//! compiling the whole crate again.
#![allow(
    dead_code,
    unused_imports,
    reason = "the rest of the crate is not here"
)]

#[path = "../src/tree/mod.rs"]
mod tree;
