//! The state room: durability.
//!
//! **Three places, three syncs**, so that a vote never waits behind a large commit: the [safety record](record)'s file, the
//! [payload store](payload) (batches, blocks, certificates, as they arrive) and the [state store](store) (one batch for each
//! decided block). All three carry one [owner](owner::Owner).
//!
//! **Promises**: what a call returned for is on disk; after a crash or a loss of power at any moment the stores open to a
//! state they had promised, or refuse and say what differs; what was changed behind their back is found when it is read;
//! after the first failed write nothing is taken any more ([`StateError::Poisoned`]).
//!
//! **Refuses**: to repair, to make anew what is missing, to serve what does not fit.
//!
//! **May know**: `cybermesh-proto` and the executor's shapes. The only crate that links RocksDB.
//!
//! `docs/storage.md` says what is assumed of the disk, and lists every family and key.

mod bytes;
mod checksum;
mod db;
mod directory;
pub mod error;
pub mod failpoints;
mod family;
#[cfg(feature = "fixtures")]
pub mod fixtures;
mod frontier;
pub mod owner;
pub mod payload;
pub mod record;
pub mod store;

pub use error::{StateError, end_process};
pub use family::MemoryBudget;
pub use owner::{InstanceId, Owner};
pub use payload::{Payload, PayloadStore, Period};
pub use record::{FoundRecord, RecordFile, RecordStatus, record_status};
pub use store::{
    Commit, Cursor, HeadSummary, Horizon, InitialState, ItemPosition, Page, SOURCES_MAX, SourcePosition,
    StateReader, StateStore, is_final,
};
