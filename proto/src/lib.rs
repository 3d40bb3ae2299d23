//! The data formats of the protocol: messages, canonical encodings, hashes, Merkle trees, decisions
//! and receipts.
//!
//! **Promises.** Every message has exactly one accepted encoding, and its size is checked before it
//! is parsed. Every hash and signature has its own domain. No input causes a panic, and every
//! machine produces the same bytes.
//!
//! **Refusals.** Invalid input yields a [`Refusal`] with a stable [`Code`].
//!
//! The crate does not sign, and uses no I/O, clock or randomness. The caller supplies signature
//! verification through [`keys::SignatureCheck`].
//!
//! | modules | content |
//! |---|---|
//! | [`wire`], [`limits`] | canonical CBOR, size limits, and the types for unverified and verified input |
//! | [`hash`], [`domain`], [`pae`], [`keys`] | hashing, signed bytes and public keys |
//! | [`ids`], [`code`] | newtypes and stable codes |
//! | [`event`], [`message`] | events, bundles and other protobuf messages |
//! | [`consensus`], [`peer`] | consensus messages, certificates, and the kinds of peer messages |
//! | [`access`], [`scope`] | principals, permissions and grants; the paths that rules bind |
//! | [`reader`] | the public keys for which producers encrypt payloads |
//! | [`genesis`], [`protocol`] | the root of trust; the rules and limits of each version |
//! | [`merkle`], [`receipt`], [`commits`], [`state_proof`], [`state_range`] | trees and proofs |
//! | [`snapshot`] | the state of one height in verifiable pieces |
#![cfg_attr(
    not(test),
    deny(
        clippy::indexing_slicing,
        clippy::arithmetic_side_effects,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_possible_wrap,
        clippy::float_arithmetic,
        clippy::iter_over_hash_type
    )
)]

pub mod access;
pub mod audit;
pub mod code;
pub mod commits;
pub mod consensus;
pub mod domain;
pub mod event;
pub mod event_type;
pub mod genesis;
pub mod hash;
pub mod ids;
pub mod item_id;
pub mod keys;
pub mod limits;
pub mod merkle;
pub mod message;
pub mod network;
pub mod pae;
pub mod peer;
mod protobuf;
pub mod protocol;
pub mod reader;
pub mod receipt;
pub mod refusal;
pub mod scope;
pub mod snapshot;
pub mod state_proof;
pub mod state_range;
pub mod wire;

pub use code::{Class, Code, Outcome};
pub use hash::Digest;
pub use ids::{
    BatchId, BatchSeq, BlockId, ChainId, Count, DecisionHash, Epoch, Height, ItemId, Kid, TimeUs,
    ValidatorIndex, View,
};
pub use protocol::{PROTOCOL_VERSION, Protocol, Supported};
pub use refusal::Refusal;

/// The features for tests with which this crate was compiled. A default build has none.
pub const TEST_HOOKS: &[&str] = &[
    #[cfg(feature = "test-versions")]
    "test-versions",
];
