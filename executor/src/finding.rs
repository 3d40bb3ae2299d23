//! Applies findings and analysts' verdicts.
//!
//! Both kinds of events change a subject's score and can create or lift its automatic rule. A verdict also
//! changes the conduct of the finding's producer. Each tenant has its own scores and automatic rules, unless the
//! parameter `shared_findings` is 1. See `docs/reference/effects.md`, sections 4, 6 and 7.

use cybermesh_model::rows::{Conduct, Origin, ProducerId, RuleAction, RuleRow, keys};
use cybermesh_model::score::{BP_SCALE, Contributor, PublishedScore, ReviewStatus, ScoreRow, weight};
use cybermesh_model::subject::{Kind, Subject};
use cybermesh_model::view::ViewError;
use cybermesh_proto::access::{ALL_TENANTS, all_tenants};
use cybermesh_proto::audit::{AnalystVerdict, AuditEntry};
use cybermesh_proto::message::pb::control::v1::Reputation;
use cybermesh_proto::wire::{Blob, List, Text};
use cybermesh_proto::{Code, Digest, ItemId};

use crate::context::{BlockContext, EventContext, ItemResult, Producer};
use crate::secret::Purpose;
use crate::{outbound, proposal, rule};

const URN: &str = "urn:cybermesh:event:";

/// Adds a finding to the score of its subject.
pub(crate) fn apply(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    producer: &Producer,
    conduct: Conduct,
) -> ItemResult {
    let event = input.signed.event();
    let about_itself = input.subject.producer() == Some(producer.kid);
    let severity = ctx.parameters.severity(event.severity_id);
    let standing = u64::from(producer.standing_bp);
    let weight = weight(severity, event.confidence_bp.into(), standing, conduct.bp.into());
    let ignored =
        weight == 0 || conduct.quarantined != 0 || about_itself || !input.subject.kind().has_score();
    if ignored {
        return Ok(Code::EventApplied);
    }
    let scope = score_scope(ctx, producer)?;
    let place = ctx.state.place::<ScoreRow>(&keys::inline_score(scope.as_str(), input.subject))?;
    let at = event.created_at_ms.min(ctx.now_ms);
    let mut counts_from_ms = ctx.state.subjects.at(place).map_or(0, |row| row.counts_from_ms);
    if scope != producer.tenant {
        let own = ctx.state.get::<ScoreRow>(&keys::inline_score(producer.tenant.as_str(), input.subject))?;
        counts_from_ms = counts_from_ms.max(own.map_or(0, |own| own.counts_from_ms));
    }
    if at < counts_from_ms {
        return Ok(Code::EventApplied);
    }
    let contributor = Contributor {
        kid: producer.kid,
        tenant: producer.tenant.clone(),
        denies_alone: producer.reach.denies_alone,
    };
    let mut record = ctx.state.subjects.take(place).unwrap_or_default();
    record.add(contributor, input.id, weight, at, ctx.now_ms, ctx.parameters.half_life_ms);
    update_automatic_rule(ctx, &scope, input.subject, &mut record, None)?;
    ctx.state.subjects.touch(place, record);
    Ok(Code::EventApplied)
}

/// Returns the scope of the scores that a producer's events change.
fn score_scope(ctx: &BlockContext<'_>, producer: &Producer) -> Result<Text<64>, ViewError> {
    Text::new(ctx.parameters.score_scope(producer.tenant.as_str())).ok_or(ViewError::Bound("a score's scope"))
}

/// Renews or lifts a score's rule that has reached half of its lifetime.
pub(crate) fn renew(ctx: &mut BlockContext<'_>, row: &RuleRow) -> Result<(), ViewError> {
    let Some((scope, mut record)) = rule::holder(ctx, row)? else {
        return rule::expire(ctx, row);
    };
    update_automatic_rule(ctx, &scope, &row.subject, &mut record, Some(row.due_ms()))?;
    ctx.state.put(keys::score(scope.as_str(), &row.subject), record)
}

/// Creates, renews or lifts the rule of a score, after a change of its row or at the time `due_ms`.
fn update_automatic_rule(
    ctx: &mut BlockContext<'_>,
    scope: &Text<64>,
    subject: &Subject,
    record: &mut ScoreRow,
    due_ms: Option<u64>,
) -> Result<(), ViewError> {
    let parameters = ctx.parameters;
    let Some((thresholds, max_blocks)) = ctx.in_force(scope.as_str())?.score(&parameters, subject) else {
        return release(ctx, subject, record, rule::SCORE_IS_OFF);
    };
    // Renewals keep their rhythm, so the rules do not depend on the times of empty blocks.
    let delay_ms =
        due_ms.and_then(|due_ms| ctx.now_ms.saturating_sub(due_ms).checked_rem(thresholds.ttl_ms / 2));
    let at_ms = ctx.now_ms.saturating_sub(delay_ms.unwrap_or(0));
    let peaks = record.peaks(at_ms, parameters.half_life_ms);
    let score = u64::from(peaks.score());
    if record.rule.is_none() && score < thresholds.deny {
        return Ok(());
    }
    let support = peaks.support(parameters.corroboration_floor);
    let corroborated = support.alone || u64::from(support.points) >= parameters.corroboration;
    let bound = rule_scope(&support.tenants);
    let lifetime = (at_ms, thresholds.ttl_ms);
    if let Some(held) = &record.rule {
        if score < thresholds.lift || !corroborated {
            let why = if corroborated { "the score fell" } else { "too few agree any more" };
            return release(ctx, subject, record, why);
        }
        let moves = bound != *held && (due_ms.is_some() || bound.as_str() == ALL_TENANTS);
        if due_ms.is_some() {
            let RuleRow { scope, height, .. } = held_rule(ctx, subject, held)?;
            let renewed = automatic(ctx, subject, record, score, lifetime)?;
            rule::put(ctx, RuleRow { scope, height, ..renewed })?;
        }
        if !moves || score < thresholds.deny {
            return Ok(());
        }
    }
    // A tenant that has turned the score off gets no rule of its own from the joint score either.
    let is_wanted = corroborated && ctx.in_force(bound.as_str())?.score(&parameters, subject).is_some();
    if !is_wanted || proposal::is_spared(ctx, bound.as_str(), subject)? {
        return Ok(());
    }
    let row = automatic(ctx, subject, record, score, lifetime)?;
    if !proposal::admit(ctx, &row, max_blocks, None)? {
        return Ok(());
    }
    // A rule lies in the scope that it binds, so a rule of the joint score moves when that scope changes. After a
    // switch of `shared_findings`, the other score of the subject may hold the rule of the new scope.
    let own = record.rule.replace(bound.clone()).map(|scope| (scope, "its scope changed"));
    for (scope, why) in own.into_iter().chain([(bound, "another score replaces it")]) {
        if let Some(old) = ctx.state.get::<RuleRow>(&keys::automatic_rule(subject, scope.as_str()))?.cloned()
        {
            rule::lift(ctx, &old, why)?;
        }
    }
    rule::put(ctx, row)
}

fn held_rule(ctx: &mut BlockContext<'_>, subject: &Subject, bound: &Text<64>) -> Result<RuleRow, ViewError> {
    ctx.state.get_required::<RuleRow>(&keys::automatic_rule(subject, bound.as_str())).cloned()
}

/// Lifts the rule that a score holds, if any.
fn release(
    ctx: &mut BlockContext<'_>,
    subject: &Subject,
    record: &mut ScoreRow,
    why: &str,
) -> Result<(), ViewError> {
    let Some(bound) = record.rule.take() else { return Ok(()) };
    let row = held_rule(ctx, subject, &bound)?;
    rule::lift(ctx, &row, why)
}

fn automatic(
    ctx: &BlockContext<'_>,
    subject: &Subject,
    record: &ScoreRow,
    score: u64,
    (made_ms, ttl_ms): (u64, u64),
) -> Result<RuleRow, ViewError> {
    let found =
        record.corroboration(made_ms, ctx.parameters.half_life_ms, ctx.parameters.corroboration_floor);
    let denies = matches!(subject.kind(), Kind::Ip | Kind::Cidr);
    let reason = match (found.counting.len(), found.tenants.len()) {
        (1, _) => format!("score {score} of 10000, by 1 producer"),
        (producers, 1) => format!("score {score} of 10000, by {producers} producers"),
        (producers, tenants) => {
            format!("score {score} of 10000, by {producers} producers of {tenants} tenants")
        }
    };
    Ok(RuleRow {
        subject: subject.clone(),
        origin: Origin::Score,
        action: if denies { RuleAction::Deny } else { RuleAction::Quarantine },
        scope: rule_scope(&found.tenants).widen(),
        priority: u16::try_from(ctx.parameters.automatic_priority).unwrap_or(u16::MAX),
        made_ms,
        expires_ms: made_ms.saturating_add(ttl_ms),
        reason: Blob::new(reason.into_bytes()).ok_or(ViewError::Bound("a rule's reason"))?,
        rests_on: List::truncated(found.reasons()),
        by: None,
        height: ctx.height,
        cause: None,
    })
}

/// Returns the tenant that all counting producers share, or `*` if they belong to several tenants.
fn rule_scope(tenants: &[Text<64>]) -> Text<64> {
    match tenants {
        [one] => one.clone(),
        _ => all_tenants(),
    }
}

/// Publishes the touched scores that have left the band that consumers extrapolate.
pub(crate) fn publish(ctx: &mut BlockContext<'_>) {
    let BlockContext { state, records, secret, parameters, height, now_ms, .. } = ctx;
    let (now_ms, half_life) = (*now_ms, parameters.half_life_ms);
    let mut message = Reputation::default();
    state.subjects.for_each_touched(|key, row| {
        let Some(row) = row else { return };
        if !row.published.is_outdated(row.score(now_ms, half_life), now_ms, half_life) {
            return;
        }
        row.published = PublishedScore::new(now_ms, half_life, |at| row.score(at, half_life));
        let nonce = secret.nonce(Purpose::Record, *height, records.len() as u64);
        records.extend(outbound::reputation_record(&mut message, key, row, parameters, &nonce.0));
    });
}

/// Applies an analyst's verdict to the finding that it names.
pub(crate) fn apply_verdict(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    analyst: &Producer,
    verdict: ReviewStatus,
) -> ItemResult {
    let conduct: Conduct = ctx.state.get_or_default(&analyst.conduct_key)?;
    if conduct.quarantined != 0 {
        return Ok(Code::ProducerQuarantined);
    }
    let Some(event) = event_of_resource(&input.signed.event().resource) else {
        return Ok(Code::VerdictResource);
    };
    let scope = score_scope(ctx, analyst)?;
    let place = ctx.state.place::<ScoreRow>(&keys::score(scope.as_str(), input.subject))?;
    let mut record = ctx.state.subjects.at(place).cloned().unwrap_or_default();
    let Some(position) = record.find(event) else {
        return Ok(if record.folded { Code::VerdictTooOld } else { Code::VerdictUnknown });
    };
    let missing = || ViewError::Fault("a contribution refers to a missing contributor".into());
    let contributor = record.contributor_of(position).cloned().ok_or_else(missing)?;
    if contributor.kid == analyst.kid {
        return Ok(Code::VerdictOwn);
    }
    if contributor.tenant != analyst.tenant {
        return Ok(Code::VerdictTenant);
    }
    if record.set_verdict(position, verdict) == Some(verdict) {
        return Ok(Code::VerdictRepeated);
    }
    update_conduct(ctx, ProducerId { kid: contributor.kid, ..analyst.id() }, verdict)?;
    ctx.audit.push(AuditEntry::AnalystVerdict(AnalystVerdict {
        event,
        analyst: analyst.kid,
        verdict: verdict.into(),
    }));
    update_automatic_rule(ctx, &scope, input.subject, &mut record, None)?;
    ctx.state.subjects.touch(place, record);
    Ok(Code::EventApplied)
}

fn update_conduct(
    ctx: &mut BlockContext<'_>,
    producer: ProducerId<'_>,
    verdict: ReviewStatus,
) -> Result<(), ViewError> {
    let key = keys::conduct(producer);
    let conduct: Conduct = ctx.state.get_or_default(&key)?;
    let bp = u64::from(conduct.bp);
    let share = |of: u64, rate: u64| of.saturating_mul(rate) / BP_SCALE;
    let bp = match verdict {
        ReviewStatus::Confirmed => {
            bp.saturating_add(share(BP_SCALE.saturating_sub(bp), ctx.parameters.conduct_gain))
        }
        ReviewStatus::Refuted => bp.saturating_sub(share(bp, ctx.parameters.conduct_loss)),
        ReviewStatus::FalsePositive => bp.saturating_sub(share(bp, ctx.parameters.conduct_loss_false)),
        ReviewStatus::None => bp,
    };
    let bp = u16::try_from(bp).unwrap_or(u16::MAX);
    ctx.state.put(key, Conduct { bp, ..conduct })
}

/// Parses the event id from a verdict's `resource` URN.
fn event_of_resource(resource: &str) -> Option<ItemId> {
    let hex = resource.strip_prefix(URN)?;
    let lower = hex.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
    if lower { Digest::from_hex(hex).map(ItemId) } else { None }
}
