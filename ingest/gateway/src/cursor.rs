//! The progress of a source that can read its records again.
//!
//! Redis entries can be deleted and log files removed, so a record's position does not determine
//! its sequence numbers. The gateway therefore stores a batch's numbers in the [`Cursor`] before it
//! signs an event. A record that is read again gets a reserved number only if it gives the same
//! event, geo labels aside. No other record ever gets that number. The same write stores which
//! findings the source has dropped: they lie between the reserved slots.

use std::collections::BTreeMap;
use std::fmt;

use cybermesh_producer::UnsignedEvent;
use cybermesh_proto::{Digest, Kid, Refusal};

use crate::chain::Conditions;
use crate::fields::Fields;

/// The first word of a checkpoint.
const PREFIX: &str = "cybermesh-gateway/1";
/// The end of a checkpoint whose events may have had geo labels.
const GEO_MARK: &str = " geo";

/// The place of a record in its source: the ID of a Redis entry, the number of a file and the
/// offset after a line, or 0 and the offset after a Kafka record. The default, `0-0`, precedes all
/// records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Location(pub(crate) u64, pub(crate) u64);

impl Location {
    /// Parses a position such as `1790000000000-3`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('-')?;
        Some(Self(major.parse().ok()?, minor.parse().ok()?))
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.0, self.1)
    }
}

/// The key and the mapping that produce a stream's events.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct StreamOrigin {
    /// The ID of the signing key.
    pub(crate) producer: Kid,
    /// The fingerprint of the mapping.
    pub(crate) mapping: String,
}

/// The numbering of a stream. Kafka stores its text as the metadata of an offset.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct StreamCheckpoint {
    /// The key and mapping in use.
    pub(crate) origin: StreamOrigin,
    /// The sequence number of the next event.
    pub(crate) next_seq: u64,
    /// Whether a process with an MMDB file has ever used this checkpoint. Its successor may have
    /// another file, or none.
    pub(crate) had_geo: bool,
}

impl StreamCheckpoint {
    /// Returns `None` if the text is not a checkpoint.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let without_mark = text.strip_suffix(GEO_MARK);
        let words: Vec<_> = without_mark.unwrap_or(text).split(' ').collect();
        let [PREFIX, producer, mapping, next_seq] = *words.as_slice() else {
            return None;
        };
        let origin = StreamOrigin {
            producer: Kid(Digest::from_hex(producer)?),
            mapping: mapping.to_owned(),
        };
        Some(Self {
            origin,
            next_seq: next_seq.parse().ok()?,
            had_geo: without_mark.is_some(),
        })
    }
}

impl fmt::Display for StreamCheckpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if self.had_geo { GEO_MARK } else { "" };
        write!(
            formatter,
            "{PREFIX} {} {} {}{mark}",
            self.origin.producer, self.origin.mapping, self.next_seq
        )
    }
}

/// A record's position, and the index of one of its events.
pub(crate) type Slot = (Location, usize);

/// The sequence number of an event that may have been sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Reservation {
    seq: u64,
    /// The first 16 bytes of the ID that the event has without its geo labels.
    event: u128,
    /// The time of the first reading. An event without a time or a year depends on it.
    read_at_ms: u64,
}

/// Returns the value by which a reservation knows its event. A newer MMDB file does not change it.
fn identity(
    event: &UnsignedEvent,
    fields: &Fields,
    number: impl Fn(Fields) -> Result<UnsignedEvent, Refusal>,
) -> Result<u128, Refusal> {
    let id = match fields.without_geo() {
        Some(plain) => number(plain)?.id,
        None => event.id,
    };
    Ok(id
        .0
        .as_bytes()
        .first_chunk()
        .map_or(0, |bytes| u128::from_be_bytes(*bytes)))
}

/// A source's progress. Its text is `POSITION CHECKPOINT`, and a line
/// `POSITION INDEX SEQ EVENT TIME` for each reserved number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Cursor {
    /// The last record that is finished: its events are final, or it is filtered or a dead letter.
    pub(crate) after: Location,
    /// The key, the mapping, and the lowest sequence number that was never reserved.
    pub(crate) checkpoint: StreamCheckpoint,
    reserved: BTreeMap<Slot, Reservation>,
}

impl Cursor {
    /// Creates the cursor of a source without a stored one.
    pub(crate) const fn new(after: Location, origin: StreamOrigin) -> Self {
        Self {
            after,
            checkpoint: StreamCheckpoint {
                origin,
                next_seq: 1,
                had_geo: false,
            },
            reserved: BTreeMap::new(),
        }
    }

    /// Returns `None` if the text is not a cursor.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let (after, checkpoint) = lines.next()?.split_once(' ')?;

        let mut reserved = BTreeMap::new();
        for line in lines {
            let words: Vec<_> = line.split(' ').collect();
            let [position, index, seq, event, time] = *words.as_slice() else {
                return None;
            };
            let reservation = Reservation {
                seq: seq.parse().ok()?,
                event: u128::from_str_radix(event, 16).ok()?,
                read_at_ms: time.parse().ok()?,
            };
            reserved.insert(
                (Location::parse(position)?, index.parse().ok()?),
                reservation,
            );
        }
        Some(Self {
            after: Location::parse(after)?,
            checkpoint: StreamCheckpoint::parse(checkpoint)?,
            reserved,
        })
    }

    /// Continues at the same record with another mapping or key. Another key has streams of its
    /// own.
    pub(crate) fn with_origin(mut self, origin: StreamOrigin) -> Self {
        if origin.producer != self.checkpoint.origin.producer {
            return Self::new(self.after, origin);
        }
        self.checkpoint.origin = origin;
        self
    }

    /// Returns the last record with a reserved number, or `None` if no batch is open.
    pub(crate) fn open_until(&self) -> Option<Location> {
        self.reserved
            .keys()
            .next_back()
            .map(|(position, _)| *position)
    }

    /// Gives up the open batches, whose records cannot be read again. Their numbers stay used.
    pub(crate) fn abandon(&mut self) {
        self.reserved.clear();
    }

    /// Returns the time at which a record with a reserved number was first read.
    pub(crate) fn read_at_ms(&self, position: Location) -> Option<u64> {
        let (_, reservation) = self
            .reserved
            .range((position, 0)..=(position, usize::MAX))
            .next()?;
        Some(reservation.read_at_ms)
    }

    /// Returns the slot's reserved event if the fields reproduce it, or else reserves the next
    /// number. Returns `None` if `drops` holds for the new event and the number of reserved ones.
    pub(crate) fn number(
        &mut self,
        slot: Slot,
        fields: &Fields,
        stream: u32,
        conditions: &Conditions,
        drops: impl FnOnce(&UnsignedEvent, u64) -> bool,
    ) -> Result<Option<UnsignedEvent>, Refusal> {
        let producer = self.checkpoint.origin.producer;
        let unchecked = |fields, seq| {
            conditions
                .keys
                .number(fields, producer, stream, seq, |_| Ok(()))
        };
        if let Some(reservation) = self.reserved.get(&slot) {
            let event = unchecked(fields.clone(), reservation.seq)?;
            if identity(&event, fields, |plain| unchecked(plain, reservation.seq))?
                == reservation.event
            {
                return Ok(Some(event));
            }
        }

        let seq = self.checkpoint.next_seq;
        let event =
            conditions
                .keys
                .number(fields.clone(), producer, stream, seq, &conditions.check)?;
        if drops(&event, self.reserved.len() as u64) {
            return Ok(None);
        }
        let identity = identity(&event, fields, |plain| unchecked(plain, seq))?;
        self.reserved.insert(
            slot,
            Reservation {
                seq,
                event: identity,
                read_at_ms: fields.read_at_ms,
            },
        );
        self.checkpoint.next_seq = seq.saturating_add(1);
        Ok(Some(event))
    }

    /// Gives up a number that another event has used.
    pub(crate) fn release(&mut self, slot: Slot) {
        self.reserved.remove(&slot);
    }

    /// Finishes all records up to `last`.
    pub(crate) fn advance(&mut self, last: Location) {
        self.after = last;
        self.reserved = self.reserved.split_off(&(last, usize::MAX));
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} {}", self.after, self.checkpoint)?;
        for (
            (position, index),
            Reservation {
                seq,
                event,
                read_at_ms,
            },
        ) in &self.reserved
        {
            write!(
                formatter,
                "\n{position} {index} {seq} {event:032x} {read_at_ms}"
            )?;
        }
        Ok(())
    }
}
