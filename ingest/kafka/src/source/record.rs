//! A Kafka record, and the extraction of its bundle.
//!
//! | format | location of the bundle |
//! |---|---|
//! | plain | the value |
//! | schema registry framing: `0`, schema ID, optional message index | after the frame header |
//! | CloudEvents, binary | the value, or the OCSF object in the value |
//! | CloudEvents, structured | `data_base64`, or the OCSF object in `data` |
//! | OCSF object | `unmapped.cybermesh_bundle`, in base64 |
//!
//! The envelope is unsigned, so nodes ignore its other fields. This module verifies no signatures,
//! and refuses values above 512 KiB.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Digest, Refusal};
use serde::Deserialize;

/// The largest record that a dead letter contains in full. With the extra headers, the dead letter
/// stays below the broker's default limit of 1 MiB.
pub(super) const UNTRUNCATED_MAX: usize = 960 * 1024;
/// The bytes that a header occupies in memory beyond its name and value. The wire overhead is
/// smaller.
const HEADER_OVERHEAD: usize = 64;
/// The bytes of key and value that truncation keeps, enough to recognize the record.
const PREFIX: usize = 4096;

/// A Kafka record.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Record {
    /// The offset within the partition.
    pub offset: u64,
    /// The record key.
    pub key: Option<Vec<u8>>,
    /// The record value.
    pub value: Option<Vec<u8>>,
    /// The headers, in order.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// The timestamp from the broker or the writer, or 0 if there is none.
    pub time_ms: u64,
}

impl Record {
    /// Returns the approximate size in memory, in bytes. An empty record also has a size, so that
    /// it fills a queue.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        let overhead = HEADER_OVERHEAD
            .saturating_mul(self.headers.len())
            .saturating_add(size_of::<Self>());
        self.bytes().saturating_add(overhead)
    }

    /// Returns the total length of key, value and headers.
    fn bytes(&self) -> usize {
        let length = |part: &Option<Vec<u8>>| part.as_ref().map_or(0, Vec::len);
        let headers = self
            .headers
            .iter()
            .flat_map(|(name, value)| [name.len(), length(value)]);
        headers
            .chain([length(&self.key), length(&self.value)])
            .fold(0, usize::saturating_add)
    }

    /// Returns the record as a dead letter stores it, plus the original length and hash if it was
    /// truncated.
    pub(super) fn truncated(&self, bytes_max: usize) -> (Self, Option<(u64, Digest)>) {
        if self.memory_size() <= bytes_max {
            return (self.clone(), None);
        }
        let original = (self.bytes() as u64, sha256(&[&self.encode()]));
        let cut = |part: &Option<Vec<u8>>| {
            part.as_ref()
                .map(|part| part.iter().take(PREFIX).copied().collect())
        };
        let truncated = Self {
            key: cut(&self.key),
            value: cut(&self.value),
            headers: Vec::new(),
            ..*self
        };
        (truncated, Some(original))
    }

    /// Encodes each part with a length prefix. An absent part and an empty part have different
    /// encodings.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.bytes().saturating_add(64));
        let mut put = |part: Option<&[u8]>| {
            bytes.extend_from_slice(
                &part
                    .map_or(u64::MAX, |part| part.len() as u64)
                    .to_be_bytes(),
            );
            bytes.extend_from_slice(part.unwrap_or_default());
        };
        put(self.key.as_deref());
        put(self.value.as_deref());
        for (name, value) in &self.headers {
            put(Some(name.as_bytes()));
            put(value.as_deref());
        }

        bytes
    }
}

/// The largest accepted value. The limit covers the largest bundle in base64, plus its envelope.
const VALUE_MAX: usize = 512 * 1024;
/// The longest accepted message index, which is the schema registry's path to a nested protobuf
/// message.
const INDEX_MAX: u64 = 16;

/// Decodes the bundle of a record.
pub fn decode_bundle(record: &Record) -> Result<Bundle, Refusal> {
    Bundle::decode(bundle_bytes(record)?.into_owned())
}

/// Extracts the encoded bundle from a record.
pub fn bundle_bytes(record: &Record) -> Result<Cow<'_, [u8]>, Refusal> {
    let value = record.value.as_deref().unwrap_or_default();
    if value.len() > VALUE_MAX {
        return Err(Refusal::new(
            Code::EventTooLarge,
            format!("the record's value is too large: {} bytes", value.len()),
        ));
    }
    if record.memory_size() > UNTRUNCATED_MAX {
        return Err(Refusal::new(
            Code::EventTooLarge,
            "the record's key or headers are too large",
        ));
    }

    let inner = match value {
        [] => return Err(unsigned("the record has no value")),
        [0, _, _, _, _, message @ ..] => after_index(message),
        _ => value,
    };
    match inner.trim_ascii_start() {
        json @ [b'{', ..] => match from_json(json) {
            // The protobuf tag and length at the start of a bundle can look like a newline and a
            // brace.
            Err(refusal) if refusal.code == Code::EventMalformed && inner.starts_with(b"\n") => {
                Ok(Cow::Borrowed(inner))
            }
            found => found.map(Cow::Owned),
        },
        _ => Ok(Cow::Borrowed(inner)),
    }
}

/// Skips the message index: a count followed by that many zigzag varints. JSON values have no
/// index.
fn after_index(message: &[u8]) -> &[u8] {
    // Some serializers write no index. The tag of a bundle's first field would be misread as a
    // count of five.
    if message.first() == Some(&0x0a) {
        return message;
    }
    let Some((count, mut rest)) = varint(message) else {
        return message;
    };
    if message.trim_ascii_start().starts_with(b"{") || count > INDEX_MAX {
        return message;
    }

    for _ in 0..count {
        let Some((_, after)) = varint(rest) else {
            return message;
        };
        rest = after;
    }
    rest
}

/// Decodes a non-negative zigzag varint, and returns it with the remaining bytes.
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
    cybermesh_bundle: Option<String>,
}

fn from_json(json: &[u8]) -> Result<Vec<u8>, Refusal> {
    let envelope: Envelope =
        serde_json::from_slice(json).map_err(|error| match error.classify() {
            serde_json::error::Category::Data => {
                unsigned("the JSON object has an unsupported structure")
            }
            _ => Refusal::new(Code::EventMalformed, "invalid JSON"),
        })?;
    let unmapped = envelope
        .unmapped
        .or_else(|| envelope.data.and_then(|data| data.unmapped));
    let text = envelope
        .data_base64
        .or_else(|| unmapped.and_then(|unmapped| unmapped.cybermesh_bundle));
    let text = text.ok_or_else(|| {
        unsigned("the JSON is unsigned; send it to a gateway's topic, such as ai.anomalies.json")
    })?;
    STANDARD
        .decode(text)
        .map_err(|_| Refusal::new(Code::EventMalformed, "invalid base64"))
}

fn unsigned(note: &'static str) -> Refusal {
    Refusal::new(Code::EventUnsigned, note)
}
