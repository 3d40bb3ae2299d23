//! `cybermesh quota show`: the proven usage of the quotas in force, at block time.

use clap::Subcommand;
use cybermesh_answers::{Error, State};
use cybermesh_model::policy::{Per, Priority, Quota};
use cybermesh_model::rows::{Meter, Usage};
use cybermesh_policy::{print_condition, print_rate};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_terminal::Answer;

use crate::shared::policies::{Proven, Tenants};

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show how much of each quota the producers and tenants have used within its last period.
    ///
    /// A node also counts the events that it has admitted and that are not decided yet.
    Show(Box<Tenants>),
}

pub(crate) fn run(Command::Show(arguments): &Command) -> Result<Answer, Failure> {
    block_on(arguments.nodes.find()?.read(|state| show(state, arguments.tenant.as_deref())))
}

fn show(state: &mut State<'_>, tenant: Option<&str>) -> Result<Answer, Error> {
    let proven = Proven::read(state, tenant)?;
    let mut lines = Vec::new();
    for tenant in &proven.as_of.tenants {
        let usages: Vec<Usage> = state.rows(tenant)?;
        for (policy, position, quota) in state.in_force(tenant)?.all_quotas() {
            let mut holders = Vec::new();
            for usage in usages.iter().filter(|usage| usage.account.policy == *policy) {
                // A node that withholds the names must not hide the usage.
                let named = |kid| state.owner(kid).map(|name| name.unwrap_or_else(|| format!("key {kid}")));
                let owner = usage.account.kid.map(named).transpose()?;
                // An earlier revision may have had the other kind of quota at this position.
                if usage.account.quota == position && owner.is_some() == (quota.per == Per::Producer) {
                    holders.push((owner.unwrap_or("(all)".into()), usage.events, usage.bytes));
                }
            }
            holders.sort_by_key(|(owner, ..)| owner.clone());
            if holders.is_empty() {
                holders.push((if quota.per == Per::Tenant { "(all)" } else { "(each)" }.into(), None, None));
            }
            let priority = quota.priority.map_or("any", Priority::name);
            let terms = [priority.into(), policy.to_string(), print_condition(&quota.condition)];
            for (owner, events, bytes) in holders {
                for limit in limits(quota, events, bytes, state.now_ms) {
                    lines.push([[tenant.clone(), owner.clone()].as_slice(), &limit, &terms].concat());
                }
            }
        }
    }
    let headline = if lines.is_empty() { "no quota is in force" } else { "the usage of the quotas in force" };
    let columns =
        ["tenant", "producer", "unit", "used", "limit", "percent", "priority", "policy", "condition"];
    Ok(proven.answer(headline.into()).table("usage", &columns, lines))
}

/// Returns the unit, usage, limit and percentage of each rate. A quota that only sets a priority gets one entry.
fn limits(quota: &Quota, events: Option<Meter>, bytes: Option<Meter>, now_ms: u64) -> Vec<[String; 4]> {
    let mut limits = Vec::new();
    for (unit, rate, stored) in [("events", quota.events, events), ("bytes", quota.bytes, bytes)] {
        let Some(rate) = rate else { continue };
        let (used, percent) = Meter::of(rate, stored).recent(now_ms);
        limits.push([unit.into(), used.to_string(), print_rate(rate, unit == "bytes"), percent.to_string()]);
    }
    if limits.is_empty() {
        limits.push(["events", "–", "none", "–"].map(String::from));
    }
    limits
}
