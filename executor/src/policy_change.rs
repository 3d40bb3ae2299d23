//! Changes policies, and lifts the automatic rules that a change has made obsolete.
//!
//! A transaction names the revision that its signers have seen, so a delayed transaction cannot undo a later change.

use cybermesh_model::policy::Policy;
use cybermesh_model::rows::{
    Held, Key, Mode, Origin, Policies, Proposal, Review, Revision, RuleRow, Space, keys,
};
use cybermesh_model::view::ViewError;
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::wire::{Blob, decode_canonical};
use cybermesh_proto::{Code, ItemId};

use crate::context::{ActionResult, BlockContext};
use crate::state::State;
use crate::{proposal, registry, rule};

/// Writes the policy of height 0.
pub(crate) fn put_first(state: &mut State<'_>) -> Result<(), ViewError> {
    let revision = Policies::default().next(Policy::defaults(), Mode::Enabled);
    put(state, Policies { changes: revision.number, current: vec![revision.clone()] }, revision)
}

fn put(state: &mut State<'_>, policies: Policies, revision: Revision) -> Result<(), ViewError> {
    let tenant = revision.policy.id.tenant.as_str();
    state.put(keys::subtree(Space::Policies, tenant), policies)?;
    state.put(keys::revision(tenant, revision.number), revision)
}

/// Applies a transaction's change of one policy.
pub(crate) fn set(
    ctx: &mut BlockContext<'_>,
    change: &pb::SetPolicy,
    id: ItemId,
    reason: &str,
) -> ActionResult {
    let mode = u8::try_from(change.mode).ok().and_then(|mode| Mode::try_from(mode).ok());
    let (Ok(policy), Some(mode)) = (decode_canonical::<Policy>(&change.policy), mode) else {
        return Ok(Some(Code::GovernancePolicy));
    };
    if !registry::has_tenant(&mut ctx.state, policy.id.tenant.as_str())? {
        return Ok(Some(Code::GovernancePolicy));
    }
    let before: Policies =
        ctx.state.get_or_default(&keys::subtree(Space::Policies, policy.id.tenant.as_str()))?;
    if before.named(policy.id.name.as_str()).map_or(0, |revision| revision.number) != change.revision {
        return Ok(Some(Code::GovernanceStaleRevision));
    }
    let reason = Blob::new(reason.into()).ok_or(ViewError::Bound("a transaction's reason"))?;
    let revision = Revision { at_ms: ctx.now_ms, transaction: Some(id), reason, ..before.next(policy, mode) };
    let Ok(after) = before.with(revision.clone()) else { return Ok(Some(Code::GovernancePolicy)) };
    put(&mut ctx.state, after, revision)?;
    ctx.forget_policies();
    review_from(ctx, keys::whole_space(Space::Rules).0)?;
    Ok(None)
}

fn review_from(ctx: &mut BlockContext<'_>, from: Key) -> Result<(), ViewError> {
    let from = Blob::new(from).ok_or(ViewError::Bound("a rule's key"))?;
    ctx.state.put(keys::single(Space::Review), Review { from })
}

/// Returns the block's time if a review needs another block.
pub(crate) fn next_due(ctx: &mut BlockContext<'_>) -> Result<Option<u64>, ViewError> {
    let now_ms = ctx.now_ms;
    Ok(ctx.state.get::<Review>(&keys::single(Space::Review))?.map(|_| now_ms))
}

/// Continues the review: first of all rules, and then of all proposals.
pub(crate) fn review(ctx: &mut BlockContext<'_>) -> Result<(), ViewError> {
    let Some(review) = ctx.state.get::<Review>(&keys::single(Space::Review))? else { return Ok(()) };
    let mut from = review.from.as_slice().to_vec();
    let (_, rules_end) = keys::whole_space(Space::Rules);
    let (proposals, proposals_end) = keys::whole_space(Space::Proposals);
    for _ in 0..ctx.protocol.reviews_max {
        if let Some(key) = ctx.state.first::<RuleRow>((&from, &rules_end))? {
            let row = ctx.state.get_required::<RuleRow>(&key)?.clone();
            if let Some(why) = obsolete(ctx, &row, Mode::Enabled)? {
                rule::lift(ctx, &row, why)?;
            }
            from = keys::successor(&key);
        } else if let Some(key) = ctx.state.first::<Proposal>(((&from).max(&proposals), &proposals_end))? {
            let found = ctx.state.get_required::<Proposal>(&key)?.clone();
            let mode = if found.held == Held::Shadow { Mode::Shadow } else { Mode::Enabled };
            if let Some(why) = obsolete(ctx, &found.rule, mode)? {
                proposal::withdraw(ctx, &found, why)?;
            }
            from = keys::successor(&key);
        } else {
            return ctx.state.delete::<Review>(keys::single(Space::Review));
        }
    }
    review_from(ctx, from)
}

/// Returns why the policies no longer support a rule, which a policy in this mode made.
fn obsolete(
    ctx: &mut BlockContext<'_>,
    row: &RuleRow,
    mode: Mode,
) -> Result<Option<&'static str>, ViewError> {
    if row.origin == Origin::Requested {
        return Ok(None);
    }
    if proposal::is_spared(ctx, row.scope.as_str(), &row.subject)? {
        return Ok(Some("never_block lists the subject"));
    }
    let in_force = ctx.in_force(row.scope.as_str())?;
    let Some(cause) = &row.cause else {
        return Ok(in_force.score(&ctx.parameters, &row.subject).is_none().then_some(rule::SCORE_IS_OFF));
    };
    let running = in_force.find(&cause.policy).filter(|running| running.revision.mode == mode);
    let mut rules = running.into_iter().flat_map(|running| &running.policy().rules);
    let stands = rules.any(|rule| rule.name == cause.rule && rule.action.has_trigger());
    Ok((!stands).then_some("its policy rule is no longer in force"))
}
