//! Maps a JSON record to the fields of an event, except producer, stream and sequence number.
//!
//! The mapping is deterministic. Records that exceed 1 MiB or are not valid JSON are refused.

use std::collections::BTreeMap;

use cybermesh_ingest::source::Record;
use cybermesh_proto::event::is_label_name;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::{EVENT_TEXT_MAX, LABELS_MAX};
use cybermesh_proto::message::pb::event::v1::{Event, Label, Tlp, Trace};
use cybermesh_proto::message::text_is_clean;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::mapping::Rule;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// Increase this version when a code change makes the same rules map a record to a different event.
const VERSION: u8 = 1;

/// An event field that a rule can set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "event.proto documents the fields")]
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
    Layer,
    Clearance,
    Title,
}

/// The fields that need a rule, because they give an event its subject and its weight.
const REQUIRED: [Field; 5] =
    [Field::Type, Field::EntityKind, Field::EntityValue, Field::SeverityId, Field::ConfidenceBp];

/// The rules that turn the records of one topic into events.
#[derive(Clone, Debug)]
pub struct Mapping {
    network: String,
    tenant: String,
    format: Format,
    rules: BTreeMap<Field, Rule>,
    labels: BTreeMap<String, Rule>,
    /// Whether the record's value becomes the event's payload.
    payload: bool,
    fingerprint: String,
}

impl Mapping {
    /// Combines the format's preset rules with `rules`, which take precedence.
    pub(super) fn new(
        (network, tenant): (&str, &str),
        format: Format,
        rules: BTreeMap<Field, Rule>,
        labels: BTreeMap<String, Rule>,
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
        check_labels(&labels).map_err(invalid)?;
        let text = serde_json::to_vec(&(network, tenant, format, &all, &labels, payload));
        let hash = sha256(&[&[VERSION], &text.map_err(|error| invalid(error.to_string()))?]).to_string();
        let fingerprint = hash.chars().take(16).collect();
        let network = network.to_owned();
        let tenant = tenant.to_owned();
        Ok(Self { network, tenant, format, rules: all, labels, payload, fingerprint })
    }

    /// Returns a short hash that identifies this mapping.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        self.fingerprint.clone()
    }

    /// Maps a record to an event. Producer, stream and sequence number are left unset.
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
            layer: self.optional_number(Field::Layer, &document)?,
            clearance: self.optional_number(Field::Clearance, &document)?,
            tlp: self.tlp(&document)?,
            content_type: if payload.is_empty() { "" } else { "application/json" }.into(),
            content_sha256: sha256(&[&payload]).as_bytes().to_vec(),
            payload: payload.into(),
            labels: self.labels(&document),
            title: cleaned(&self.text(Field::Title, &document)),
            ..Event::default()
        })
    }

    /// Returns the labels that have a value.
    fn labels(&self, document: &Value) -> Vec<Label> {
        let labels = self.labels.iter().map(|(name, rule)| Label {
            name: name.clone(),
            value: cleaned(&rule.value(document).unwrap_or_default()),
        });
        labels.filter(|label| !label.value.is_empty()).collect()
    }

    fn lookup(&self, field: Field, document: &Value) -> Option<String> {
        self.rules.get(&field)?.value(document)
    }

    /// Returns the field's value, or an empty string. Event validation later refuses an empty required field.
    fn text(&self, field: Field, document: &Value) -> String {
        self.lookup(field, document).unwrap_or_default()
    }

    fn number(&self, field: Field, document: &Value) -> Result<u32, Refusal> {
        let text = self.lookup(field, document).ok_or_else(|| {
            let pointers = self.rules.get(&field).map(Rule::pointers).unwrap_or_default();
            field_error(field, &format!("has no usable value at {pointers}"))
        })?;
        text.parse().map_err(|_| field_error(field, "is not a non-negative integer"))
    }

    /// Returns 0 without a rule. A rule without a value refuses the record, because 0 would let more clients read
    /// the event.
    fn optional_number(&self, field: Field, document: &Value) -> Result<u32, Refusal> {
        if self.rules.contains_key(&field) { self.number(field, document) } else { Ok(0) }
    }

    /// Returns the mapped time, or else the record's own timestamp. The local clock is never used, because
    /// rereading a record must give the same event.
    fn created_at_ms(&self, document: &Value, record: &Record) -> Result<u64, Refusal> {
        let Some(text) = self.lookup(Field::CreatedAt, document) else { return Ok(record.time_ms) };
        let rfc3339 = || {
            let moment = OffsetDateTime::parse(&text, &Rfc3339).ok()?;
            u64::try_from(moment.unix_timestamp_nanos() / 1_000_000).ok()
        };
        text.parse().ok().or_else(rfc3339).ok_or_else(|| {
            field_error(Field::CreatedAt, "is neither an RFC 3339 time nor milliseconds since 1970")
        })
    }

    fn tlp(&self, document: &Value) -> Result<i32, Refusal> {
        let Some(word) = self.lookup(Field::Tlp, document) else { return Ok(0) };
        let word = word.to_uppercase().replace([' ', '+', '-', ':'], "_");
        let word = word.strip_prefix("TLP_").unwrap_or(&word);
        let tlp = Tlp::from_str_name(&format!("TLP_{word}"));
        tlp.map(i32::from).ok_or_else(|| field_error(Field::Tlp, "is not a TLP marking"))
    }
}

fn check_labels(labels: &BTreeMap<String, Rule>) -> Result<(), String> {
    if labels.len() > LABELS_MAX {
        return Err(format!("an event has at most {LABELS_MAX} labels"));
    }
    for (name, rule) in labels {
        if !is_label_name(name) {
            return Err(format!("the label {name} needs a name of a-z, 0-9 and _ that begins with a letter"));
        }
        if let Some(fault) = rule.validation_error() {
            return Err(format!("the label {name} {fault}"));
        }
    }
    Ok(())
}

/// Shortens a text and replaces its invisible characters. Attackers choose texts such as user names, so a refusal would
/// hide their records from all policies.
fn cleaned(text: &str) -> String {
    let is_invisible = |character: char| !text_is_clean(character.encode_utf8(&mut [0; 4]), 1, 4);
    text.split_at(text.floor_char_boundary(EVENT_TEXT_MAX)).0.replace(is_invisible, "?")
}

/// Returns the field's name in the configuration file.
fn name(field: Field) -> String {
    serde_json::to_string(&field).unwrap_or_default().replace('"', "")
}

fn field_error(field: Field, why: &str) -> Refusal {
    Refusal::new(Code::EventField, format!("{} {why}", name(field)))
}

/// The largest accepted value: 1 MiB, the broker's default limit. The parsed JSON is about ten times larger.
const DOCUMENT_BYTES_MAX: usize = 1024 * 1024;
/// The prefix of Kafka headers that carry CloudEvents attributes.
const ATTRIBUTE_PREFIX: &str = "ce_";

/// The format of the records in a source topic.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Any JSON.
    Json,
    /// A finding of the Open Cybersecurity Schema Framework.
    Ocsf,
    /// A CloudEvent, in structured mode or in binary mode (attributes in headers, data in the value).
    CloudEvents,
}

impl Format {
    pub(super) fn document(self, record: &Record) -> Result<Value, Refusal> {
        let value = record.value.as_deref().unwrap_or_default();
        if value.len() > DOCUMENT_BYTES_MAX {
            return Err(Refusal::new(
                Code::EventTooLarge,
                format!("the record's value is too large: {} bytes", value.len()),
            ));
        }
        // serde_json limits nesting to 128 levels.
        let invalid_json =
            |error| Refusal::new(Code::EventMalformed, format!("the record is not valid JSON: {error}"));
        let parse = || serde_json::from_slice(value).map_err(invalid_json);
        let mut event = if self == Self::CloudEvents { attributes(record) } else { Map::new() };
        if !event.contains_key("specversion") {
            return parse();
        }
        event.insert("data".into(), if value.is_empty() { Value::Null } else { parse()? });
        Ok(Value::Object(event))
    }
}

/// Extracts the CloudEvents attributes from the record's headers.
fn attributes(record: &Record) -> Map<String, Value> {
    let attribute = |(name, value): &(String, Option<Vec<u8>>)| {
        let text = String::from_utf8(value.clone()?).ok()?;
        Some((name.strip_prefix(ATTRIBUTE_PREFIX)?.to_owned(), Value::String(text)))
    };
    record.headers.iter().filter_map(attribute).collect()
}
