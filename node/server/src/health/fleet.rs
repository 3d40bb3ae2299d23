//! Counts the agents and the sources of all tenants by their state, for the metrics and the alerts about their silence.

use std::collections::BTreeMap;

use cybermesh_model::rows::{AgentRow, Row, SourceRow};
use cybermesh_node_api::health::sample::{SILENT_AGENTS, SILENT_SOURCES};
use cybermesh_state::StateReader;
use prometheus::{IntGauge, IntGaugeVec, Opts, Registry};

use super::memory::for_each_row;

const SILENT: [&str; 2] = ["stale", "unreachable"];

/// The gauges of agents, or of sources.
struct Gauges {
    by_state: IntGaugeVec,
    silent: IntGauge,
    /// The states that are not silent.
    alive: &'static [&'static str],
}

impl Gauges {
    fn update<R: Row>(&self, state: &StateReader, state_of: impl Fn(&R) -> Option<&'static str>) {
        let mut counts = BTreeMap::<_, i64>::new();
        let counted =
            for_each_row(&state.current(), |_, row: R| *counts.entry(state_of(&row)).or_default() += 1);
        // On an error the gauges keep their values. The engine handles failed stores.
        if counted.is_ok() {
            for name in self.alive.iter().copied().chain(SILENT) {
                self.by_state.with_label_values(&[name]).set(counts.get(&Some(name)).copied().unwrap_or(0));
            }
            self.silent.set(SILENT.into_iter().filter_map(|name| counts.get(&Some(name))).sum::<i64>());
        }
    }
}

/// Registers the gauges, and returns the function that updates them.
pub(super) fn counter(
    state: &StateReader,
    registry: &Registry,
) -> prometheus::Result<impl Fn() + Send + Sync + use<>> {
    let agents = Gauges {
        by_state: IntGaugeVec::new(Opts::new("cybermesh_agents", "Enrolled agents"), &["reachability"])?,
        silent: IntGauge::new(SILENT_AGENTS, "Agents that are stale or unreachable")?,
        alive: &["healthy"],
    };
    let sources = Gauges {
        by_state: IntGaugeVec::new(Opts::new("cybermesh_sources", "Sources of gateways"), &["state"])?,
        silent: IntGauge::new(SILENT_SOURCES, "Sources that are stale or unreachable")?,
        alive: &["healthy", "behind"],
    };
    for gauges in [&agents, &sources] {
        registry.register(Box::new(gauges.by_state.clone()))?;
        registry.register(Box::new(gauges.silent.clone()))?;
    }

    let state = state.clone();
    Ok(move || {
        agents.update(&state, |agent: &AgentRow| Some(agent.reachability.name()));
        sources.update(&state, SourceRow::state);
    })
}
