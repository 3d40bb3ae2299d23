//! Decides whether the rule for an offence is made, pending or left out. See
//! `docs/spec/effects.md`, section 12.
//!
//! Each policy and key has a budget for IPv4, for IPv6, for other kinds, and for each /48. A flood
//! therefore holds back only rules like its own.

use cybermesh_model::policy::{Policy, PolicyId};
use cybermesh_model::protected::{is_wide, site_of};
use cybermesh_model::rows::{Activity, Held, Origin, PendingRule, RuleRow, keys};
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::Digest;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::wire::Text;

use super::{pending, room, rule};
use crate::context::BlockContext;

/// A /48 gets 256 rules of a budget, one for each /64 of a home connection's /56. The owner of a
/// whole /48 has 65,536 /64s, so only a rule for the /48 would stop it.
const SITE_RULES_MAX: u32 = 256;

/// The result of an attempt to store the rule for an offence.
#[derive(Clone, Copy)]
pub(crate) enum StoreResult {
    /// The rule is now active, or pending for this reason.
    Stored(Option<Held>),
    /// A better rule is active or pending.
    Needless,
    /// A limit holds the rule back, and nothing has changed.
    Dropped,
}

/// Changes the row with the activity of a policy for a tenant.
pub(crate) fn record(
    ctx: &mut BlockContext<'_>,
    tenant: &str,
    policy: &PolicyId,
    change: impl FnOnce(&mut Activity),
) -> Result<()> {
    ctx.state.update(
        &keys::activity(tenant, policy),
        |activity: &mut Activity| {
            activity.policy.clone_from(policy);
            change(activity);
        },
    )
}

/// Stores the rule that a policy wants to activate, as far as the budgets of `holders` allow. Two
/// keys that agree in a score hold a budget together, so that neither can spend what the other has
/// with a third.
pub(crate) fn admit(
    ctx: &mut BlockContext<'_>,
    policy: &Policy,
    holders: &[Digest],
    mut row: RuleRow,
) -> Result<StoreResult> {
    if let Some(standing) = ctx.state.get::<RuleRow>(&row.key())? {
        if standing.expires_ms >= row.expires_ms {
            return Ok(StoreResult::Needless);
        }
        // Prolonging a rule is free for the payer or the partners who have already paid for it.
        if room::is_same(standing, &row) {
            return store(ctx, policy, row, None);
        }
    }
    if is_wide(&row.subject) {
        return store(ctx, policy, row, Some(Held::TooWide));
    }

    let tenant = tenant_of(row.scope.as_str());
    let site = site_of(&row.subject);
    let family = if site.is_some() {
        "ipv6"
    } else if row.subject.net().is_some() {
        "ipv4"
    } else {
        "other"
    };

    // An IPv6 rule needs two budgets: that of its /48, and that of its family.
    let mut to_charge = Vec::new();
    if let Some(site) = site {
        let site_budget = keys::budget(tenant, &policy.id, holders, site.value.as_str());
        // One /48 must leave most of the budget for other attackers.
        let site_rules_max = SITE_RULES_MAX.min(policy.max_blocks / 4).max(1);
        if ctx.spent(&site_budget)? >= site_rules_max.into() {
            // The pending rule names the whole /48, unless the tenant spares it. A shared rule
            // keeps its subject, because the withdrawal of an offer would not find it under
            // another.
            if row.origin == Origin::Policy && !ctx.active_policies(tenant)?.spares(&site) {
                row.subject = site;
            }
            return store(ctx, policy, row, Some(Held::Crowded));
        }
        to_charge.push(site_budget);
    }

    let family_budget = keys::budget(tenant, &policy.id, holders, family);
    let result = if ctx.spent(&family_budget)? < policy.max_blocks.into() {
        to_charge.push(family_budget);
        store(ctx, policy, row, None)?
    } else {
        store(ctx, policy, row, Some(Held::TooMany))?
    };

    // Only a stored rule is charged. One that is pending as `TooMany` still charges its /48.
    if matches!(result, StoreResult::Stored(_)) {
        for budget in to_charge {
            ctx.spend(budget)?;
        }
    }
    Ok(result)
}

/// Stores an automatic rule if it has room. With `held`, the rule is pending.
pub(crate) fn store(
    ctx: &mut BlockContext<'_>,
    policy: &Policy,
    mut row: RuleRow,
    held: Option<Held>,
) -> Result<StoreResult> {
    if held.is_some() && row.origin == Origin::Shared {
        // An approved rule has become a requested one. Each further offer must not propose it
        // again.
        let requested = keys::requested_rule(&row.subject, row.scope.as_str(), row.action.into());
        if ctx.state.has::<RuleRow>(&requested)? {
            return Ok(StoreResult::Needless);
        }
    }

    let standing = ctx.state.get::<RuleRow>(&row.key())?.cloned();
    let earlier = ctx.state.get::<PendingRule>(&keys::pending(&row))?.cloned();
    if let Some(held) = held
        && let Some(earlier) = &earlier
    {
        match held {
            // A clause asks again and again while a limit holds its rule back.
            _ if held.is_limit() && held == earlier.held => return Ok(StoreResult::Dropped),
            // `rule approve --policy` must still find a rule that only the budget has held back.
            Held::Policy | Held::Doubted if earlier.held == Held::TooMany => {
                return Ok(StoreResult::Needless);
            }
            // A proposal would hide the events and the keys behind the earlier rule.
            Held::Proposal => return Ok(StoreResult::Needless),
            _ => {}
        }
    }

    // A pending rule is stored here if it has room. An active one is only checked, and stored
    // below.
    let has_room = match held {
        Some(held) => pending::put(ctx, row.clone(), held)?,
        None => room::fits(ctx, &row, standing.as_ref(), None)?,
    };
    if !has_room {
        let tenant =
            Text::new(tenant_of(row.scope.as_str())).ok_or(ViewError::Bound("a tenant"))?;
        ctx.left_out.insert((tenant, row.subject));
        return Ok(StoreResult::Dropped);
    }

    if held.is_none() {
        if let Some(earlier) = earlier {
            pending::withdraw(
                ctx,
                &earlier.rule,
                earlier.held,
                Some("a real rule replaces it"),
            )?;
        }
        // `height` says since when the rule has stood, so a renewal keeps it.
        if let Some(standing) = &standing {
            row.height = standing.height;
        }
        rule::put(ctx, &row)?;
    }

    record(
        ctx,
        tenant_of(row.scope.as_str()),
        &policy.id,
        |activity| match held {
            Some(Held::TooWide) => activity.too_wide = activity.too_wide.saturating_add(1),
            Some(Held::TooMany | Held::Crowded) => {
                activity.too_many = activity.too_many.saturating_add(1)
            }
            None if standing.is_none() => activity.blocks = activity.blocks.saturating_add(1),
            _ => {}
        },
    )?;
    Ok(StoreResult::Stored(held))
}
