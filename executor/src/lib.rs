//! The executor computes the result of a block: state changes, outcomes, outbound records and the
//! decision.
//!
//! - The same state and block give the same bytes on every machine.
//! - Every item ends with an outcome code. An item that panics, or that would overfill a field, is
//!   rolled back and affects no other item.
//! - No item can abort a block. Only a failing store, a block that does not follow the state, or a
//!   bug that overfills a field outside of any item causes an error.
//!
//! The crate uses no disk, clock, randomness or floating point. The only time is the time in the
//! block header. Voters verified the items' signatures before the block was decided. Items run on
//! the calling thread; only [encoding and hashing](cybermesh_model::chain::Chain::with_threads) may
//! use more.
//!
//! ```text
//! block ─▶ expire rules ─▶ items in order ─▶ scores ─▶ logs ─▶ outbox
//!                                   changed rows ─▶ tree ─▶ decision
//! ```
//!
//! # Example
//!
//! This function replays decided blocks on an in-memory store. A node runs the same loop on
//! RocksDB.
//!
//! ```
//! use cybermesh_executor::block::{DecodedBatch, Parent, apply};
//! use cybermesh_model::chain::Chain;
//! use cybermesh_executor::block::genesis::GenesisState;
//! use cybermesh_executor::tree::memory::MemoryStore;
//! use cybermesh_proto::consensus::{Batch, Header};
//! use cybermesh_proto::genesis::TrustedGenesis;
//! use cybermesh_proto::keys::SignatureCheck;
//! use cybermesh_proto::{Digest, Height};
//!
//! fn state_root_after(
//!     genesis: &TrustedGenesis,
//!     signatures: &dyn SignatureCheck,
//!     blocks: Vec<(Header, Vec<Batch>)>,
//! ) -> Result<Digest, Box<dyn std::error::Error>> {
//!     let chain = Chain::new(genesis);
//!     let initial = GenesisState::new(genesis)?;
//!     let mut store = MemoryStore::default();
//!     store.apply(Height::ZERO, &initial.tree.tree)?;
//!
//!     let mut parent = initial.parent;
//!     for (header, batches) in blocks {
//!         let batches = batches.iter().map(DecodedBatch::new).collect::<Result<Vec<_>, _>>()?;
//!         let applied = apply(&store, &chain, signatures, &parent, &header, &batches)?;
//!         // The executor only reads. The caller stores the result before the next block.
//!         store.apply(header.height, &applied.tree.tree)?;
//!         parent = Parent::of(&applied.decision);
//!     }
//!     Ok(parent.state_root)
//! }
//! ```
//!
//! # Code map
//!
//! A module imports only those below it in this table.
//!
//! | module | purpose |
//! |---|---|
//! | [`block`] | the entry point, the outcome of each transaction, and the [initial state](block::genesis) |
//! | `governance` | changes of keys, administrators, validators, rights and readers; evidence and log reports |
//! | `events` | the checks of an event, replay protection, policies and their counters, redrives, and [dry runs in memory](replay) |
//! | `rules` | rules and pending rules with their budgets, room and expiry; requests, verdicts, offers and scores |
//! | [`registry`] | keys and tenants, [agents](registry::agent), and their [silence](registry::reachability) |
//! | [`context`] | a block's input and write buffer, its [records](context::outbound) and its [result](context::applied) |
//! | [`tree`] | the rows in their Merkle tree, its proofs, and a [store in memory](tree::memory) |
//!
//! The crate `cybermesh-model` has the rows, and the functions that clients share with the
//! executor.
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

pub mod block;
pub mod context;
mod events;
mod governance;
pub mod registry;
mod rules;
pub mod tree;

pub use context::{administrators_at, is_executing_item};
pub use events::event::charged_bytes;
pub use events::replay;
pub use governance::alone::has_room_without_quorum;
pub use governance::log_report::LOG_REPORT_INTERVAL_MIN_MS;
