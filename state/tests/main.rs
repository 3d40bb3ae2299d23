//! Tests the three stores on a real file system.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing
)]

mod common;
mod corruption;
mod files;
mod index;
mod items;
mod locations;
mod migration;
mod model;
mod payload;
mod private;
mod prune;
mod record;
mod refusals;
mod rollback;
mod scenarios;
mod scrub;
mod search;
mod snapshot;
mod start;
mod store;
mod versions;
