//! The node's place in the chain, from which its bridge learns its rank and the newest records.

use std::sync::Arc;

use cybermesh_api::pb;
use cybermesh_engine::EngineHandle;
use cybermesh_proto::Epoch;
use cybermesh_proto::consensus::{EpochChange, ValidatorSet};
use cybermesh_verify::{Partition, Topics};

use crate::chain::{CertifiedView, ReadError, decode_stored};

/// The validators of the newest certified epoch, as far as they concern this node.
#[derive(Clone)]
pub(super) struct Membership {
    /// The Ed25519 key of this node.
    key: Arc<[u8]>,
    topics: Arc<Topics>,
    epoch: Epoch,
    validators: Arc<ValidatorSet>,
}

impl Membership {
    /// Starts with the validators of the genesis.
    pub(super) fn new(engine: &EngineHandle, key: &[u8]) -> Self {
        let topics = Arc::new(Topics::new(&engine.genesis));
        let validators = Arc::new(engine.genesis.genesis().validators.clone());
        Self { key: key.into(), topics, epoch: Epoch::ZERO, validators }
    }

    /// Returns the membership and the standing at the view's height. The caller sets `ready`.
    pub(super) fn advance(&self, view: &CertifiedView) -> Result<(Self, pb::Standing), ReadError> {
        let mut next = self.clone();
        while let Some(bytes) = view.engine.payload.epoch_change(next.epoch)? {
            let change: EpochChange = decode_stored(&bytes)?;
            // The payload store can have an epoch change before the state store has its height.
            if change.decision.height > view.certified.height {
                break;
            }
            (next.epoch, next.validators) = (next.epoch.next(), Arc::new(change.next));
        }
        let heads = view.engine.state.heads(view.certified.height)?;
        let head = |partition: Partition| {
            if partition == self.topics.epochs() { next.epoch.get() } else { partition.head(&heads) }
        };
        let others = next.validators.iter().take_while(|member| member.ed25519.0.as_slice() != &*self.key);
        let standing = pb::Standing {
            epoch: next.epoch.get(),
            certified: view.certified.height.get(),
            validators: u32::try_from(next.validators.n()).unwrap_or(u32::MAX),
            index: u32::try_from(others.count()).unwrap_or(u32::MAX),
            ready: false,
            heads: self.topics.partitions().map(head).collect(),
        };
        Ok((next, standing))
    }
}
