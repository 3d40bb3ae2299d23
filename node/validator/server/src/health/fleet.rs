//! Counts the agents and the sources of all tenants by their state, for the metrics and the alerts
//! about their silence.

use std::collections::BTreeMap;

use cybermesh_model::rows::{AgentRow, KeyRow, Row, SourceRow, Space, keys, read};
use cybermesh_node_api::health::sample::{
    ENFORCING_AGENTS, FAILING_AGENTS, REPORTING_SOURCES, SILENT_AGENTS, SILENT_SOURCES,
};
use cybermesh_proto::audit::Reachability;
use cybermesh_proto::message::Enforcement;
use cybermesh_proto::wire::Text;
use cybermesh_state::store::Version;
use prometheus::IntGaugeVec;

use super::memory::for_each_row;

const SILENT: [&str; 2] = ["stale", "unreachable"];
/// An agent acknowledges within a minute of its enrolment. One that has not, as after a recovery,
/// follows no rule.
const FIRST_REPORT_MS: u64 = 60_000;

cybermesh_metrics::metrics! {
    pub(super) struct Gauges("") {
        agents: IntGaugeVec = "cybermesh_agents" by ["reachability"], "Enrolled agents";
        silent_agents: IntGauge = SILENT_AGENTS, "Agents that are stale or unreachable, or were never heard on this chain";
        failing_agents: IntGauge = FAILING_AGENTS, "Healthy agents that are paused, or report a failure";
        enforcing_agents: IntGauge = ENFORCING_AGENTS, "Healthy agents that are not paused, and have an output that works";
        sources: IntGaugeVec = "cybermesh_sources" by ["state"], "Sources of gateways";
        silent_sources: IntGauge = SILENT_SOURCES, "Sources that are stale or unreachable";
        reporting_sources: IntGauge = REPORTING_SOURCES, "Sources that are healthy or behind";
    }
}

impl Gauges {
    /// `chain_ms` is the time of the newest block.
    pub(super) fn update(&self, version: &Version, chain_ms: u64) {
        let (mut failing, mut enforcing, mut unheard) = (0, 0, 0);
        let reachability = |agent: &AgentRow| {
            match agent.last.as_ref().map(|last| &last.enforcement) {
                _ if agent.reachability != Reachability::Healthy => {}
                Some(report) => {
                    failing += i64::from(report.failed > 0 || report.paused_until_ms > 0);
                    enforcing += i64::from(enforces(report));
                }
                None => {
                    unheard +=
                        i64::from(chain_ms.saturating_sub(agent.enrolled_ms) > FIRST_REPORT_MS)
                }
            }
            Some(agent.reachability.name())
        };
        if let Some([_, silent]) = count(version, &self.agents, &["healthy"], reachability) {
            self.silent_agents.set(silent + unheard);
            self.failing_agents.set(failing);
            self.enforcing_agents.set(enforcing);
        }
        // A source ends with its key. Nobody could retire that of a removed host.
        let state = |source: &SourceRow| {
            let key = read::<KeyRow>(version, &keys::by_kid(Space::Keys, &source.kid));
            let has_ended = matches!(key, Ok(Some(key)) if key.end.is_some());
            source.state().filter(|_| !has_ended)
        };
        if let Some([alive, silent]) = count(version, &self.sources, &["healthy", "behind"], state)
        {
            self.reporting_sources.set(alive);
            self.silent_sources.set(silent);
        }
    }
}

/// Returns whether an agent blocks anything. A failure without a subject is that of a whole output.
fn enforces(report: &Enforcement) -> bool {
    let has_failed = |output: &Text<32>| {
        report
            .failures
            .iter()
            .any(|failure| failure.output == *output && failure.value.as_str().is_empty())
    };
    let is_broken = report.failed > 0 && report.outputs.iter().all(has_failed);
    report.paused_until_ms == 0 && !is_broken
}

/// Sets the gauges of the `alive` and of the silent states, and returns the numbers of rows in
/// both.
fn count<R: Row>(
    version: &Version,
    by_state: &IntGaugeVec,
    alive: &[&'static str],
    mut state_of: impl FnMut(&R) -> Option<&'static str>,
) -> Option<[i64; 2]> {
    let mut counts = BTreeMap::<_, i64>::new();
    for_each_row(version, |_, row: R| {
        *counts.entry(state_of(&row)).or_default() += 1
    })
    .ok()?;

    for name in alive.iter().copied().chain(SILENT) {
        by_state
            .with_label_values(&[name])
            .set(counts.get(&Some(name)).copied().unwrap_or(0));
    }
    Some([alive, &SILENT].map(|names| {
        names
            .iter()
            .filter_map(|name| counts.get(&Some(*name)))
            .sum()
    }))
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::message::EnforcementFailure;
    use cybermesh_proto::wire::List;

    use super::*;

    /// Returns the report of an agent with two outputs. A failure is an output and a subject.
    fn report(failures: &[(&str, &str)]) -> Enforcement {
        let failure = |(output, value): &(&str, &str)| EnforcementFailure {
            output: Text::new(output).unwrap(),
            kind: Text::default(),
            value: Text::new(value).unwrap(),
            reason: Text::default(),
        };
        Enforcement {
            outputs: List::new(
                ["nftables", "file"]
                    .map(|name| Text::new(name).unwrap())
                    .into(),
            )
            .unwrap(),
            failed: failures.len().try_into().unwrap(),
            failures: List::new(failures.iter().map(failure).collect()).unwrap(),
            ..Enforcement::default()
        }
    }

    #[test]
    fn agent_enforces_unless_it_is_paused_or_all_its_outputs_have_failed() {
        assert!(enforces(&report(&[])));
        assert!(enforces(&report(&[("nftables", "")])));
        assert!(enforces(&report(&[
            ("nftables", ""),
            ("file", "192.0.2.1")
        ])));
        assert!(!enforces(&report(&[("nftables", ""), ("file", "")])));
        assert!(!enforces(&Enforcement {
            paused_until_ms: 1,
            ..report(&[])
        }));
    }
}
