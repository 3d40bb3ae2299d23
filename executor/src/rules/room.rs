//! Counts the rules of each tenant, path and key against their limits. See "Room" in `docs/spec/effects.md`.
//!
//! In this module, `held` is present for a pending rule.

use cybermesh_model::protected::site_of;
use cybermesh_model::rows::{
    Conduct, Held, Origin, Pool, ProducerId, Room, RuleAction, RuleCounts, RuleRow, SCOPES_MAX, ScopeRow,
    Space, Used, keys,
};
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::wire::Text;

use crate::context::BlockContext;
use crate::registry::agent;

/// Returns whether two rules under one key take the same room and budget.
pub(crate) fn is_same(before: &RuleRow, row: &RuleRow) -> bool {
    before.payer() == row.payer() && (row.origin != Origin::Shared || before.partners() == row.partners())
}

/// Returns whether `rules_max` leaves room for a rule that replaces `before`.
pub(crate) fn fits(
    ctx: &mut BlockContext<'_>,
    row: &RuleRow,
    before: Option<&RuleRow>,
    held: Option<Held>,
) -> Result<bool> {
    // A full tenant or list must still be able to shrink.
    let is_remedy = row.action == RuleAction::Suspend || held == Some(Held::Lift);
    if is_remedy || before.is_some_and(|before| is_same(before, row)) {
        return Ok(true);
    }

    let tenant = tenant_of(row.scope.as_str());
    let most = ctx.parameters.rules_max;
    let mut counts: RuleCounts = ctx.state.get_or_default(&keys::subtree(Space::RuleCounts, tenant))?;
    if let Some(pool) = pool(&mut counts, row, held) {
        return Ok(fits_pool(pool, row, most));
    }
    let Some(kid) = row.payer() else { return Ok(counts.requested < most) };

    // No budget limits what policies propose, so they leave room for the rules that a limit holds back.
    let most = if held.is_none_or(Held::is_limit) { most } else { most.div_ceil(2) };
    let mut conduct: Conduct = ctx.state.get_or_default(&keys::conduct(ProducerId { tenant, kid }))?;
    let of_tenant = used(&mut counts.automatic, held);
    let of_key = used(&mut conduct.room, held);
    let has_room_in_family =
        site_of(&row.subject).is_none() || is_below(most / 2, of_tenant.ipv6, of_key.ipv6);
    Ok(has_room_in_family && is_below(most, of_tenant.all, of_key.all))
}

fn fits_pool(pool: &Pool, row: &RuleRow, most: u64) -> bool {
    let quarter = most.div_ceil(4);
    let Some(list) = &row.list else {
        // A partner that has filled its quarter must not shield an attacker by joining the offers of others.
        return pool.all < most && row.partners().iter().any(|partner| pool.of(partner.as_str()) < quarter);
    };
    pool.room_for(list.as_str(), row.action.blocks(), most) > 0
}

/// Returns the pool of a list's entry or a shared rule.
const fn pool<'c>(counts: &'c mut RuleCounts, row: &RuleRow, held: Option<Held>) -> Option<&'c mut Pool> {
    match row.origin {
        Origin::List if row.action.blocks() => Some(&mut counts.denied),
        Origin::List => Some(&mut counts.allowed),
        Origin::Shared if held.is_some() => Some(&mut counts.shared_pending),
        Origin::Shared => Some(&mut counts.shared),
        Origin::Requested | Origin::Policy => None,
    }
}

/// One key leaves a quarter of each limit to the others.
const fn is_below(limit: u64, of_tenant: u64, of_key: u64) -> bool {
    of_tenant < limit && of_key < limit.saturating_sub(limit / 4)
}

const fn used(room: &mut Room, held: Option<Held>) -> &mut Used {
    if held.is_some() { &mut room.pending } else { &mut room.rules }
}

/// Returns whether the tenant has room for the rule's path. A kill switch that binds an agent always has, and the number
/// of agents bounds such switches.
pub(crate) fn path_fits(ctx: &mut BlockContext<'_>, row: &RuleRow) -> Result<bool> {
    let scope = row.scope.as_str();
    let counts: RuleCounts = ctx.state.get_or_default(&keys::subtree(Space::RuleCounts, tenant_of(scope)))?;
    // The key of a feed must not use up the paths that operators need.
    let most = if row.origin == Origin::List { SCOPES_MAX / 2 } else { SCOPES_MAX };
    Ok(counts.scopes < most
        || scope == tenant_of(scope)
        || ctx.state.has::<ScopeRow>(&keys::scope(scope))?
        || row.action == RuleAction::Suspend && agent::any_within(&mut ctx.state, scope)?)
}

/// Counts a new or ended rule.
pub(crate) fn count(
    ctx: &mut BlockContext<'_>,
    row: &RuleRow,
    held: Option<Held>,
    change: i64,
) -> Result<()> {
    let scope = row.scope.as_str();
    let tenant = tenant_of(scope);
    let mut counts = ctx.state.get_required::<RuleCounts>(&keys::subtree(Space::RuleCounts, tenant))?.clone();

    if let Some(kid) = row.payer() {
        let key = keys::conduct(ProducerId { tenant, kid });
        let mut conduct: Conduct = ctx.state.get_or_default(&key)?;
        for used in [used(&mut counts.automatic, held), used(&mut conduct.room, held)] {
            used.all = add(used.all, change)?;
            used.ipv6 = add(used.ipv6, if site_of(&row.subject).is_some() { change } else { 0 })?;
        }
        ctx.state.put(key, conduct)?;
    } else if let Some(pool) = pool(&mut counts, row, held) {
        pool.all = add(pool.all, change)?;
        for name in row.partners().iter().cloned().chain(row.list.clone().map(Text::widen)) {
            let rules = add(pool.of(name.as_str()), change)?;
            pool.members.retain(|(member, _)| *member != name);
            if rules > 0 {
                pool.members
                    .insert(pool.members.partition_point(|(member, _)| *member < name), (name, rules));
            }
        }
    } else if row.action != RuleAction::Suspend {
        counts.requested = add(counts.requested, change)?;
    }

    if scope != tenant && held.is_none() {
        let key = keys::scope(scope);
        let before = ctx.state.get::<ScopeRow>(&key)?.map_or(0, |listed| listed.rules);
        let rules = add(before, change)?;
        if before == 0 || rules == 0 {
            counts.scopes = add(counts.scopes, change)?;
        }
        if rules == 0 {
            ctx.state.delete::<ScopeRow>(key)?;
        } else {
            ctx.state.put(key, ScopeRow { scope: row.scope.clone(), rules })?;
        }
    }
    ctx.state.put(keys::subtree(Space::RuleCounts, tenant), counts)
}

fn add(count: u64, change: i64) -> Result<u64> {
    count.checked_add_signed(change).ok_or(ViewError::Bound("a count of rules"))
}
