//! Executes one event: authorizes the producer, claims the sequence number and dispatches on the event type.
//!
//! The order of the checks determines the outcome code. See `docs/reference/effects.md`, sections 1 and 2.

use cybermesh_proto::event::{Demand, SignedEvent};
use cybermesh_proto::event_type::{is_exempt, is_reserved};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{Class, Code, Kid};

use crate::chain::Topic;
use crate::context::{BlockContext, EventContext, ItemResult, PendingRecord, Producer};
use crate::decoded::DecodedEvent;
use crate::history::{self, Person};
use crate::policy_effect::Judgement;
use crate::request::{self, Request};
use crate::rows::{Bundle, Conduct, KeyRow, RuleAction, Space, keys};
use crate::score::ReviewStatus;
use crate::view::ViewError;
use crate::window::{self, SeqClaim};
use crate::{agent, finding, outbound, policy_effect};

/// The kind of effect that an event type has.
enum EventKind {
    Finding,
    Evidence,
    Verdict(ReviewStatus),
    Request(Request),
    Unknown,
}

/// Executes an event and returns its outcome.
pub(crate) fn apply(ctx: &mut BlockContext<'_>, decoded: &DecodedEvent) -> ItemResult {
    let event = decoded.signed.event();
    let producer = match authorize_producer(ctx, &decoded.signed)? {
        Ok(producer) => producer,
        Err(code) => return Ok(code),
    };
    if is_of_agent(&decoded.signed) {
        return agent::apply(ctx, &decoded.signed);
    }
    match window::claim(ctx, producer.id(), event.stream, event.seq, decoded.id)? {
        SeqClaim::Used if !planted(Fault::SeqUsedAgain) => return Ok(Code::EventSeqUsed),
        SeqClaim::UsedByAnother => return Ok(Code::EventSeqTaken),
        SeqClaim::Granted | SeqClaim::Used => {}
        SeqClaim::BeyondWindow => return Ok(Code::EventBeyondSpan),
        SeqClaim::TooManyStreams => return Ok(Code::EventTooManyStreams),
    }
    if !is_exempt(&event.r#type) {
        let facts = producer.facts(&decoded.signed, decoded.subject.as_ref());
        let bytes = decoded.signed.received().len() as u64;
        policy_effect::charge(ctx, producer.tenant.as_str(), &facts, producer.kid, bytes)?;
    }
    let (code, denial) = apply_effect(ctx, decoded, &producer)?;
    if let Some(message) = denial {
        outbound::emit_denial(ctx, decoded, message);
    }
    Ok(code)
}

/// Returns whether an event is an enrolment or an acknowledgement. Such an event uses no sequence number, and has no
/// record and no entry in a search.
pub(crate) fn is_of_agent(signed: &SignedEvent) -> bool {
    Role::of_event(&signed.event().r#type) == Role::Agent
}

/// Consumes the sequence number of an event that panicked, so that a redelivery counts as a duplicate.
pub(crate) fn consume_seq(ctx: &mut BlockContext<'_>, signed: &SignedEvent) -> Result<(), ViewError> {
    if !is_of_agent(signed)
        && let Ok(producer) = authorize_producer(ctx, signed)?
    {
        window::claim(ctx, producer.id(), signed.event().stream, signed.event().seq, signed.id())?;
    }
    Ok(())
}

/// Applies the effect of an authorized event. Returns the outcome, and the message if a policy denies the event.
/// Redrives enter here, because they claim no sequence number.
pub(crate) fn apply_effect(
    ctx: &mut BlockContext<'_>,
    decoded: &DecodedEvent,
    producer: &Producer,
) -> Result<(Code, Option<String>), ViewError> {
    let event = decoded.signed.event();
    if event.created_at_ms > ctx.now_ms.saturating_add(ctx.parameters.ahead_ms) {
        return Ok((Code::EventDatedAhead, None));
    }
    let kind = kind_of(&event.r#type);
    if matches!(kind, EventKind::Unknown) {
        return Ok((Code::EventTypeReserved, None));
    }
    let Some(subject) = &decoded.subject else { return Ok((Code::EventSubject, None)) };
    let input = EventContext { signed: &decoded.signed, id: decoded.id, subject };
    let first_change = ctx.changed_rules.len();
    let person = || Person { owner: producer.owner.clone(), event: decoded.id };
    let code = match kind {
        EventKind::Finding | EventKind::Evidence => {
            let is_finding = matches!(kind, EventKind::Finding);
            let conduct: Conduct = ctx.state.get_or_default(&keys::conduct(producer.id()))?;
            let is_trusted = conduct.quarantined == 0 && producer.standing_bp > 0;
            let is_counted = is_finding && is_trusted && subject.kind().takes_rules();
            match policy_effect::judge(ctx, &input, producer, is_counted)? {
                Judgement::Denied(message) => return Ok((Code::PolicyDenied, Some(message))),
                Judgement::Passed if is_finding => finding::apply(ctx, &input, producer, conduct)?,
                Judgement::Ignored if is_finding => Code::EventApplied,
                Judgement::Passed | Judgement::Ignored => {
                    ctx.records.push(PendingRecord::Item { topic: Topic::Evidence, index: ctx.index });
                    Code::EventApplied
                }
            }
        }
        EventKind::Verdict(verdict) => {
            let code = finding::apply_verdict(ctx, &input, producer, verdict)?;
            history::attribute(
                &mut ctx.changed_rules,
                first_change,
                &person(),
                Some(producer.tenant.as_str()),
            );
            code
        }
        EventKind::Request(request) => {
            let code = request::apply(ctx, &input, producer, request)?;
            history::attribute(&mut ctx.changed_rules, first_change, &person(), None);
            code
        }
        EventKind::Unknown => Code::EventTypeReserved,
    };
    if planted(Fault::ReducerPanics) && event.r#type == "Planted.Panic.v1" {
        planted_panic();
    }
    let late = ctx.now_ms.saturating_sub(event.created_at_ms) > ctx.parameters.max_age_ms;
    Ok((if code == Code::EventApplied && late { Code::EventAppliedLate } else { code }, None))
}

#[allow(clippy::panic, reason = "a planted fault, which shipped builds never enable")]
fn planted_panic() {
    panic!("planted");
}

/// Checks the event against the current registry. Returns the producer, or the code of the refusal.
pub(crate) fn authorize_producer(
    ctx: &mut BlockContext<'_>,
    signed: &SignedEvent,
) -> Result<Result<Producer, Code>, ViewError> {
    let kid = signed.producer();
    let event = signed.event();
    let height = ctx.height;
    let Some(row) = ctx.state.get::<KeyRow>(&keys::by_kid(Space::Keys, &kid))? else {
        return Ok(Err(Code::AuthnDenyRevoked));
    };
    let Some(terms) = row.at(height).filter(|_| row.role == Role::of_event(&event.r#type)) else {
        return Ok(Err(Code::AuthnDenyRevoked));
    };
    let allowed = terms.allows(&event.r#type);
    let same_tenant = event.tenant == row.tenant.as_str() && event.network == ctx.chain.network;
    let producer = Producer::new(kid, row, terms);
    if producer.demand == Demand::WholeBundle && !has_all_signatures(ctx, signed, &kid)? {
        return Ok(Err(Code::AuthnDenyDemandRaised));
    }
    if !allowed {
        return Ok(Err(Code::AuthzDenyType));
    }
    Ok(if same_tenant { Ok(producer) } else { Err(Code::AuthzDenyTenant) })
}

/// Returns whether the event carries a signature for each key of the producer's bundle.
fn has_all_signatures(
    ctx: &mut BlockContext<'_>,
    signed: &SignedEvent,
    kid: &Kid,
) -> Result<bool, ViewError> {
    let bundle: &Bundle = ctx.state.get_required(&keys::by_kid(Space::Bundles, kid))?;
    let required = bundle.0.keys().iter().map(|key| key.algorithm);
    Ok(required.eq(signed.algorithms()) || covers_bundle(bundle, signed))
}

fn covers_bundle(bundle: &Bundle, signed: &SignedEvent) -> bool {
    let has = |algorithm: Algorithm| signed.algorithms().any(|one| one == algorithm);
    bundle.0.keys().iter().all(|key| has(key.algorithm))
}

fn kind_of(event_type: &str) -> EventKind {
    match event_type {
        "Verdict.Confirm.v1" => EventKind::Verdict(ReviewStatus::Confirmed),
        "Verdict.Refute.v1" => EventKind::Verdict(ReviewStatus::Refuted),
        "Verdict.FalsePositive.v1" => EventKind::Verdict(ReviewStatus::FalsePositive),
        "Rule.Deny.v1" => EventKind::Request(Request::Make(RuleAction::Deny)),
        "Rule.Allow.v1" => EventKind::Request(Request::Make(RuleAction::Allow)),
        "Rule.Quarantine.v1" => EventKind::Request(Request::Make(RuleAction::Quarantine)),
        "Rule.Suspend.v1" => EventKind::Request(Request::Make(RuleAction::Suspend)),
        "Rule.Approve.v1" => EventKind::Request(Request::Approve),
        "Rule.Lift.v1" => EventKind::Request(Request::Lift),
        other if is_reserved(other) || Role::of_event(other) == Role::Agent => EventKind::Unknown,
        other if other.starts_with("Evidence.") => EventKind::Evidence,
        _ => EventKind::Finding,
    }
}

/// Returns the topics that get a record for this outcome. Duplicates and non-final outcomes get no record.
pub(crate) fn topics(code: Code) -> &'static [Topic] {
    match code {
        Code::EventSeqUsed => &[],
        Code::EventApplied | Code::EventAppliedLate => &[Topic::Events],
        // The dead letter carries a message, so it cannot be rebuilt from the item.
        Code::PolicyDenied => &[Topic::Events],
        code if code.class() == Class::Final => &[Topic::Events, Topic::Dlq],
        _ => &[],
    }
}
