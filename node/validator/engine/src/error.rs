//! The error type of the crate.

use cybermesh_mempool::{CheckError, Unreadable};
use cybermesh_proto::{BatchId, Height, Refusal};
use cybermesh_state::StateError;
use thiserror::Error;

/// A local failure after which the engine cannot run.
#[derive(Debug, Error)]
pub enum EngineError {
    /// A store failed.
    #[error(transparent)]
    State(#[from] StateError),
    /// The undo records do not lead back to the certified state.
    #[error("cannot restore the state of the certified height: {0}")]
    Restore(StateError),
    /// The signer lacks the key by which a validator set would name this node.
    #[error("cannot start: the signer has no Ed25519 key")]
    NoEd25519Key,
    /// The operating system gave no random bytes.
    #[error("cannot start: getrandom failed: {0}")]
    Random(getrandom::Error),
    /// The first measurement of the disk failed.
    #[error("cannot start: the free space of the disk cannot be measured: {0}")]
    DiskProbe(std::io::Error),
    /// The payload store is older than the state store, which has applied this height.
    #[error(
        "cannot start: the payload store is an older copy: it lacks the applied height {0}; move the state store \
         away, and the node fetches the state again"
    )]
    StalePayloadStore(Height),
    /// A value that the start needs from the payload store cannot be decoded.
    #[error("cannot start: a stored {name} is invalid: {refusal}")]
    InvalidStoredValue {
        /// The name of the value's type.
        name: &'static str,
        /// The reason that the decoder gave.
        refusal: Refusal,
    },
    /// A batch of the block to execute is no longer stored.
    #[error("a batch disappeared from the payload store")]
    MissingBatch,
    /// A batch of the block to execute cannot be decoded.
    #[error(transparent)]
    InvalidBatch(Refusal),
    /// A quorum has ordered a batch that fails an observer's check.
    #[error("the validators ordered the invalid batch {batch}: {reason}")]
    RefusedBatch {
        /// The id of the batch.
        batch: BatchId,
        /// The check that failed.
        reason: CheckError,
    },
    /// A quorum has dated a block before its parent.
    #[error("the validators dated the block before its parent")]
    Backdated,
    /// An observer's check could not read the key registry.
    #[error(transparent)]
    Registry(#[from] Unreadable),
    /// A thread could not be started.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}
