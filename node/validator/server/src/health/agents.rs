//! Counts the agents of all tenants by their state, for the metrics and the alerts about them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_model::rows::{AgentRow, TicketRow};
use cybermesh_model::view::ViewError;
use cybermesh_node_api::health::checks::Check;
use cybermesh_node_api::health::sample::{ENFORCING_AGENTS, FAILING_AGENTS, SILENT_AGENTS};
use cybermesh_proto::audit::Reachability;
use cybermesh_proto::message::Enforcement;
use cybermesh_proto::wire::Text;
use cybermesh_state::store::Version;
use prometheus::Registry;

use super::memory::for_each_row;

/// An agent acknowledges within a minute of its enrolment. One that has not, as after a recovery,
/// follows no rule. A new cluster gets the same time for its first agent.
const FIRST_REPORT: Duration = Duration::from_secs(60);

cybermesh_metrics::metrics! {
    struct Gauges("") {
        agents: IntGaugeVec = "cybermesh_agents" by ["reachability"], "Enrolled agents";
        silent: IntGauge = SILENT_AGENTS, "Agents that are stale or unreachable, or were never heard on this chain";
        failing: IntGauge = FAILING_AGENTS, "Healthy agents that are paused, or report a failure";
        enforcing: IntGauge = ENFORCING_AGENTS, "Healthy agents that are not paused, and have an output that works";
    }
}

pub(super) struct Agents {
    gauges: Gauges,
    /// Whether the chain continues another one. Its agents have reported before, and now need new
    /// tickets.
    is_recovered: bool,
    started: Instant,
}

impl Agents {
    pub(super) fn new(registry: &Registry, is_recovered: bool) -> Self {
        Self {
            gauges: Gauges::new(registry),
            is_recovered,
            started: Instant::now(),
        }
    }

    /// Sets the gauges, and returns the warning for a chain whose first agent has yet to report.
    /// `chain_ms` is the time of the newest block.
    pub(super) fn update(
        &self,
        version: &Version,
        chain_ms: u64,
    ) -> Result<Option<Check>, ViewError> {
        let mut counts = BTreeMap::<_, i64>::new();
        let (mut silent, mut failing, mut enforcing) = (0, 0, 0);
        let mut has_reported = false;
        for_each_row(version, |_, agent: AgentRow| {
            *counts.entry(agent.reachability.name()).or_default() += 1;
            has_reported |= agent.last.is_some() || self.is_recovered;
            match agent.last.as_ref().map(|last| &last.enforcement) {
                _ if agent.reachability != Reachability::Healthy => silent += 1,
                Some(report) => {
                    failing += i64::from(report.failed > 0 || report.paused_until_ms > 0);
                    enforcing += i64::from(enforces(report));
                }
                None => {
                    let age = Duration::from_millis(chain_ms.saturating_sub(agent.enrolled_ms));
                    silent += i64::from(age > FIRST_REPORT);
                }
            }
        })?;

        for name in ["healthy", "stale", "unreachable"] {
            let count = counts.get(name).copied().unwrap_or(0);
            self.gauges.agents.with_label_values(&[name]).set(count);
        }
        // An agent that nobody has started yet is no outage.
        self.gauges
            .silent
            .set(if has_reported { silent } else { 0 });
        self.gauges.failing.set(failing);
        self.gauges.enforcing.set(enforcing);

        // A cluster without any ticket enforces its rules in another way.
        let mut expects_agents = !counts.is_empty();
        for_each_row(version, |_, ticket: TicketRow| {
            expects_agents |= !ticket.withdrawn
        })?;
        let is_missed = expects_agents && !has_reported && self.started.elapsed() > FIRST_REPORT;
        Ok(is_missed.then(|| {
            Check::warning(
                "agents",
                "no agent has ever reported, so no host is known to enforce the bans",
                "start an agent; see docs/start/block.md",
                "cybermesh agent list",
            )
        }))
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
