//! Tests the peer network over loopback.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod common;
mod environment;
mod gossip;
mod links;
mod man_in_the_middle;
mod refusals;
