//! Counts the rules of each tenant, path and key against their limits. See "Room" in
//! `docs/spec/effects.md`.
//!
//! In this module, `held` is `Some` for a pending rule, and `None` for an active one.

use cybermesh_model::protected::site_of;
use cybermesh_model::rows::{
    Conduct, HOST_RULES_MAX, HOST_RULES_RESERVED, Held, Origin, Pool, ProducerId, Room, RuleAction,
    RuleCounts, RuleRow, SCOPES_MAX, ScopeRow, Space, Used, keys,
};
use cybermesh_model::view::Result;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::wire::Text;

use super::host_list::{self, add};
use crate::context::BlockContext;
use crate::registry::agent;

/// Returns whether two rules under one key take the same room and budget.
pub(crate) fn is_same(before: &RuleRow, row: &RuleRow) -> bool {
    // The room and the budgets of a host belong to its path, whatever its key.
    row.is_host_rule()
        || before.payer() == row.payer()
            && (row.origin != Origin::Shared || before.partners() == row.partners())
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
    let rules_max = ctx.parameters.rules_max;
    let mut counts: RuleCounts = ctx
        .state
        .get_or_default(&keys::subtree(Space::RuleCounts, tenant))?;

    // Hosts, lists, partners, operators and policies each have their own room, so none can crowd
    // out another.
    if row.is_host_rule() {
        return fits_host(ctx, &counts, row, held);
    }
    if let Some(pool) = pool(&mut counts, row, held) {
        return Ok(fits_pool(pool, row, rules_max));
    }
    // Only a policy's rule has a payer, so a rule without one is an operator's.
    let Some(kid) = row.payer() else {
        return Ok(counts.requested < rules_max);
    };

    // No budget limits what policies propose. Such rules therefore see only half of the room, and
    // leave the rest to the rules that a limit holds back.
    let limit = if held.is_none_or(Held::is_limit) {
        rules_max
    } else {
        rules_max.div_ceil(2)
    };
    let mut conduct: Conduct = ctx
        .state
        .get_or_default(&keys::conduct(ProducerId { tenant, kid }))?;
    let of_tenant = used(&mut counts.automatic, held);
    let of_key = used(&mut conduct.room, held);

    // IPv6 gets at most half of the limit.
    let is_ipv6 = site_of(&row.subject).is_some();
    if is_ipv6 && !is_below(limit / 2, of_tenant.ipv6, of_key.ipv6) {
        return Ok(false);
    }
    Ok(is_below(limit, of_tenant.all, of_key.all))
}

/// Returns whether a new host rule has room, both in the tenant and on its host.
fn fits_host(
    ctx: &mut BlockContext<'_>,
    counts: &RuleCounts,
    row: &RuleRow,
    held: Option<Held>,
) -> Result<bool> {
    // Neither pending rules nor IPv6, whose addresses are free, can take all of a limit.
    let visible = |limit: u64| match held {
        Some(_) => limit.div_ceil(2),
        None if site_of(&row.subject).is_some() => most_of(limit),
        None => limit,
    };
    let rules_max = ctx.parameters.rules_max;
    let path = ctx
        .state
        .get::<ScopeRow>(&keys::scope(row.scope.as_str()))?;
    let on_host = path.map_or(0, |path| path.host_rules);
    let is_reserved = held.is_none() && on_host < HOST_RULES_RESERVED;
    Ok((is_reserved || counts.host_rules < visible(rules_max))
        && on_host < visible(HOST_RULES_MAX.min(most_of(rules_max))))
}

/// Returns the part of a limit that leaves a quarter to the others.
const fn most_of(limit: u64) -> u64 {
    limit.saturating_sub(limit / 4)
}

/// Returns whether a list's entry or a shared rule has room in its pool.
fn fits_pool(pool: &Pool, row: &RuleRow, rules_max: u64) -> bool {
    if let Some(list) = &row.list {
        return pool.room_for(list.as_str(), row.action.blocks(), rules_max) > 0;
    }

    // Each partner gets a quarter of the pool, and one partner with room suffices. A partner that
    // has filled its quarter must not shield an attacker by joining the offers of others.
    let quarter = rules_max.div_ceil(4);
    pool.all < rules_max
        && row
            .partners()
            .iter()
            .any(|partner| pool.of(partner.as_str()) < quarter)
}

/// Returns the pool of a list's entry or a shared rule.
const fn pool<'c>(
    counts: &'c mut RuleCounts,
    row: &RuleRow,
    held: Option<Held>,
) -> Option<&'c mut Pool> {
    match row.origin {
        Origin::List if row.action.blocks() => Some(&mut counts.denied),
        Origin::List => Some(&mut counts.allowed),
        Origin::Shared if held.is_some() => Some(&mut counts.shared_pending),
        Origin::Shared => Some(&mut counts.shared),
        Origin::Requested | Origin::Policy => None,
    }
}

/// Returns whether both the tenant and the key have room. One key leaves a quarter of each limit to
/// the others.
const fn is_below(limit: u64, of_tenant: u64, of_key: u64) -> bool {
    of_tenant < limit && of_key < most_of(limit)
}

/// Returns the counts of the pending or of the active rules, which have separate room.
const fn used(room: &mut Room, held: Option<Held>) -> &mut Used {
    if held.is_some() {
        &mut room.pending
    } else {
        &mut room.rules
    }
}

/// Returns whether the tenant has room for the rule's path.
pub(crate) fn path_fits(ctx: &mut BlockContext<'_>, row: &RuleRow) -> Result<bool> {
    let scope = row.scope.as_str();
    let counts: RuleCounts = ctx
        .state
        .get_or_default(&keys::subtree(Space::RuleCounts, tenant_of(scope)))?;

    // The key of a feed must not use up the paths that operators need.
    let paths_max = if row.origin == Origin::List {
        SCOPES_MAX / 2
    } else {
        SCOPES_MAX
    };
    if counts.scopes < paths_max {
        return Ok(true);
    }

    // The tenant itself is no path, and a path that already has rules needs no further room.
    let path = ctx.state.get::<ScopeRow>(&keys::scope(scope))?;
    if scope == tenant_of(scope) || path.is_some_and(|path| path.rules > 0) {
        return Ok(true);
    }

    // A kill switch that binds an agent always fits. The number of agents bounds such switches.
    Ok(row.action == RuleAction::Suspend && agent::any_within(&mut ctx.state, scope)?)
}

/// Counts a new rule.
pub(crate) fn occupy(ctx: &mut BlockContext<'_>, row: &RuleRow, held: Option<Held>) -> Result<()> {
    count(ctx, row, held, 1)
}

/// Frees the room of a rule that has ended or was replaced.
pub(crate) fn release(ctx: &mut BlockContext<'_>, row: &RuleRow, held: Option<Held>) -> Result<()> {
    count(ctx, row, held, -1)
}

/// Adds `change` to each count that includes the rule.
fn count(ctx: &mut BlockContext<'_>, row: &RuleRow, held: Option<Held>, change: i64) -> Result<()> {
    let scope = row.scope.as_str();
    let tenant = tenant_of(scope);
    let mut counts = ctx
        .state
        .get_required::<RuleCounts>(&keys::subtree(Space::RuleCounts, tenant))?
        .clone();

    if row.is_host_rule() {
        counts.host_rules = add(counts.host_rules, change)?;
        host_list::count(ctx, row, held, change)?;
    } else if let Some(kid) = row.payer() {
        // A policy's rule counts both for the tenant and for its payer.
        let key = keys::conduct(ProducerId { tenant, kid });
        let mut conduct: Conduct = ctx.state.get_or_default(&key)?;
        let is_ipv6 = site_of(&row.subject).is_some();
        for used in [
            used(&mut counts.automatic, held),
            used(&mut conduct.room, held),
        ] {
            used.all = add(used.all, change)?;
            if is_ipv6 {
                used.ipv6 = add(used.ipv6, change)?;
            }
        }
        ctx.state.put(key, conduct)?;
    } else if let Some(pool) = pool(&mut counts, row, held) {
        pool.all = add(pool.all, change)?;
        for partner in row.partners() {
            count_member(pool, partner.clone(), change)?;
        }
        if let Some(list) = &row.list {
            count_member(pool, list.clone().widen(), change)?;
        }
    } else if row.action != RuleAction::Suspend {
        counts.requested = add(counts.requested, change)?;
    }

    // A path has a row from its first rule until its last one ends. Only an active rule that is no
    // host rule takes one of the tenant's paths.
    if scope != tenant && (held.is_none() || row.is_host_rule()) {
        let key = keys::scope(scope);
        let mut path = ctx
            .state
            .get::<ScopeRow>(&key)?
            .cloned()
            .unwrap_or(ScopeRow {
                scope: row.scope.clone(),
                rules: 0,
                host_rules: 0,
            });
        if row.is_host_rule() {
            path.host_rules = add(path.host_rules, change)?;
        } else {
            let rules = add(path.rules, change)?;
            if path.rules == 0 || rules == 0 {
                counts.scopes = add(counts.scopes, change)?;
            }
            path.rules = rules;
        }

        if path.rules == 0 && path.host_rules == 0 {
            ctx.state.delete::<ScopeRow>(key)?;
        } else {
            ctx.state.put(key, path)?;
        }
    }
    ctx.state
        .put(keys::subtree(Space::RuleCounts, tenant), counts)
}

/// Changes the count of a list or a partner. A pool names only those that have rules, ascending.
fn count_member(pool: &mut Pool, name: Text<64>, change: i64) -> Result<()> {
    let rules = add(pool.of(name.as_str()), change)?;
    pool.members.retain(|(member, _)| *member != name);
    if rules > 0 {
        let position = pool.members.partition_point(|(member, _)| *member < name);
        pool.members.insert(position, (name, rules));
    }
    Ok(())
}
