//! Parses and signs a hand-written event: JSON with the field names of `event.proto`.
//!
//! The producer is derived from the key and the content hash from the payload. The time defaults to now. The
//! Python kit reads the same format, and `tests/conformance/event_files.json` tests both parsers.

use std::collections::BTreeMap;

use cybermesh_keys::{KeySet, Randomness, Signer as _, encrypt_payload};
use cybermesh_proto::event::{BareEvent, Bundle};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::EVENT_BYTES_MAX;
use cybermesh_proto::message::pb::event::v1::{Event, Label, Tlp, Trace};
use cybermesh_proto::reader::Reader;
use cybermesh_proto::{Kid, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::time::now_ms;
use prost::Message as _;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::{DenyClauses, sign_bundle};

/// JSON escapes can make an event six times as long as its bytes.
pub const DRAFT_BYTES_MAX: usize = 6 * EVENT_BYTES_MAX;

/// An event to be signed.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Draft {
    r#type: String,
    #[serde(default = "one")]
    schema_version: u32,
    network: String,
    tenant: String,
    #[serde(default)]
    stream: u32,
    seq: u64,
    created_at_ms: Option<u64>,
    entity_kind: String,
    entity_value: String,
    #[serde(default)]
    resource: String,
    #[serde(default)]
    severity_id: u32,
    #[serde(default)]
    confidence_bp: u32,
    trace: Option<DraftTrace>,
    #[serde(default)]
    layer: u32,
    #[serde(default)]
    device_id: String,
    #[serde(default)]
    clearance: u32,
    tlp: Option<String>,
    content_type: Option<String>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    title: String,
    payload_text: Option<String>,
    payload_hex: Option<String>,
    /// This field is always refused, because "beef" could be text or hex.
    payload: Option<IgnoredAny>,
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields)]
struct DraftTrace {
    correlation_id: String,
    user: String,
    tenant_user: String,
    device: String,
    traceparent: String,
}

fn one() -> u32 {
    1
}

impl Draft {
    /// Reads an event file with one or more events, one after the other.
    pub fn all_from_json(bytes: &[u8]) -> Result<Vec<Self>, Failure> {
        if bytes.trim_ascii_start().starts_with(b"[") {
            let remedy = "write the events one after the other, without brackets and commas";
            return Err(Failure::usage("the event file is a JSON array", remedy));
        }
        let drafts =
            serde_json::Deserializer::from_slice(bytes).into_iter().collect::<Result<Vec<Self>, _>>();
        let drafts = drafts.map_err(|error| Self::invalid(&error))?;
        if drafts.is_empty() { Err(Self::invalid(&"the file is empty")) } else { Ok(drafts) }
    }

    /// Reads JSON that is parsed already, so an error names no position.
    pub fn from_value(value: serde_json::Value) -> Result<Self, Failure> {
        serde_json::from_value(value).map_err(|error| Self::invalid(&error))
    }

    fn invalid(error: &dyn std::fmt::Display) -> Failure {
        Failure::usage(format!("invalid event JSON: {error}"), "see `cybermesh event sign --help`")
    }

    /// Returns the event's tenant.
    #[must_use]
    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    /// Signs events as one bundle, unless an event is malformed, is out of sequence, or is denied by one of the rules.
    /// Each payload is first encrypted for the reader, if one is given.
    pub fn sign_for(
        reader: Option<&Reader>,
        drafts: Vec<Self>,
        keys: &KeySet,
        rules: &DenyClauses,
    ) -> Result<Bundle, Failure> {
        let kid = keys.key_list().kid();
        let count = drafts.len();
        let invalid = |refusal| Failure::refused("the event is invalid and was not signed", refusal);
        let mut events = Vec::new();
        for (index, draft) in drafts.into_iter().enumerate() {
            let blame = |refusal: Refusal| refusal.at_event(u8::try_from(index).unwrap_or(u8::MAX), count);
            let bytes = draft.complete(kid, reader)?.encode_to_vec();
            let event = BareEvent::decode(bytes.clone()).map_err(blame).map_err(invalid)?;
            let allowed = rules.check(event.event()).map_err(blame);
            allowed.map_err(|refusal| Failure::refused("the event was not signed", refusal))?;
            events.push(bytes);
        }
        Bundle::decode(sign_bundle(keys, events)?).map_err(invalid)
    }

    /// Returns the event of a producer, with its payload encrypted for the reader, if one is given.
    pub fn complete(self, kid: Kid, reader: Option<&Reader>) -> Result<Event, Failure> {
        let mut event = self.into_event(kid.0.as_bytes())?;
        if let Some(reader) = reader {
            let encrypted = encrypt_payload(&mut event, reader, now_ms(), None, Randomness::System);
            encrypted.map_err(|refusal| Failure::refused("the event was not signed", refusal))?;
        }
        Ok(event)
    }

    fn into_event(self, producer: &[u8; 32]) -> Result<Event, Failure> {
        let (payload, media_type) = payload(&self)?;
        let tlp = self.tlp.as_deref().map_or(Ok(Tlp::Unspecified), marking)?;
        let trace =
            self.trace.map(|DraftTrace { correlation_id, user, tenant_user, device, traceparent }| Trace {
                correlation_id,
                user,
                tenant_user,
                device,
                traceparent,
            });

        Ok(Event {
            r#type: self.r#type,
            schema_version: self.schema_version,
            network: self.network,
            tenant: self.tenant,
            producer: producer.to_vec(),
            stream: self.stream,
            seq: self.seq,
            created_at_ms: self.created_at_ms.unwrap_or_else(now_ms),
            entity_kind: self.entity_kind,
            entity_value: self.entity_value,
            resource: self.resource,
            severity_id: self.severity_id,
            confidence_bp: self.confidence_bp,
            trace,
            layer: self.layer,
            device_id: self.device_id,
            clearance: self.clearance,
            tlp: tlp.into(),
            content_type: self.content_type.unwrap_or_else(|| media_type.to_owned()),
            content_sha256: sha256(&[&payload]).as_bytes().to_vec(),
            payload: payload.into(),
            encryption: None,
            custody: Vec::new(),
            labels: self.labels.into_iter().map(|(name, value)| Label { name, value }).collect(),
            title: self.title,
        })
    }
}

/// Returns the payload and its default media type.
fn payload(draft: &Draft) -> Result<(Vec<u8>, &'static str), Failure> {
    match (&draft.payload_text, &draft.payload_hex, draft.payload) {
        (None, None, None) => Ok((Vec::new(), "")),
        (Some(text), None, None) => Ok((text.clone().into_bytes(), "text/plain")),
        (None, Some(digits), None) => {
            let invalid = |_| Failure::usage("invalid payload_hex", "write two hex digits for each byte");
            Ok((hex::decode(digits).map_err(invalid)?, "application/octet-stream"))
        }
        _ => Err(Failure::usage("the payload is ambiguous", "write either payload_text or payload_hex")),
    }
}

/// Parses a TLP marking, such as `amber` or `TLP:AMBER+STRICT`.
pub fn marking(word: &str) -> Result<Tlp, Failure> {
    let name = word.to_uppercase().replace([' ', '+', '-', ':'], "_");
    let name = format!("TLP_{}", name.strip_prefix("TLP_").unwrap_or(&name));
    let unknown = || {
        Failure::usage(format!("unknown TLP marking {word}"), "use clear, green, amber, amber_strict or red")
    };
    Tlp::from_str_name(&name).ok_or_else(unknown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    #[test]
    fn array_of_events_is_refused_with_the_right_form() {
        let failure = Draft::all_from_json(b" [{}, {}]").err().unwrap();
        assert!(failure.remedy.unwrap().contains("one after the other"));
    }

    #[test]
    fn event_files_are_read_as_the_python_kit_reads_them() {
        let fixture: Value =
            serde_json::from_str(include_str!("../../../tests/conformance/event_files.json")).unwrap();
        for case in fixture["cases"].as_array().unwrap() {
            let mut fields = fixture["base"].as_object().unwrap().clone();
            fields.extend(case["with"].as_object().unwrap().clone());
            let draft = Draft::all_from_json(&serde_json::to_vec(&fields).unwrap());
            let event = draft.and_then(|mut drafts| drafts.remove(0).into_event(&[0; 32])).ok();
            let hash = event.map(|event| sha256(&[&event.encode_to_vec()]).to_string());
            assert_eq!(hash.as_deref(), case["sha256"].as_str(), "{case}");
        }
    }
}
