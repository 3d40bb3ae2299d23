//! One decided event: the order of checks, and what kind of event it is. `docs/effects.md`, sections 1 and 2.

use cybermesh_proto::event::{Demand, SignedEvent};
use cybermesh_proto::event_type::is_reserved;
use cybermesh_proto::genesis::{Reach, Role};
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::wire::Text;
use cybermesh_proto::{Code, ItemId, Kid};

use crate::context::{Ended, Run};
use crate::outbound::{self, Topic};
use crate::rows::{Bundle, KeyRow, RuleAction, Space, Terms, keys};
use crate::score::ReviewStatus;
use crate::subject::Subject;
use crate::view::ViewError;
use crate::window::{self, Place};
use crate::{finding, request, verdict};

/// Who speaks: what the registry says of the producer at this height.
#[derive(Clone, Debug)]
pub(crate) struct Speaker {
    pub(crate) kid: Kid,
    pub(crate) tenant: Text<64>,
    pub(crate) demand: Demand,
    pub(crate) standing_bp: u16,
    pub(crate) reach: Reach,
}

/// An event with what its bytes alone say: worked out once, ahead of the block.
pub(crate) struct Spoken {
    pub(crate) signed: SignedEvent,
    pub(crate) id: ItemId,
    /// Nothing if its text is not what its kind says.
    pub(crate) subject: Option<Subject>,
}

/// An event at work.
pub(crate) struct Heard<'e> {
    pub(crate) signed: &'e SignedEvent,
    pub(crate) id: ItemId,
    pub(crate) subject: &'e Subject,
}

impl Spoken {
    /// What an event says.
    pub(crate) fn new(signed: SignedEvent) -> Self {
        let event = signed.event();
        let subject = Subject::parse(&event.entity_kind, &event.entity_value);
        Self { id: signed.id(), subject, signed }
    }
}

/// What an event's type makes of it.
enum Meaning {
    Finding,
    Evidence,
    Verdict(ReviewStatus),
    Request(RuleAction),
    Lift,
    Unknown,
}

/// Decides an event in its place.
pub(crate) fn decide(run: &mut Run<'_>, spoken: &Spoken) -> Ended {
    let speaker = match speaker(run, &spoken.signed)? {
        Ok(speaker) => speaker,
        Err(code) => return Ok(code),
    };
    let event = spoken.signed.event();
    match window::take(run, speaker.kid, event.stream, event.seq, spoken.id)? {
        Place::Used if !planted(Fault::PlaceUsedAgain) => return Ok(Code::EventSeqUsed),
        Place::UsedByAnother => return Ok(Code::EventSeqTaken),
        Place::Taken | Place::Used => {}
        Place::Beyond => return Ok(Code::EventBeyondSpan),
        Place::TooManyStreams => return Ok(Code::EventTooManyStreams),
    }
    effect(run, spoken, &speaker)
}

/// Uses the place of an event that made the executor fail, so that it does not come again.
pub(crate) fn use_place(run: &mut Run<'_>, signed: &SignedEvent) -> Result<(), ViewError> {
    if let Ok(speaker) = speaker(run, signed)? {
        window::take(run, speaker.kid, signed.event().stream, signed.event().seq, signed.id())?;
    }
    Ok(())
}

/// What an event does once its place is settled; a redrive comes in here.
pub(crate) fn effect(run: &mut Run<'_>, spoken: &Spoken, speaker: &Speaker) -> Ended {
    let event = spoken.signed.event();
    if event.created_at_ms > run.now_ms.saturating_add(run.numbers.ahead_ms) {
        return Ok(Code::EventDatedAhead);
    }
    let meaning = meaning(&event.r#type);
    if matches!(meaning, Meaning::Unknown) {
        return Ok(Code::EventTypeReserved);
    }
    let Some(subject) = &spoken.subject else { return Ok(Code::EventSubject) };
    let heard = Heard { signed: &spoken.signed, id: spoken.id, subject };
    let code = match meaning {
        Meaning::Finding => finding::weigh(run, &heard, speaker)?,
        Meaning::Evidence => {
            outbound::evidence_of_event(run, &heard);
            Code::EventApplied
        }
        Meaning::Verdict(verdict) => verdict::pass(run, &heard, speaker, verdict)?,
        Meaning::Request(verb) => request::make(run, &heard, speaker, verb)?,
        Meaning::Lift => request::lift(run, &heard, speaker)?,
        Meaning::Unknown => Code::EventTypeReserved,
    };
    if planted(Fault::ReducerPanics) && event.r#type == "Planted.Panic.v1" {
        planted_panic();
    }
    let late = run.now_ms.saturating_sub(event.created_at_ms) > run.numbers.max_age_ms;
    Ok(if code == Code::EventApplied && late { Code::EventAppliedLate } else { code })
}

#[allow(clippy::panic, reason = "planted on purpose, never in what ships")]
fn planted_panic() {
    panic!("planted");
}

/// The producer as the registry has it now, or the author's outcome.
pub(crate) fn speaker(run: &mut Run<'_>, signed: &SignedEvent) -> Result<Result<Speaker, Code>, ViewError> {
    let (kid, event) = (signed.producer(), signed.event());
    let height = run.height;
    let Some(row) = run.state.get::<KeyRow>(&keys::by_kid(Space::Keys, &kid))? else {
        return Ok(Err(Code::AuthnDenyRevoked));
    };
    let Some(terms) = row.at(height).filter(|_| row.role == Role::Producer) else {
        return Ok(Err(Code::AuthnDenyRevoked));
    };
    let allowed = terms.allows(&event.r#type);
    let at_home = event.tenant == row.tenant.as_str() && event.network == run.chain.network;
    let Terms { demand, standing_bp, reach, .. } = *terms;
    let speaker = Speaker { kid, tenant: row.tenant.clone(), demand, standing_bp, reach };
    if demand == Demand::WholeBundle && !is_whole(run, signed, &kid)? {
        return Ok(Err(Code::AuthnDenyDemandRaised));
    }
    if !allowed {
        return Ok(Err(Code::AuthzDenyType));
    }
    Ok(if at_home { Ok(speaker) } else { Err(Code::AuthzDenyTenant) })
}

/// Whether an event carries a half for each key of its bundle.
fn is_whole(run: &mut Run<'_>, signed: &SignedEvent, kid: &Kid) -> Result<bool, ViewError> {
    let bundle: &Bundle = run.state.need(&keys::by_kid(Space::Bundles, kid))?;
    let owed = bundle.0.keys().iter().map(|key| key.algorithm);
    Ok(owed.eq(signed.algorithms()) || holds_all(bundle, signed))
}

fn holds_all(bundle: &Bundle, signed: &SignedEvent) -> bool {
    let has = |algorithm: Algorithm| signed.algorithms().any(|one| one == algorithm);
    bundle.0.keys().iter().all(|key| has(key.algorithm))
}

fn meaning(event_type: &str) -> Meaning {
    match event_type {
        "Verdict.Confirm.v1" => Meaning::Verdict(ReviewStatus::Confirmed),
        "Verdict.Refute.v1" => Meaning::Verdict(ReviewStatus::Refuted),
        "Verdict.FalsePositive.v1" => Meaning::Verdict(ReviewStatus::FalsePositive),
        "Rule.Deny.v1" => Meaning::Request(RuleAction::Deny),
        "Rule.Allow.v1" => Meaning::Request(RuleAction::Allow),
        "Rule.Quarantine.v1" => Meaning::Request(RuleAction::Quarantine),
        "Rule.Lift.v1" => Meaning::Lift,
        other if is_reserved(other) => Meaning::Unknown,
        other if other.starts_with("Evidence.") => Meaning::Evidence,
        _ => Meaning::Finding,
    }
}

/// The topics that tell of an event's outcome: none for a copy that changed nothing.
pub(crate) fn topics(code: Code) -> &'static [Topic] {
    use cybermesh_proto::Class;
    match code {
        Code::EventSeqUsed => &[],
        Code::EventApplied | Code::EventAppliedLate => &[Topic::Events],
        code if code.class() == Class::Final => &[Topic::Events, Topic::Dlq],
        _ => &[],
    }
}
