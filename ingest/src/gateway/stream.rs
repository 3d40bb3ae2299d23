//! One partition as a stream of events: each record that is one has the next number.

use cybermesh_proto::Refusal;
use cybermesh_proto::event::SignedEvent;
use prost::Message as _;

use super::{Checkpoint, Mapping, Origin};
use crate::source::Record;

/// The stream of a partition.
#[derive(Clone, Debug)]
pub struct Stream {
    number: u32,
    checkpoint: Checkpoint,
}

impl Stream {
    /// A stream whose next event has the number `next`.
    #[must_use]
    pub const fn new(number: u32, origin: Origin, next_seq: u64) -> Self {
        Self { number, checkpoint: Checkpoint { origin, next_seq } }
    }

    /// What is to be kept with the offset behind the last record.
    #[must_use]
    pub const fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// The key of its records: they stand in one partition, so that its events are decided in their order.
    #[must_use]
    pub fn record_key(&self) -> String {
        format!("{}/{}", self.checkpoint.origin.producer, self.number)
    }

    /// The event of the next record, to be signed; or why it is none, and then no number is used.
    pub fn next_event(&mut self, record: &Record, mapping: &Mapping) -> Result<Vec<u8>, Refusal> {
        let mut event = mapping.event(record)?;
        event.producer = self.checkpoint.origin.producer.0.as_bytes().to_vec();
        (event.stream, event.seq) = (self.number, self.checkpoint.next_seq);
        let bytes = event.encode_to_vec();
        SignedEvent::decode_unsigned(&bytes)?;
        self.checkpoint.next_seq = self.checkpoint.next_seq.saturating_add(1);
        Ok(bytes)
    }
}
