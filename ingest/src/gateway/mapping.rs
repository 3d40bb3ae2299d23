//! What a record says, as an event: everything but who signs it and which number it has.

use std::collections::BTreeMap;

use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::{Event, Tlp, Trace};
use cybermesh_proto::{Code, Refusal};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::Rule;
use crate::source::Record;

/// Raised when the same rules make another event of the same record.
const VERSION: u8 = 1;

/// A field of an event that a record can tell.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "event.proto says what each of them is")]
pub enum Field {
    Type,
    EntityKind,
    EntityValue,
    SeverityId,
    ConfidenceBp,
    CreatedAt,
    Resource,
    DeviceId,
    CorrelationId,
    Traceparent,
    Tlp,
}

/// An event without these has no subject, or no weight.
const REQUIRED: [Field; 5] =
    [Field::Type, Field::EntityKind, Field::EntityValue, Field::SeverityId, Field::ConfidenceBp];

/// How records of a topic become events.
#[derive(Clone, Debug)]
pub struct Mapping {
    network: String,
    tenant: String,
    format: Format,
    rules: BTreeMap<Field, Rule>,
    /// Whether an event carries its record.
    payload: bool,
    fingerprint: String,
}

impl Mapping {
    /// A mapping by what the format knows and, stronger than that, by these rules.
    pub(super) fn new(
        (network, tenant): (&str, &str),
        format: Format,
        rules: BTreeMap<Field, Rule>,
        payload: bool,
    ) -> Result<Self, Refusal> {
        let presets = match format {
            Format::Json => "",
            Format::Ocsf => include_str!("ocsf.toml"),
            Format::CloudEvents => include_str!("cloudevents.toml"),
        };
        let invalid = |why: String| Refusal::new(Code::ConfigField, why);
        let mut all: BTreeMap<Field, Rule> =
            toml::from_str(presets).map_err(|error| invalid(error.message().to_owned()))?;
        all.extend(rules);
        if let Some(missing) = REQUIRED.iter().find(|field| !all.contains_key(field)) {
            return Err(invalid(format!("{} has no rule", name(*missing))));
        }
        if let Some((field, fault)) =
            all.iter().find_map(|(field, rule)| Some((*field, rule.validation_error()?)))
        {
            return Err(invalid(format!("{} {fault}", name(field))));
        }
        let text = serde_json::to_vec(&(network, tenant, format, &all, payload));
        let hash = sha256(&[&[VERSION], &text.map_err(|error| invalid(error.to_string()))?]).to_string();
        let fingerprint = hash.chars().take(16).collect();
        let network = network.to_owned();
        let tenant = tenant.to_owned();
        Ok(Self { network, tenant, format, rules: all, payload, fingerprint })
    }

    /// Tells this mapping from any other.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        self.fingerprint.clone()
    }

    /// The event of a record, without producer, stream and number.
    pub fn event(&self, record: &Record) -> Result<Event, Refusal> {
        let document = self.format.document(record)?;
        let payload = if self.payload { record.value.clone().unwrap_or_default() } else { Vec::new() };
        let trace = Trace {
            correlation_id: self.text(Field::CorrelationId, &document),
            traceparent: self.text(Field::Traceparent, &document),
            ..Trace::default()
        };
        Ok(Event {
            r#type: self.text(Field::Type, &document),
            schema_version: 1,
            network: self.network.clone(),
            tenant: self.tenant.clone(),
            created_at_ms: self.created_at_ms(&document, record)?,
            entity_kind: self.text(Field::EntityKind, &document),
            entity_value: self.text(Field::EntityValue, &document),
            resource: self.text(Field::Resource, &document),
            severity_id: self.number(Field::SeverityId, &document)?,
            confidence_bp: self.number(Field::ConfidenceBp, &document)?,
            trace: (trace != Trace::default()).then_some(trace),
            device_id: self.text(Field::DeviceId, &document),
            tlp: self.tlp(&document)?,
            content_type: if payload.is_empty() { "" } else { "application/json" }.into(),
            content_sha256: sha256(&[&payload]).as_bytes().to_vec(),
            payload,
            ..Event::default()
        })
    }

    fn lookup(&self, field: Field, document: &Value) -> Option<String> {
        self.rules.get(&field)?.value(document)
    }

    /// Empty where nothing was found: the field refuses that, if it has to have a value.
    fn text(&self, field: Field, document: &Value) -> String {
        self.lookup(field, document).unwrap_or_default()
    }

    fn number(&self, field: Field, document: &Value) -> Result<u32, Refusal> {
        let text = self.lookup(field, document).ok_or_else(|| field_error(field, "is not in the record"))?;
        text.parse().map_err(|_| field_error(field, "is no whole number"))
    }

    /// The record's own time where it does not tell another: never the clock, which says something else the next time.
    fn created_at_ms(&self, document: &Value, record: &Record) -> Result<u64, Refusal> {
        let Some(text) = self.lookup(Field::CreatedAt, document) else { return Ok(record.time_ms) };
        let rfc3339 = || {
            let moment = OffsetDateTime::parse(&text, &Rfc3339).ok()?;
            u64::try_from(moment.unix_timestamp_nanos() / 1_000_000).ok()
        };
        text.parse().ok().or_else(rfc3339).ok_or_else(|| field_error(Field::CreatedAt, "is no time"))
    }

    fn tlp(&self, document: &Value) -> Result<i32, Refusal> {
        let Some(word) = self.lookup(Field::Tlp, document) else { return Ok(0) };
        let word = word.to_uppercase().replace([' ', '+', '-', ':'], "_");
        let word = word.strip_prefix("TLP_").unwrap_or(&word);
        let tlp = Tlp::from_str_name(&format!("TLP_{word}"));
        tlp.map(i32::from).ok_or_else(|| field_error(Field::Tlp, "is no marking"))
    }
}

/// As the file spells it.
fn name(field: Field) -> &'static str {
    match field {
        Field::Type => "type",
        Field::EntityKind => "entity_kind",
        Field::EntityValue => "entity_value",
        Field::SeverityId => "severity_id",
        Field::ConfidenceBp => "confidence_bp",
        Field::CreatedAt => "created_at",
        Field::Resource => "resource",
        Field::DeviceId => "device_id",
        Field::CorrelationId => "correlation_id",
        Field::Traceparent => "traceparent",
        Field::Tlp => "tlp",
    }
}

fn field_error(field: Field, why: &str) -> Refusal {
    Refusal::new(Code::EventField, format!("{} {why}", name(field)))
}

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
