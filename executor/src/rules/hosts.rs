//! Finds the host rules about a subject, so that one lift or verdict ends them all, and resets the
//! rows behind them. See "Ending host rules" in `docs/spec/effects.md`.

use std::collections::BTreeSet;

use cybermesh_model::counter::Counter;
use cybermesh_model::rows::{HostRules, RuleAction, keys};
use cybermesh_model::subject::Subject;
use cybermesh_model::view::Result;
use cybermesh_proto::Kid;
use cybermesh_proto::scope::{Scope, binds, is_tenant, tenant_of};

use super::pending::{self, Standing};
use super::subject;
use crate::context::BlockContext;
use crate::registry;

/// Returns the host rules about a subject on the hosts below `scope`, ascending by host.
pub(super) fn rules_below(
    ctx: &mut BlockContext<'_>,
    scope: &str,
    subject: &Subject,
    actions: &[RuleAction],
) -> Result<Vec<Standing>> {
    let mut hosts = BTreeSet::new();
    for is_pending in [false, true] {
        let range = keys::host_rules(tenant_of(scope), subject, is_pending);
        hosts.extend(
            ctx.state
                .all::<HostRules>(range)?
                .into_iter()
                .map(|row| row.path),
        );
    }
    hosts.retain(|host| host.as_str() != scope && binds(scope, host.as_str()));

    let mut rules = Vec::new();
    for host in &hosts {
        for action in actions {
            rules.extend(pending::with_rules(ctx, subject, host.as_str(), *action)?);
        }
    }
    rules.retain(|standing| standing.rule.is_host_rule());
    Ok(rules)
}

/// Lets a subject start afresh after a lift for `scope`, which has ended rules of the scopes
/// `lifted`.
pub(super) fn reset(
    ctx: &mut BlockContext<'_>,
    scope: &str,
    lifted: &BTreeSet<Scope>,
    subject: &Subject,
) -> Result<()> {
    let mut keys = BTreeSet::new();
    for path in lifted {
        // The rows of a removed host would never be deleted.
        if let Some(kid) = registry::host::key_at(ctx, path.as_str())? {
            subject::reset(ctx, path.as_str(), subject)?;
            keys.insert(kid);
        }
    }

    if is_tenant(scope) {
        change_fleet_row(ctx, scope, subject, Vec::clear)
    } else {
        drop_fleet_counts(ctx, tenant_of(scope), subject, &keys)
    }
}

/// Removes the counts of some host keys from a subject's fleet row.
pub(super) fn drop_fleet_counts(
    ctx: &mut BlockContext<'_>,
    tenant: &str,
    subject: &Subject,
    keys: &BTreeSet<Kid>,
) -> Result<()> {
    change_fleet_row(ctx, tenant, subject, |counters| {
        for counter in counters {
            counter.counts.retain(|count| !keys.contains(&count.kid));
        }
    })
}

/// Changes the counters of a fleet row. The row stays as it is if they do.
fn change_fleet_row(
    ctx: &mut BlockContext<'_>,
    tenant: &str,
    subject: &Subject,
    change: impl FnOnce(&mut Vec<Counter>),
) -> Result<()> {
    let slot = subject::locate(ctx, &keys::fleet_scope(tenant), subject)?;
    let Some(row) = ctx.state.subjects.at(slot) else {
        return Ok(());
    };
    let mut counters = row.counters.clone();
    change(&mut counters);
    if counters != row.counters {
        subject::change(ctx, slot, |row| row.counters = counters);
    }
    Ok(())
}
