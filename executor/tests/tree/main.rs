//! Tests the Merkle tree against its definition, forged proofs and invalid input.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)]

mod forgeries;
mod history;
mod oracle;
mod proofs;
mod ranges;
mod reference;
mod refusals;
