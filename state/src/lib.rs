//! The durable storage of a node.
//!
//! A node has three stores. Each store syncs on its own, so a vote never waits for a large commit:
//!
//! - The [safety record](record) file contains the validator's voting state.
//! - The [payload store](payload) contains batches, blocks and certificates, written as they
//!   arrive.
//! - The [state store](store) contains the result of each decided block, written as one atomic
//!   batch.
//!
//! All three stores record the same [`Owner`].
//!
//! **Guarantees.** A write is on disk when its call returns. After a crash or power loss, a store
//! either opens with every acknowledged write or reports the inconsistency. A read detects a row
//! that was modified externally. After a failed write, the store refuses every access to the disk
//! with [`StateError::Poisoned`]. Reads from memory still succeed, because the state in memory is
//! that of the last acknowledged commit.
//!
//! **Refusals.** A store never repairs data, recreates missing files or returns data that fails a
//! check.
//!
//! **Dependencies.** This crate uses `cybermesh-proto`, `cybermesh-verify` and the executor's
//! types. No other crate links RocksDB.
//!
//! **The disk** may lose, reorder or tear unsynced writes at 512-byte boundaries, but must keep
//! synced ones. A failed sync is final, because a retry could succeed without the pages that the
//! kernel has dropped. A full disk only delays a write. An interrupted pruning, import, rollback or
//! migration leaves a store that opens.
//!
//! **Limits.** Rows and their proofs exist only for the newest heights; an older state is
//! [`StateError::Pruned`]. No root covers `index`, `unindexed`, `runs` or `segments`. A missing
//! page of `index` is noticed, but a missing row of the others is not. Damage to the newest record
//! of a write-ahead log looks like a torn write.
//!
//! # Column families
//!
//! Every key starts with a layout byte, numbers are big-endian, and *h* is a height. Every value
//! ends with a checksum over family, key and value.
//!
//! | state store | key | content |
//! |---|---|---|
//! | `marks` | name | owner, head, floors, consensus context, cursors |
//! | `decisions`, `headers` | h | the block's decision and header |
//! | `heads` | h | the newest sequence number of each outbound partition |
//! | `rows` | subtree, hash of the state key | the current rows |
//! | `entries` | subtree | its root, row count and salt |
//! | `undo` | h | the values that block h + 1 replaced |
//! | `tiles` | log, level, first index | hashes of the audit and history logs |
//! | `audit` | index | an audit leaf |
//! | `items` | h | the block's batches and outcomes |
//! | `index` | last h of a run, last entry | a page of the index by ID and by case |
//! | `unindexed` | h | the block's entries for `index` |
//! | `segments` | table, tenant, last h | the columns that searches read |
//! | `parts` | last h, table, tenant, column | a large column of a segment |
//! | `outbox` | h | the block's outbound leaves |
//! | `runs` | topic, partition, first sequence number | the block that has these records |
//!
//! | payload store | key | content |
//! |---|---|---|
//! | `marks` | name | the owner |
//! | `blocks` | h, ID | a block |
//! | `batches` | h, serial number, ID, first transaction | about 16 KiB of a batch, without its signature |
//! | `signatures` | h, serial number, ID | the signature of a batch's author |
//! | `heights` | kind, ID | the location of a block or batch |
//! | `bodies` | kind, h, ID | nothing but the key |
//! | `certificates` | h | a decision certificate |
//! | `epoch_changes` | epoch | an epoch change |

mod bytes;
mod checksum;
pub mod counter;
#[cfg(feature = "fixtures")]
pub mod damage;
mod databases;
mod db;
mod directory;
pub mod error;
#[doc(hidden)]
pub mod expiry;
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
pub use expiry::Growth;
pub use family::{MemoryBudget, lower_compaction_priority};
pub use owner::{InstanceId, Owner};
pub use payload::{Payload, PayloadStore};
pub use record::{FoundRecord, RecordFile};
pub use store::{
    Commit, HeadSummary, Horizon, InitialLoader, InitialState, ItemPosition, Lookup, Page,
    StateReader, StateStore, Version, is_final, search,
};

/// The features for tests with which this crate was compiled. A default build has none.
pub const TEST_HOOKS: &[&str] = &[
    #[cfg(feature = "failpoints")]
    "failpoints",
    #[cfg(feature = "fixtures")]
    "fixtures",
];
