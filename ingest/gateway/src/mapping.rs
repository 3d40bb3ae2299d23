//! Maps a record to the fields of its events, except producer, stream and sequence number.
//!
//! ```text
//!   bytes ─▶ `unwrap` ─▶ JSON or `patterns` ─▶ `when` ─▶ `require` ─▶ `each` ─▶ `person` ─▶ templates ─▶ transforms ─▶ cut to fit ─▶ geo
//! ```
//!
//! **Guarantees**: mappings with the same fingerprint give the same bytes for the same record, but
//! for the geo labels. No text in a record makes an event invalid or too large, because a refusal
//! would hide an attacker from all policies. A source with `format = "event"` has no templates. It
//! refuses a record with a mistake, as `event sign` does, and changes only the geo labels.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use cybermesh_kafka::source::Record;
use cybermesh_keys::PersonSecret;
use cybermesh_mapping::{EvalScope, MappingError, Transforms, Versioned};
use cybermesh_model::subject::Subject;
use cybermesh_producer::{Draft, too_large};
use cybermesh_proto::event_type::{PERSON_ERASE, is_covered, is_exempt};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::{Event, Tlp, Trace};
use cybermesh_proto::reader::OVERHEAD_MAX;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::traces::{TRACEPARENT, parse_traceparent};
use ipnet::IpNet;
use prost::Message as _;
use serde_json::Value;
use tz::TimeZone;

use crate::document::{Document, Parser};
use crate::geo::Geo;
use crate::near_miss::TAIL_MATCHES;
use crate::person::PersonPaths;
use crate::rules::{Field, MappingRules};
use crate::tally::Tally;
use crate::texts::{cleaned, escaped, fitted};
use crate::times::{Guesses, parse_time};
use crate::{bad_setting, envelope, wrapped};

/// Increase this version when a code change makes the same rules map a record to a different event.
const VERSION: u8 = 1;
/// A record gives at most 16 events, a small part of a batch. `each` ignores further items.
pub const RECORD_EVENTS_MAX: usize = 16;
/// All fields of a mapped event but its payload take less than 4 KiB.
const HEADER_BYTES_MAX: usize = 4096;
/// The producer, the stream and the sequence number add at most 64 bytes to an event.
const PLACE_BYTES_MAX: usize = 64;
/// The length of a W3C `traceparent`.
const TRACEPARENT_BYTES: usize = 55;

/// The settings that all mappings of a gateway share.
#[derive(Debug)]
pub(crate) struct Site {
    pub(crate) network: String,
    pub(crate) tenant: String,
    pub(crate) home_networks: Vec<IpNet>,
    pub(crate) zone: TimeZone,
    pub(crate) geo: Arc<Geo>,
    pub(crate) transforms: Transforms,
    /// The size of the largest event.
    pub(crate) event_bytes: usize,
}

/// The result of a record that is not refused.
#[derive(Clone, PartialEq, Debug)]
pub enum Mapped {
    /// The record gives at least one event, and may name a person.
    Events(Vec<Event>, Option<String>),
    /// The record gives no event for this reason, and uses no sequence number.
    Filtered(&'static str),
    /// The same, but the record doesn't even have the form of the detector's records.
    Unrecognized(&'static str),
}

/// The rules that turn the records of one source into events.
#[derive(Clone, Debug)]
pub struct Mapping {
    site: Arc<Site>,
    pub(crate) rules: Arc<MappingRules>,
    parser: Arc<Parser>,
    person: Arc<PersonPaths>,
    fingerprint: String,
    tally: Arc<Tally>,
    /// What the mapping has assumed about the times of its records.
    pub(crate) guesses: Arc<Guesses>,
}

impl Mapping {
    pub(crate) fn new(site: Arc<Site>, rules: MappingRules, source: &str) -> Result<Self, Refusal> {
        rules.check()?;

        let Site {
            network,
            tenant,
            home_networks,
            zone,
            geo: _,
            transforms,
            event_bytes,
        } = &*site;
        // The zone counts with its transitions, because its name has other ones on another machine.
        let places = format!("{home_networks:?} {zone:?}");
        let transforms = rules.schema.map(|_| transforms);
        let inputs =
            serde_json::to_vec(&(network, tenant, places, transforms, event_bytes, &rules));
        let hash = sha256(&[&[VERSION], &inputs.map_err(bad_setting)?]).to_string();
        let fingerprint = hash.chars().take(16).collect();
        Ok(Self {
            parser: Arc::new(Parser::new(&rules)?),
            person: Arc::new(PersonPaths::new(rules.person_paths(), &rules.preset_paths)?),
            site,
            rules: Arc::new(rules),
            fingerprint,
            tally: Arc::new(Tally::new(source)),
            guesses: Arc::default(),
        })
    }

    /// Returns a short hash of everything but the record that decides on an event's bytes.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        self.fingerprint.clone()
    }

    /// Returns the value of `encrypt_for`. With a reader, no dead letter may contain a part of its
    /// record.
    pub(crate) fn reader(&self) -> Option<&str> {
        self.rules.encrypt_for.as_deref()
    }

    /// Returns the name of the source's preset.
    #[must_use]
    pub fn preset(&self) -> Option<&'static str> {
        self.rules.preset
    }

    pub(crate) fn has_geo(&self) -> bool {
        self.site.geo.has_files()
    }

    /// Returns whether an event's `device_id` comes from its record.
    pub(crate) fn reads_device(&self) -> bool {
        let template = self.rules.event.get(&Field::DeviceId);
        self.rules.event_types.is_some()
            || template.is_some_and(|template| template.to_string().contains("${"))
    }

    /// Returns a warning if a path of `person` has been in no mapped record.
    #[must_use]
    pub fn person_warning(&self) -> Option<String> {
        self.person.warning()
    }

    /// Returns the counts of [`Self::events`].
    #[must_use]
    pub fn tally(&self) -> &Arc<Tally> {
        &self.tally
    }

    /// Maps a record without counting it, with this pseudonym or an example. Producer, stream and
    /// sequence number are left unset, and the payload is not encrypted.
    pub fn map(&self, record: &Record, pseudonym: Option<&str>) -> Result<Mapped, Refusal> {
        let bytes = self.open(record)?;
        if let Some(types) = &self.rules.event_types {
            let event = self
                .read_event(&bytes, types, record)
                .map_err(|failure| self.refusal(&failure))?;
            return Ok(Mapped::Events(vec![event], None));
        }

        let Some(document) = self.parser.parse(record, &bytes)? else {
            let reason = if self.parser.matches_tail(&bytes) {
                TAIL_MATCHES
            } else {
                "no pattern matches"
            };
            return Ok(self.skipped(reason, &bytes, None));
        };

        let home_networks = self.site.home_networks.as_slice();
        let scope = EvalScope {
            variables: &[("record", &document.value)],
            home_networks,
        };
        if let Some(when) = &self.rules.when
            && !when.holds(&scope).map_err(|error| failed("when", &error))?
        {
            let reason = "not a record that the preset or `when` selects";
            return Ok(self.skipped(reason, &bytes, Some(&document)));
        }

        if let Some(require) = &self.rules.require
            && !require
                .holds(&scope)
                .map_err(|error| failed("require", &error))?
        {
            return Err(invalid(
                "the record",
                &format!("does not meet `require`: {require}"),
            ));
        }

        let items = match self.rules.each.as_ref().map(|each| each.value(&scope)) {
            None => vec![Value::Null],
            Some(Ok(None)) => Vec::new(),
            Some(Ok(Some(Value::Array(items)))) => items,
            Some(Ok(Some(_))) => return Err(invalid("each", "is not a list")),
            Some(Err(error)) => return Err(failed("each", &error)),
        };

        let name = self.person.name(&document.value);
        let example = |name: &str| PersonSecret::from_bytes([0; 32]).derive(name).pseudonym();
        let replaced = name.as_ref().map(|name| match pseudonym {
            Some(pseudonym) => self.person.replaced(&document.value, pseudonym),
            None => self.person.replaced(&document.value, &example(name)),
        });

        let mut events = Vec::new();
        for item in items.iter().take(RECORD_EVENTS_MAX) {
            let scope = EvalScope {
                variables: &[("record", &document.value), ("item", item)],
                home_networks,
            };
            let shown = replaced.as_ref().unwrap_or(&document.value);
            let texts = EvalScope {
                variables: &[("record", shown), ("item", item)],
                home_networks,
            };
            let Some(mut event) = self.event(&scope, &texts, record)? else {
                continue;
            };
            if self.rules.widen_ipv6 == Some(true) {
                widen_subject(&mut event, home_networks);
            }
            self.add_content(&mut event, &texts, &document, replaced.as_ref())?;
            // The room for the other fields includes that for all labels.
            self.site.geo.relabel(&mut event, usize::MAX);
            events.push(event);
        }

        if events.is_empty() {
            let reason = "the record has no subject";
            // Without a known form, only the subject shows that the templates fit the records.
            let is_known = self.rules.json_member.is_some() || self.rules.patterns.is_some();
            if !is_known && (self.rules.each.is_none() || !items.is_empty()) {
                return Ok(Mapped::Unrecognized(reason));
            }
            return Ok(self.skipped(reason, &bytes, Some(&document)));
        }
        self.person.check(&document.value)?;
        Ok(Mapped::Events(events, name))
    }

    /// Returns the bytes inside a record's envelope and its shipper's wrapper.
    pub(crate) fn open<'a>(&self, record: &'a Record) -> Result<Cow<'a, [u8]>, Refusal> {
        let value = record.value.as_deref().unwrap_or_default();
        let bytes = if self.rules.is_topic {
            envelope::open(value)?
        } else {
            value.into()
        };
        match &self.rules.unwrap {
            Some(member) => {
                wrapped::unwrap(&bytes, member, self.rules.patterns.is_some()).map(Cow::Owned)
            }
            None => Ok(bytes),
        }
    }

    /// Tells a record that is no finding from one that the detector can't have written.
    fn skipped(&self, reason: &'static str, bytes: &[u8], document: Option<&Document>) -> Mapped {
        let is_known = match (&self.rules.json_member, document) {
            (Some(member), Some(document)) => document.value.get(member).is_some(),
            _ => self.rules.patterns.is_none() || self.parser.knows_line(bytes),
        };
        if is_known {
            Mapped::Filtered(reason)
        } else {
            Mapped::Unrecognized(reason)
        }
    }

    /// Returns the mapping that makes an event of each successful login, if the preset knows them.
    pub(crate) fn of_logins(&self) -> Option<Self> {
        let rules = MappingRules {
            patterns: Some(vec![self.rules.logins.clone()?]),
            ..MappingRules::clone(&self.rules)
        };
        Self::new(Arc::clone(&self.site), rules, &self.tally.source).ok()
    }

    /// Reads a record in the JSON form of an event. Its sender chooses the type, so the source
    /// limits that choice.
    fn read_event(&self, json: &[u8], types: &[String], record: &Record) -> Result<Event, Failure> {
        let Site {
            network,
            tenant,
            home_networks,
            event_bytes,
            ..
        } = &*self.site;
        let draft = Draft::parse(json)?.of_tenant(network, tenant)?;
        let event_type = draft.event_type();
        if is_exempt(event_type) || event_type == PERSON_ERASE {
            let what = "the field `type` names a command, a report or an erasure";
            return Err(Failure::usage(
                what,
                "sign it with a key of its own, or use the command line",
            ));
        }
        if !is_covered(types.iter().map(String::as_str), event_type) {
            let what = format!("the field `type` is none of {}", types.join(", "));
            return Err(Failure::usage(
                what,
                "rename the type, or send the event to the topic or path for its type",
            ));
        }

        let is_kept = |prefix: &Subject| {
            self.rules.widen_ipv6 == Some(false) || is_home(prefix, home_networks)
        };
        let mut event = draft.sparing(is_kept).into_event(record.time_ms);
        // The nodes would refuse the event only after it has its number, which would stay unused.
        let clearance_max = self.rules.clearance_max.unwrap_or(0);
        if event.clearance > clearance_max {
            return Err(Failure::usage(
                format!("the field `clearance` is above {clearance_max}"),
                "raise the source's `clearance_max`, and the clearance of the gateway's grant",
            ));
        }

        if let Some(traceparent) = header_traceparent(record) {
            let trace = event.trace.get_or_insert_default();
            if trace.traceparent.is_empty() {
                trace.traceparent = traceparent;
            }
        }

        let overhead = if self.reader().is_some() {
            OVERHEAD_MAX
        } else {
            0
        };
        let room = event_bytes
            .saturating_sub(PLACE_BYTES_MAX)
            .saturating_sub(overhead);
        self.site.geo.relabel(&mut event, room);
        if event.encoded_len() > room {
            return Err(too_large(room));
        }
        Ok(event)
    }

    /// Turns a mistake in an event into its refusal. The name of a field is a part of the record,
    /// and may be secret.
    fn refusal(&self, failure: &Failure) -> Refusal {
        let note = match self.reader() {
            Some(_) => "the event is invalid; `cybermesh event sign` names the mistake".to_owned(),
            None => format!("{}; {}", failure.what, failure.next_step()),
        };
        Refusal::new(Code::EventField, note)
    }

    /// Returns the event of one item, unless the item has no subject. In `texts`, the record has
    /// the pseudonym.
    fn event(
        &self,
        scope: &EvalScope<'_>,
        texts: &EvalScope<'_>,
        record: &Record,
    ) -> Result<Option<Event>, Refusal> {
        let subject = self.text(Field::EntityValue, texts)?;
        if subject.is_empty() {
            return Ok(None);
        }

        let mut trace = Trace {
            correlation_id: cleaned(self.text(Field::CorrelationId, texts)?),
            traceparent: cleaned(self.text(Field::Traceparent, texts)?),
            ..Trace::default()
        };
        if trace.traceparent.is_empty() {
            trace.traceparent = header_traceparent(record).unwrap_or_default();
        } else if !is_traceparent(&trace.traceparent) {
            trace.traceparent.clear();
        }

        let resource = self.text(Field::Resource, texts)?;
        let is_urn = resource
            .strip_prefix("urn:")
            .is_some_and(|rest| !rest.is_empty());
        let event = Event {
            r#type: self.text(Field::Type, scope)?,
            schema_version: self.number(Field::SchemaVersion, scope)?.unwrap_or(1),
            network: self.site.network.clone(),
            tenant: self.site.tenant.clone(),
            created_at_ms: self.created_at_ms(scope, record.time_ms)?,
            entity_kind: self.text(Field::EntityKind, texts)?,
            entity_value: escaped(&subject),
            resource: if is_urn {
                cleaned(resource)
            } else {
                String::new()
            },
            severity_id: self.number(Field::SeverityId, scope)?.unwrap_or(0),
            confidence_bp: self.number(Field::ConfidenceBp, scope)?.unwrap_or(0),
            trace: (trace != Trace::default()).then_some(trace),
            device_id: cleaned(self.text(Field::DeviceId, texts)?),
            layer: self.number(Field::Layer, scope)?.unwrap_or(0),
            clearance: self.number(Field::Clearance, scope)?.unwrap_or(0),
            tlp: self.tlp(scope)?,
            title: cleaned(self.text(Field::Title, texts)?),
            ..Event::default()
        };
        Ok(Some(event))
    }

    /// Sets labels and payload, in the schema version that the source asks for. `replaced` is the
    /// record with the pseudonym.
    fn add_content(
        &self,
        event: &mut Event,
        scope: &EvalScope<'_>,
        document: &Document<'_>,
        replaced: Option<&Value>,
    ) -> Result<(), Refusal> {
        let mut labels = BTreeMap::new();
        for (name, template) in &self.rules.labels {
            let value = template
                .text(scope)
                .map_err(|error| failed(format!("the label {name}"), &error))?;
            labels.extend(value.map(|value| (name.clone(), value)));
        }

        let mut content_type = if document.is_json {
            "application/json"
        } else {
            "text/plain"
        };
        let migrated;
        let mut payload = document.text.as_bytes();
        if let Some(schema) = self
            .rules
            .schema
            .filter(|schema| *schema != event.schema_version)
        {
            let migrate = |record: &Value| {
                let data = if document.is_data {
                    record.get("data")
                } else {
                    Some(record)
                };
                let data = data.cloned().unwrap_or_default();
                let labels = labels.clone();
                let old = Versioned {
                    version: event.schema_version,
                    data,
                    labels,
                };
                let new = self.site.transforms.migrate(&event.r#type, old, schema);
                // The error quotes the type and the version, which may come from the record.
                let hidden = "failed; `cybermesh gateway check` without `encrypt_for` says why";
                new.map_err(|error| match self.reader() {
                    Some(_) => invalid("schema", hidden),
                    None => failed("schema", &error),
                })
            };

            let mut new = migrate(&document.value)?;
            if let Some(replaced) = replaced {
                new.labels = migrate(replaced)?.labels;
            }
            migrated = new.data.to_string();
            event.schema_version = new.version;
            labels = new.labels;
            content_type = "application/json";
            payload = migrated.as_bytes();
        }

        let room = if self.rules.payload == Some(false) {
            0
        } else {
            let overhead = if self.reader().is_some() {
                OVERHEAD_MAX
            } else {
                0
            };
            self.site
                .event_bytes
                .saturating_sub(HEADER_BYTES_MAX)
                .saturating_sub(overhead)
        };
        if let Some((start, [_, ..])) = payload.split_at_checked(room) {
            content_type = "application/octet-stream";
            payload = start;
        }

        event.labels = fitted(labels);
        event.content_type = if payload.is_empty() { "" } else { content_type }.into();
        event.content_sha256 = sha256(&[payload]).as_bytes().to_vec();
        event.payload = payload.to_vec().into();
        Ok(())
    }

    /// Returns the field's value, or an empty string. Event validation later refuses an empty
    /// required field.
    fn text(&self, field: Field, scope: &EvalScope<'_>) -> Result<String, Refusal> {
        let Some(template) = self.rules.event.get(&field) else {
            return Ok(String::new());
        };
        Ok(template
            .text(scope)
            .map_err(|error| failed(field, &error))?
            .unwrap_or_default())
    }

    /// Returns `None` without a template. A template without a value refuses the record, because a
    /// default would change the event's weight, or let more clients read it.
    fn number(&self, field: Field, scope: &EvalScope<'_>) -> Result<Option<u32>, Refusal> {
        let Some(template) = self.rules.event.get(&field) else {
            return Ok(None);
        };
        match self.text(field, scope)?.parse::<f64>() {
            Ok(number) if (0.0..=u32::MAX.into()).contains(&number) => {
                Ok(Some(number.round() as u32))
            }
            _ => Err(invalid(
                field,
                &format!("gets no non-negative number from {template}"),
            )),
        }
    }

    /// Returns the mapped time, or else the time at which the record was first read.
    fn created_at_ms(&self, scope: &EvalScope<'_>, read_at_ms: u64) -> Result<u64, Refusal> {
        let text = self.text(Field::CreatedAt, scope)?;
        parse_time(&text, &self.site.zone, read_at_ms, &self.guesses).ok_or_else(|| {
            invalid(
                Field::CreatedAt,
                "is no time of RFC 3339, syslog, a web server or Unix",
            )
        })
    }

    fn tlp(&self, scope: &EvalScope<'_>) -> Result<i32, Refusal> {
        let word = self.text(Field::Tlp, scope)?;
        if word.is_empty() {
            return Ok(0);
        }
        let word = word.to_uppercase().replace([' ', '+', '-', ':'], "_");
        let word = word.strip_prefix("TLP_").unwrap_or(&word);
        let tlp = Tlp::from_str_name(&format!("TLP_{word}"));
        tlp.map(i32::from)
            .ok_or_else(|| invalid(Field::Tlp, "is not a TLP marking"))
    }
}

/// Replaces an IPv6 address by the /64 in which its owner can pick any other, unless that prefix
/// has a home address.
fn widen_subject(event: &mut Event, home_networks: &[IpNet]) {
    let Some(subject) = Subject::parse(&event.entity_kind, &event.entity_value) else {
        return;
    };
    let attacker = subject.of_attacker();
    if attacker != subject && !is_home(&attacker, home_networks) {
        event.entity_kind = attacker.kind.as_str().into();
        event.entity_value = attacker.value.as_str().into();
    }
}

/// Returns whether a prefix has a home address.
pub(crate) fn is_home(prefix: &Subject, home_networks: &[IpNet]) -> bool {
    let overlaps = |prefix: IpNet| {
        home_networks
            .iter()
            .any(|home| home.contains(&prefix) || prefix.contains(home))
    };
    prefix.value.as_str().parse().is_ok_and(overlaps)
}

/// Returns the valid `traceparent` in a record's headers.
fn header_traceparent(record: &Record) -> Option<String> {
    let (_, value) = record
        .headers
        .iter()
        .find(|(name, _)| name == TRACEPARENT)?;
    String::from_utf8(value.clone()?)
        .ok()
        .filter(|text| is_traceparent(text))
}

fn is_traceparent(text: &str) -> bool {
    text.len() == TRACEPARENT_BYTES && parse_traceparent(text).is_some()
}

pub(crate) fn invalid(key: impl fmt::Display, why: &str) -> Refusal {
    Refusal::new(Code::EventField, format!("{key} {why}"))
}

fn failed(key: impl fmt::Display, error: &MappingError) -> Refusal {
    invalid(key, &format!("failed: {error}"))
}
