//! Counts the rules in force by tenant, action and origin.
//!
//! The state has no such counts, so a count reads every rule.

use std::collections::BTreeMap;
use std::time::Instant;

use cybermesh_executor::tree::TreeView as _;
use cybermesh_model::rows::{Origin, RuleAction, RuleRow, Space, decode};
use cybermesh_model::view::ViewError;
use cybermesh_proto::Digest;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::scope_of;
use cybermesh_state::store::Version;

use crate::telemetry::{TenantLabels, rule_kinds};

/// The next count waits 100 times as long as the last one took, so counting takes at most 1 % of a core.
const PAUSE_FACTOR: u32 = 100;

cybermesh_metrics::metrics! {
    pub(super) struct Gauges("cybermesh_") {
        rules: IntGaugeVec = "rules" by ["tenant", "action", "origin"], "Rules in force";
        switches: IntGauge = "kill_switches", "Scopes in which a kill switch suspends the automatic rules";
        global_switches: IntGauge = "kill_switches_global", "1 while a kill switch covers all tenants";
    }
}

impl Gauges {
    /// Counts the rules, and returns the earliest time of the next count.
    pub(super) fn update(&self, version: &Version) -> Instant {
        let begin = Instant::now();
        if let Ok(counts) = count(version, &TenantLabels::of(version)) {
            let switches = |of_tenant: &dyn Fn(&str) -> bool| {
                let found = counts
                    .iter()
                    .filter(|((tenant, action, _), _)| *action == RuleAction::Suspend && of_tenant(tenant));
                found.map(|(_, count)| count).sum()
            };
            self.switches.set(switches(&|_| true));
            self.global_switches.set(switches(&|tenant| tenant == ALL_TENANTS));

            self.rules.reset();
            for ((tenant, action, origin), count) in counts {
                self.rules.with_label_values(&[tenant, action.name(), origin.name()]).set(count);
            }
        }
        begin + begin.elapsed() * PAUSE_FACTOR
    }
}

type Counts<'a> = BTreeMap<(&'a str, RuleAction, Origin), i64>;

fn count<'a>(version: &'a Version, labels: &'a TenantLabels) -> Result<Counts<'a>, ViewError> {
    let mut counts = Counts::new();
    for tenant in labels.names() {
        counts.extend(rule_kinds().map(|(action, origin)| ((tenant, action, origin), 0)));
    }

    for (subtree, _) in version.tree().entries() {
        let (Some(Space::Rules), Some(scope)) = (Space::of(subtree), scope_of(subtree)) else { continue };
        let tenant = labels.get(tenant_of(scope));
        for (key, value) in version.tree().rows_from(subtree, Digest::ZERO) {
            let rule: RuleRow = decode(&key, &value)?;
            *counts.entry((tenant, rule.action, rule.origin)).or_default() += 1;
        }
    }
    Ok(counts)
}
