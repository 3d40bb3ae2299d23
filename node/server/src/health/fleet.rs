//! Counts the agents and the sources of all tenants by their state, for the metrics and the alerts about their silence.

use std::collections::BTreeMap;

use cybermesh_model::rows::{AgentRow, Row, SourceRow};
use cybermesh_node_api::health::sample::{SILENT_AGENTS, SILENT_SOURCES};
use cybermesh_state::store::Version;
use prometheus::IntGaugeVec;

use super::memory::for_each_row;

const SILENT: [&str; 2] = ["stale", "unreachable"];

cybermesh_metrics::metrics! {
    pub(super) struct Gauges("") {
        agents: IntGaugeVec = "cybermesh_agents" by ["reachability"], "Enrolled agents";
        silent_agents: IntGauge = SILENT_AGENTS, "Agents that are stale or unreachable";
        sources: IntGaugeVec = "cybermesh_sources" by ["state"], "Sources of gateways";
        silent_sources: IntGauge = SILENT_SOURCES, "Sources that are stale or unreachable";
    }
}

impl Gauges {
    pub(super) fn update(&self, version: &Version) {
        let reachability = |agent: &AgentRow| Some(agent.reachability.name());
        if let Some(silent) = count(version, &self.agents, &["healthy"], reachability) {
            self.silent_agents.set(silent);
        }
        if let Some(silent) = count(version, &self.sources, &["healthy", "behind"], SourceRow::state) {
            self.silent_sources.set(silent);
        }
    }
}

/// Sets the gauges of the `alive` and of the silent states, and returns the number of silent rows.
fn count<R: Row>(
    version: &Version,
    by_state: &IntGaugeVec,
    alive: &[&'static str],
    state_of: impl Fn(&R) -> Option<&'static str>,
) -> Option<i64> {
    let mut counts = BTreeMap::<_, i64>::new();
    for_each_row(version, |_, row: R| *counts.entry(state_of(&row)).or_default() += 1).ok()?;

    for name in alive.iter().copied().chain(SILENT) {
        by_state.with_label_values(&[name]).set(counts.get(&Some(name)).copied().unwrap_or(0));
    }
    Some(SILENT.into_iter().filter_map(|name| counts.get(&Some(name))).sum())
}
