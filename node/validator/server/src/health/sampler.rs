//! The tasks that feed the [`Monitor`] until the node stops.

use std::time::{Duration, Instant};

use cybermesh_node_api::health::monitor::Monitor;
use cybermesh_node_api::health::sample::CHAIN_AHEAD;
use cybermesh_service::time::now_ms;
use cybermesh_state::StateReader;
use prometheus::Registry;
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::timeout;

use super::agents::Agents;
use super::home::HomeChecks;
use super::policies::{Gauges, Rows};
use super::{newest, readers, rules, sources};

/// The metrics are read once a second, which is far below the shortest duration of an alert.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The home is checked every 5 s. The metrics report a full disk sooner.
const HOME_INTERVAL: Duration = Duration::from_secs(5);
/// The metrics of agents and quotas read a row for each, so they are updated only every 5 s.
const ROWS_INTERVAL: Duration = Duration::from_secs(5);

cybermesh_metrics::metrics! {
    struct ChainTime("") {
        ahead: IntGauge = CHAIN_AHEAD, "Time by which the newest block is dated ahead of this node's clock, or 0";
    }
}

/// Samples the metrics.
pub(crate) async fn sample_metrics(
    monitor: Monitor,
    registry: Registry,
    stopped: watch::Receiver<bool>,
) -> Result<(), JoinError> {
    repeat(SAMPLE_INTERVAL, stopped, move || {
        monitor.on_metrics(&registry.gather())
    })
    .await
}

/// Checks the home at once, so that the first answer is complete, and returns the task that repeats
/// the checks.
pub(crate) fn check_home(
    monitor: Monitor,
    checks: HomeChecks,
    stopped: watch::Receiver<bool>,
) -> impl Future<Output = Result<(), JoinError>> {
    monitor.on_home_checked(checks.run());
    repeat(HOME_INTERVAL, stopped, move || {
        monitor.on_home_checked(checks.run())
    })
}

/// Registers the metrics of the chain's time, agents, sources, rules, readers, policies and quotas, and
/// returns the task that updates them.
pub(crate) fn count_rows(
    monitor: Monitor,
    state: &StateReader,
    is_recovered: bool,
    registry: &Registry,
    stopped: watch::Receiver<bool>,
) -> impl Future<Output = Result<(), JoinError>> + use<> {
    let rules = rules::Gauges::new(registry);
    let readers = readers::Gauges::new(registry);
    let agents = Agents::new(registry, is_recovered);
    let sources = sources::Gauges::new(registry);
    let mut newest = newest::Search::default();
    let policies = Gauges::new(registry);
    let ChainTime { ahead } = ChainTime::new(registry);

    let state = state.clone();
    let mut rules_due = Instant::now();
    // After a failed read the gauges keep their values. The engine handles failed stores.
    repeat(ROWS_INTERVAL, stopped, move || {
        if let Ok(time) = state.time_of(state.newest().height) {
            ahead.set((time.ms().saturating_sub(now_ms()) / 1000).cast_signed());
            if let Err(error) = newest.update(&state, time.ms()) {
                tracing::debug!(event = "newest_unknown", %error);
            }
            let version = state.current();
            if let Ok(unheard) = agents.update(&version, time.ms())
                && let Ok(mut edges) = sources.update(&version, now_ms())
            {
                edges.checks.extend(unheard);
                edges.newest = newest.found;
                monitor.on_edges_measured(edges);
            }
        }
        if Instant::now() >= rules_due {
            rules_due = rules.update(&state.current());
        }
        readers.update(&state.current(), now_ms());
        if let Ok(rows) = Rows::read(&state.current()) {
            policies.set(&rows, now_ms());
            monitor.on_keys_measured(rows.busiest(&state.current(), now_ms()));
        }
    })
}

/// Runs `measure` on a blocking thread after each pause. A slow call delays only its own next call.
async fn repeat(
    pause: Duration,
    mut stopped: watch::Receiver<bool>,
    mut measure: impl FnMut() + Send + 'static,
) -> Result<(), JoinError> {
    // A closed channel also means that the node has stopped.
    while timeout(pause, stopped.wait_for(|stop| *stop))
        .await
        .is_err()
    {
        let measured = tokio::task::spawn_blocking(move || {
            measure();
            measure
        });
        measure = measured.await?;
    }
    Ok(())
}
