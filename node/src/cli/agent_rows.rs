//! Formats the title and labels of an event, and what agents have signed.

use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::message::{AgentEvent, Attributes, Enforcement, EnforcementFailure};
use cybermesh_proto::wire::Text;
use cybermesh_service::time::utc_from_ms;

use super::output::{Answer, printable};

/// Adds the new content of a migrated event, and says who signed it.
pub(super) fn with_migration(answer: Answer, signed: &SignedEvent) -> Answer {
    let Some(mark) = signed.migrated() else { return answer };
    let (event, operator) = (signed.event(), mark.operator.to_string());
    let text = format!(
        "from version {} to {}: the service key {operator} signed the labels and the payload, and the producer did not",
        mark.from_version, event.schema_version
    );
    let json = serde_json::json!({ "operator": operator, "from_version": mark.from_version });
    answer
        .field_as("migration", text, json)
        .field("payload", printable(&String::from_utf8_lossy(&event.payload)))
}

/// Adds an event's title, labels and reader, and the content of an enrolment or an acknowledgement.
pub(super) fn with_content(mut answer: Answer, event: &Event) -> Answer {
    if !event.title.is_empty() {
        answer = answer.field("title", event.title.as_str());
    }
    if !event.labels.is_empty() {
        let labels = event.labels.iter().map(|label| (&label.name, label.value.as_str()));
        let texts: Vec<_> = labels.clone().map(|(name, value)| format!("{name}={value:?}")).collect();
        answer = answer.field_as("labels", texts.join(" "), labels.collect::<serde_json::Value>());
    }
    if let Some(encryption) = &event.encryption {
        let inner = if encryption.person.is_empty() { "" } else { ", under the secret of " };
        let text = format!("{}{inner}{}", encryption.reader, encryption.person);
        answer = answer.field_as("encrypted for", text, encryption.reader.as_str());
    }
    if Role::of_event(&event.r#type) != Role::Agent {
        return answer;
    }
    match AgentEvent::read(event) {
        Ok((_, AgentEvent::Enrol(enrolment))) => with_attributes(
            answer.field("agent's key", enrolment.key_list.kid().to_string()),
            &enrolment.attributes,
        ),
        Ok((_, AgentEvent::Enforced(_, enforcement))) => with_enforcement(answer, &enforcement),
        Err(refusal) => answer.field("invalid", refusal.to_string()),
    }
}

pub(super) fn with_attributes(answer: Answer, attributes: &Attributes) -> Answer {
    let lines = attributes.iter().map(|(name, value)| vec![name.to_string(), value.to_string()]);
    answer.table("attributes", &["attribute", "value"], lines.collect())
}

pub(super) fn with_enforcement(answer: Answer, enforcement: &Enforcement) -> Answer {
    let Enforcement { height, outputs, kinds, failed, failures, paused_until_ms, .. } = enforcement;
    let names = |list: &[Text<32>]| list.iter().map(Text::to_string).collect::<Vec<_>>();
    let mut answer = answer
        .field_as("enforced height", height.to_string(), height.get())
        .field_as("outputs", joined(outputs), names(outputs))
        .field_as("kinds", joined(kinds), names(kinds))
        .field_as("failed", failed.to_string(), *failed);
    if *paused_until_ms != 0 {
        answer = answer.field_as("paused until", utc_from_ms(*paused_until_ms), *paused_until_ms);
    }
    answer.table(
        "failures",
        &["failure"],
        failures.iter().map(|failure| vec![failure_label(failure)]).collect(),
    )
}

pub(super) fn failure_label(
    EnforcementFailure { output, kind, value, reason }: &EnforcementFailure,
) -> String {
    if kind.as_str().is_empty() {
        format!("{output}: {reason}")
    } else {
        format!("{output}, {kind} {value}: {reason}")
    }
}

pub(super) fn joined(names: &[Text<32>]) -> String {
    if names.is_empty() {
        return "none".into();
    }
    names.iter().map(Text::as_str).collect::<Vec<_>>().join(", ")
}

/// Names the detector and the device that an event claims, and the owner of the key that has signed it.
pub(super) fn sensor(event: &Event, key: &str) -> String {
    let detector =
        event.labels.iter().find(|label| label.name == "detector").map(|label| label.value.as_str());
    let claimed: Vec<_> =
        detector.into_iter().chain([event.device_id.as_str()]).filter(|name| !name.is_empty()).collect();
    if claimed.is_empty() { format!("key {key}") } else { format!("{}, key {key}", claimed.join(" on ")) }
}
