//! The JSON form of an event, which `event sign`, the gateway's sockets and its sources with
//! `format = "event"` read.
//!
//! ```
//! let json = br#"{"type": "Anomaly.Detected.v1", "entity_kind": "ip", "entity_value": "203.0.113.7", "confidence": 0.93}"#;
//! let draft = cybermesh_producer::Draft::parse(json)?.of_tenant("cybermesh", "acme")?;
//! assert_eq!(draft.into_event(1_800_000_000_000).confidence_bp, 9300);
//! # Ok::<(), cybermesh_service::Failure>(())
//! ```
//!
//! **Guarantees**: the parser drops no field, and each error names its field and a remedy, but
//! quotes no value. The Python kit reads the same form, and `tests/conformance/event_files.json`
//! tests both parsers and the schema.

mod fields;
mod members;

use cybermesh_keys::{KeySet, Randomness, Signer as _, encrypt_payload};
use cybermesh_model::subject::Subject;
use cybermesh_proto::event::{BareEvent, Bundle};
use cybermesh_proto::event_type::{PERSON_ERASE, is_exempt};
use cybermesh_proto::limits::{BUNDLE_EVENTS_MAX, EVENT_BYTES_MAX};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::reader::Reader;
use cybermesh_proto::{Code, Digest, Kid, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::time::now_ms;
use prost::Message as _;

pub use self::fields::marking;
pub use self::members::Members;
use crate::{RejectClauses, UnsignedEvent, sign_bundle};

/// JSON escapes can make an event six times as long as its bytes.
pub const DRAFT_BYTES_MAX: usize = 6 * EVENT_BYTES_MAX;

/// An event as its sender wrote it.
#[derive(Clone, Debug)]
pub struct Draft {
    event: Event,
    created_at_ms: Option<u64>,
    stream: Option<u32>,
    seq: Option<u64>,
    /// The /64 for which an IPv6 address counts.
    prefix: Option<Subject>,
}

impl Draft {
    /// Reads one event.
    pub fn parse(json: &[u8]) -> Result<Self, Failure> {
        Self::read(Members::parse(text(json)?)?)
    }

    /// Reads the events of one bundle, which follow each other.
    pub fn parse_all(json: &[u8]) -> Result<Vec<Self>, Failure> {
        let mut rest = text(json)?;
        let mut drafts = Vec::new();
        loop {
            let (members, after) = Members::parse_first(rest, "")?;
            drafts.push(Self::read(members)?);
            rest = after;

            // One event too many is enough to get the bundle refused, so the rest is not parsed.
            if rest.trim_ascii().is_empty() || drafts.len() > BUNDLE_EVENTS_MAX {
                return Ok(drafts);
            }
        }
    }

    fn read(mut members: Members<'_>) -> Result<Self, Failure> {
        let event = fields::read(&mut members)?;
        Ok(Self {
            prefix: attackers_prefix(&event),
            event,
            created_at_ms: members.number("created_at_ms", "of milliseconds since 1970")?,
            stream: members.number("stream", "from 0")?,
            seq: members.number("seq", "from 1")?,
        })
    }

    /// Returns the event's tenant, which is empty if the sender named none.
    #[must_use]
    pub fn tenant(&self) -> &str {
        &self.event.tenant
    }

    /// Returns the event's type.
    #[must_use]
    pub fn event_type(&self) -> &str {
        &self.event.r#type
    }

    /// Adopts an event for a signer that numbers events itself, and refuses one that the nodes
    /// would refuse or reject.
    pub fn of_tenant(mut self, network: &str, tenant: &str) -> Result<Self, Failure> {
        if self.stream.is_some() {
            return Err(set_by_signer("stream"));
        }
        if self.seq.is_some() {
            return Err(set_by_signer("seq"));
        }
        fill_from_key("network", &mut self.event.network, network)?;
        fill_from_key("tenant", &mut self.event.tenant, tenant)?;

        self.check()?;
        Ok(self)
    }

    /// Refuses an invalid event, with an error that names the field and its valid values.
    fn check(&self) -> Result<(), Failure> {
        // The nodes' own check runs on a copy with a placeholder for the key and the number.
        let event = Event {
            created_at_ms: self.created_at_ms.unwrap_or(0),
            ..self.event.clone()
        };
        match UnsignedEvent::new(event, Kid(Digest::ZERO), 0, 1) {
            Ok(_) => {}
            // The note of this refusal is the name of the field.
            Err(Refusal {
                code: Code::EventField,
                note: field,
                ..
            }) => {
                return Err(invalid_field(&field, fields::valid_values(&field)));
            }
            Err(Refusal {
                code: Code::EventTooLarge,
                ..
            }) => return Err(too_large(EVENT_BYTES_MAX)),
            Err(refusal) => {
                return Err(Failure::failed_check(
                    format!("the event is invalid: {refusal}"),
                    refusal,
                ));
            }
        }

        let Event {
            entity_kind: kind,
            entity_value: value,
            ..
        } = &self.event;
        if ["ipv4", "ipv6"].contains(&kind.as_str()) {
            return Err(invalid_field("entity_kind", "ip for an address"));
        }
        if Subject::parse(kind, value).is_none() {
            return Err(invalid_field("entity_value", &format!("a valid {kind}")));
        }
        // Times in seconds have at most 32 bits until the year 2106.
        if self
            .created_at_ms
            .is_some_and(|time| time <= u32::MAX.into())
        {
            return Err(invalid_field("created_at_ms", "milliseconds, not seconds"));
        }
        Ok(())
    }

    /// Gives the event its place in a stream.
    #[must_use]
    pub fn numbered(self, stream: u32, seq: u64) -> Self {
        Self {
            stream: Some(stream),
            seq: Some(seq),
            ..self
        }
    }

    /// Keeps an IPv6 address from counting for its /64 if that prefix `is_home`.
    #[must_use]
    pub fn sparing(self, is_home: impl Fn(&Subject) -> bool) -> Self {
        Self {
            prefix: self.prefix.filter(|prefix| !is_home(prefix)),
            ..self
        }
    }

    /// Lets the signer change the event, for example to add labels of its own.
    #[must_use]
    pub fn edited(mut self, edit: impl FnOnce(&mut Event)) -> Self {
        edit(&mut self.event);
        self
    }

    /// Returns the event without its producer. `now_ms` is the default of its time.
    #[must_use]
    pub fn into_event(self, now_ms: u64) -> Event {
        let mut event = Event {
            created_at_ms: self.created_at_ms.unwrap_or(now_ms),
            stream: self.stream.unwrap_or(0),
            seq: self.seq.unwrap_or(0),
            ..self.event
        };
        // The value keeps the address, whose host bits the chain ignores.
        if self.prefix.is_some() {
            event.entity_kind = "cidr".into();
            event.entity_value.push_str("/64");
        }
        event
    }

    /// Returns the event of a producer, with its payload encrypted for the reader, if one is given.
    pub fn complete(self, kid: Kid, reader: Option<&Reader>) -> Result<Event, Failure> {
        let mut event = Event {
            producer: kid.0.as_bytes().to_vec(),
            ..self.into_event(now_ms())
        };
        if let Some(reader) = reader {
            let encrypted = encrypt_payload(&mut event, reader, now_ms(), None, Randomness::System);
            encrypted
                .map_err(|refusal| Failure::failed_check("the event was not signed", refusal))?;
        }
        Ok(event)
    }

    /// Signs events as one bundle, unless an event is malformed, is out of sequence, or matches a
    /// `reject` clause. Each payload is first encrypted for the reader, if one is given.
    pub fn sign_for(
        reader: Option<&Reader>,
        drafts: Vec<Self>,
        keys: &KeySet,
        reject_clauses: &RejectClauses,
    ) -> Result<Bundle, Failure> {
        let kid = keys.key_list().kid();
        let count = drafts.len();
        let mut events = Vec::new();
        for (index, draft) in drafts.into_iter().enumerate() {
            if draft.event.network.is_empty()
                || draft.event.tenant.is_empty()
                || draft.seq.is_none()
            {
                let remedy = "add them, or sign without --out";
                return Err(Failure::usage(
                    "the event lacks `network`, `tenant` or `seq`",
                    remedy,
                ));
            }

            let position = u8::try_from(index).unwrap_or(u8::MAX);
            let bytes = draft.complete(kid, reader)?.encode_to_vec();
            let event = BareEvent::decode(bytes.clone())
                .map_err(|refusal| invalid_event(refusal.at_event(position, count)))?;
            if let Err(refusal) = reject_clauses.check(event.event()) {
                return Err(Failure::failed_check(
                    "the event was not signed",
                    refusal.at_event(position, count),
                ));
            }
            events.push(bytes);
        }
        Bundle::decode(sign_bundle(keys, events)?).map_err(invalid_event)
    }
}

/// Sets a field to the only value that the key signs for, and refuses a sender who wrote another.
fn fill_from_key(name: &str, field: &mut String, of_key: &str) -> Result<(), Failure> {
    if !field.is_empty() && field != of_key {
        let what = format!("the key signs only for the {name} {of_key}");
        return Err(Failure::usage(
            what,
            format!("leave the field `{name}` out"),
        ));
    }
    of_key.clone_into(field);
    Ok(())
}

fn set_by_signer(name: &str) -> Failure {
    Failure::usage(
        format!("the signer sets the field `{name}` itself"),
        "leave it out",
    )
}

fn invalid_field(name: &str, expected: &str) -> Failure {
    Failure::usage(
        format!("the field `{name}` is invalid"),
        format!("write {expected}"),
    )
}

fn invalid_event(refusal: Refusal) -> Failure {
    Failure::failed_check("the event is invalid and was not signed", refusal)
}

/// An attacker can pick any address of its IPv6 /64, so a report counts for that prefix. A command
/// is never widened.
fn attackers_prefix(event: &Event) -> Option<Subject> {
    if is_exempt(&event.r#type) || event.r#type == PERSON_ERASE || event.entity_kind != "ip" {
        return None;
    }
    let address = Subject::parse("ip", &event.entity_value)?;
    let prefix = address.of_attacker();
    if prefix == address {
        None
    } else {
        Some(prefix)
    }
}

/// Returns the error for an event above this size.
#[must_use]
pub fn too_large(bytes_max: usize) -> Failure {
    let remedy = "shorten `payload`, and name a large file in `evidence.location`";
    Failure::usage(format!("the event has more than {bytes_max} bytes"), remedy)
}

fn text(json: &[u8]) -> Result<&str, Failure> {
    if json.len() > DRAFT_BYTES_MAX {
        return Err(too_large(EVENT_BYTES_MAX));
    }
    str::from_utf8(json)
        .map_err(|_| Failure::usage("invalid JSON: the text is not UTF-8", "send JSON in UTF-8"))
}

#[cfg(test)]
mod tests;
