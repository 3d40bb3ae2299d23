//! `cybermesh proof`: saves, verifies and shows proofs.

pub(crate) mod state;
pub(crate) mod verify;
