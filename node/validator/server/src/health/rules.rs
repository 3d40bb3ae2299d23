//! Counts the active rules by tenant, action and origin, and the rules that a limit holds back.
//!
//! The state has no such counts, so a count reads every rule.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use cybermesh_executor::tree::TreeView as _;
use cybermesh_model::rows::{Origin, PendingRule, RuleAction, RuleRow, Space, decode};
use cybermesh_model::view::ViewError;
use cybermesh_node_api::health::sample::HELD_BACK;
use cybermesh_proto::Digest;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::scope_of;
use cybermesh_state::store::Version;

use super::memory::for_each_row;
use crate::telemetry::{TenantLabels, rule_kinds};

/// The next count waits 100 times as long as the last one took, so counting takes at most 1 % of a
/// core.
const PAUSE_FACTOR: u32 = 100;

cybermesh_metrics::metrics! {
    pub(super) struct Gauges("") {
        rules: IntGaugeVec = "cybermesh_rules" by ["tenant", "action", "origin"], "Active rules";
        switches: IntGauge = "cybermesh_kill_switches", "Scopes in which a kill switch suspends the automatic rules";
        global_switches: IntGauge = "cybermesh_kill_switches_global", "1 while kill switches cover all tenants";
        held_back: IntGauge = HELD_BACK, "Automatic rules that wait for approval because of a limit";
    }
}

impl Gauges {
    /// Counts the rules, and returns the earliest time of the next count.
    pub(super) fn update(&self, version: &Version) -> Instant {
        let begin = Instant::now();
        let labels = TenantLabels::of(version);
        if let Ok((counts, suspended)) = count(version, &labels) {
            self.switches.set(suspended.len() as i64);
            self.global_switches
                .set(covers_all(&suspended, version.tree().tenants()).into());

            self.rules.reset();
            for ((tenant, action, origin), count) in counts {
                self.rules
                    .with_label_values(&[tenant, action.name(), origin.name()])
                    .set(count);
            }
        }

        let mut held_back = 0;
        let add = |_: &str, pending: PendingRule| {
            // One host can reach its own limits at will, and must not keep the alert lit.
            let is_of_tenant = pending.rule.origin.is_automatic() && !pending.rule.is_host_rule();
            held_back += i64::from(pending.held.is_limit() && is_of_tenant);
        };
        if for_each_row(version, add).is_ok() {
            self.held_back.set(held_back);
        }
        begin + begin.elapsed() * PAUSE_FACTOR
    }
}

type Counts<'a> = BTreeMap<(&'a str, RuleAction, Origin), i64>;
type Scopes<'a> = BTreeSet<&'a str>;

/// Returns the numbers of rules, and the scopes that have a kill switch.
fn count<'a>(
    version: &'a Version,
    labels: &'a TenantLabels,
) -> Result<(Counts<'a>, Scopes<'a>), ViewError> {
    let (mut counts, mut suspended) = (Counts::new(), Scopes::new());
    for tenant in labels.names() {
        counts.extend(rule_kinds().map(|(action, origin)| ((tenant, action, origin), 0)));
    }

    for (subtree, _) in version.tree().entries() {
        let (Some(Space::Rules), Some(scope)) = (Space::of(subtree), scope_of(subtree)) else {
            continue;
        };
        let tenant = labels.get(tenant_of(scope));
        for (key, value) in version.tree().rows_from(subtree, Digest::ZERO) {
            let rule: RuleRow = decode(&key, &value)?;
            *counts
                .entry((tenant, rule.action, rule.origin))
                .or_default() += 1;
            if rule.action == RuleAction::Suspend {
                suspended.insert(scope);
            }
        }
    }
    Ok((counts, suspended))
}

/// Returns whether the kill switches of these scopes leave no tenant with automatic rules.
fn covers_all<'a>(suspended: &Scopes<'_>, tenants: impl Iterator<Item = &'a str>) -> bool {
    let mut tenants = tenants.filter(|tenant| *tenant != ALL_TENANTS);
    suspended.contains(ALL_TENANTS)
        || (!suspended.is_empty() && tenants.all(|tenant| suspended.contains(tenant)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kill_switch_of_the_only_tenant_covers_all() {
        let covers = |scopes: &[&'static str], tenants: &[&'static str]| {
            covers_all(&scopes.iter().copied().collect(), tenants.iter().copied())
        };
        assert!(covers(&["*"], &["*", "acme", "globex"]));
        assert!(covers(&["acme"], &["*", "acme"]));
        assert!(!covers(&["acme"], &["*", "acme", "globex"]));
        assert!(!covers(&["acme/edge"], &["*", "acme"]));
        assert!(!covers(&[], &["*"]));
    }
}
