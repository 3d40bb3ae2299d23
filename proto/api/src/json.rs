//! The JSON of an outbound record, which envelopes read and `/v1/records/stream` sends.
//!
//! Every field derives from the leaf and its position alone. The JSON therefore tells a reader no more than the
//! leaf does, and it is verified if the leaf is. A value that does not decode leaves only the common fields.

mod audit;
pub mod types;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_executor::chain::Topic;
use cybermesh_executor::outbound::name;
use cybermesh_executor::rows::{Origin, RuleAction};
use cybermesh_proto::audit::{AgentChange, AuditLeaf, Reachability};
use cybermesh_proto::event::{BareEvent, SignedEvent};
use cybermesh_proto::message::pb::control::v1 as control;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::scope::Scope;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Code, Digest, Height, Kid};
use prost::Message as _;
use serde_json::{Value, json};
use time::UtcDateTime;

pub use audit::AuditFields;
use types::{Decided, Evidence, Outcome, Record, Rule, RuleChange, ScoreChange, Subject, Trace};

/// The markings of the Traffic Light Protocol, by their number from 1.
const TLP: [&str; 5] = ["CLEAR", "GREEN", "AMBER", "AMBER+STRICT", "RED"];
/// `data` nests at most 24 levels, so that the record and its envelope stay within the limits of common parsers.
const DATA_DEPTH_MAX: usize = 24;
/// `data` has at most 8,192 elements and members, one for every 8 bytes of the largest event. A parsed object takes
/// about 700 bytes, so the limit keeps the tree of one record below 6 MiB.
const DATA_VALUES_MAX: usize = 8192;

/// Renders the record at `index` in the outbox of a height. The result is the JSON of a [`Record`].
#[must_use]
pub fn record(height: Height, time_ms: u64, index: u32, leaf: &control::Leaf) -> Value {
    let topic = Topic::ALL.into_iter().find(|topic| name(*topic as u16) == leaf.topic);
    json!(Record {
        topic: leaf.topic.clone(),
        partition: leaf.partition,
        seq: leaf.seq,
        height: height.get(),
        index,
        record_id: format!("{height}-{index}"),
        time_ms,
        time: utc_from_ms(time_ms),
        ..topic.and_then(|topic| content(topic, leaf)).unwrap_or_default()
    })
}

/// Returns a record with only the members that depend on the topic.
fn content(topic: Topic, leaf: &control::Leaf) -> Option<Record> {
    let value = leaf.value.as_slice();
    let mut found = Record::default();
    match topic {
        Topic::Events => {
            let record = control::EventRecord::decode(value).ok()?;
            found.decided = Some(decided(&record.event_id, record.outcome));
            found.event = applied_event(leaf, &record).as_ref().map(event_with_data);
            if let Some(control::Subject { kind, value }) = record.subject {
                found.subject = Some(Subject { kind, value });
            }
        }
        Topic::Dlq => {
            let record = control::DeadLetter::decode(value).ok()?;
            found.decided = Some(decided(&record.event_id, record.outcome));
            found.rejected_event = Some(encoded_event(&record.original));
            found.message = optional(&record.message);
        }
        Topic::Policy => found.rule = Some(rule(control::PolicyRule::decode(value).ok()?)),
        Topic::Reputation => found.score = Some(score(control::Reputation::decode(value).ok()?)),
        Topic::Evidence => found.evidence = Some(evidence(&control::EvidenceRecord::decode(value).ok()?)),
        Topic::Agents => found.agent = Some(agent(control::AgentRecord::decode(value).ok()?)?),
        Topic::Audit => {
            let record = control::AuditRecord::decode(value).ok()?;
            found.audit = Some(audit_leaf(record.index, &decode_canonical(&record.leaf).ok()?));
        }
    }
    Some(found)
}

fn decided(id: &[u8], number: u32) -> Decided {
    Decided { id: hex(id), outcome: outcome(u16::try_from(number).unwrap_or_default()) }
}

/// Renders a numeric outcome code with its name and meaning.
#[must_use]
pub fn outcome(number: u16) -> Outcome {
    let code = Code::from_number(number);
    Outcome { code: code.map(Code::name), number, meaning: code.map(Code::meaning) }
}

/// Returns the event of a record as it took effect.
fn applied_event(leaf: &control::Leaf, record: &control::EventRecord) -> Option<BareEvent> {
    let bare = BareEvent::decode(leaf.event.clone()).ok()?;
    let Some(migration) = &record.migration else { return Some(bare) };
    bare.migrate(Kid(Digest::from_slice(&record.migrated_by)?), migration).ok()
}

fn encoded_event(bytes: &[u8]) -> Option<types::Event> {
    SignedEvent::decode(bytes).ok().as_deref().map(event_with_data)
}

/// Renders the event of a record. The field `data` exists only if the payload is readable JSON.
fn event_with_data(bare: &BareEvent) -> types::Event {
    types::Event { data: data(bare.event()), ..event(bare) }
}

/// Renders an event without parsing its payload, so that a caller can keep the events of a whole block.
#[must_use]
pub fn event(bare: &BareEvent) -> types::Event {
    let event = bare.event();
    let ids = event.trace.clone().unwrap_or_default();
    types::Event {
        id: bare.id().to_string(),
        r#type: event.r#type.clone(),
        schema_version: event.schema_version,
        network: event.network.clone(),
        tenant: event.tenant.clone(),
        producer: bare.producer().to_string(),
        migration: bare.migrated().map(|mark| types::Migration {
            operator: mark.operator.to_string(),
            from_version: mark.from_version,
        }),
        stream: event.stream,
        seq: event.seq,
        created_at_ms: event.created_at_ms,
        entity_kind: event.entity_kind.clone(),
        entity_value: event.entity_value.clone(),
        title: optional(&event.title),
        labels: event.labels.iter().map(|label| (label.name.clone(), label.value.clone())).collect(),
        resource: optional(&event.resource),
        severity_id: event.severity_id,
        confidence_bp: event.confidence_bp,
        correlation_id: optional(&ids.correlation_id),
        layer: event.layer,
        device_id: optional(&event.device_id),
        clearance: event.clearance,
        tlp: (1..).zip(TLP).find(|(number, _)| *number == event.tlp).map(|(_, marking)| marking),
        encrypted: event.encryption.is_some(),
        encryption: event.encryption.as_ref().map(|encryption| types::Encryption {
            scheme: encryption.scheme,
            reader: encryption.reader.clone(),
            recipient: Digest::from_slice(&encryption.recipient)
                .map(|hash| hash.to_string())
                .unwrap_or_default(),
            encapsulation: STANDARD.encode(&encryption.encapsulation),
            person: optional(&encryption.person),
        }),
        content_type: optional(&event.content_type),
        payload: STANDARD.encode(&event.payload),
        trace: Trace {
            correlation_id: optional(&ids.correlation_id),
            user: optional(&ids.user),
            tenant_user: optional(&ids.tenant_user),
            device: optional(&ids.device),
            traceparent: optional(&ids.traceparent),
        },
        data: None,
    }
}

/// Parses a payload, if it is unencrypted JSON of a bounded size.
#[must_use]
pub fn data(event: &Event) -> Option<Value> {
    let media_type = event.content_type.split(';').next()?.trim().to_ascii_lowercase();
    let is_json = media_type == "application/json" || media_type.ends_with("+json");
    if !is_json || event.encryption.is_some() || !is_within_limits(&event.payload) {
        return None;
    }
    serde_json::from_slice(&event.payload).ok()
}

/// Measures JSON by the brackets and commas outside its strings, without building a tree.
fn is_within_limits(text: &[u8]) -> bool {
    let (mut depth, mut values, mut in_string) = (0_usize, 0_usize, false);
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match (in_string, *byte) {
            (_, b'"') => in_string = !in_string,
            (true, b'\\') => {
                bytes.next();
            }
            (false, b'[' | b'{') => (depth, values) = (depth + 1, values + 1),
            (false, b']' | b'}') => depth = depth.saturating_sub(1),
            (false, b',') => values += 1,
            _ => {}
        }
        if depth > DATA_DEPTH_MAX || values > DATA_VALUES_MAX {
            return false;
        }
    }
    true
}

/// Converts a record of `control.policy.v1`.
pub fn rule(change: control::PolicyRule) -> RuleChange {
    let subject = change.subject.unwrap_or_default();
    let action = u8::try_from(change.action).ok().and_then(|action| RuleAction::try_from(action).ok());
    let origin = u8::try_from(change.origin).ok().and_then(|origin| Origin::try_from(origin).ok());
    let rule = Rule {
        kind: subject.kind,
        value: subject.value,
        action: action.map(RuleAction::name),
        scope: change.scope,
        priority: change.priority,
        made_at_ms: change.made_at_ms,
        expires_at_ms: change.expires_at_ms,
        reason: change.reason,
        rests_on: change.rests_on.iter().filter_map(|id| hex(id)).collect(),
        origin: origin.map(Origin::name),
    };
    RuleChange { rule, lifted: change.lifted }
}

fn agent(record: control::AgentRecord) -> Option<types::AgentChange> {
    let [from, to] =
        [record.from, record.to].map(|number| Reachability::try_from(u8::try_from(number).ok()?).ok());
    let change = AgentChange { agent: Scope::new(&record.agent)?, from: from?, to: to? };
    let (action, from, to) = (change.action(), change.from.name(), change.to.name());
    Some(types::AgentChange { path: record.agent, action, from, to, at_ms: record.at_ms })
}

fn score(score: control::Reputation) -> ScoreChange {
    let subject = score.subject.unwrap_or_default();
    ScoreChange {
        kind: subject.kind,
        value: subject.value,
        scope: score.scope,
        score_bp: score.score_bp,
        at_ms: score.at_ms,
        corroboration: score.corroboration,
        contributions: score.contributions,
        half_life_ms: score.half_life_ms,
        fading_bp: score.fading_bp,
    }
}

fn evidence(record: &control::EvidenceRecord) -> Evidence {
    let validator = optional(&record.validator);
    let (event, proof) = match validator {
        Some(_) => (None, Some(STANDARD.encode(&record.item))),
        None => (encoded_event(&record.item), None),
    };
    Evidence { decided: decided(&record.item_id, record.outcome), validator, event, proof }
}

fn audit_leaf(index: u64, leaf: &AuditLeaf) -> types::AuditEntry {
    let AuditFields { kind, method, object, reason, principal, tenant } = AuditFields::of(&leaf.entry);
    let (hash, previous) = (leaf.hash().to_string(), leaf.previous.to_string());
    let (principal, tenant) = (optional(&principal), optional(&tenant));
    types::AuditEntry { index, hash, previous, kind, method, object, reason, principal, tenant }
}

fn optional(text: &str) -> Option<String> {
    if text.is_empty() { None } else { Some(text.to_owned()) }
}

fn hex(id: &[u8]) -> Option<String> {
    Digest::from_slice(id).map(|id| id.to_string())
}

/// Formats a Unix time in milliseconds as UTC, such as `2026-11-21T11:54:22.629Z`. Times end with the year 9999.
#[must_use]
pub fn utc_from_ms(ms: u64) -> String {
    let time = UtcDateTime::from_unix_timestamp_nanos(i128::from(ms) * 1_000_000).unwrap_or(UtcDateTime::MAX);
    let ((year, month, day), (hour, minute, second, milli)) = (time.to_calendar_date(), time.as_hms_milli());
    format!("{year:04}-{:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", u8::from(month))
}

#[cfg(test)]
mod tests {
    use cybermesh_executor::outbound::leaf_of_event;
    use cybermesh_fixtures::cluster::producer;
    use cybermesh_fixtures::events::{anomaly, bundle, signed_events};
    use cybermesh_proto::audit::AuditEntry;
    use cybermesh_proto::hash::sha256;
    use cybermesh_proto::keys::Algorithm;
    use cybermesh_proto::message::pb::event::v1::{Encryption, Label};
    use cybermesh_proto::wire::{Fixed, encode_canonical};
    use cybermesh_proto::{ItemId, TimeUs};

    use super::*;

    fn rendered(topic: Topic, value: Vec<u8>) -> Value {
        rendered_leaf(topic, control::Leaf { value, ..control::Leaf::default() })
    }

    fn rendered_leaf(topic: Topic, leaf: control::Leaf) -> Value {
        let topic = name(topic as u16).into();
        record(Height::new(7), 1500, 2, &control::Leaf { topic, partition: 1, seq: 9, ..leaf })
    }

    /// Renders the executor's record about an event.
    fn about_event(topic: Topic, outcome: Code) -> Value {
        let producer = producer("det-1", Algorithm::MlDsa44);
        let labels = vec![Label { name: "service".into(), value: "ssh".into() }];
        let title = "Port scan".into();
        let event = Event { layer: 3, tlp: 4, trace: None, labels, title, ..anomaly(&producer, 1) };
        let events = signed_events(&bundle(&producer, &[event, anomaly(&producer, 2)]));
        rendered_leaf(topic, leaf_of_event(topic as u16, &events[0], outcome.number(), 1500).unwrap())
    }

    #[test]
    fn undecodable_value_leaves_the_common_fields() {
        for topic in Topic::ALL {
            let expected = json!({
                "topic": name(topic as u16), "partition": 1, "seq": 9, "height": 7, "index": 2,
                "record_id": "7-2", "time_ms": 1500, "time": "1970-01-01T00:00:01.500Z",
            });
            assert_eq!(rendered(topic, vec![0xff]), expected);
        }
    }

    #[test]
    fn only_an_applied_event_has_the_field_event() {
        let applied = about_event(Topic::Events, Code::EventApplied);
        let event = &applied["event"];
        assert_eq!((&event["layer"], &event["tlp"]), (&json!(3), &json!("AMBER+STRICT")));
        assert_eq!((&event["title"], &event["labels"]), (&json!("Port scan"), &json!({ "service": "ssh" })));
        assert_eq!(event["trace"].get("user"), Some(&Value::Null));
        assert_eq!((&applied["id"], &applied["subject"]["kind"]), (&event["id"], &event["entity_kind"]));

        let [rejected, dlq] = [Topic::Events, Topic::Dlq].map(|topic| about_event(topic, Code::EventSubject));
        let evidence = about_event(Topic::Evidence, Code::EventApplied);
        assert_eq!(rejected["outcome"]["code"], Code::EventSubject.name());
        assert_eq!([&dlq["rejected_event"], &evidence["evidence"]["event"]], [event; 2]);
        assert_eq!([&rejected, &dlq, &evidence].map(|record| record.get("event")), [None; 3]);
    }

    #[test]
    fn dead_letter_has_a_message_only_if_a_policy_denied_the_event() {
        let denied = control::DeadLetter { message: "no personal data".into(), ..Default::default() };
        assert_eq!(rendered(Topic::Dlq, denied.encode_to_vec())["message"], "no personal data");
        assert_eq!(about_event(Topic::Dlq, Code::EventSubject).get("message"), None);
    }

    #[test]
    fn scores_offenses_and_audit_leaves_are_readable() {
        let score = control::Reputation { score_bp: 4200, ..Default::default() };
        assert_eq!(rendered(Topic::Reputation, score.encode_to_vec())["score"]["score_bp"], 4200);

        let offense = control::EvidenceRecord { validator: "n".into(), item: vec![1], ..Default::default() };
        assert_eq!(rendered(Topic::Evidence, offense.encode_to_vec())["evidence"]["proof"], "AQ==");

        let leaf = AuditLeaf {
            version: AuditLeaf::VERSION,
            previous: Digest::ZERO,
            height: Height::new(7),
            time_us: TimeUs::ZERO,
            entry: AuditEntry::Fault(ItemId(sha256(&[]))),
            nonce: Fixed([7; 16]),
        };
        let audit = control::AuditRecord { index: 5, leaf: encode_canonical(&leaf) };
        assert_eq!(rendered(Topic::Audit, audit.encode_to_vec())["audit"]["kind"], "fault");
    }

    #[test]
    fn silent_agent_has_the_same_action_in_its_record_and_its_audit_entry() {
        let record =
            control::AgentRecord { agent: "acme/a".into(), from: 1, to: 2, at_ms: 5, ..Default::default() };
        let action = "node_reachability.transition";
        let expected =
            json!({ "path": "acme/a", "action": action, "from": "healthy", "to": "stale", "at_ms": 5 });
        assert_eq!(rendered(Topic::Agents, record.encode_to_vec())["agent"], expected);

        let agent = Scope::new("acme/a").unwrap();
        let change = AgentChange { agent, from: Reachability::Healthy, to: Reachability::Stale };
        let AuditFields { method, object, tenant, .. } = AuditFields::of(&AuditEntry::Agent(change));
        assert_eq!([method, object, tenant], [action, "acme/a", "acme"]);
    }

    #[test]
    fn encrypted_event_has_all_that_a_reader_needs() {
        let encryption = Some(cybermesh_fixtures::readers::encryption());
        let encrypted = Event { encryption, ..anomaly(&producer("det-1", Algorithm::MlDsa44), 1) };
        let json =
            serde_json::to_value(event(&BareEvent::decode(encrypted.encode_to_vec()).unwrap())).unwrap();
        let expected = json!({
            "scheme": 1, "reader": "soc", "recipient": "01".repeat(32), "encapsulation": STANDARD.encode([2; 1120]),
            "person": null,
        });
        assert_eq!(json["encryption"], expected);
    }

    #[test]
    fn data_needs_readable_json_of_a_bounded_depth_and_size() {
        let with = |content_type: &str, payload: &str| Event {
            content_type: content_type.into(),
            payload: payload.as_bytes().to_vec().into(),
            ..Event::default()
        };
        let nested = |levels: usize| with("application/json", &("[".repeat(levels) + &"]".repeat(levels)));
        assert_eq!(data(&with("Application/JSON; charset=utf-8", "[1]")), Some(json!([1])));
        assert_eq!(data(&with("application/cloudevents+json", "[1]")), Some(json!([1])));
        assert!(data(&nested(DATA_DEPTH_MAX)).is_some());
        let list =
            |one: &str, count: usize| with("application/json", &format!("[{}]", vec![one; count].join(",")));
        assert!(data(&list(r#""\"[,{\\""#, DATA_VALUES_MAX)).is_some());
        assert!(data(&list(r#"{"name":"ip","type_id":2,"value":"10.0.0.1"}"#, 1450)).is_some());
        assert_eq!(data(&list("0", DATA_VALUES_MAX + 1)), None);
        assert_eq!(data(&list(r#"{"":{"":0}}"#, 5000)), None);
        let encrypted = Event { encryption: Some(Encryption::default()), ..nested(1) };
        let too_deep = nested(DATA_DEPTH_MAX + 1);
        for event in [with("text/plain", "[1]"), with("application/json", "["), encrypted, too_deep] {
            assert_eq!(data(&event), None);
        }
    }
}
