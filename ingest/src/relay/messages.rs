//! The inputs and effects of the [`Relay`](super::Relay).

use std::collections::BTreeMap;

use cybermesh_verify::{CheckedRecord, Partition};

use super::outbox::OutboundRecord;

/// The node's place in the chain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Standing {
    /// The node's index among the validators. A node that is no validator has the value of `validators`.
    pub rank: u32,
    /// The number of validators.
    pub validators: u32,
    /// The newest certified number of each partition, in the order of `Topics::partitions`.
    pub heads: Vec<u64>,
}

/// The progress in one partition. The node saves it, and prunes by it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    /// All records up to this number are present, precede the bridge's duty, or were passed.
    pub seq: u64,
    /// The offset at which reading resumes, or `None` if the partition was never opened.
    pub offset: Option<u64>,
}

/// The place at which the caller begins to read a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Resume {
    /// Begin at this offset, or at the start of the log if the offset has expired.
    Offset(u64),
    /// Begin at the first record from this time on, in ms since 1970. Any earlier offset is also correct.
    Since(u64),
}

/// The broker's answer to one sent record. The answers of a partition come in the order of sending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Delivery {
    /// The record is stored. After a retry, the broker may not tell the offset.
    Stored(Option<u64>),
    /// The record may not be stored.
    Failed,
}

/// The end of a partition's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct End {
    /// The high watermark, which also counts the records of open transactions.
    pub high: u64,
    /// The reader's own position, which also passes transaction markers, or 0 if it is unknown. All records before it
    /// have been passed as [`Input::Read`].
    pub read: u64,
}

/// An input to [`Relay::step`](super::Relay::step). Only a tick verifies and sends records.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// The node has certified a block.
    Certified(Standing),
    /// The reader begins a partition at this offset: at the start, and again after its offset has expired.
    Opened(Partition, u64),
    /// The `read_committed` reader has returned a record, with its offset and value.
    Read(Partition, u64, Vec<u8>),
    /// The producer has reported on these records.
    Delivered(Vec<(Partition, Delivery)>),
    /// The answer to [`Effect::AskEnds`]. It leaves out the partitions for which the broker gave no end.
    Ends(BTreeMap<Partition, End>),
    /// The caller has passed all waiting inputs. It ticks at least every 100 ms, because a longer interval counts as a
    /// pause of the process.
    Tick,
}

/// The reason for a takeover.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Takeover {
    /// Records were missing, and none arrived.
    Stall,
    /// Records arrived too slowly.
    Lag,
}

/// The reason why a bridge has passed records that it has not read back.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// Kafka deleted offsets before the bridge read them. Other bridges have probably written the records there.
    Expired,
    /// The node lacks the records, and no other bridge has written them.
    Lacking,
}

/// An action that the caller must perform, or an event that it must report.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Send the records in this order. After a failure, no later record may reach the same partition. Report a record
    /// that the producer does not take as [`Delivery::Failed`].
    Send(Vec<OutboundRecord>),
    /// Drop the producer with its queue, and report none of its records any more.
    Abandon,
    /// Ask for the ends of all partitions. Always answer with one [`Input::Ends`], also after a failure or a timeout.
    AskEnds,
    /// The bridge has begun to lead.
    TookOver(Takeover),
    /// The bridge has stopped leading.
    Yielded,
    /// The position has passed the records after `after`, up to `until`. Raise an alert.
    Passed {
        /// The partition.
        partition: Partition,
        /// The last number before the gap.
        after: u64,
        /// The last number of the gap.
        until: u64,
        /// The reason.
        loss: Loss,
    },
    /// An honest bridge would not have written this record.
    Suspicious(CheckedRecord),
}
