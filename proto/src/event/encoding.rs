//! Checks the canonical form of events and their wrappers in one walk over the field headers.
//!
//! The rules equal those of `decode_strict`, which encodes a message again. Events are too
//! many for that. A test compares both ways on mutated messages.
//!
//! An event may end with fields of a later version, of which only the framing is checked. The
//! protocol's table decides whether a chain admits them.

use std::ops::Range;

use prost::Message;

use crate::limits::EVENT_BYTES_MAX;
use crate::protobuf::pb::event::v1 as pb;
use crate::refusal::ensure_with;
use crate::wire::Bytes;
use crate::{Code, Refusal};

use Kind::{Blob, Blobs, Enum, Nested, NestedList, U32, U64};

/// The type of a field.
#[derive(Clone, Copy)]
enum Kind {
    U32,
    U64,
    Enum,
    /// Bytes or a string.
    Blob,
    Blobs,
    Nested(&'static [Kind]),
    NestedList(&'static [Kind]),
}

/// A message's name, and the types of its fields 1, 2, … as `event.proto` declares them.
pub struct Schema(&'static str, &'static [Kind]);

const SIGNATURES: Kind = NestedList(&[Blob, Enum, Blob]);
const TRACE: Kind = Nested(&[Blob; 5]);
const ENCRYPTION: Kind = Nested(&[U32, Blob, Blob, Blob, Blob]);
const CUSTODY: Kind = NestedList(&[Blob, U64, Blob, SIGNATURES]);
const LABELS: Kind = NestedList(&[Blob, Blob]);

pub const BUNDLE: Schema = Schema("a bundle", &[Blobs, SIGNATURES, Blob]);
pub const SIGNED_EVENT: Schema =
    Schema("a signed event", &[Blob, SIGNATURES, Blob, U32, U32, Blob]);
#[rustfmt::skip]
pub const EVENT: Schema = Schema("an event", &[
    Blob, U32, Blob, Blob, Blob, U32, U64, U64, Blob, Blob,
    Blob, U32, U32, TRACE, U32, Blob, U32, Enum, Blob, Blob,
    Blob, ENCRYPTION, CUSTODY, LABELS, Blob,
]);

/// The number of the field `events` of a bundle.
pub const EVENTS_FIELD: u64 = 1;
/// The number of the field `signatures`, in a bundle and in a signed event.
pub const SIGNATURES_FIELD: u64 = 2;
/// The number of the field `payload` of an event.
pub const PAYLOAD_FIELD: u64 = 20;
/// The number of the field `content_sha256` of an event.
const HASH_FIELD: u64 = 21;
/// The highest field number of protobuf.
const FIELD_MAX: u64 = (1 << 29) - 1;

impl Schema {
    /// Checks the size and the canonical form, without an allocation.
    pub fn check(&self, bytes: &[u8], bytes_max: usize) -> Result<(), Refusal> {
        ensure_with(bytes.len() <= bytes_max, Code::EventTooLarge, || {
            format!(
                "the input has {} bytes, but {} may have at most {bytes_max}",
                bytes.len(),
                self.0
            )
        })?;
        if is_canonical(bytes, self.1) {
            Ok(())
        } else {
            Err(self.malformed())
        }
    }

    /// Decodes bytes that [`Self::check`] has accepted. The long fields share the buffer.
    pub fn decode<M: Message + Default>(&self, bytes: &Bytes) -> Result<M, Refusal> {
        M::decode(bytes.clone()).map_err(|_| self.malformed())
    }

    fn malformed(&self) -> Refusal {
        Refusal::new(
            Code::EventMalformed,
            format!("the input is not the canonical encoding of {}", self.0),
        )
    }
}

/// Checks the framing of an event, which leaves one place and one form to the payload that the id
/// does not cover. Returns the offset at which the fields of a later version begin.
pub fn check_framing(event: &[u8]) -> Result<usize, Refusal> {
    let mut previous = 1;
    let mut known_end = 0;
    let mut end = 0;
    for Field {
        number,
        value,
        span,
    } in fields(event)
    {
        let is_valid = match number {
            PAYLOAD_FIELD => number > previous && matches!(value, Value::Bytes([_, ..])),
            HASH_FIELD => number > previous && matches!(value, Value::Bytes(_)),
            _ => (previous..=FIELD_MAX).contains(&number),
        };
        if !is_valid {
            break;
        }
        if number <= EVENT.1.len() as u64 {
            known_end = span.end;
        }
        previous = number;
        end = span.end;
    }
    if end == event.len() {
        Ok(known_end)
    } else {
        Err(EVENT.malformed())
    }
}

/// Checks the size of an event, the canonical form of its known fields, and the framing of the
/// others. Returns the offset at which the others begin.
pub fn check_event(event: &[u8]) -> Result<usize, Refusal> {
    match EVENT.check(event, EVENT_BYTES_MAX) {
        Ok(()) => Ok(event.len()),
        Err(refusal) if refusal.code == Code::EventTooLarge => Err(refusal),
        Err(_) => {
            let known_end = check_framing(event)?;
            EVENT.check(event.split_at(known_end).0, EVENT_BYTES_MAX)?;
            Ok(known_end)
        }
    }
}

/// An event that has only known fields, with what its one walk has found.
pub struct Walked {
    pub event: pb::Event,
    /// The field `payload` with its header.
    pub payload: Range<usize>,
    pub last_field: u64,
}

/// Checks and decodes an event in one walk. The result is `None` for an event that [`check_event`]
/// or prost would refuse, and for one with fields of a later version. Every node decodes every
/// event, so this is the ordinary way.
pub fn walk_event(bytes: &Bytes) -> Option<Walked> {
    let mut walked = Walked {
        event: pb::Event::default(),
        payload: 0..0,
        last_field: 0,
    };
    let mut end = 0;
    for field in fields(bytes) {
        if !is_canonical_field(&field, walked.last_field, EVENT.1) {
            return None;
        }
        match field.value {
            Value::Number(value) => set_number(&mut walked.event, field.number, value)?,
            Value::Bytes(value) if field.number == PAYLOAD_FIELD => {
                walked.event.payload = bytes.slice_ref(value);
                walked.payload = field.span.clone();
            }
            Value::Bytes(value) => set_bytes(&mut walked.event, field.number, value)?,
        }
        walked.last_field = field.number;
        end = field.span.end;
    }
    (end == bytes.len() && end <= EVENT_BYTES_MAX).then_some(walked)
}

fn set_number(event: &mut pb::Event, number: u64, value: u64) -> Option<()> {
    match number {
        2 => event.schema_version = value.try_into().ok()?,
        6 => event.stream = value.try_into().ok()?,
        7 => event.seq = value,
        8 => event.created_at_ms = value,
        12 => event.severity_id = value.try_into().ok()?,
        13 => event.confidence_bp = value.try_into().ok()?,
        15 => event.layer = value.try_into().ok()?,
        17 => event.clearance = value.try_into().ok()?,
        18 => event.tlp = value.cast_signed().try_into().ok()?,
        _ => return None,
    }
    Some(())
}

fn set_bytes(event: &mut pb::Event, number: u64, value: &[u8]) -> Option<()> {
    match number {
        1 => event.r#type = text(value)?,
        3 => event.network = text(value)?,
        4 => event.tenant = text(value)?,
        5 => event.producer = value.to_vec(),
        9 => event.entity_kind = text(value)?,
        10 => event.entity_value = text(value)?,
        11 => event.resource = text(value)?,
        14 => event.trace = Some(pb::Trace::decode(value).ok()?),
        16 => event.device_id = text(value)?,
        19 => event.content_type = text(value)?,
        HASH_FIELD => event.content_sha256 = value.to_vec(),
        22 => event.encryption = Some(pb::Encryption::decode(value).ok()?),
        23 => event.custody.push(pb::CustodyHop::decode(value).ok()?),
        24 => event.labels.push(pb::Label::decode(value).ok()?),
        25 => event.title = text(value)?,
        _ => return None,
    }
    Some(())
}

fn text(bytes: &[u8]) -> Option<String> {
    str::from_utf8(bytes).ok().map(str::to_owned)
}

/// Returns the number of the last field, or 0.
pub fn last_number(bytes: &[u8]) -> u64 {
    fields(bytes).last().map_or(0, |field| field.number)
}

/// Returns how often a field occurs.
pub fn count(bytes: &[u8], number: u64) -> usize {
    fields(bytes).filter(|field| field.number == number).count()
}

/// Yields the content of each occurrence of a field of bytes.
pub(crate) fn values(bytes: &[u8], number: u64) -> impl Iterator<Item = &[u8]> {
    fields(bytes).filter_map(move |field| match field.value {
        Value::Bytes(value) if field.number == number => Some(value),
        Value::Bytes(_) | Value::Number(_) => None,
    })
}

/// Returns the bytes before, of and after the occurrences of a field, with their headers.
pub fn split_around(bytes: &[u8], number: u64) -> [&[u8]; 3] {
    let spans = fields(bytes)
        .filter(|field| field.number == number)
        .map(|field| field.span);
    let span = spans
        .reduce(|first, last| first.start..last.end)
        .unwrap_or(0..0);
    [
        bytes.get(..span.start),
        bytes.get(span.clone()),
        bytes.get(span.end..),
    ]
    .map(Option::unwrap_or_default)
}

#[derive(Clone, Copy)]
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

struct Field<'a> {
    number: u64,
    value: Value<'a>,
    span: Range<usize>,
}

/// Yields the fields up to the end, or up to the first that is cut off, overlong or of another wire
/// type.
fn fields(bytes: &[u8]) -> impl Iterator<Item = Field<'_>> {
    let mut rest = bytes;
    std::iter::from_fn(move || {
        let start = bytes.len().saturating_sub(rest.len());
        let key = take_varint(&mut rest)?;
        let value = match key & 7 {
            0 => Value::Number(take_varint(&mut rest)?),
            2 => {
                let length = usize::try_from(take_varint(&mut rest)?).ok()?;
                Value::Bytes(rest.split_off(..length)?)
            }
            _ => return None,
        };
        Some(Field {
            number: key >> 3,
            value,
            span: start..bytes.len().saturating_sub(rest.len()),
        })
    })
}

/// Reads a varint in its shortest form.
#[inline]
fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            let is_shortest = shift == 0 || byte != 0;
            let fits = shift < 63 || byte == 1;
            return (is_shortest && fits).then_some(number);
        }
    }
    None
}

fn is_canonical(bytes: &[u8], kinds: &[Kind]) -> bool {
    let mut previous = 0;
    let mut end = 0;
    for field in fields(bytes) {
        if !is_canonical_field(&field, previous, kinds) {
            return false;
        }
        previous = field.number;
        end = field.span.end;
    }
    end == bytes.len()
}

/// Returns whether a field has its one form, and may follow the field with the number `previous`.
#[inline]
fn is_canonical_field(
    &Field { number, value, .. }: &Field<'_>,
    previous: u64,
    kinds: &[Kind],
) -> bool {
    let index = usize::try_from(number)
        .ok()
        .and_then(|number| number.checked_sub(1));
    let Some(kind) = index.and_then(|index| kinds.get(index)) else {
        return false;
    };
    let is_in_order =
        number > previous || number == previous && matches!(kind, Blobs | NestedList(_));
    let is_valid = match (kind, value) {
        (U32, Value::Number(number)) => (1..=u32::MAX.into()).contains(&number),
        (U64, Value::Number(number)) => number != 0,
        (Enum, Value::Number(number)) => number != 0 && i32::try_from(number.cast_signed()).is_ok(),
        (Blob, Value::Bytes(bytes)) => !bytes.is_empty(),
        (Blobs, Value::Bytes(_)) => true,
        (Nested(kinds) | NestedList(kinds), Value::Bytes(bytes)) => is_canonical(bytes, kinds),
        _ => false,
    };
    is_in_order && is_valid
}
