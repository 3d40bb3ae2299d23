//! Removes what Kafka's tools put around a record: the frame of Schema Registry, and the wrapper of
//! Kafka Connect.
//!
//! The gateway asks no registry, and ignores both schemas. It refuses Avro and Protobuf, which need
//! one.

use std::borrow::Cow;

use cybermesh_producer::Members;
use cybermesh_proto::{Code, Refusal};

/// Returns the record inside the value of a Kafka record.
pub(crate) fn open(value: &[u8]) -> Result<Cow<'_, [u8]>, Refusal> {
    let unframed = match value {
        // The frame is a zero and the schema's id.
        [0, _, _, _, _, json @ ..] if json.starts_with(b"{") => json,
        [0, _, _, _, _, _, ..] => {
            return Err(binary(
                "Avro or Protobuf from a serializer of Schema Registry",
            ));
        }
        [b'O', b'b', b'j', 1, ..] | [0xc3, 1, ..] => return Err(binary("Avro")),
        _ => value,
    };
    Ok(connect_payload(unframed).unwrap_or(Cow::Borrowed(unframed)))
}

/// Returns the `payload` of `{"schema": …, "payload": …}`. A connector that reads lines makes each
/// line a string.
fn connect_payload(value: &[u8]) -> Option<Cow<'_, [u8]>> {
    // Connect writes the schema first, so no other record needs a second parser.
    if !value
        .strip_prefix(b"{")?
        .trim_ascii_start()
        .starts_with(br#""schema""#)
    {
        return None;
    }
    let mut members = Members::parse(str::from_utf8(value).ok()?).ok()?;
    if !members.names().eq(["payload", "schema"]) {
        return None;
    }

    let payload = members.take_text("payload")?;
    Some(match serde_json::from_str::<String>(payload) {
        Ok(line) => Cow::Owned(line.into_bytes()),
        Err(_) => Cow::Borrowed(payload.as_bytes()),
    })
}

fn binary(format: &str) -> Refusal {
    let note = format!(
        "the record is {format}; send JSON, with the serializer for JSON Schema or for strings"
    );
    Refusal::new(Code::EventMalformed, note)
}
