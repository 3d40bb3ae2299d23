//! The three places that a node keeps things in, each with writes that are not synced yet.
//!
//! **Promise of a disk here**: what a sync has returned for is kept. What was written and not synced is kept or lost
//! in a crash, by chance: from the record's file the newest slot or the one before, from a store with a log the first
//! so many writes. No order holds between the three.

use cybermesh_fixtures::rng::Rng;

mod payload;
mod safety;
mod state;

pub use payload::{PayloadStore, PayloadWrite};
pub use safety::SafetyFile;
pub use state::{Applied, StateStore, StateWrite, StoredCertificate};

use crate::plan::Storage;

/// All that survives of a node.
#[derive(Clone, Debug, Default)]
pub struct Disks {
    /// The safety record.
    pub safety: SafetyFile,
    /// Blocks and batches.
    pub payload: PayloadStore,
    /// Results and certificates.
    pub state: StateStore,
    /// Whether a store was lost while the record was kept.
    pub lost_store: bool,
}

impl Disks {
    /// The power goes off; gives how many writes were half-way.
    pub fn crash(&mut self, rng: &mut Rng) -> u64 {
        self.safety.crash(rng) + self.payload.crash(rng) + self.state.crash(rng)
    }

    /// The process is killed, and the machine goes on: written data stays, and reaches the disk in time. Stores with a
    /// log sync it when they are opened.
    pub fn kill(&mut self) {
        self.safety.kill();
        while self.payload.sync().is_some() {}
        while self.state.sync().is_some() {}
    }

    /// A node that is down loses something.
    pub fn lose(&mut self, what: Storage) {
        let everything = what == Storage::Everything;
        if everything || what == Storage::Record {
            self.safety = SafetyFile::lost();
        }
        if everything || what == Storage::Payload {
            self.payload = PayloadStore::default();
        }
        if everything || what == Storage::State {
            self.state = StateStore::default();
        }
        // The mark stays until the node says that it holds everything again.
        self.lost_store =
            !everything && (self.lost_store || matches!(what, Storage::Payload | Storage::State));
    }

    /// A node that is down gets an older copy back.
    pub fn restore(&mut self, copy: &Self, what: Storage) {
        match what {
            Storage::Record => self.safety = copy.safety.clone(),
            Storage::Payload => self.payload = copy.payload.clone(),
            Storage::State => self.state = copy.state.clone(),
            Storage::Everything => *self = copy.clone(),
        }
    }
}
