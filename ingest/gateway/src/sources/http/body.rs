//! Reads and inflates the body of a request, and divides it into records.
//!
//! A record keeps the bytes that its sender wrote. Only the mapping parses it, so an invalid record
//! does not affect its neighbours.

use std::io::Read as _;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode, header};
use cybermesh_proto::Code;
use cybermesh_service::body::read_body;
use cybermesh_service::traces::TRACEPARENT;
use flate2::read::MultiGzDecoder;
use percent_encoding::percent_decode;
use serde::de::IgnoredAny;
use tokio::time::timeout;

use super::rejection::Rejection;

/// A client has 20 s to send its body, which takes 4 Mbit/s for a batch of 10 MB.
const BODY_TIMEOUT: Duration = Duration::from_secs(20);

/// Waits for a body of at most `bytes_max` bytes.
pub(crate) async fn receive(body: Body, bytes_max: usize) -> Result<Bytes, Rejection> {
    let Ok(read) = timeout(BODY_TIMEOUT, read_body(body, bytes_max)).await else {
        return Err(Rejection::new(
            StatusCode::REQUEST_TIMEOUT,
            Code::ApiSilent,
            "the body did not arrive",
        ));
    };
    read.map_err(|_| too_large("the body is incomplete, or", bytes_max))
}

/// Undoes the `Content-Encoding`, and refuses more than `bytes_max` bytes of output.
pub(crate) fn inflate(
    headers: &HeaderMap,
    body: Bytes,
    bytes_max: usize,
) -> Result<Bytes, Rejection> {
    match header_word(headers, header::CONTENT_ENCODING).as_str() {
        "" | "identity" => return Ok(body),
        "gzip" => {}
        _ => return Err(unsupported("compress the body with gzip, or not at all")),
    }

    let mut inflated = Vec::new();
    let mut decoder = MultiGzDecoder::new(body.as_ref()).take((bytes_max as u64).saturating_add(1));
    decoder
        .read_to_end(&mut inflated)
        .map_err(|error| malformed(format!("invalid gzip: {error}")))?;
    if inflated.len() > bytes_max {
        return Err(too_large("the inflated body", bytes_max));
    }
    Ok(inflated.into_boxed_slice().into())
}

/// The way in which a body separates its records.
#[derive(Clone, Copy, Debug)]
enum Framing {
    /// The body is one record, which may be empty.
    Whole,
    Lines,
    /// JSON values in a row.
    Values,
    /// The elements of an array, without its brackets.
    Elements,
}

/// The remaining records of a body. They are found one by one, because a list could outweigh the
/// body.
#[derive(Clone, Debug)]
pub(crate) struct Records {
    rest: Option<Bytes>,
    framing: Framing,
}

impl Records {
    pub(crate) fn new(headers: &HeaderMap, body: Bytes) -> Result<Self, Rejection> {
        let framing = match header_word(headers, header::CONTENT_TYPE).as_str() {
            // In the binary mode of CloudEvents, even an array is the data of one event.
            _ if headers.contains_key("ce-specversion") => Framing::Whole,
            "application/json"
            | "application/cloudevents+json"
            | "application/cloudevents-batch+json" => {
                return Self::of_json(body);
            }
            "application/x-ndjson" | "application/jsonl" | "text/plain" => Framing::Lines,
            _ => {
                return Err(unsupported(
                    "send application/json, application/x-ndjson or text/plain",
                ));
            }
        };
        Ok(Self {
            rest: Some(body),
            framing,
        })
    }

    pub(crate) fn of_json(body: Bytes) -> Result<Self, Rejection> {
        let text = body.trim_ascii();
        if let Some(elements) = text.strip_prefix(b"[") {
            let elements = elements
                .strip_suffix(b"]")
                .ok_or_else(|| malformed("the array has no end".into()))?;
            return Ok(Self {
                rest: Some(body.slice_ref(elements)),
                framing: Framing::Elements,
            });
        }
        // Some senders call NDJSON `application/json`. After an invalid record, only a line end
        // shows the next one.
        let is_valid = serde_json::Deserializer::from_slice(text)
            .into_iter::<IgnoredAny>()
            .all(|value| value.is_ok());
        Ok(Self {
            rest: Some(body),
            framing: if is_valid {
                Framing::Values
            } else {
                Framing::Lines
            },
        })
    }
}

impl Iterator for Records {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let body = self.rest.take()?;
        let text = body.trim_ascii_start();
        let (record, rest) = match self.framing {
            Framing::Whole => return Some(body),
            _ if text.is_empty() => return None,
            Framing::Lines => {
                let (line, rest) =
                    text.split_at(text.iter().take_while(|byte| **byte != b'\n').count());
                (line.strip_suffix(b"\r").unwrap_or(line), rest)
            }
            Framing::Values => {
                let mut values =
                    serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
                values.next()?.ok()?;
                text.split_at_checked(values.byte_offset())?
            }
            Framing::Elements => {
                let (element, rest) = text.split_at(element_length(text));
                (
                    element.trim_ascii_end(),
                    rest.strip_prefix(b",").unwrap_or(rest),
                )
            }
        };

        self.rest = Some(body.slice_ref(rest));
        Some(body.slice_ref(record))
    }
}

/// Returns the number of bytes before the first comma outside strings and brackets. Nothing is
/// validated.
fn element_length(text: &[u8]) -> usize {
    let mut depth = 0_usize;
    let mut in_string = false;
    let mut is_escaped = false;
    for (at, byte) in text.iter().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'"' => in_string = !in_string,
            _ if in_string => is_escaped = *byte == b'\\',
            b'[' | b'{' => depth = depth.saturating_add(1),
            b']' | b'}' => depth = depth.saturating_sub(1),
            b',' if depth == 0 => return at,
            _ => {}
        }
    }
    text.len()
}

/// Returns `traceparent` and the attributes of a CloudEvent in binary mode, under the names of
/// their Kafka headers.
pub(crate) fn attributes(headers: &HeaderMap) -> Vec<(String, Option<Vec<u8>>)> {
    let mut attributes = Vec::new();
    for (name, value) in headers {
        if let Some(attribute) = name.as_str().strip_prefix("ce-") {
            attributes.push((
                format!("ce_{attribute}"),
                Some(percent_decode(value.as_bytes()).collect()),
            ));
        } else if name == TRACEPARENT {
            attributes.push((TRACEPARENT.to_owned(), Some(value.as_bytes().to_vec())));
        }
    }
    attributes
}

/// Returns a header's value in lower case, without its parameters.
fn header_word(headers: &HeaderMap, name: header::HeaderName) -> String {
    let value = headers
        .get(name)
        .map(|value| String::from_utf8_lossy(value.as_bytes()))
        .unwrap_or_default();
    value
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase()
}

fn unsupported(note: &str) -> Rejection {
    Rejection::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, Code::ApiArgument, note)
}

fn malformed(note: String) -> Rejection {
    Rejection::new(StatusCode::BAD_REQUEST, Code::ApiArgument, note)
}

fn too_large(subject: &str, bytes_max: usize) -> Rejection {
    let note = format!("{subject} has more than {bytes_max} bytes; send smaller batches");
    Rejection::new(StatusCode::PAYLOAD_TOO_LARGE, Code::WireTooLarge, note)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    fn headers(name: &'static str, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(
            header::HeaderName::from_static(name),
            value.parse().unwrap(),
        )])
    }

    fn split(headers: &HeaderMap, body: &[u8]) -> Result<Vec<String>, u16> {
        let records =
            Records::new(headers, body.to_vec().into()).map_err(|error| error.status.as_u16())?;
        Ok(records
            .map(|record| String::from_utf8_lossy(&record).into_owned())
            .collect())
    }

    fn json(body: &[u8]) -> Result<Vec<String>, u16> {
        split(
            &headers("content-type", "Application/JSON; charset=utf-8"),
            body,
        )
    }

    fn gzip(text: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(text).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn array_stream_and_lines_give_the_same_records() {
        let (first, second) = (r#"{"a": "],\n"}"#, r#"{"b":[1,2]}"#);
        for body in [
            format!(" [ {first} ,\n{second}]\n"),
            format!("{first}{second}"),
            format!("{first}\n{second}\n"),
        ] {
            assert_eq!(json(body.as_bytes()).unwrap(), [first, second], "{body}");
        }
        let lines = format!("{first}\r\n\n{second}");
        assert_eq!(
            split(
                &headers("content-type", "application/x-ndjson"),
                lines.as_bytes()
            )
            .unwrap(),
            [first, second]
        );
        assert_eq!(json(b"{\n \"a\": 1\n}\n").unwrap(), ["{\n \"a\": 1\n}"]);
        assert!(json(b"[]").unwrap().is_empty() && json(b"").unwrap().is_empty());
    }

    #[test]
    fn invalid_record_leaves_its_neighbours_whole() {
        assert_eq!(json(b"{\"a\n{}\n{\n{}").unwrap(), ["{\"a", "{}", "{", "{}"]);
        let elements = ["{\"a\":\"\u{1}\n\\\",\\\\\"}", "{oops}", "{}"];
        assert_eq!(
            json(format!("[{}]", elements.join(",")).as_bytes()).unwrap(),
            elements
        );
        let deep = "[".repeat(100_000) + &"]".repeat(100_000);
        let body = [b"[1,\"\xff\\ud800\",1e999,", deep.as_bytes(), b",null,{}]"].concat();
        assert_eq!(
            json(&body).unwrap(),
            ["1", "\"\u{fffd}\\ud800\"", "1e999", &deep, "null", "{}"]
        );
    }

    #[test]
    fn cut_array_and_unknown_media_type_are_refused_whole() {
        assert_eq!(json(b"[{},\n{}"), Err(400));
        assert_eq!(
            split(&headers("content-type", "application/msgpack"), b"{}"),
            Err(415)
        );
    }

    #[test]
    fn binary_cloud_event_is_one_record() {
        for body in ["[1,2]", ""] {
            assert_eq!(
                split(&headers("ce-specversion", "1.0"), body.as_bytes()).unwrap(),
                [body]
            );
        }
    }

    #[test]
    fn gzip_is_bounded_after_inflating() {
        let inflate = |encoding, body: Vec<u8>| {
            let inflated = inflate(&headers("content-encoding", encoding), body.into(), 1000);
            inflated
                .map(|body| body.len())
                .map_err(|error| error.status.as_u16())
        };
        assert_eq!(
            inflate("gzip", [gzip(&[0; 400]), gzip(&[0; 600])].concat()),
            Ok(1000)
        );
        assert_eq!(inflate("gzip", gzip(&[0; 1001])), Err(413));
        assert_eq!(inflate("gzip", gzip(&[0; 1000])[..15].to_vec()), Err(400));
        assert_eq!(inflate("zstd", Vec::new()), Err(415));
    }
}
