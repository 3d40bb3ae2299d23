//! The messages that the threads of the engine send to each other.
//!
//! The consensus thread receives the core's own `Input`, and the verifier thread receives a [`RawMessage`].

use std::sync::Arc;

use cybermesh_executor::applied::DecidedItem;
use cybermesh_mempool::{CheckedItem, Input as BatchInput};
use cybermesh_proto::agree::{Attestation, Batch, Block, Branch, Decision, DecisionCertificate, EpochChange};
use cybermesh_proto::network::{Peer, RawMessage};
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BatchId, Epoch, Height};
use tokio::sync::oneshot;

use crate::handle::Answer;

/// What the desk is told.
pub(crate) enum MempoolMsg {
    /// An input that goes to the batch state machine unchanged.
    Input(BatchInput),
    /// Checked submissions with their answer channels. Admission sends the next group when the sender is dropped.
    Admit(Vec<(CheckedItem, Answer)>, oneshot::Sender<()>),
    /// A batch from a peer, with a verified author's signature.
    Received(Arc<Verified<Batch>>),
    /// An applied block with the outcomes of its items.
    Applied(Arc<Block>, Vec<DecidedItem>),
}

impl From<BatchInput> for MempoolMsg {
    fn from(input: BatchInput) -> Self {
        Self::Input(input)
    }
}

/// Something to keep.
pub(crate) enum PayloadWrite {
    /// A block; the core and the executor wait for it.
    Block(Arc<Block>),
    /// A verified batch; the desk waits for it.
    Batch(BatchId, Arc<[u8]>),
    /// A certificate with its decision, and the epoch change that it makes; the core waits for it.
    Certificate(Box<(Decision, DecisionCertificate)>, Option<Box<EpochChange>>),
    /// Batches to delete: no block has ordered them, and none ever will.
    DeleteBatches(Vec<BatchId>),
}

/// What the thread is told.
pub(crate) enum ApplyMsg {
    /// This block is decided; it follows the one told before.
    Decide(Arc<Block>),
    /// The result of this height may be written, with this attestation.
    Commit(Height, Option<Box<Attestation>>),
    /// A block, or a batch that was missing, is on disk.
    PayloadStored,
    /// A height, and every one below, is certified.
    Certified(Height),
}

/// Something that takes long.
pub(crate) enum WorkerTask {
    /// A batch or blocks, as they arrived.
    Verify(RawMessage),
    /// A batch whose items are to be checked.
    CheckBatch(Arc<Verified<Batch>>),
    /// A batch on disk that the mempool has to know again.
    Reload(BatchId),
    /// A peer asks for a batch.
    SendBatch(Peer, BatchId),
    /// A peer asks for blocks.
    SendBlocks(Peer, Branch),
    /// A peer lacks the epoch change out of an epoch.
    EpochChange(Peer, Epoch),
}

/// 64 KiB: what most batches under load have; hundreds may be asked for at once.
const BATCH_COST: usize = 64 * 1024;

/// 1 MiB: reading a chain of blocks takes as long as checking so much.
const BLOCKS_COST: usize = 1024 * 1024;

impl WorkerTask {
    /// What it counts in the line of the peer that caused it.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Verify(raw) => raw.bytes.len(),
            Self::CheckBatch(_) | Self::Reload(_) | Self::SendBatch(..) => BATCH_COST,
            Self::SendBlocks(..) | Self::EpochChange(..) => BLOCKS_COST,
        }
    }
}
