//! What a node has to publish: the room below that holds the chain fills this.

use cybermesh_proto::Height;
use cybermesh_verify::Partition;

/// The chain could not be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the outbox cannot be read: {0}")]
pub struct StoreReadError(pub String);

/// A record to be written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OutboundRecord {
    /// Where to.
    pub partition: Partition,
    /// Its number there.
    pub seq: u64,
    /// Its key; commits and epochs have none.
    pub key: Vec<u8>,
    /// Its value.
    pub value: Vec<u8>,
}

/// The outbound records of certified heights. What is not confirmed is there.
pub trait OutboxReader {
    /// The first certified height from this one on that sends something.
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError>;

    /// All that a height sends: the epoch change, if it ends an epoch; its commits record; the others in order of their numbers.
    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError>;

    /// The certified height that sends this record; none if there is none yet.
    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError>;
}
