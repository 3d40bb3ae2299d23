//! `cybermesh gateway list --quotas`: the proven usage of the active quotas, at block time.

use cybermesh_answers::{Error, State};
use cybermesh_model::policy::{Per, Priority, Quota};
use cybermesh_model::rows::Meter;
use cybermesh_operator::lookup::{QuotaUsage, quota_usage};
use cybermesh_policy::{print_condition, print_rate};

use crate::shared::nodes::with_proof;
use crate::terminal::Answer;

pub(super) fn show(state: &mut State<'_>, tenant: Option<&str>) -> Result<Answer, Error> {
    let proven = state.all_policies(tenant)?;
    let mut lines = Vec::new();
    for tenant in &proven.as_of.tenants {
        for QuotaUsage {
            policy,
            quota,
            owner,
            events,
            bytes,
        } in quota_usage(state, tenant)?
        {
            let owner = owner.unwrap_or_else(|| {
                if quota.per == Per::Tenant {
                    "(all)"
                } else {
                    "(each)"
                }
                .into()
            });
            let priority = quota.priority.map_or("any", Priority::name);
            let terms = [
                priority.into(),
                policy.map_or("(default)".into(), |policy| policy.to_string()),
                print_condition(&quota.condition),
            ];
            for limit in limits(&quota, events, bytes, state.now_ms) {
                lines.push([[tenant.clone(), owner.clone()].as_slice(), &limit, &terms].concat());
            }
        }
    }

    let headline = "the usage of the active quotas";
    let columns = [
        "tenant",
        "producer",
        "unit",
        "used",
        "limit",
        "percent",
        "priority",
        "policy",
        "condition",
    ];
    Ok(
        with_proof(Answer::new(headline), Some(&proven.as_of), None)
            .table("usage", &columns, lines),
    )
}

/// Returns the unit, usage, limit and percentage of each rate. A quota that only sets a priority
/// gets one entry.
fn limits(
    quota: &Quota,
    events: Option<Meter>,
    bytes: Option<Meter>,
    now_ms: u64,
) -> Vec<[String; 4]> {
    let mut limits = Vec::new();
    for (unit, rate, stored) in [
        ("events", quota.events, events),
        ("bytes", quota.bytes, bytes),
    ] {
        let Some(rate) = rate else { continue };
        let (used, percent) = Meter::of(rate, stored).recent(now_ms);
        limits.push([
            unit.into(),
            used.to_string(),
            print_rate(rate, unit == "bytes"),
            percent.to_string(),
        ]);
    }
    if limits.is_empty() {
        limits.push(["events", "–", "none", "–"].map(String::from));
    }
    limits
}
