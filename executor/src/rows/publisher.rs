//! The rows for the publisher's term, the validators' reports and the confirmed cursors.

use cybermesh_proto::limits::PARTITIONS_MAX;
use cybermesh_proto::wire::List;
use cybermesh_proto::{Epoch, ValidatorIndex};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::row;

const PARTITIONS: usize = PARTITIONS_MAX as usize;

/// The term of a publisher.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Publisher {
    /// The term number, starting at 1.
    pub term: u64,
    /// The epoch in which the term began.
    pub epoch: Epoch,
    /// The publisher's validator index in that epoch.
    pub holder: ValidatorIndex,
    /// The time at which the term began or was last renewed, in ms.
    pub began_ms: u64,
    /// The stall timeout, in ms. The timeout doubles after each term without progress.
    pub stall_ms: u64,
    /// A flag that is 1 once any partition has advanced in this term.
    pub progressed: u8,
}

/// The newest reports of a validator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Reported {
    /// The sequence number of the newest report about the bus.
    pub seq: u64,
    /// The sequence number of the newest log report, or 0 before the first one.
    pub log_seq: u64,
    /// The block time of the newest log report, in ms.
    pub log_at_ms: u64,
}

/// The positions up to which one validator has verified a topic without a gap.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Runs {
    /// The positions, indexed by partition.
    pub ends: List<u64, PARTITIONS>,
}

/// The confirmed cursor of one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct ConfirmedEnd {
    /// The highest sequence number that f+1 validators have reached.
    pub seq: u64,
    /// The time in ms at which the cursor last advanced or the head passed the cursor, whichever is later.
    pub since_ms: u64,
}

/// The confirmed cursor of one topic.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct Confirmed {
    /// The cursors, indexed by partition.
    pub ends: List<ConfirmedEnd, PARTITIONS>,
}

row!(Publisher, Publisher, "publisher row", 64);
row!(Reported, Reported, "reported row", 32);
row!(Runs, Runs, "runs row", 64 * 1024);
row!(Confirmed, Confirmed, "confirmed row", 128 * 1024);
