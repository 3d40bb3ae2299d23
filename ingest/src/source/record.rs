//! A record as it was read, and the mark by which it is known again.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_proto::domain::Domain;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::hash::{sha256, tagged};
use cybermesh_proto::{Code, Digest, ItemId, Kid, Refusal};
use serde::Deserialize;

/// 960 KiB: with the headers of a letter it stays below the megabyte that brokers take by default.
const UNTRUNCATED_MAX: usize = 960 * 1024;
/// 64 bytes for a header beside its name and value: it takes so much in memory, and less on its way.
const HEADER_OVERHEAD: usize = 64;
/// 4 KiB of what is larger: enough to see what it was.
const PREFIX: usize = 4096;

/// A record of a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Record {
    /// Its offset.
    pub offset: u64,
    /// Its key.
    pub key: Option<Vec<u8>>,
    /// Its value.
    pub value: Option<Vec<u8>>,
    /// Its headers, in order.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// When it was written, by the broker's clock or its writer's; 0 if nobody says. It is no part of the mark.
    pub time_ms: u64,
}

impl Record {
    /// What it takes in memory, about.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        self.bytes().saturating_add(HEADER_OVERHEAD.saturating_mul(self.headers.len()))
    }

    /// The length of its parts.
    fn bytes(&self) -> usize {
        let length = |part: &Option<Vec<u8>>| part.as_ref().map_or(0, Vec::len);
        let headers = self.headers.iter().flat_map(|(name, value)| [name.len(), length(value)]);
        headers.chain([length(&self.key), length(&self.value)]).fold(0, usize::saturating_add)
    }

    /// The record as a letter holds it, and length and hash of the whole if that is not all of it.
    pub(super) fn truncated(&self) -> (Self, Option<(u64, Digest)>) {
        if self.memory_size() <= UNTRUNCATED_MAX {
            return (self.clone(), None);
        }
        let original = (self.bytes() as u64, sha256(&[&self.encode(None)]));
        let cut =
            |part: &Option<Vec<u8>>| part.as_ref().map(|part| part.iter().take(PREFIX).copied().collect());
        let truncated = Self { key: cut(&self.key), value: cut(&self.value), headers: Vec::new(), ..*self };
        (truncated, Some(original))
    }

    /// What tells it from any other record at its offset. A letter of it has the same.
    #[must_use]
    pub fn hash(&self) -> Digest {
        let (truncated, original) = self.truncated();
        truncated.hash_truncated(original)
    }

    pub(super) fn hash_truncated(&self, original: Option<(u64, Digest)>) -> Digest {
        tagged(Domain::SOURCE_RECORD, &self.encode(original))
    }

    /// Every part with its length before it; an absent part is not an empty one.
    fn encode(&self, original: Option<(u64, Digest)>) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.bytes().saturating_add(64));
        let mut put = |part: Option<&[u8]>| {
            bytes.extend_from_slice(&part.map_or(u64::MAX, |part| part.len() as u64).to_be_bytes());
            bytes.extend_from_slice(part.unwrap_or_default());
        };
        put(self.key.as_deref());
        put(self.value.as_deref());
        for (name, value) in &self.headers {
            put(Some(name.as_bytes()));
            put(value.as_deref());
        }
        if let Some((length, hash)) = original {
            put(Some(&length.to_be_bytes()));
            put(Some(hash.as_bytes()));
        }
        bytes
    }
}

/// 512 KiB: an event at its limit in base64, and as much again around it.
const VALUE_MAX: usize = 512 * 1024;
/// 16 steps down to a nested message: registries count from the file's first message.
const INDEX_MAX: u64 = 16;

/// What an event says of itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventMeta {
    /// Its identity.
    pub id: ItemId,
    /// Who made it.
    pub producer: Kid,
    /// In which stream.
    pub stream: u32,
    /// Its place there.
    pub seq: u64,
    /// When, in ms.
    pub created_at_ms: u64,
}

/// What the event of a record says of itself; a refusal is a verdict on the record that every node comes to.
pub fn event_meta(record: &Record) -> Result<EventMeta, Refusal> {
    let signed = SignedEvent::decode(&signed_event(record)?)?;
    let event = signed.event();
    let producer = Digest::from_slice(&event.producer).map(Kid);
    let producer = producer.ok_or_else(|| Refusal::new(Code::EventField, "producer"))?;
    let stream = event.stream;
    let seq = event.seq;
    let created_at_ms = event.created_at_ms;
    Ok(EventMeta { id: signed.id(), producer, stream, seq, created_at_ms })
}

/// The bytes of the signed event in a record.
pub fn signed_event(record: &Record) -> Result<Cow<'_, [u8]>, Refusal> {
    let value = record.value.as_deref().unwrap_or_default();
    if value.len() > VALUE_MAX {
        return Err(Refusal::new(Code::EventTooLarge, format!("a value of {} bytes", value.len())));
    }
    let inner = match value {
        [] => return Err(unsigned("a record without a value")),
        [0, _, _, _, _, message @ ..] => after_index(message),
        _ => value,
    };
    match inner.trim_ascii_start() {
        json @ [b'{', ..] => match from_json(json) {
            // A length in front of an event can look like a line break and a brace.
            Err(refusal) if refusal.code == Code::EventMalformed && inner.starts_with(b"\n") => {
                Ok(Cow::Borrowed(inner))
            }
            found => found.map(Cow::Owned),
        },
        _ => Ok(Cow::Borrowed(inner)),
    }
}

/// Behind the path to the message: how many steps, and the steps, as signed numbers of variable length. JSON has none.
fn after_index(message: &[u8]) -> &[u8] {
    // Some serializers write no index. The tag of a signed event's first field would read as one of five steps.
    if message.first() == Some(&0x0a) {
        return message;
    }
    let Some((count, mut rest)) = varint(message) else { return message };
    if message.trim_ascii_start().starts_with(b"{") || count > INDEX_MAX {
        return message;
    }
    for _ in 0..count {
        let Some((_, after)) = varint(rest) else { return message };
        rest = after;
    }
    rest
}

/// A number as the registry's clients write it, if it is not negative.
fn varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0_u64;
    let mut rest = bytes.iter();
    for shift in [0_u32, 7, 14, 21, 28] {
        let byte = rest.next()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return (value & 1 == 0).then_some((value >> 1, rest.as_slice()));
        }
    }
    None
}

#[derive(Deserialize)]
struct Envelope {
    data: Option<Ocsf>,
    data_base64: Option<String>,
    unmapped: Option<Unmapped>,
}

#[derive(Deserialize)]
struct Ocsf {
    unmapped: Option<Unmapped>,
}

#[derive(Deserialize)]
struct Unmapped {
    cybermesh_signed_event: Option<String>,
}

fn from_json(json: &[u8]) -> Result<Vec<u8>, Refusal> {
    let envelope: Envelope = serde_json::from_slice(json).map_err(|error| match error.classify() {
        serde_json::error::Category::Data => unsigned("an object of another shape"),
        _ => Refusal::new(Code::EventMalformed, "no JSON"),
    })?;
    let unmapped = envelope.unmapped.or_else(|| envelope.data.and_then(|data| data.unmapped));
    let text = envelope.data_base64.or_else(|| unmapped.and_then(|one| one.cybermesh_signed_event));
    let text = text.ok_or_else(|| unsigned("an object without a signed event"))?;
    STANDARD.decode(text).map_err(|_| Refusal::new(Code::EventMalformed, "no base64"))
}

fn unsigned(note: &'static str) -> Refusal {
    Refusal::new(Code::EventUnsigned, note)
}
