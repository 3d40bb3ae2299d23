//! Turns the chain's rows about policies and quotas into metrics, for the alerts
//! `DetectorDoubted` and `QuotaNearlyUsed`.
//!
//! All nodes show the same numbers. Only the tenants of [`TenantLabels`] have series, and no label
//! names a producer.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cybermesh_answers::DOUBTED_BELOW_BP;
use cybermesh_executor::tree::TreeView;
use cybermesh_metrics::clamped;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::policy::PolicyId;
use cybermesh_model::rows::{
    Account, Activity, Conduct, KeyRow, Meter, Mode, Policies, Revision, Space, Usage, decode,
    keys, read,
};
use cybermesh_model::view::{View, ViewError};
use cybermesh_node_api::health::monitor::BusiestKeys;
use cybermesh_node_api::health::sample::{DOUBTED_KEYS, QUOTA_USED, QUOTA_WARNING_PERCENT};
use cybermesh_proto::{Digest, Kid};
use cybermesh_state::store::Version;
use prometheus::IntGaugeVec;

use super::memory::for_each_row;
use crate::telemetry::{OTHER, TenantLabels};

/// A warning has room for 3 names.
const NAMED_MAX: usize = 3;

cybermesh_metrics::metrics! {
    pub(super) struct Gauges("") {
        matches: IntGaugeVec = "cybermesh_policy_matches" by ["tenant", "policy", "clause"],
            "Events that matched in this revision";
        rules: IntGaugeVec = "cybermesh_policy_rules" by ["tenant", "policy", "result"],
            "Automatic rules by result: made, late, too_wide or too_many";
        usage: IntGaugeVec = "cybermesh_quota_usage_percent" by ["tenant", "policy", "quota"],
            "The usage of a quota by its busiest producer";
        usage_max: IntGauge = QUOTA_USED, "The highest usage of all quotas";
        doubted: IntGauge = DOUBTED_KEYS, "Keys with over a third of their recent rules refuted";
    }
}

/// The rows of all tenants. The activity and the usage come with the tenant of their events.
#[derive(Default)]
pub(super) struct Rows {
    policies: BTreeMap<PolicyId, Revision>,
    activity: Vec<(String, Activity)>,
    usage: Vec<(String, Usage)>,
    /// The conduct of the valid keys that have refuted rules.
    conduct: Vec<Conduct>,
    parameters: Parameters,
    labels: TenantLabels,
}

impl Rows {
    pub(super) fn read(version: &Version) -> Result<Self, ViewError> {
        let mut rows = Self {
            labels: TenantLabels::of(version),
            parameters: read(version, &keys::single(Space::Parameters))?.unwrap_or_default(),
            ..Self::default()
        };
        for_each_row(version, |_, row: Policies| {
            rows.policies.extend(
                row.current
                    .into_iter()
                    .map(|found| (found.policy.id.clone(), found)),
            );
        })?;
        for_each_row(version, |tenant, row| {
            rows.activity.push((tenant.into(), row))
        })?;
        for_each_row(version, |tenant, row| rows.usage.push((tenant.into(), row)))?;

        for tenant in version.tree().tenants() {
            for (key, value) in version
                .tree()
                .rows_from(&keys::subtree(Space::Conduct, tenant), Digest::ZERO)
            {
                let conduct: Conduct = decode(&key, &value)?;
                let registration = keys::key_of(Space::Keys, &[keys::name_of(&key)]);
                if !conduct.refuted.0.is_empty()
                    && read::<KeyRow>(version, &registration)?.is_some_and(|key| key.end.is_none())
                {
                    rows.conduct.push(conduct);
                }
            }
        }
        Ok(rows)
    }

    /// Returns each meter with its tenant and its account. A meter counts only while its quota has
    /// that rate.
    fn meters(&self) -> Vec<(&str, &Account, Meter)> {
        let mut meters = Vec::new();
        for (tenant, usage) in &self.usage {
            let account = &usage.account;
            let default_quota = self.parameters.default_quota_of(usage);
            let quota = match self.policies.get(&account.policy) {
                _ if account.is_default() => Some(&default_quota),
                Some(found) if found.mode == Mode::Enabled => {
                    found.policy.quotas.get(usize::from(account.quota))
                }
                _ => None,
            };
            let Some(quota) = quota else { continue };

            for (meter, rate) in [(usage.events, quota.events), (usage.bytes, quota.bytes)] {
                if let Some(meter) = meter.filter(|meter| Some(meter.rate) == rate) {
                    meters.push((tenant.as_str(), account, meter));
                }
            }
        }
        meters
    }

    /// Names the key that sends the most bytes, and the holders of the fullest quotas.
    pub(super) fn busiest(&self, view: &dyn View, now_ms: u64) -> BusiestKeys {
        let name = |tenant: &str, kid: Option<Kid>| {
            let row = kid.map(|kid| read::<KeyRow>(view, &keys::by_kid(Space::Keys, &kid)));
            match row {
                Some(Ok(Some(key))) => format!("the key of {} in {tenant}", key.subject),
                _ => format!("the tenant {tenant}"),
            }
        };

        let of_keys = self.usage.iter().filter_map(|(tenant, usage)| {
            let meter = usage.bytes?;
            let per_second =
                meter.recent(now_ms).0.saturating_mul(1000) / meter.rate.period_ms.max(1);
            Some((per_second, tenant, usage.account.kid?))
        });
        let mut full = self.meters();
        full.retain(|(.., meter)| meter.recent(now_ms).1 >= QUOTA_WARNING_PERCENT);
        full.sort_by_key(|(.., meter)| Reverse(meter.recent(now_ms).1));
        let mut holders = Vec::new();
        for (tenant, account, _) in full {
            let holder = name(tenant, account.kid);
            if holders.len() == NAMED_MAX {
                break;
            } else if !holders.contains(&holder) {
                holders.push(holder);
            }
        }
        BusiestKeys {
            by_bytes: of_keys
                .max()
                .filter(|(per_second, ..)| *per_second > 0)
                .map(|(_, tenant, kid)| name(tenant, Some(kid))),
            by_quota: (!holders.is_empty()).then(|| holders.join(", then ")),
        }
    }

    /// Raises a gauge to at least this value, and returns the value. The first label is the tenant.
    fn raise(&self, list: &IntGaugeVec, labels: [&str; 3], value: u64) -> i64 {
        let value = clamped(value);
        if self.labels.get(labels[0]) != OTHER {
            let gauge = list.with_label_values(&labels);
            gauge.set(gauge.get().max(value));
        }
        value
    }
}

impl Gauges {
    pub(super) fn set(&self, rows: &Rows, now_ms: u64) {
        for list in [&self.matches, &self.rules, &self.usage] {
            list.reset();
        }

        for (tenant, activity) in &rows.activity {
            let Activity {
                blocks,
                late,
                too_wide,
                too_many,
                ..
            } = *activity;
            let Some(current) = rows.policies.get(&activity.policy) else {
                continue;
            };
            let policy = activity.policy.to_string();
            for (result, count) in [
                ("made", blocks),
                ("late", late),
                ("too_wide", too_wide),
                ("too_many", too_many),
            ] {
                rows.raise(&self.rules, [tenant, &policy, result], count);
            }
            if current.number == activity.revision {
                for (clause, count) in current.policy.clauses.iter().zip(&activity.matches) {
                    rows.raise(
                        &self.matches,
                        [tenant, &policy, clause.name.as_str()],
                        *count,
                    );
                }
            }
        }

        self.doubted.set(
            rows.conduct
                .iter()
                .filter(|conduct| conduct.bp(now_ms) < DOUBTED_BELOW_BP)
                .count() as i64,
        );
        self.usage_max.set(self.set_usage(rows, now_ms));
    }

    /// Returns the highest usage.
    fn set_usage(&self, rows: &Rows, now_ms: u64) -> i64 {
        let mut highest = 0;
        for (tenant, account, meter) in rows.meters() {
            let (_, percent) = meter.recent(now_ms);
            let policy = if account.is_default() {
                "(default)".to_owned()
            } else {
                account.policy.to_string()
            };
            let number = (u16::from(account.quota) + 1).to_string();
            highest = highest.max(rows.raise(&self.usage, [tenant, &policy, &number], percent));
        }
        highest
    }
}

#[cfg(test)]
mod tests;
