//! The rows of the state, and the pure functions over them that the executor and its clients share.
//!
//! The results are part of the protocol, so the crate uses no disk, clock, randomness or floating
//! point.
//!
//! | modules | purpose |
//! |---|---|
//! | [`rows`], [`parameters`], [`view`] | the schema of the state, and the interface of a store |
//! | [`subject`], [`score`], [`protected`] | subjects, their scores, and the subjects that no rule may deny |
//! | [`winner`], [`coverage`], [`history`] | which rule wins, which agents enforce it, and its changes |
//! | [`policy`], [`condition`], [`counter`], [`active_policies`] | compiled policies, and the active ones of a tenant |
//! | [`trie`], [`subtree_hashes`], [`parallel`] | the Merkle tree of the state, and the threads that hash it |
//! | [`chain`], [`redrive`] | the constants of a chain, and the events that can be retried |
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

pub mod active_policies;
pub mod chain;
pub mod condition;
pub mod counter;
pub mod coverage;
mod flat;
pub mod history;
pub mod parallel;
pub mod parameters;
pub mod policy;
pub mod protected;
mod published;
pub mod redrive;
pub mod rows;
pub mod score;
pub mod subject;
#[doc(hidden)]
pub mod subject_codec;
pub mod subtree_hashes;
pub mod trie;
pub mod view;
pub mod winner;
