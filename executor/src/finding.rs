//! Findings: what they add to a subject's score, and the automatic rule that follows from it. `docs/effects.md`,
//! sections 4 and 7.

use cybermesh_proto::genesis::Reach;
use cybermesh_proto::wire::{Blob, List, Text};
use cybermesh_proto::{Code, Digest, Kid};

use crate::context::{BlockContext, ItemResult};
use crate::event::{EventContext, Producer};
use crate::published::PublishedScore;
use crate::rows::{Conduct, Origin, RuleAction, RuleRow, Space, keys};
use crate::score::{Contributor, Corroboration, ScoreRow, weight};
use crate::subject::{Kind, Subject};
use crate::view::ViewError;
use crate::{outbound, rule};

/// Adds a finding to its subject.
pub(crate) fn apply(ctx: &mut BlockContext<'_>, input: &EventContext<'_>, producer: &Producer) -> ItemResult {
    let event = input.signed.event();
    let conduct: Conduct = ctx.state.get_or_default(&keys::by_kid(Space::Conduct, &producer.kid))?;
    let about_itself = producer_of(input.subject) == Some(producer.kid);
    let severity = ctx.parameters.severity(event.severity_id);
    let standing = u64::from(producer.standing_bp);
    let weight = weight(severity, event.confidence_bp.into(), standing, conduct.bp.into());
    let ignored =
        weight == 0 || conduct.quarantined != 0 || about_itself || !input.subject.kind().has_score();
    if ignored {
        return Ok(Code::EventApplied);
    }
    let key = keys::subject(input.subject);
    let mut record: ScoreRow = ctx.state.get_or_default(&key)?;
    let contributor = Contributor {
        kid: producer.kid,
        tenant: producer.tenant.clone(),
        denies_alone: producer.reach == Reach::Alone,
    };
    let at = event.created_at_ms.min(ctx.now_ms);
    record.add(contributor, input.id, weight, at, ctx.now_ms, ctx.parameters.half_life_ms);
    update_automatic_rule(ctx, input.subject, &record)?;
    ctx.state.put(key, record)?;
    Ok(Code::EventApplied)
}

/// Makes, renews or lifts the automatic rule of a subject whose record has just changed.
pub(crate) fn update_automatic_rule(
    ctx: &mut BlockContext<'_>,
    subject: &Subject,
    record: &ScoreRow,
) -> Result<(), ViewError> {
    if !ctx.touched.contains(subject) {
        ctx.touched.insert(subject.clone());
    }
    let (now, parameters) = (ctx.now_ms, ctx.parameters);
    let score = u64::from(record.score(now, parameters.half_life_ms));
    let key = keys::rule(subject, None);
    let standing = ctx.state.get::<RuleRow>(&key)?.cloned();
    if standing.is_none() && score < parameters.deny_score {
        return Ok(());
    }
    let found = record.corroboration(now, parameters.half_life_ms, parameters.corroboration_floor);
    let corroborated = found.alone || u64::from(found.points) >= parameters.corroboration;
    let qualifies = score >= parameters.deny_score && corroborated && !ctx.chain.protected.covers(subject);
    match standing {
        Some(row) if qualifies => {
            let scope = scope(&found);
            let aging = row.expires_ms.saturating_sub(now) < parameters.rule_ttl_ms / 2;
            let wider = scope.as_str() == "*" && row.scope.as_str() != "*";
            if aging || wider {
                rule::put(ctx, key, automatic(ctx, subject, &found, score, scope))
            } else {
                Ok(())
            }
        }
        Some(row) if score < parameters.lift_score || !corroborated => {
            let why = if corroborated { "the score fell" } else { "too few agree any more" };
            rule::lift(ctx, &key, &row, why)
        }
        None if qualifies => {
            let scope = scope(&found);
            rule::put(ctx, key, automatic(ctx, subject, &found, score, scope))
        }
        _ => Ok(()),
    }
}

fn automatic(
    ctx: &BlockContext<'_>,
    subject: &Subject,
    found: &Corroboration,
    score: u64,
    scope: Text<64>,
) -> RuleRow {
    let denies = matches!(subject.kind(), Kind::Ip | Kind::Cidr);
    let (producers, tenants) = (found.counting.len(), found.tenants.len());
    let reason = format!("score {score} of 10000, by {producers} producers of {tenants} tenants");
    RuleRow {
        subject: subject.clone(),
        origin: Origin::Automatic,
        action: if denies { RuleAction::Deny } else { RuleAction::Quarantine },
        scope,
        priority: u16::try_from(ctx.parameters.automatic_priority).unwrap_or(u16::MAX),
        made_ms: ctx.now_ms,
        expires_ms: ctx.now_ms.saturating_add(ctx.parameters.rule_ttl_ms),
        reason: Blob::new(reason.into_bytes()).unwrap_or_default(),
        rests_on: List::new(found.reasons().collect()).unwrap_or_default(),
        by: None,
    }
}

/// The tenant that all who count speak for, or everybody.
fn scope(found: &Corroboration) -> Text<64> {
    match found.tenants.as_slice() {
        [one] => one.clone(),
        _ => Text::new("*").unwrap_or_default(),
    }
}

/// The key that a subject of kind `producer` names.
pub(crate) fn producer_of(subject: &Subject) -> Option<Kid> {
    (subject.kind() == Kind::Producer).then(|| Digest::from_hex(subject.value.as_str())).flatten().map(Kid)
}

/// Sends out a subject's score if consumers would take it for another one.
pub(crate) fn publish(ctx: &mut BlockContext<'_>, subject: &Subject) -> Result<(), ViewError> {
    let key = keys::subject(subject);
    let (now, half_life) = (ctx.now_ms, ctx.parameters.half_life_ms);
    let Some(record) = ctx.state.get::<ScoreRow>(&key)? else { return Ok(()) };
    if !record.published.is_outdated(record.score(now, half_life), now, half_life) {
        return Ok(());
    }
    let published = PublishedScore::new(now, half_life, |at| record.score(at, half_life));
    let record = ScoreRow { published, ..record.clone() };
    outbound::emit_reputation(ctx, subject, &record);
    ctx.state.put(key, record)
}
