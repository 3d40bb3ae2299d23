//! Counts the agents of all tenants by their reachability, for the metrics and the alert `AgentsSilent`.

use cybermesh_model::rows::AgentRow;
use cybermesh_proto::audit::Reachability;
use cybermesh_state::StateReader;
use prometheus::{IntGauge, IntGaugeVec, Opts, Registry};

use super::memory::for_each_row;
use super::sample::SILENT_AGENTS;

/// Registers the gauges, and returns the function that updates them.
pub(super) fn counter(
    state: &StateReader,
    registry: &Registry,
) -> prometheus::Result<impl Fn() + Send + Sync + use<>> {
    let agents = IntGaugeVec::new(Opts::new("cybermesh_agents", "Enrolled agents"), &["reachability"])?;
    let silent = IntGauge::new(SILENT_AGENTS, "Agents that are stale or unreachable")?;
    registry.register(Box::new(agents.clone()))?;
    registry.register(Box::new(silent.clone()))?;
    let state = state.clone();
    Ok(move || {
        let mut counts =
            [Reachability::Healthy, Reachability::Stale, Reachability::Unreachable].map(|one| (one, 0));
        let counted = for_each_row(&state.current(), |_, agent: AgentRow| {
            for (reachability, count) in &mut counts {
                *count += i64::from(*reachability == agent.reachability);
            }
        });
        // On an error the gauges keep their values. The engine handles failed stores.
        if counted.is_ok() {
            for (reachability, count) in counts {
                agents.with_label_values(&[reachability.name()]).set(count);
            }
            let [_, (_, stale), (_, unreachable)] = counts;
            silent.set(stale + unreachable);
        }
    })
}
