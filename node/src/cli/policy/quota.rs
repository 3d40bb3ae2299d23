//! `cybermesh quota show`: the proven usage of the quotas in force, at block time.

use std::collections::BTreeMap;

use clap::Subcommand;
use cybermesh_client::{Client, read_row};
use cybermesh_executor::in_force::InForce;
use cybermesh_executor::policy::{Per, Priority, Quota};
use cybermesh_executor::rows::{KeyRow, Meter, Space, Usage, keys};
use cybermesh_policy::{print_condition, print_rate};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::wire::Text;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;

use super::proven::{Proven, Tenants};
use crate::cli::output::Answer;

#[derive(Subcommand)]
pub(in crate::cli) enum Command {
    /// Show how much of each quota the producers and tenants have used within its last period.
    ///
    /// A node also counts the events that it has admitted and that are not decided yet.
    Show(Box<Tenants>),
}

pub(in crate::cli) fn run(Command::Show(arguments): &Command) -> Result<Answer, Failure> {
    block_on(Proven::query(&arguments.nodes.find()?, arguments.tenant.as_deref(), show))
}

async fn show(client: &mut Client, proven: Proven) -> Result<Answer, Failure> {
    let now_ms = proven.decision.time_us.get() / 1000;
    let mut owners = BTreeMap::new();
    for (key, value) in client.subtree(&keys::single(Space::Keys), proven.decision.height.get()).await?.rows {
        owners.insert(key, read_row::<KeyRow>(&value)?.subject);
    }
    let mut lines = Vec::new();
    for tenant in &proven.tenants {
        let usages: Vec<Usage> = client.rows_of(Space::Usage, &[tenant], &proven.decision).await?;
        let rows = [ALL_TENANTS, tenant].map(|scope| proven.rows.get(scope).cloned());
        for (policy, position, quota) in InForce::new(rows.into_iter().flatten()).all_quotas() {
            let mut holders = Vec::new();
            for usage in usages.iter().filter(|usage| usage.account.policy == *policy) {
                let owner = usage.account.kid.and_then(|kid| owners.get(&keys::by_kid(Space::Keys, &kid)));
                // An earlier revision may have had the other kind of quota at this position.
                if usage.account.quota == position && owner.is_some() == (quota.per == Per::Producer) {
                    holders.push((owner.map_or("(all)", Text::as_str), usage.events, usage.bytes));
                }
            }
            holders.sort_by_key(|(owner, ..)| *owner);
            if holders.is_empty() {
                holders.push((if quota.per == Per::Tenant { "(all)" } else { "(each)" }, None, None));
            }
            let priority = quota.priority.map_or("any", Priority::name);
            let terms = [priority.into(), policy.to_string(), print_condition(&quota.condition)];
            for (owner, events, bytes) in holders {
                for limit in limits(quota, events, bytes, now_ms) {
                    lines.push([[tenant.clone(), owner.into()].as_slice(), &limit, &terms].concat());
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
