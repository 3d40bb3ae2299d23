//! Tests the types of the protocol. `tests/conformance/fixtures` has the vectors and the fuzz
//! targets.
#![allow(clippy::unwrap_used)]

mod access;
mod batches;
mod bundles;
mod event_encoding;
mod hasher;
mod laws;
mod parts;
mod quorum;
mod readers;
mod scope;
mod versions;
