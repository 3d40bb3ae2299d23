//! The requests and responses with which a lagging node catches up.
//!
//! A response claims only what its certificates prove, so the requester need not trust the
//! responder.

use serde::{Deserialize, Serialize};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::proposal::check_block;
use super::{
    BatchRef, Checked, Committee, Decision, DecisionCertificate, EpochChange, Header, Qc, Tc,
};
use crate::keys::SignatureCheck;
use crate::limits::{
    BLOCK_BATCHES_MAX, EPOCH_CHANGE_BYTES_MAX, GOSSIP_BYTES_MAX, RESPONSE_BLOCKS_MAX,
};
use crate::refusal::ensure;
use crate::wire::{List, Wire, union};
use crate::{BatchId, BlockId, ChainId, Code, Epoch, Height, Refusal, View};

/// A node's progress in consensus.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Position {
    /// The chain.
    pub chain: ChainId,
    /// The node's epoch.
    pub epoch: Epoch,
    /// The node's view.
    pub view: View,
    /// The height of the node's newest certified decision.
    pub height: Height,
}

/// A range of blocks that ends at a given block.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Branch {
    /// The chain.
    pub chain: ChainId,
    /// The height of the newest block of this branch that the requester has. The range begins above
    /// this height.
    pub above: Height,
    /// The block at the end of the branch.
    pub tip: BlockId,
}

/// A request for data that the node lacks.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum SyncRequest {
    /// Requests the certificates that are newer than this position.
    CatchUp(Position),
    /// Requests the blocks of a branch, decided or not.
    Blocks(Branch),
    /// Requests a batch by id.
    Batch(BatchId),
}

union!(SyncRequest {
    1 => CatchUp(Position),
    2 => Blocks(Branch),
    3 => Batch(BatchId),
});

/// The certificates that are newer than the requested position. All fields are `None` if the peer
/// has none.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct CatchUpResponse {
    /// A newer QC of the requested epoch.
    pub qc: Option<Qc>,
    /// A newer TC of the requested epoch.
    pub tc: Option<Tc>,
    /// The newest certified decision above the requested height.
    pub decision: Option<(Decision, DecisionCertificate)>,
    /// The epoch change that ended the requested epoch.
    pub epoch_change: Option<EpochChange>,
}

/// A block as it is stored and synced. The rules on leaders and time apply only to proposals, so a
/// block has no TC and no signature.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Block {
    /// The header.
    pub header: Header,
    /// The QC of the parent block.
    pub qc: Qc,
    /// The batches that the block orders.
    pub batches: List<BatchRef, BLOCK_BATCHES_MAX>,
}

/// Blocks of the requested branch, lowest first and without a gap. A size limit may cut the list
/// short.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BlocksResponse(pub List<Block, RESPONSE_BLOCKS_MAX>);

impl Wire for SyncRequest {
    const NAME: &'static str = "sync request";
    /// The limit covers a chain and three numbers.
    const BYTES_MAX: usize = 128;
}

impl Wire for Block {
    const NAME: &'static str = "block";
    const BYTES_MAX: usize = GOSSIP_BYTES_MAX;

    fn check_shape(&self) -> Result<(), Refusal> {
        self.header.check_shape()?;
        self.qc.check_shape()?;
        check_block(&self.header, &self.qc, &self.batches)
    }
}

impl Wire for BlocksResponse {
    const NAME: &'static str = "blocks response";
    /// The limit covers 64 blocks of a small validator set or 16 blocks of the largest set, with a
    /// margin.
    const BYTES_MAX: usize = GOSSIP_BYTES_MAX + EPOCH_CHANGE_BYTES_MAX + 4 * 1024 * 1024;

    fn check_shape(&self) -> Result<(), Refusal> {
        for block in self.0.iter() {
            block.check_shape()?;
        }
        // The rule also applies across an epoch change, because the last block of an epoch is the
        // root of the next epoch.
        let is_chain = self.0.is_sorted_by(|a, b| a.header.id() == b.header.parent);
        ensure(is_chain, Code::SyncRange, "the blocks do not form a chain")
    }
}

impl Checked for Block {
    /// Verifies the QC of the parent. Only a later QC can show that this block is certified.
    fn check(&self, committee: &Committee, signatures: &dyn SignatureCheck) -> Result<(), Refusal> {
        committee.check_chain_and_epoch(self.header.chain, self.header.epoch)?;
        self.qc.check(committee, signatures)
    }
}

impl Wire for CatchUpResponse {
    const NAME: &'static str = "catch-up response";
    const BYTES_MAX: usize = GOSSIP_BYTES_MAX + EPOCH_CHANGE_BYTES_MAX;

    fn check_shape(&self) -> Result<(), Refusal> {
        self.qc.as_ref().map_or(Ok(()), Wire::check_shape)?;
        self.tc.as_ref().map_or(Ok(()), Wire::check_shape)?;
        if let Some((decision, certificate)) = &self.decision {
            decision.check_shape()?;
            certificate.check_shape()?;
        }
        self.epoch_change.as_ref().map_or(Ok(()), Wire::check_shape)
    }
}

impl Checked for CatchUpResponse {
    fn check(&self, committee: &Committee, signatures: &dyn SignatureCheck) -> Result<(), Refusal> {
        self.qc
            .as_ref()
            .map_or(Ok(()), |qc| qc.check(committee, signatures))?;
        self.tc
            .as_ref()
            .map_or(Ok(()), |tc| tc.check(committee, signatures))?;
        if let Some((decision, certificate)) = &self.decision {
            certificate.check_decision(decision, committee, signatures)?;
        }
        self.epoch_change.as_ref().map_or(Ok(()), |epoch_change| {
            epoch_change.check(committee, signatures)
        })
    }
}
