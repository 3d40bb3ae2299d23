//! Gives events their sequence numbers.

use cybermesh_proto::domain::Domain;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::hash::tagged;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{ItemId, Kid, Refusal};
use prost::Message as _;

/// A valid event with its sequence number.
#[derive(Clone, Debug)]
pub struct UnsignedEvent {
    /// The sequence number.
    pub seq: u64,
    /// The ID, which does not depend on the signatures.
    pub id: ItemId,
    /// The event's type.
    pub event_type: String,
    /// The bytes to sign.
    pub bytes: Vec<u8>,
}

impl UnsignedEvent {
    /// Completes and validates an event.
    pub fn new(mut event: Event, producer: Kid, stream: u32, seq: u64) -> Result<Self, Refusal> {
        event.producer = producer.0.as_bytes().to_vec();
        event.stream = stream;
        event.seq = seq;
        let bytes = event.encode_to_vec();
        SignedEvent::decode_unsigned(&bytes)?;
        Ok(Self { seq, id: ItemId(tagged(Domain::EVENT_ID, &bytes)), event_type: event.r#type, bytes })
    }
}

/// A submitter has at most 256 events in flight, which the nodes usually decide in one or two blocks.
pub const BATCH_EVENTS_MAX: usize = 256;

/// Returns the next sequence number of a submitter. A stored number that the chain has already reached
/// was lost or restored from a backup, and a whole batch beyond `highest_seq` may still be in flight.
#[must_use]
pub const fn unused_seq(stored: u64, highest_seq: u64) -> u64 {
    if stored > highest_seq {
        return stored;
    }
    highest_seq.saturating_add(BATCH_EVENTS_MAX as u64).saturating_add(1)
}
