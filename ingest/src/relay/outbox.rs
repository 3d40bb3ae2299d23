//! The records of a node, as its bridge reads them.

use cybermesh_proto::consensus::{Decision, EpochChange, OutboxHeads};
use cybermesh_proto::{Epoch, Height, Refusal};
use cybermesh_verify::Partition;

/// The node could not return data.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreReadError {
    /// The node, or the call to it, has failed.
    #[error("the node's records cannot be read: {0}")]
    Fault(String),
    /// The node has pruned the data, or began with a newer snapshot.
    #[error("the node does not keep the data")]
    Pruned,
    /// The node's chain needs a newer bridge.
    #[error("the chain is too new for this bridge: {0}")]
    TooNew(Refusal),
}

/// A record to be written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OutboundRecord {
    /// The target partition.
    pub partition: Partition,
    /// The record's sequence number within the partition.
    pub seq: u64,
    /// The Kafka key, which is empty for commits and epochs.
    pub key: Vec<u8>,
    /// The Kafka value.
    pub value: Vec<u8>,
    /// The Kafka header `traceparent`, if the record belongs to a traced event.
    pub traceparent: Option<String>,
}

impl OutboundRecord {
    pub(super) const fn size(&self) -> usize {
        self.key.len().saturating_add(self.value.len())
    }
}

/// All records of one height, except an epoch change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeightRecords {
    /// The height.
    pub height: Height,
    /// The epoch of the height's decision.
    pub epoch: Epoch,
    /// The commits record, followed by the other records. The numbers of each partition ascend.
    pub records: Vec<OutboundRecord>,
}

/// Read access to the certified records that a node keeps, which include all epoch changes.
///
/// Each method may cost a call. While records flow, the leader calls [`Self::records`] once for each height. Every
/// bridge calls [`Self::decision`] for each commits record that it reads, and the other methods a few times a second.
pub trait OutboxReader {
    /// Returns the next heights at or above `from` that have records, in order and up to a limit of the reader's
    /// choice. The result is empty only if no such height is certified. Heights that the node lacks are left out.
    fn records(&self, from: Height) -> Result<Vec<HeightRecords>, StoreReadError>;

    /// Returns the epoch change that ends `epoch`, or `None` if it is not certified.
    fn epoch_change(&self, epoch: Epoch) -> Result<Option<EpochChange>, StoreReadError>;

    /// Returns the certified height of a record, or `None` if no such height exists yet. A record that the node does
    /// not keep gives [`StoreReadError::Pruned`]. The partition is never that of the epoch changes.
    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError>;

    /// Returns the sequence number of a height's commits record and its decision, or `None` if the height is not
    /// certified. For a height whose records the node lacks, the number may be higher.
    fn decision(&self, height: Height) -> Result<Option<(u64, Decision)>, StoreReadError>;

    /// Returns the newest certified height that was decided before `time_ms`, and its heads. If the node lacks later
    /// records, the height rises until it lacks none, so the time 0 tells which records the node keeps. The head of
    /// the epochs topic is not used.
    fn heads_at(&self, time_ms: u64) -> Result<(Height, OutboxHeads), StoreReadError>;
}

/// Turns the answer that the node lacks something into `None`.
pub(super) fn if_kept<T>(answer: Result<Option<T>, StoreReadError>) -> Result<Option<T>, StoreReadError> {
    match answer {
        Err(StoreReadError::Pruned) => Ok(None),
        answer => answer,
    }
}
