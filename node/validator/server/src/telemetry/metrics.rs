//! Counts the outcomes, verdicts and new rules of each tenant, and measures how soon an event has
//! an effect.
//!
//! All nodes count the same blocks. A producer chooses no label: the tenants come from the chain,
//! and all other values from fixed lists. The delays have no tenant, because a histogram has many
//! series.

use std::collections::{BTreeMap, VecDeque};

use cybermesh_model::rows::{Origin, RuleAction};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::event_type::VERDICTS;
use cybermesh_proto::scope::{prefixes, tenant_of};
use cybermesh_proto::{Code, Height, TimeUs};
use prometheus::Registry;

use super::block::{Acknowledgement, CertifiedBlock, NewRule};
use super::labels::{OTHER, TenantLabels};

/// The buckets of both delays, from 50 ms to 15 minutes. Agents acknowledge automatic rules up to
/// 15 minutes after they enforce them.
const DELAY_SECONDS: [f64; 15] = [
    0.05, 0.1, 0.2, 0.3, 0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 30.0, 60.0, 300.0, 600.0, 900.0,
];
/// The node remembers the rules of 16,384 pairs of scope and height, in about 3 MiB. An agent that
/// is further behind is measured by a newer rule.
const REMEMBERED_MAX: usize = 16_384;

cybermesh_metrics::metrics! {
    struct Series("cybermesh_") {
        outcomes: IntCounterVec = "outcomes_total" by ["tenant", "code"], "Outcomes of events";
        verdicts: IntCounterVec = "verdicts_total" by ["tenant", "verdict"], "Applied verdicts";
        rules: IntCounterVec = "rules_made_total" by ["tenant", "action", "origin"], "New rules";
        rule_delay: Histogram = "rule_delay_seconds" in DELAY_SECONDS,
            "Time from an event to its certified rule";
        enforcement_delay: Histogram = "enforcement_delay_seconds" in DELAY_SECONDS,
            "Time from an event to an agent's acknowledgement of its rule";
    }
}

/// The metrics, and the rules that wait for acknowledgements.
pub(super) struct Metrics {
    series: Series,
    labels: TenantLabels,
    /// The time in ms of the event behind the first new rule of each scope and height.
    causes: BTreeMap<(String, Height), u64>,
    /// The keys of `causes`, oldest first.
    order: VecDeque<(String, Height)>,
}

/// Returns each action with each origin that a rule can have.
pub(crate) fn rule_kinds() -> impl Iterator<Item = (RuleAction, Origin)> {
    let all = RuleAction::ALL
        .iter()
        .flat_map(|action| Origin::ALL.iter().map(|origin| (*action, *origin)));
    all.filter(|(action, origin)| match origin {
        Origin::Requested => true,
        Origin::Policy => action.blocks(),
        Origin::List => matches!(action, RuleAction::Deny | RuleAction::Allow),
        Origin::Shared => *action == RuleAction::Deny,
    })
}

impl Metrics {
    pub(super) fn new(registry: &Registry, labels: TenantLabels) -> Self {
        let mut metrics = Self {
            series: Series::new(registry),
            labels: TenantLabels::default(),
            causes: BTreeMap::new(),
            order: VecDeque::new(),
        };
        metrics.set_labels(labels);
        metrics
    }

    /// Starts the series of new tenants at 0, so that `increase` sees their first verdict or rule.
    pub(super) fn set_labels(&mut self, labels: TenantLabels) {
        // The series of a tenant that has lost its label must end. Prometheus takes the reset for a
        // restart.
        if self
            .labels
            .names()
            .any(|tenant| labels.get(tenant) == OTHER)
        {
            self.series.outcomes.reset();
            self.series.verdicts.reset();
            self.series.rules.reset();
        }

        for tenant in labels.names() {
            for (action, origin) in rule_kinds() {
                self.series
                    .rules
                    .with_label_values(&[tenant, action.name(), origin.name()]);
            }
            if tenant != ALL_TENANTS {
                self.series
                    .outcomes
                    .with_label_values(&[tenant, Code::EventApplied.name()]);
                for (_, verdict) in VERDICTS {
                    self.series.verdicts.with_label_values(&[tenant, verdict]);
                }
            }
        }
        self.labels = labels;
    }

    pub(super) fn on_certified(&mut self, block: &CertifiedBlock<'_>) {
        let mut outcomes = BTreeMap::<_, u64>::new();
        for timed in &block.events {
            let event = timed.signed.event();
            let tenant = self.labels.get(&event.tenant);
            *outcomes
                .entry((tenant, timed.outcome.number()))
                .or_default() += 1;
            if let Some((_, verdict)) = VERDICTS.iter().find(|(name, _)| *name == event.r#type)
                && timed.outcome.is_applied()
            {
                self.series
                    .verdicts
                    .with_label_values(&[tenant, verdict])
                    .inc();
            }
        }

        for ((tenant, number), count) in outcomes {
            let Some(code) = Code::from_number(number) else {
                continue;
            };
            self.series
                .outcomes
                .with_label_values(&[tenant, code.name()])
                .inc_by(count);
        }

        for rule in &block.rules {
            self.on_rule(rule, TimeUs::new(block.certified_us).ms());
        }
        for acknowledgement in &block.acknowledgements {
            self.on_acknowledgement(acknowledgement);
        }
    }

    fn on_rule(&mut self, NewRule { row, cause }: &NewRule<'_>, certified_ms: u64) {
        let scope = row.scope.as_str();
        let created_ms = cause.event().created_at_ms;
        let tenant = self.labels.get(tenant_of(scope));
        self.series
            .rules
            .with_label_values(&[tenant, row.action.name(), row.origin.name()])
            .inc();
        self.series
            .rule_delay
            .observe(seconds_between(created_ms, certified_ms));

        self.causes
            .entry((scope.to_owned(), row.height))
            .or_insert_with_key(|key| {
                self.order.push_back(key.clone());
                created_ms
            });
        if self.order.len() > REMEMBERED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.causes.remove(&oldest);
        }
    }

    /// Measures one rule for each acknowledgement, the one that has waited longest. The work thus
    /// does not grow with the product of agents and rules.
    fn on_acknowledgement(
        &self,
        Acknowledgement {
            agent,
            heights,
            signed_ms,
        }: &Acknowledgement,
    ) {
        let first_of = |scope: &str| {
            let range = (scope.to_owned(), *heights.start())..=(scope.to_owned(), *heights.end());
            self.causes
                .range(range)
                .next()
                .map(|(_, created_ms)| *created_ms)
        };
        if let Some(created_ms) = prefixes(agent.as_str()).filter_map(first_of).min() {
            self.series
                .enforcement_delay
                .observe(seconds_between(created_ms, *signed_ms));
        }
    }
}

/// The times come from two clocks, so the end can seem to precede the start.
fn seconds_between(since_ms: u64, until_ms: u64) -> f64 {
    until_ms.saturating_sub(since_ms) as f64 / 1000.0
}

#[cfg(test)]
mod tests;
