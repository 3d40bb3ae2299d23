//! Kills more nodes than the cluster tolerates.
//!
//! **Checks**: the cluster stops deciding, loses no event, and continues when the nodes return.

use std::time::{Duration, Instant, SystemTime};

use tokio::time::interval;

use crate::error::ensure;
use crate::load::Load;
use crate::{Plan, TestCluster, TestError};

/// The maximum number of events in flight for each session.
const IN_FLIGHT: usize = 100;
/// The period in which no block may be decided. With a quorum, the period would span many views.
const STALL: Duration = Duration::from_secs(5);

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The number of outages.
    pub rounds: u64,
    /// The number of applied events.
    pub applied: u64,
    /// The times from each restart to the next decision, sorted.
    pub resumed: Vec<Duration>,
}

/// The nodes to kill.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Down {
    /// Half of the nodes. The remaining nodes must not decide any block.
    Half,
    /// All nodes simultaneously.
    All,
}

/// Kills and restarts the nodes `rounds` times under load.
pub async fn run(plan: &Plan, down: Down, rounds: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, down, rounds).await).await
}

async fn scenario(cluster: &mut TestCluster, down: Down, rounds: u64) -> Result<Report, TestError> {
    let mut load = Load::start(cluster, IN_FLIGHT)?;
    let mut report = Report { rounds, ..Report::default() };
    for _ in 0..rounds {
        let events = 1 + cluster.random_below(500);
        load.await_events(cluster, events).await?;
        match down {
            Down::All => cluster.kill_all()?,
            Down::Half => {
                let first = usize::try_from(cluster.random_below(cluster.n() as u64)).unwrap_or_default();
                for offset in 0..cluster.n() / 2 {
                    cluster.kill((first + offset) % cluster.n())?;
                }
                expect_stall(cluster).await?;
            }
        }
        let started = SystemTime::now();
        cluster.start_all()?;
        cluster
            .until("a new block is decided", async |cluster| cluster.has_decided_since(started).await)
            .await?;
        report.resumed.push(started.elapsed().unwrap_or_default());
        cluster.ready().await?;
    }
    let sent = load.finish().await?;
    report.applied = cluster.check_invariants(&sent).await?.applied;
    report.resumed.sort_unstable();
    Ok(report)
}

/// Checks that the height stops growing. Certificates formed before the kills may still arrive at first.
async fn expect_stall(cluster: &mut TestCluster) -> Result<(), TestError> {
    let mut ticks = interval(STALL / 10);
    let mut height = cluster.height().await;
    let mut since = Instant::now();
    let started = Instant::now();
    while since.elapsed() < STALL {
        ticks.tick().await;
        let newer = cluster.height().await;
        ensure(newer > 0, || "the nodes that are left do not answer".to_owned())?;
        if newer != height {
            height = newer;
            since = Instant::now();
        }
        ensure(started.elapsed() < 2 * STALL, || {
            "half of the nodes keep deciding without a quorum".to_owned()
        })?;
    }
    Ok(())
}
