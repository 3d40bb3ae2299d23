//! Tests the Merkle tree against its definition, forged proofs and invalid input.

mod forgeries;
mod history;
mod memory;
mod oldest;
mod oracle;
mod proofs;
mod ranges;
mod reference;
mod refusals;
mod table;
