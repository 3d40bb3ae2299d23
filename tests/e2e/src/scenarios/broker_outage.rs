//! The broker is away for long, while events come by the API.
//!
//! **Demands**: events are decided until as many records wait as administrators allow, then held back; once the broker is there, all of
//! it goes out, and nothing is lost.

use std::time::{Duration, Instant};

use crate::error::ensure;
use crate::load::Load;
use crate::operator::{govern, metric};
use crate::{Plan, TestCluster, TestError, broker};

/// 1,000 records may wait: the least that administrators can allow.
const BACKLOG: u64 = 1000;
/// 100 events under way in each lane.
const IN_FLIGHT: usize = 100;
/// 500 events before, and after.
const EVENTS: u64 = 500;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Events applied, once each.
    pub applied: u64,
    /// Those of them that were decided from its end on, until it came back.
    pub decided_in_outage: u64,
    /// The most records that waited.
    pub waiting: u64,
    /// From the broker's return until events went on.
    pub resumed: Duration,
    /// Lines that each node wrote about it.
    pub lines: Vec<usize>,
}

/// Takes the broker away for so many seconds.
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
        .until("the broker may come back", async |cluster| {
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
    // Voters let pass twice of what leaders propose by.
    ensure((BACKLOG..=2 * BACKLOG).contains(&waiting), || {
        format!("{waiting} records waited, {BACKLOG} may; {decided_in_outage} events were decided")
    })?;
    let lines = log_lengths(cluster).iter().zip(lines_before).map(|(now, before)| now - before).collect();
    broker::set_state("up")?;
    let started = Instant::now();
    load.await_events(cluster, EVENTS).await?;
    let resumed = started.elapsed();
    let applied = cluster.check_invariants(&load.finish().await?).await?.applied;
    Ok(Report { applied, decided_in_outage, waiting, resumed, lines })
}
