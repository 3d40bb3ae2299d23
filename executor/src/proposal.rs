//! Proposes rules, and limits automatic ones. See `docs/reference/effects.md`, section "Proposals".
//!
//! A proposal lies in a space that agents cannot read, and has no record on `control.policy.v1`.

use cybermesh_model::history::{self, ChangeKind};
use cybermesh_model::policy::{DAY_MS, PolicyId};
use cybermesh_model::protected::is_wider;
use cybermesh_model::rows::{Activity, Due, Held, Origin, Proposal, RuleRow, keys};
use cybermesh_model::subject::Subject;
use cybermesh_model::view::ViewError;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::wire::Text;

use crate::context::BlockContext;
use crate::rule::{self, Change};

/// Stores a proposal, and replaces the earlier one of the same source. Returns `false` if the tenant has no room.
pub(crate) fn put(ctx: &mut BlockContext<'_>, rule: RuleRow, held: Held) -> Result<bool, ViewError> {
    let key = keys::proposal(&rule);
    // Automatic proposals leave half of the limit to real rules, so that a flood of them cannot switch off blocking.
    let most = if rule.origin == Origin::Requested {
        ctx.parameters.rules_max
    } else {
        ctx.parameters.rules_max.div_ceil(2)
    };
    match ctx.state.get::<Proposal>(&key)?.map(|before| before.expires_ms) {
        Some(expires_ms) => ctx.state.delete::<Due>(keys::due(expires_ms, &key))?,
        None if rule::count_of(ctx, &rule)? >= most => return Ok(false),
        None => rule::count_in_tenant(ctx, &rule, 1)?,
    }
    let expires_ms = ctx.now_ms.saturating_add(DAY_MS);
    rule::put_due(ctx, expires_ms, &key)?;
    rule::audit(ctx, &rule, Change::Proposed);
    let proposal = Proposal { rule, held, expires_ms };
    history::note_proposal(&mut ctx.changed_rules, ChangeKind::Proposed, &proposal, None);
    ctx.state.put(key, proposal)?;
    Ok(true)
}

/// Ends a proposal early, without an approval.
pub(crate) fn withdraw(ctx: &mut BlockContext<'_>, proposal: &Proposal, why: &str) -> Result<(), ViewError> {
    history::note_proposal(&mut ctx.changed_rules, ChangeKind::Withdrawn, proposal, Some(why));
    end(ctx, proposal)
}

/// Deletes a proposal.
pub(crate) fn end(ctx: &mut BlockContext<'_>, proposal: &Proposal) -> Result<(), ViewError> {
    let key = keys::proposal(&proposal.rule);
    ctx.state.delete::<Due>(keys::due(proposal.expires_ms, &key))?;
    ctx.state.delete::<Proposal>(key)?;
    rule::audit(ctx, &proposal.rule, Change::ProposalEnded);
    rule::count_in_tenant(ctx, &proposal.rule, -1)
}

/// Returns the proposals for one subject, scope and action: at most one of operators, of the score and of each policy.
pub(crate) fn all(
    ctx: &mut BlockContext<'_>,
    subject: &Subject,
    scope: &str,
    action: u8,
) -> Result<Vec<Proposal>, ViewError> {
    let (mut from, below) = keys::proposals(subject, scope, action);
    let mut found = Vec::new();
    while let Some(key) = ctx.state.first::<Proposal>((&from, &below))? {
        found.push(ctx.state.get_required::<Proposal>(&key)?.clone());
        from = keys::successor(&key);
    }
    Ok(found)
}

/// Returns whether no automatic rule for this scope may name the subject. A rule for `*` binds every tenant, so the
/// list of each tenant counts.
pub(crate) fn is_spared(
    ctx: &mut BlockContext<'_>,
    scope: &str,
    subject: &Subject,
) -> Result<bool, ViewError> {
    if ctx.chain.protected.covers(subject) {
        return Ok(true);
    }
    let in_force = if scope == ALL_TENANTS { ctx.in_force_anywhere()? } else { ctx.in_force(scope)? };
    Ok(in_force.spares(subject))
}

/// Changes the row with the activity of a policy for a tenant.
pub(crate) fn record(
    ctx: &mut BlockContext<'_>,
    tenant: &str,
    policy: &PolicyId,
    change: impl FnOnce(&mut Activity),
) -> Result<(), ViewError> {
    let key = keys::activity(tenant, policy);
    let stored = ctx.state.get::<Activity>(&key)?.cloned();
    let mut activity = stored.unwrap_or_else(|| Activity { policy: policy.clone(), ..Activity::default() });
    change(&mut activity);
    ctx.state.put(key, activity)
}

/// Returns whether the caller may store an automatic rule. Otherwise the rule is proposed, or its tenant is full.
/// `held` is the caller's own reason to only propose it.
pub(crate) fn admit(
    ctx: &mut BlockContext<'_>,
    row: &RuleRow,
    max_blocks: u32,
    held: Option<Held>,
) -> Result<bool, ViewError> {
    let tenant = tenant_of(row.scope.as_str());
    let policy = row.cause.as_ref().map(|cause| cause.policy.clone()).unwrap_or_default();
    let now_ms = ctx.now_ms;
    let is_new = ctx.state.get::<RuleRow>(&row.key())?.is_none();
    let activity = ctx.state.get::<Activity>(&keys::activity(tenant, &policy))?;
    let has_too_many = is_new && activity.map_or(0, |activity| activity.recent_blocks(now_ms)) >= max_blocks;
    let held = match held {
        None if is_wider(&row.subject, 24, 64) => Some(Held::TooWide),
        // A flood must not keep its own producer out of quarantine.
        None if has_too_many && row.subject.producer().is_none() => Some(Held::TooMany),
        held => held,
    };
    let earlier = ctx.state.get::<Proposal>(&keys::proposal(row))?.cloned();
    let has_room = match (held, earlier) {
        // The caller asks again and again while a limit holds the rule back.
        (Some(Held::TooWide | Held::TooMany), Some(earlier)) if Some(earlier.held) == held => {
            return Ok(false);
        }
        (Some(held), _) => put(ctx, row.clone(), held)?,
        (None, Some(earlier)) => withdraw(ctx, &earlier, "a real rule replaces it").map(|()| true)?,
        (None, None) => !rule::is_full(ctx, row, false)?,
    };
    if !has_room {
        ctx.left_out.insert((Text::new(tenant).ok_or(ViewError::Bound("a tenant"))?, row.subject.clone()));
        return Ok(false);
    }
    record(ctx, tenant, &policy, |activity| match held {
        Some(Held::TooWide) => activity.too_wide = activity.too_wide.saturating_add(1),
        Some(Held::TooMany) => activity.too_many = activity.too_many.saturating_add(1),
        None if is_new => activity.add_block(now_ms),
        _ => {}
    })?;
    Ok(held.is_none())
}
