//! Tracks the current committee and this node's index in it, for both bus threads.

use cybermesh_engine::EngineHandle;
use cybermesh_ingest::relay::StoreReadError;
use cybermesh_proto::ValidatorIndex;
use cybermesh_proto::consensus::{Committee, EpochChange};
use cybermesh_proto::wire::decode_canonical;

use super::store_error;

/// The committee of the current epoch, and this node's public key.
pub(super) struct Membership {
    pub(super) committee: Committee,
    key: Vec<u8>,
}

impl Membership {
    /// Starts with the genesis committee. `key` is this node's Ed25519 public key.
    pub(super) fn new(engine: &EngineHandle, key: &[u8]) -> Self {
        Self { committee: engine.genesis.committee(), key: key.to_vec() }
    }

    /// Applies the stored epoch changes, and returns whether the epoch has advanced.
    pub(super) fn refresh(&mut self, engine: &EngineHandle) -> Result<bool, StoreReadError> {
        let before = self.committee.epoch;
        while let Some(bytes) = engine.payload.epoch_change(self.committee.epoch).map_err(store_error)? {
            let epoch_change: EpochChange = decode_canonical(&bytes).map_err(store_error)?;
            self.committee = self.committee.after(&epoch_change.decision, epoch_change.next);
        }
        Ok(self.committee.epoch != before)
    }

    /// Returns this node's validator index, or `None` if the node is not in the committee.
    pub(super) fn own_index(&self) -> Option<ValidatorIndex> {
        let own = self.committee.set.iter().position(|member| member.ed25519.0.as_slice() == self.key);
        own.and_then(ValidatorIndex::new)
    }
}
