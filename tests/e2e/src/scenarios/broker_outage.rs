//! Stops the broker while events arrive through the API.
//!
//! **Checks**: events are decided until the unpublished records reach the `backlog` limit, and are then
//! deferred. After the broker returns, all records are published and no event is lost.

use std::time::{Duration, Instant};

use crate::error::ensure;
use crate::load::Load;
use crate::operator::{govern, metric};
use crate::{Plan, TestCluster, TestError, broker};

/// The limit on unpublished records, set to the lowest allowed value.
const BACKLOG: u64 = 1000;
/// The maximum number of events in flight for each session.
const IN_FLIGHT: usize = 100;
/// The number of events before the outage and after it.
const EVENTS: u64 = 500;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The number of applied events.
    pub applied: u64,
    /// The number of events decided during the outage.
    pub decided_in_outage: u64,
    /// The peak number of unpublished records.
    pub waiting: u64,
    /// The time from the broker's return until `EVENTS` more events were decided.
    pub resumed: Duration,
    /// The number of lines that each node logged during the outage.
    pub lines: Vec<usize>,
}

/// Runs the scenario with an outage of `seconds`.
pub async fn run(plan: &Plan, seconds: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, Duration::from_secs(seconds)).await).await
}

async fn scenario(cluster: &mut TestCluster, outage: Duration) -> Result<Report, TestError> {
    let mut load = Load::start(cluster, IN_FLIGHT)?;
    govern(cluster, &["gov", "propose", "change-parameters", &format!("backlog={BACKLOG}")]).await?;
    load.await_events(cluster, EVENTS).await?;
    let log_lengths = |cluster: &TestCluster| {
        (0..cluster.n()).map(|index| cluster.count_log_lines(index, "")).collect::<Vec<_>>()
    };
    let before = load.done();
    let lines_before = log_lengths(cluster);
    broker::set_state("down")?;
    let started = Instant::now();
    let mut waiting = 0;
    let mut failed = None;
    cluster
        .until("the outage is over", async |cluster| {
            for index in 0..cluster.n() {
                match metric(cluster, index, "cybermesh_bus_unpublished_records").await {
                    Ok(behind) => waiting = waiting.max(behind),
                    Err(fault) => failed = Some(fault),
                }
            }
            failed.is_some() || started.elapsed() >= outage
        })
        .await?;
    failed.map_or(Ok(()), Err)?;
    let decided_in_outage = load.done() - before;
    // Voters tolerate twice the backlog at which leaders stop proposing events.
    ensure((BACKLOG..=2 * BACKLOG).contains(&waiting), || {
        format!(
            "{waiting} records were unpublished, the limit is {BACKLOG}; {decided_in_outage} events were decided"
        )
    })?;
    let lines = log_lengths(cluster).iter().zip(lines_before).map(|(now, before)| now - before).collect();
    broker::set_state("up")?;
    let started = Instant::now();
    load.await_events(cluster, EVENTS).await?;
    let resumed = started.elapsed();
    let applied = cluster.check_invariants(&load.finish().await?).await?.applied;
    Ok(Report { applied, decided_in_outage, waiting, resumed, lines })
}
