//! The tasks that feed the [`Monitor`] until the node stops.

use std::sync::Arc;
use std::time::Duration;

use cybermesh_node_api::health::monitor::Monitor;
use cybermesh_service::time::now_ms;
use cybermesh_state::StateReader;
use prometheus::Registry;
use tokio::sync::watch;
use tokio::time::timeout;

use super::home::HomeChecks;
use super::policies::{Gauges, Rows};
use super::{fleet, readers, rules};

/// The metrics are read once a second, which is far below the shortest duration of an alert.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The home is checked every 5 s. The metrics report a full disk sooner.
const HOME_INTERVAL: Duration = Duration::from_secs(5);
/// The metrics of agents and quotas read a row for each, so they are updated only every 5 s.
const ROWS_INTERVAL: Duration = Duration::from_secs(5);

/// Samples the metrics.
pub(crate) async fn sample_metrics(
    monitor: Monitor,
    registry: Registry,
    stopped: watch::Receiver<bool>,
) -> Result<(), String> {
    repeat(SAMPLE_INTERVAL, stopped, move || monitor.on_metrics(&registry.gather())).await
}

/// Checks the home at once, so that the first answer is complete, and returns the task that repeats the checks.
pub(crate) fn check_home(
    monitor: Monitor,
    checks: HomeChecks,
    stopped: watch::Receiver<bool>,
) -> impl Future<Output = Result<(), String>> {
    monitor.on_home_checked(checks.run());
    repeat(HOME_INTERVAL, stopped, move || monitor.on_home_checked(checks.run()))
}

/// Registers the metrics of agents, rules, readers, policies and quotas, and returns the task that updates them.
pub(crate) fn count_rows(
    state: &StateReader,
    registry: &Registry,
    stopped: watch::Receiver<bool>,
) -> prometheus::Result<impl Future<Output = Result<(), String>> + use<>> {
    let count_rules = rules::counter(state, registry)?;
    let count_readers = readers::counter(state, registry)?;
    let count_agents = fleet::counter(state, registry)?;
    let gauges = Gauges::new(registry)?;
    let state = state.clone();
    Ok(repeat(ROWS_INTERVAL, stopped, move || {
        count_agents();
        count_rules();
        count_readers();
        // On an error the gauges keep their values. The engine handles failed stores.
        if let Ok(rows) = Rows::read(&state.current()) {
            gauges.set(&rows, now_ms());
        }
    }))
}

/// Runs `measure` on a blocking thread after each pause. A slow call delays only its own next call.
pub(crate) async fn repeat(
    pause: Duration,
    mut stopped: watch::Receiver<bool>,
    measure: impl Fn() + Send + Sync + 'static,
) -> Result<(), String> {
    let measure = Arc::new(measure);
    loop {
        // A closed channel also means that the node has stopped.
        let stop = async { stopped.wait_for(|stop| *stop).await.map(drop).unwrap_or_default() };
        if timeout(pause, stop).await.is_ok() {
            return Ok(());
        }
        let measure = Arc::clone(&measure);
        tokio::task::spawn_blocking(move || measure()).await.map_err(|error| error.to_string())?;
    }
}
