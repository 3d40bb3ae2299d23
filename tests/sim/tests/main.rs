//! Runs the simulator on a few seeds. `make test ONLY=sim::` runs more.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod costs;
mod fingerprint;
mod real_keys;
mod seeds;
