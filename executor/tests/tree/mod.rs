//! Tests the Merkle tree against its definition, forged proofs and invalid input.

mod forgeries;
mod history;
mod oracle;
mod proofs;
mod ranges;
mod reference;
mod refusals;
