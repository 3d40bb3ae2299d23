//! Gives events their sequence numbers.

use cybermesh_proto::event::BareEvent;
use cybermesh_proto::event_type::is_unnumbered;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{ItemId, Kid, Refusal};
use prost::Message as _;

/// The position that an event may have in its bundle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BundlePosition {
    /// The event may share a bundle with earlier and later events.
    Any,
    /// The nodes may refuse the event, and would refuse its neighbours with it.
    Alone,
}

impl BundlePosition {
    /// Returns whether events of this severity are critical.
    #[must_use]
    pub const fn is_critical(severity_id: u32) -> bool {
        matches!(severity_id, 5 | 6)
    }

    /// Returns the position that the type of an event gives it.
    #[must_use]
    pub fn of(event: &Event) -> Self {
        if is_unnumbered(&event.r#type) {
            Self::Alone
        } else {
            Self::Any
        }
    }
}

/// A valid event with its sequence number.
#[derive(Clone, Debug)]
pub struct UnsignedEvent {
    /// The sequence number.
    pub seq: u64,
    /// The ID, which does not depend on the bundle.
    pub id: ItemId,
    /// The event's type.
    pub event_type: String,
    /// The position that the event may have in a bundle.
    pub position: BundlePosition,
    /// The encoded event.
    pub bytes: Vec<u8>,
}

impl UnsignedEvent {
    /// Completes and validates an event.
    pub fn new(mut event: Event, producer: Kid, stream: u32, seq: u64) -> Result<Self, Refusal> {
        event.producer = producer.0.as_bytes().to_vec();
        event.stream = stream;
        event.seq = seq;
        let bytes = event.encode_to_vec();
        let id = BareEvent::decode(bytes.clone())?.id();
        Ok(Self {
            seq,
            id,
            position: BundlePosition::of(&event),
            event_type: event.r#type,
            bytes,
        })
    }
}

/// A batch has at most 256 events, which the nodes usually decide in one or two blocks.
pub const BATCH_EVENTS_MAX: usize = 256;
/// The window of a stream that doesn't adapt has 512 events. A host key may have no more, because the chain keeps
/// marks for only its newest 1,024 numbers, and an applied event without one would be sent again.
pub const WINDOW_EVENTS_MIN: usize = 512;
/// No stream has more than 4,096 events in flight, which carry 8,000 events a second with answers
/// in 0.5 s. A crash can leave that many numbers in doubt (ADR 0064).
pub const WINDOW_EVENTS_MAX: usize = 4096;

/// Returns the next sequence number of a submitter. A stored number that the chain has already
/// reached was lost or restored from a backup, and a whole window beyond `highest_seq` may still be
/// in flight.
#[must_use]
pub const fn unused_seq(stored: u64, highest_seq: u64) -> u64 {
    if stored > highest_seq {
        return stored;
    }
    highest_seq
        .saturating_add(WINDOW_EVENTS_MAX as u64)
        .saturating_add(1)
}
