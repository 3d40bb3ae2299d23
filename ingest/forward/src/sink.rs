//! The interface between the delivery loop and a receiving system.

use cybermesh_proto::consensus::Decision;
use cybermesh_proto::{Digest, Height};

use crate::source::ProvenHeight;

/// The newest height that a sink has delivered completely.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Position {
    /// The height.
    pub height: Height,
    /// The ID of that height's block, by which a position from another chain is recognised.
    pub block: Digest,
}

impl Position {
    /// Returns the position after a decision's height.
    #[must_use]
    pub fn after(decision: &Decision) -> Self {
        Self { height: decision.height, block: decision.block.0 }
    }
}

/// An outbound record in its envelope.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// `<height>-<index>`, which is the same in every delivery.
    pub id: String,
    /// The destination: a stream, topic, event bus or path.
    pub to: String,
    /// The key of the outbound record.
    pub key: Vec<u8>,
    /// The envelope, which is a JSON object. A batch keeps texts, because a tree can take 125 times their memory.
    pub body: String,
}

/// One delivery.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// The position that the sink reported or reached last. A sink whose stored position differs delivers nothing.
    pub after: Option<Position>,
    /// Consecutive heights. The list is empty when dead letters are sent again, and the position then stays.
    pub heights: &'a [ProvenHeight],
    /// The records of these heights that have a destination, in order.
    pub records: &'a [Record],
}

impl Batch<'_> {
    /// Returns the position after the batch, or `None` if the batch does not move the position.
    #[must_use]
    pub fn end(&self) -> Option<Position> {
        self.heights.last().map(|last| Position::after(&last.decision))
    }
}

/// The reason why a delivery did not complete. The delivery loop then asks for the position again.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SinkError {
    /// The system is away or full, or refuses the credentials. The delivery is tried again without end.
    #[error("{0}")]
    Unavailable(String),
    /// The system refuses single records, each named by its index in the batch, with the reason. The loop stores them
    /// as dead letters, and delivers the batch again without them.
    #[error("{} records are refused", .0.len())]
    Refused(Vec<(usize, String)>),
    /// Another process has moved the position.
    #[error("another process has moved the position")]
    Moved,
    /// The system's data contradicts the chain. The sink stops.
    #[error("{0}")]
    Conflict(String),
}

/// A receiving system. A sink connects when it is first used, and again after an error.
pub trait Sink: Send {
    /// Reads the stored position, or returns `None` before the first delivery.
    fn position(&mut self) -> impl Future<Output = Result<Option<Position>, SinkError>> + Send;

    /// Delivers the records, and then or atomically with them stores the position [`Batch::end`].
    fn deliver(&mut self, batch: Batch<'_>) -> impl Future<Output = Result<(), SinkError>> + Send;
}
