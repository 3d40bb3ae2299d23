//! Verdicts of analysts: they restore the subject and move the producer's conduct. `docs/effects.md`, section 6.

use cybermesh_proto::audit::{AuditEntry, Judgement};
use cybermesh_proto::{Code, Digest, ItemId};

use crate::context::{BlockContext, ItemResult};
use crate::event::{EventContext, Producer};
use crate::finding::update_automatic_rule;
use crate::rows::{Conduct, Space, keys};
use crate::score::{ReviewStatus, ScoreRow};
use crate::view::ViewError;

const URN: &str = "urn:cybermesh:event:";
const BP_SCALE: u64 = 10_000;

/// Passes a verdict on an event.
pub(crate) fn apply(
    ctx: &mut BlockContext<'_>,
    input: &EventContext<'_>,
    analyst: &Producer,
    verdict: ReviewStatus,
) -> ItemResult {
    let conduct: Conduct = ctx.state.get_or_default(&keys::by_kid(Space::Conduct, &analyst.kid))?;
    if conduct.quarantined != 0 {
        return Ok(Code::ProducerQuarantined);
    }
    let Some(event) = event_of_resource(&input.signed.event().resource) else {
        return Ok(Code::VerdictResource);
    };
    let key = keys::subject(input.subject);
    let mut record: ScoreRow = ctx.state.get_or_default(&key)?;
    let Some(position) = record.find(event) else {
        return Ok(if record.folded { Code::VerdictTooOld } else { Code::VerdictUnknown });
    };
    let missing = || ViewError("a contribution without its producer".into());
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
    update_conduct(ctx, &contributor.kid, verdict)?;
    ctx.audit.push(AuditEntry::Judgement(Judgement { event, analyst: analyst.kid, verdict: verdict.into() }));
    update_automatic_rule(ctx, input.subject, &record)?;
    ctx.state.put(key, record)?;
    Ok(Code::EventApplied)
}

fn update_conduct(
    ctx: &mut BlockContext<'_>,
    producer: &cybermesh_proto::Kid,
    verdict: ReviewStatus,
) -> Result<(), ViewError> {
    let key = keys::by_kid(Space::Conduct, producer);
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

/// The event that a resource names.
fn event_of_resource(resource: &str) -> Option<ItemId> {
    let hex = resource.strip_prefix(URN)?;
    let lower = hex.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
    if lower { Digest::from_hex(hex).map(ItemId) } else { None }
}
