//! Runs the unit tests of private modules. Compiling only these modules again is much quicker than
//! compiling the whole crate again.
#![allow(
    dead_code,
    unused_imports,
    reason = "the rest of the crate is not here"
)]

#[path = "../src/coverage.rs"]
pub(crate) mod coverage;
#[path = "../src/record/delta.rs"]
mod delta;
#[path = "../src/rotation.rs"]
mod rotation;
