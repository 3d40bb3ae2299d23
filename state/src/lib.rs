//! The durable storage of a node.
//!
//! A node has three stores. Each store syncs on its own, so a vote never waits for a large commit:
//!
//! - The [safety record](record) file contains the validator's voting state.
//! - The [payload store](payload) contains batches, blocks and certificates, written as they arrive.
//! - The [state store](store) contains the result of each decided block, written as one atomic batch.
//!
//! All three stores record the same [`Owner`].
//!
//! **Guarantees.** A write is on disk when its call returns. After a crash or power loss, a store either
//! opens with every acknowledged write or reports the inconsistency. A read detects a row that was modified
//! externally. After a failed write, the store refuses all operations with [`StateError::Poisoned`].
//!
//! **Refusals.** A store never repairs data, recreates missing files or returns data that fails a check.
//!
//! **Dependencies.** This crate uses `cybermesh-proto`, `cybermesh-verify` and the executor's types. No other crate links
//! RocksDB.
//!
//! `docs/internals/storage.md` states the assumptions about the disk and lists every column family and key.

mod bytes;
mod checksum;
pub mod counter;
#[cfg(feature = "fixtures")]
pub mod damage;
mod databases;
mod db;
mod directory;
pub mod error;
mod expiry;
pub mod failpoints;
mod family;
pub mod owner;
pub mod payload;
pub mod record;
pub mod scrub;
pub mod snapshot;
pub mod store;

pub use databases::Store;
pub use db::WaitForSpace;
pub use error::{StateError, end_process};
pub use family::MemoryBudget;
pub use owner::{InstanceId, Owner};
pub use payload::{Payload, PayloadStore};
pub use record::{FoundRecord, RecordFile};
pub use store::{
    Commit, HeadSummary, Horizon, InitialLoader, InitialState, ItemPosition, Page, Rewind, StateReader,
    StateStore, Version, is_final, search,
};
