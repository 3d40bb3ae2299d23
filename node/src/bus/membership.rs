//! Whose turn it is: the committee of the present epoch, and this node's place in it.

use cybermesh_engine::EngineHandle;
use cybermesh_ingest::relay::StoreReadError;
use cybermesh_proto::ValidatorIndex;
use cybermesh_proto::agree::{Committee, EpochChange};
use cybermesh_proto::wire::decode_canonical;

use super::store_error;

/// The committee of the present epoch.
pub(super) struct Membership {
    pub(super) committee: Committee,
    key: Vec<u8>,
}

impl Membership {
    /// That of the first epoch, for the holder of an Ed25519 key.
    pub(super) fn new(engine: &EngineHandle, key: &[u8]) -> Self {
        Self { committee: engine.genesis.committee(), key: key.to_vec() }
    }

    /// Goes on as far as the stored epoch changes lead; true if that is further.
    pub(super) fn refresh(&mut self, engine: &EngineHandle) -> Result<bool, StoreReadError> {
        let before = self.committee.epoch;
        while let Some(bytes) = engine.payload.epoch_change(self.committee.epoch).map_err(store_error)? {
            let epoch_change: EpochChange = decode_canonical(&bytes).map_err(store_error)?;
            self.committee = self.committee.after(&epoch_change.decision, epoch_change.next);
        }
        Ok(self.committee.epoch != before)
    }

    /// This node's place; none if it is no member.
    pub(super) fn own_index(&self) -> Option<ValidatorIndex> {
        let own = self.committee.set.iter().position(|member| member.ed25519.0.as_slice() == self.key);
        own.and_then(ValidatorIndex::new)
    }
}
