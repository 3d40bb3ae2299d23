//! Executes one event: authorizes the producer, claims the sequence number and dispatches on the
//! event type.
//!
//! The events of a bundle share one lookup of their key. Each has the outcome that it would have in
//! a bundle of its own. The order of the checks determines the outcome code. See
//! `docs/spec/effects.md`, sections 1 and 2.

use cybermesh_model::chain::Topic;
use cybermesh_model::history::{self, ChangeAuthor};
use cybermesh_model::rows::{KeyListRow, RuleAction, Space, Stream, Terms, keys};
use cybermesh_model::view::Result;
use cybermesh_proto::event::{Demand, SignedEvent};
use cybermesh_proto::event_type::{REMEDIES, is_evidence, is_exempt, is_unnumbered};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::{Class, Code};

use super::policy_effect::KeyPolicies;
use super::window::SeqClaim;
use super::{policy_effect, window};
use crate::context::decoded::DecodedEvent;
use crate::context::state::SlotIndex;
use crate::context::{
    BlockContext, EventContext, ItemResult, PendingRecord, ProducerEntry, code_of,
};
use crate::registry::agent;
use crate::rules::request::Request;
use crate::rules::verdict::Verdict;
use crate::rules::{request, verdict};

/// The kind of effect that an event type has.
enum EventKind {
    Finding,
    Evidence,
    Verdict(Verdict),
    Request(Request),
}

/// The result of an event's effect.
pub(crate) struct EventOutcome {
    pub(crate) code: Code,
    /// The message for the dead letter, if a policy has rejected the event.
    pub(crate) denial: Option<String>,
}

impl From<Code> for EventOutcome {
    fn from(code: Code) -> Self {
        Self { code, denial: None }
    }
}

/// The facts about a key that hold for all events of a bundle. No event changes them.
pub(crate) struct Sender {
    pub(crate) producer: ProducerEntry,
    terms: Terms,
    has_required_signatures: bool,
    /// Whether the events name the key's tenant and this network.
    is_own_tenant_and_network: bool,
    /// The row of the bundle's stream.
    stream: SlotIndex,
    pub(crate) policies: KeyPolicies,
}

impl Sender {
    /// Reads the current registry for any event of a bundle. Returns `None` if the key is unknown
    /// or has ended.
    pub(crate) fn look_up(
        ctx: &mut BlockContext<'_>,
        signed: &SignedEvent,
    ) -> Result<Option<Self>> {
        let kid = signed.producer();
        let event = signed.event();
        let Some(row) = ctx.state.registered(&kid)? else {
            return Ok(None);
        };
        let Some(terms) = row.at(ctx.height).cloned() else {
            return Ok(None);
        };

        let producer = ProducerEntry::new(kid, row, &terms).with_host(ctx)?;
        Ok(Some(Self {
            terms,
            has_required_signatures: producer.demand != Demand::AllKeys
                || has_all_signatures(ctx, signed)?,
            is_own_tenant_and_network: event.tenant == producer.tenant.as_str()
                && event.network == ctx.chain.network,
            stream: ctx
                .state
                .locate::<Stream>(&keys::stream(producer.id(), event.stream))?,
            policies: KeyPolicies::look_up(ctx, &producer)?,
            producer,
        }))
    }

    fn claim(&self, ctx: &mut BlockContext<'_>, signed: &SignedEvent) -> Result<SeqClaim> {
        let limits = ctx.parameters.stream_limits(self.producer.role);
        window::claim(ctx, self.producer.id(), limits, self.stream, signed)
    }
}

/// Checks one event against the key of its bundle. Each event has its own type, so no event
/// inherits a right from a neighbour.
pub(crate) fn authorize<'s>(
    sender: Option<&'s Sender>,
    signed: &SignedEvent,
) -> Result<&'s Sender, Code> {
    let event_type = &signed.event().r#type;
    let Some(sender) = sender else {
        return Err(Code::AuthnDenyRevoked);
    };

    let role = sender.producer.role;
    if role.signs_as() != Role::of_event(event_type) {
        Err(Code::AuthnDenyRevoked)
    } else if !sender.has_required_signatures {
        Err(Code::AuthnDenyDemandRaised)
    } else if !sender.terms.allows(event_type) || role.forbids(event_type) {
        Err(Code::AuthzDenyType)
    } else if !sender.is_own_tenant_and_network {
        Err(Code::AuthzDenyTenant)
    } else {
        Ok(sender)
    }
}

/// Executes an event and returns its outcome.
pub(crate) fn apply(
    ctx: &mut BlockContext<'_>,
    sender: Option<&Sender>,
    decoded: DecodedEvent<'_>,
) -> ItemResult {
    let signed = decoded.signed;

    // These refusals concern only this copy of the event, so they come before its number is used.
    let sender = match authorize(sender, signed) {
        Ok(sender) => sender,
        Err(code) => return Ok(code),
    };
    // The events of agents and sources use no sequence number, and meet no policy and no quota.
    if is_unnumbered(&signed.event().r#type) {
        return code_of(agent::apply(ctx, signed));
    }

    match sender.claim(ctx, signed)? {
        SeqClaim::Used => return Ok(Code::EventSeqUsed),
        SeqClaim::UsedByAnother => return Ok(Code::EventSeqTaken),
        SeqClaim::Granted => {}
        SeqClaim::WindowFull => return Ok(Code::EventWindowFull),
        SeqClaim::TooManyStreams => return Ok(Code::EventTooManyStreams),
    }

    // From here on the number is used, even if the event is rejected.
    let Sender {
        producer, policies, ..
    } = sender;
    let EventOutcome { code, denial } = apply_effect(ctx, decoded, producer, policies)?;

    // Lifts and the kill switch end harm, so no quota may stand in their way.
    if !REMEDIES.contains(&signed.event().r#type.as_str()) {
        let size = charged_bytes(signed, code.is_applied());
        policy_effect::charge(ctx, policies, producer, decoded, size)?;
    }
    if let Some(message) = denial {
        ctx.records.push(PendingRecord::Denial {
            index: ctx.index,
            message,
        });
    }
    Ok(code)
}

/// Returns the bytes that a quota charges. A dead letter and a record of evidence repeat the
/// signatures of the whole bundle, so their event pays for that copy instead of its share.
#[must_use]
pub fn charged_bytes(signed: &SignedEvent, is_applied: bool) -> u64 {
    if is_applied && !is_evidence(&signed.event().r#type) {
        signed.charged_bytes()
    } else {
        signed.encode().len() as u64
    }
}

/// Consumes the sequence number of an event that panicked, so that a redelivery counts as a
/// duplicate.
pub(crate) fn consume_seq(
    ctx: &mut BlockContext<'_>,
    sender: Option<&Sender>,
    signed: &SignedEvent,
) -> Result<()> {
    if !is_unnumbered(&signed.event().r#type)
        && let Ok(sender) = authorize(sender, signed)
    {
        sender.claim(ctx, signed)?;
    }
    Ok(())
}

/// Applies the effect of an authorized event. Redrives enter here, because they claim no sequence
/// number.
pub(crate) fn apply_effect(
    ctx: &mut BlockContext<'_>,
    decoded: DecodedEvent<'_>,
    producer: &ProducerEntry,
    policies: &KeyPolicies,
) -> Result<EventOutcome> {
    let event = decoded.signed.event();
    if event.created_at_ms > ctx.now_ms.saturating_add(ctx.parameters.ahead_ms) {
        return Ok(Code::EventDatedAhead.into());
    }
    let Some(kind) = kind_of(&event.r#type) else {
        return Ok(Code::EventTypeReserved.into());
    };
    let Some(subject) = decoded.subject else {
        return Ok(Code::EventSubject.into());
    };

    let at_ms = event.created_at_ms.min(ctx.now_ms);
    let age_ms = ctx.now_ms.saturating_sub(at_ms);
    let input = EventContext {
        signed: decoded.signed,
        id: decoded.signed.id(),
        subject,
        producer,
        at_ms,
    };

    // A command expires, so that a validator cannot hold it back and release it much later.
    let command_age_ms_max = ctx
        .parameters
        .max_age_ms
        .min(ctx.protocol.command_age_ms_max);
    let first_change = ctx.changed_rules.len();
    let code = match kind {
        EventKind::Finding | EventKind::Evidence => {
            match policy_effect::judge(ctx, policies, &input)? {
                Some(message) => {
                    return Ok(EventOutcome {
                        code: Code::PolicyDenied,
                        denial: Some(message),
                    });
                }
                None => Code::EventApplied,
            }
        }
        EventKind::Verdict(_) | EventKind::Request(_) if age_ms > command_age_ms_max => {
            Code::CommandExpired
        }
        EventKind::Verdict(verdict) => verdict::apply(ctx, &input, verdict)?,
        EventKind::Request(request) => code_of(request::apply(ctx, &input, request))?,
    };

    match kind {
        EventKind::Finding => {}
        EventKind::Evidence => {
            ctx.records.push(PendingRecord::Item {
                topic: Topic::Evidence,
                index: ctx.index,
            });
        }
        EventKind::Verdict(_) | EventKind::Request(_) => {
            // The history of rules names the person behind each change that this command has made.
            let author = ChangeAuthor {
                owner: producer.owner.clone(),
                event: input.id,
            };
            history::attribute(&mut ctx.changed_rules, first_change, &author);
        }
    }

    let is_late = age_ms > ctx.parameters.max_age_ms;
    if code == Code::EventApplied && is_late {
        return Ok(Code::EventAppliedLate.into());
    }
    Ok(code.into())
}

/// Returns whether the event's bundle carries a signature for each key of the producer's key list.
fn has_all_signatures(ctx: &mut BlockContext<'_>, signed: &SignedEvent) -> Result<bool> {
    let key_list: &KeyListRow = ctx
        .state
        .get_required(&keys::by_kid(Space::KeyLists, &signed.producer()))?;
    let seal = signed.seal();
    Ok(key_list.0.keys().iter().all(|key| {
        seal.algorithms()
            .any(|algorithm| algorithm == key.algorithm)
    }))
}

/// Returns the kind of an event type, or `None` if the type is reserved and has no effect here.
fn kind_of(event_type: &str) -> Option<EventKind> {
    Some(match event_type {
        "Verdict.Confirm.v1" => EventKind::Verdict(Verdict::Confirm),
        "Verdict.Refute.v1" => EventKind::Verdict(Verdict::Refute),
        "Verdict.FalsePositive.v1" => EventKind::Verdict(Verdict::FalsePositive),
        "Rule.Deny.v1" => EventKind::Request(Request::Make(RuleAction::Deny)),
        "Rule.Allow.v1" => EventKind::Request(Request::Make(RuleAction::Allow)),
        "Rule.Quarantine.v1" => EventKind::Request(Request::Make(RuleAction::Quarantine)),
        "Rule.Suspend.v1" => EventKind::Request(Request::Make(RuleAction::Suspend)),
        "Rule.DenyList.v1" => EventKind::Request(Request::List(RuleAction::Deny)),
        "Rule.AllowList.v1" => EventKind::Request(Request::List(RuleAction::Allow)),
        "Rule.Approve.v1" => EventKind::Request(Request::Approve),
        "Rule.Lift.v1" => EventKind::Request(Request::Lift),
        other if is_exempt(other) => return None,
        other if is_evidence(other) => EventKind::Evidence,
        _ => EventKind::Finding,
    })
}

/// Returns the topics that get a record for this outcome. Duplicates and non-final outcomes get no
/// record.
pub(crate) fn topics(code: Code) -> &'static [Topic] {
    match code {
        Code::EventSeqUsed => &[],
        code if code.is_applied() => &[Topic::Events],
        // The dead letter has been queued with its message.
        Code::PolicyDenied => &[Topic::Events],
        code if code.class() == Class::Final => &[Topic::Events, Topic::Dlq],
        _ => &[],
    }
}
