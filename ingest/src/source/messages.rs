//! The inputs, effects, limits and retry policy of the partition state machine.

use std::sync::Arc;

use cybermesh_proto::{Code, Digest, ItemId, Refusal};

use super::{BundleMeta, Position, Record};

/// The memory and time limits of one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// The maximum number of events in buffered records that are not final. A record without a bundle counts as one.
    pub events: usize,
    /// The maximum number of bytes in those records.
    pub bytes: usize,
    /// The maximum number of bundles that wait for admission. All partitions share one admission queue, so
    /// this limit keeps a busy partition from delaying the others. After admission, the mempool ensures
    /// fairness.
    pub in_flight: usize,
    /// The delay after which the node of the next rank submits an undecided bundle.
    pub takeover_ms: u64,
    /// The period during which a temporarily refused bundle is resubmitted.
    pub retry_ms: u64,
}

impl Default for Limits {
    /// The buffer covers a few seconds of a busy partition. `in_flight` equals the number of bundles that
    /// admission verifies together. The takeover delay is several times the usual decision latency.
    fn default() -> Self {
        Self { events: 8192, bytes: 4 * 1024 * 1024, in_flight: 256, takeover_ms: 2000, retry_ms: 30_000 }
    }
}

/// An input to the partition state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// The next record was read. The caller must look up `decided` after the last [`Input::Decided`].
    Read {
        /// The record.
        record: Record,
        /// The bundle's unverified metadata, or the reason why the record contains no bundle.
        meta: Result<BundleMeta, Refusal>,
        /// The bundle's events that are known to be decided in a certified block, which may be pruned.
        decided: Vec<ItemId>,
        /// The number of nodes that submit this record before this node does.
        rank: usize,
    },
    /// Admission has accepted or refused one submitted bundle.
    Answered,
    /// These events are decided in a certified block.
    Decided(Arc<[ItemId]>),
    /// Admission refused the record at this offset. Another record may contain the same bundle with a valid
    /// signature.
    Refused(u64, ItemId, Refusal),
    /// The mempool dropped the bundle with this ID before all its events were decided.
    Dropped(ItemId, Refusal),
    /// A block was decided, or the chain is idle. The value is the time of the takeover clock, in ms.
    Block(u64),
    /// The dead-letter topic contains a committed dead letter for this offset and record hash.
    DeadLetterSeen(u64, Digest),
    /// The broker has acknowledged this node's dead letter for this offset.
    DeadLetterWritten(u64),
    /// This node's dead letter for this offset could not be written.
    DeadLetterFailed(u64),
}

/// An action that the caller must perform for the partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Submit this record's bundle to the node.
    Submit(Record, BundleMeta),
    /// Write a dead letter for this record.
    DeadLetter(Record, Refusal),
    /// Stop fetching from the partition, but keep polling.
    Pause,
    /// Resume fetching from the partition.
    Resume,
    /// Store this position: all records up to it are final.
    Advanced(Position),
}

/// The retry policy for a refused bundle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Retry {
    /// The node accepts no events now. Retry after each block, indefinitely.
    NodeBusy,
    /// The producer has used its mempool share. Retry after each block, for [`Limits::retry_ms`].
    OverShare,
    /// The bundle exceeds a policy's quota. Retry with growing delays, for [`Limits::retry_ms`], while the partition has
    /// room.
    OverQuota,
    /// The chain's state must change first. Retry after each takeover delay, for [`Limits::retry_ms`].
    AfterStateChange,
    /// The refusal is permanent.
    Never,
}

pub(super) const fn retry_policy(code: Code) -> Retry {
    match code {
        Code::MempoolFull
        | Code::NodeDiskFull
        | Code::NodeNotReady
        | Code::NodeStopping
        | Code::NodeHalted => Retry::NodeBusy,
        Code::MempoolShare => Retry::OverShare,
        Code::QuotaExceeded => Retry::OverQuota,
        // The key's registration may not be certified on this node yet, or the stream's window may advance.
        Code::AuthnDenyUnknownKey | Code::EventBeyondSpan => Retry::AfterStateChange,
        _ => Retry::Never,
    }
}
