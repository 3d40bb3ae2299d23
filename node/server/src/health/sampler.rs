//! The tasks that feed the [`Monitor`] until the node stops.

use std::sync::Arc;
use std::time::Duration;

use cybermesh_state::StateReader;
use prometheus::Registry;
use tokio::sync::watch;
use tokio::time::timeout;

use super::fleet;
use super::home::HomeChecks;
use super::monitor::Monitor;

/// The metrics are read once a second, which is far below the shortest duration of an alert.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The home is checked every 5 s. The metrics report a full disk sooner.
const HOME_INTERVAL: Duration = Duration::from_secs(5);
/// The count of agents reads the row of each, so it runs only every 5 s.
const AGENTS_INTERVAL: Duration = Duration::from_secs(5);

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

/// Registers the metrics of agents, and returns the task that updates them.
pub(crate) fn count_agents(
    state: &StateReader,
    registry: &Registry,
    stopped: watch::Receiver<bool>,
) -> prometheus::Result<impl Future<Output = Result<(), String>> + use<>> {
    Ok(repeat(AGENTS_INTERVAL, stopped, fleet::counter(state, registry)?))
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
