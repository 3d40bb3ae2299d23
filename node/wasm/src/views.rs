//! Renders proven data as the types of `node/console/types.js`.

use cybermesh_proto::consensus::{Decision, ValidatorSet};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::event_type::AGENT_ENFORCED;
use cybermesh_proto::message::pb::event::v1::{Enforcement, Event};
use cybermesh_proto::{Code, Refusal, ValidatorIndex};
use prost::Message as _;
use serde_json::{Map, Value};

use crate::object::{insert, object};

/// The markings of the Traffic Light Protocol, by their number from 1.
const TLP: [&str; 5] = ["CLEAR", "GREEN", "AMBER", "AMBER+STRICT", "RED"];

/// Adds the height and time at which a value is proven.
pub(crate) fn proven(decision: &Decision, value: Value) -> Value {
    object!({ "value": value, "height": decision.height.get(), "time_ms": time_ms(decision) })
}

pub(crate) fn time_ms(decision: &Decision) -> u64 {
    decision.time_us.get() / 1000
}

pub(crate) fn name(set: &ValidatorSet, index: ValidatorIndex) -> Option<&str> {
    set.get(index).ok().map(|validator| validator.name.as_str())
}

pub(crate) fn failure(Refusal { code, note, .. }: &Refusal) -> Value {
    object!({ "code": code.name(), "meaning": code.meaning(), "remedy": code.remedy(), "detail": note.as_ref() })
}

pub(crate) fn outcome(code: Code) -> Value {
    let applied = matches!(
        code,
        Code::EventApplied
            | Code::EventAppliedLate
            | Code::AgentApplied
            | Code::GovernanceApplied
            | Code::RedriveApplied
            | Code::EvidenceApplied
            | Code::ReportApplied
    );
    object!({
        "code": code.name(),
        "number": code.number(),
        "meaning": code.meaning(),
        "remedy": code.remedy(),
        "applied": applied,
        "class": code.class().as_str(),
    })
}

pub(crate) fn decision(decision: &Decision) -> Value {
    object!({
        "height": decision.height.get(),
        "epoch": decision.epoch.get(),
        "view": decision.view.get(),
        "time_ms": time_ms(decision),
        "hash": decision.hash().to_string(),
        "previous": decision.previous.to_string(),
        "block": decision.block.to_string(),
        "items": decision.tx.size.get(),
        "tx_root": decision.tx.root.to_string(),
        "state_root": decision.state_root.to_string(),
    })
}

pub(crate) fn event(signed: &SignedEvent) -> Value {
    let event = signed.event();
    let trace = event.trace.clone().unwrap_or_default();
    let encrypted = event.encryption.is_some();
    let payload_text =
        if encrypted || signed.is_payload_left_out() { None } else { str::from_utf8(&event.payload).ok() };
    let custody = event
        .custody
        .iter()
        .map(|hop| object!({ "kid": hex::encode(&hop.kid), "at_ms": hop.at_ms, "note": hop.note.as_str() }));
    // Collecting into a map would add a sort to the module.
    let mut labels = Map::new();
    for label in &event.labels {
        insert(&mut labels, &label.name, label.value.as_str());
    }
    object!({
        "id": signed.id().to_string(),
        "type": event.r#type.as_str(),
        "tenant": event.tenant.as_str(),
        "producer": signed.producer().to_string(),
        "migration": signed.migrated().map(|mark| {
            object!({ "operator": mark.operator.to_string(), "from_version": mark.from_version })
        }),
        "stream": event.stream,
        "seq": event.seq,
        "created_at_ms": event.created_at_ms,
        "entity_kind": event.entity_kind.as_str(),
        "entity_value": event.entity_value.as_str(),
        "title": event.title.as_str(),
        "labels": labels,
        "severity_id": event.severity_id,
        "confidence_bp": event.confidence_bp,
        "correlation_id": trace.correlation_id,
        "content_type": event.content_type.as_str(),
        "payload_text": payload_text,
        "payload_bytes": event.payload.len(),
        "encrypted": encrypted,
        "reader": event.encryption.as_ref().map(|encryption| encryption.reader.as_str()),
        "algorithms": signed.seal().algorithms().map(|algorithm| algorithm.name()).collect::<Value>(),
        "resource": event.resource.as_str(),
        "device_id": event.device_id.as_str(),
        "user": trace.user,
        "tenant_user": trace.tenant_user,
        "device": trace.device,
        "traceparent": trace.traceparent,
        "clearance": event.clearance,
        "layer": event.layer,
        "tlp": (1..).zip(TLP).find(|(number, _)| *number == event.tlp).map(|(_, name)| name),
        "enforcement": if signed.is_payload_left_out() { Value::Null } else { signed_view(event) },
        "custody": custody.collect::<Value>(),
    })
}

/// Renders what an agent has signed, or null if the event is no acknowledgement.
fn signed_view(event: &Event) -> Value {
    if event.r#type != AGENT_ENFORCED || event.encryption.is_some() {
        return Value::Null;
    }
    let Ok(signed) = Enforcement::decode(&*event.payload) else { return Value::Null };
    let failures = signed.failures.into_iter().map(|failure| {
        object!({ "output": failure.output, "kind": failure.kind, "value": failure.value, "reason": failure.reason })
    });
    object!({
        "height": signed.height,
        "outputs": signed.outputs,
        "failed": signed.failed,
        "failures": failures.collect::<Value>(),
        "paused_until_ms": signed.paused_until_ms,
    })
}
