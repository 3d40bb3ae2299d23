//! A record as one JSON document, in which rules find their values.

use cybermesh_proto::{Code, Refusal};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::source::Record;

/// 1 MiB: what a broker takes by default. As a document it is some ten times as large.
const DOCUMENT_BYTES_MAX: usize = 1024 * 1024;
/// What the names of attributes begin with, in headers of Kafka.
const ATTRIBUTE_PREFIX: &str = "ce_";

/// How records of a topic are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Any JSON.
    Json,
    /// A finding of the Open Cybersecurity Schema Framework.
    Ocsf,
    /// A CloudEvent: as a whole in the value, or with its attributes in headers and its data in the value.
    CloudEvents,
}

impl Format {
    pub(super) fn document(self, record: &Record) -> Result<Value, Refusal> {
        let value = record.value.as_deref().unwrap_or_default();
        if value.len() > DOCUMENT_BYTES_MAX {
            return Err(Refusal::new(Code::EventTooLarge, format!("a value of {} bytes", value.len())));
        }
        // serde_json follows 128 levels and no more.
        let invalid_json =
            |error| Refusal::new(Code::EventMalformed, format!("the record is no JSON: {error}"));
        let parse = || serde_json::from_slice(value).map_err(invalid_json);
        let mut event = if self == Self::CloudEvents { attributes(record) } else { Map::new() };
        if !event.contains_key("specversion") {
            return parse();
        }
        event.insert("data".into(), if value.is_empty() { Value::Null } else { parse()? });
        Ok(Value::Object(event))
    }
}

/// What headers say of a CloudEvent.
fn attributes(record: &Record) -> Map<String, Value> {
    let attribute = |(name, value): &(String, Option<Vec<u8>>)| {
        let text = String::from_utf8(value.clone()?).ok()?;
        Some((name.strip_prefix(ATTRIBUTE_PREFIX)?.to_owned(), Value::String(text)))
    };
    record.headers.iter().filter_map(attribute).collect()
}
