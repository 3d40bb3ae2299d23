//! The state store: one synced write batch for each applied height, and the certificates.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use cybermesh_consensus::Generation;
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::Height;
use cybermesh_proto::consensus::{Attestation, Block, Decision, DecisionCertificate, EpochChange};

use crate::ledger::Executed;

/// The write batch of one height.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The block.
    pub block: Arc<Block>,
    /// The result of the block.
    pub executed: Rc<Executed>,
    /// This node's attestation, if the height needed one.
    pub attestation: Option<Attestation>,
    /// The newest generation of the safety record that was on disk when the batch was built.
    pub synced_generation: Generation,
}

/// A decision with its certificate, and the epoch change when it ends its epoch.
#[derive(Clone, Debug)]
pub struct StoredCertificate {
    /// The decision.
    pub decision: Decision,
    /// The certificate of the decision.
    pub certificate: DecisionCertificate,
    /// The next validators.
    pub epoch_change: Option<EpochChange>,
}

/// A write to the state store.
#[derive(Clone, Debug)]
pub enum StateWrite {
    /// The result of a block.
    Applied(Rc<Applied>),
    /// A certificate.
    StoredCertificate(Rc<StoredCertificate>),
}

/// The synced results and certificates, and the log of unsynced writes.
#[derive(Clone, Debug, Default)]
pub struct StateStore {
    applied: BTreeMap<Height, Rc<Applied>>,
    certified: BTreeMap<Height, Rc<StoredCertificate>>,
    pending: VecDeque<StateWrite>,
}

impl StateStore {
    /// Appends a write to the log.
    pub fn write(&mut self, write: StateWrite) {
        self.pending.push_back(write);
    }

    /// Syncs the oldest write and returns it.
    pub fn sync(&mut self) -> Option<StateWrite> {
        let write = self.pending.pop_front()?;
        self.apply(write.clone());
        Some(write)
    }

    fn apply(&mut self, write: StateWrite) {
        match write {
            StateWrite::Applied(applied) => {
                drop(self.applied.insert(applied.block.header.height, applied));
            }
            StateWrite::StoredCertificate(certified) => {
                drop(self.certified.insert(certified.decision.height, certified));
            }
        }
    }

    /// Simulates a power cut, which a random prefix of the log survives.
    pub fn crash(&mut self, rng: &mut Rng) -> u64 {
        let pending = std::mem::take(&mut self.pending);
        let (count, kept) = (pending.len(), rng.index(pending.len() + 1));
        pending.into_iter().take(kept).for_each(|write| self.apply(write));
        count as u64
    }

    /// The newest applied height.
    #[must_use]
    pub fn newest(&self) -> Option<&Rc<Applied>> {
        self.applied.last_key_value().map(|(_, applied)| applied)
    }

    /// An applied height.
    #[must_use]
    pub fn applied(&self, height: Height) -> Option<&Rc<Applied>> {
        self.applied.get(&height)
    }

    /// All applied heights.
    pub fn all_applied(&self) -> impl Iterator<Item = &Rc<Applied>> {
        self.applied.values()
    }

    /// The newest certificate.
    #[must_use]
    pub fn newest_certified(&self) -> Option<&Rc<StoredCertificate>> {
        self.certified.last_key_value().map(|(_, certified)| certified)
    }

    /// The certificate of a height.
    #[must_use]
    pub fn certified(&self, height: Height) -> Option<&Rc<StoredCertificate>> {
        self.certified.get(&height)
    }

    /// The epoch changes, oldest first.
    pub fn epoch_changes(&self) -> impl Iterator<Item = &EpochChange> {
        self.certified.values().filter_map(|certified| certified.epoch_change.as_ref())
    }

    /// The newest generation of the safety record that this store knows to have been on disk.
    #[must_use]
    pub fn synced_generation(&self) -> Generation {
        self.newest().map_or(Generation::default(), |applied| applied.synced_generation)
    }
}
