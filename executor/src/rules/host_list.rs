//! Keeps the list of the hosts that have rules about a subject, so that a lift finds them all and a
//! client can prove their number.

use cybermesh_model::rows::{BlockingHosts, HOSTS_NAMED_MAX, Held, HostRules, RuleRow, keys};
use cybermesh_model::view::{Result, ViewError};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::wire::List;

use crate::context::BlockContext;

/// Adds `change` to the number of a host's active, or else pending, rules about a subject.
pub(super) fn count(
    ctx: &mut BlockContext<'_>,
    rule: &RuleRow,
    held: Option<Held>,
    change: i64,
) -> Result<()> {
    let path = rule.scope.clone();
    let (start, _) = keys::host_rules(tenant_of(path.as_str()), &rule.subject, held.is_some());
    let key = [&start, path.as_str().as_bytes()].concat();
    let before = ctx.state.get::<HostRules>(&key)?.map_or(0, |row| row.rules);
    let rules = add(before, change)?;
    if rules == 0 {
        ctx.state.delete::<HostRules>(key)?;
    } else {
        ctx.state.put(key, HostRules { path, rules })?;
    }

    if held.is_none() && (before == 0 || rules == 0) {
        count_blocking(ctx, rule, change)?;
    }
    Ok(())
}

/// Adds the host of a rule to those that block its subject, or removes it.
fn count_blocking(ctx: &mut BlockContext<'_>, rule: &RuleRow, change: i64) -> Result<()> {
    let tenant = tenant_of(rule.scope.as_str());
    let key = keys::blocking_hosts(tenant, &rule.subject);
    let BlockingHosts { hosts, first } = ctx.state.get_or_default(&key)?;
    let hosts = add(hosts, change)?;
    if hosts == 0 {
        return ctx.state.delete::<BlockingHosts>(key);
    }

    let mut first = first.into_vec();
    match first.binary_search(&rule.scope) {
        Err(position) if change > 0 => first.insert(position, rule.scope.clone()),
        Err(_) => {}
        Ok(position) => {
            // The host after the last named one moves up.
            if let Some(last) = first.get(HOSTS_NAMED_MAX.saturating_sub(1)) {
                let (start, below) = keys::host_rules(tenant, &rule.subject, false);
                let from = keys::successor(&[&start, last.as_str().as_bytes()].concat());
                if let Some(next) = ctx.state.first::<HostRules>(&from, &below)? {
                    first.push(ctx.state.get_required::<HostRules>(&next)?.path.clone());
                }
            }
            first.remove(position);
        }
    }
    let first = List::truncated(first);
    ctx.state.put(key, BlockingHosts { hosts, first })
}

pub(super) fn add(count: u64, change: i64) -> Result<u64> {
    count
        .checked_add_signed(change)
        .ok_or(ViewError::Bound("a count of rules"))
}
