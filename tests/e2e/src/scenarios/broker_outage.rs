//! Stops the broker while events arrive through the API.
//!
//! **Checks**: events are decided throughout, and the nodes count the records that wait. After the broker returns, all
//! records are published and no event is lost.

use std::time::{Duration, Instant};

use crate::bridges::{UNPUBLISHED, await_bus};
use crate::control::ControlObserver;
use crate::load::Load;
use crate::operator::largest;
use crate::{Plan, TestCluster, TestError, broker};

/// The load in events per second.
const RATE: u64 = 100;
/// The maximum number of events in flight for each session.
const IN_FLIGHT: usize = 100;

/// Runs the scenario with an outage of `seconds`, and returns the rows of the report.
pub async fn run(plan: &Plan, seconds: u64) -> Result<Vec<(&'static str, String)>, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, Duration::from_secs(seconds)).await).await
}

async fn scenario(
    cluster: &mut TestCluster,
    outage: Duration,
) -> Result<Vec<(&'static str, String)>, TestError> {
    let mut control = ControlObserver::start(cluster).await?;
    let mut load = Load::paced(cluster, IN_FLIGHT, RATE)?;
    control.await_next_event(cluster).await?;
    let log_lengths = |cluster: &TestCluster| {
        (0..cluster.n()).map(|index| cluster.count_log_lines(index, "")).collect::<Vec<_>>()
    };
    let lines_before = log_lengths(cluster);
    broker::set_state("down")?;
    let before = load.done();
    let longest = load.longest_pause(cluster, outage, |_| {}).await?;
    let decided = load.done() - before;
    let sent = load.finish().await?;
    let are_counted =
        async |cluster: &TestCluster| largest(cluster, UNPUBLISHED).await.is_ok_and(|count| count >= decided);
    cluster.until("a node counts the records of the outage", are_counted).await?;
    let lines: Vec<_> =
        log_lengths(cluster).iter().zip(lines_before).map(|(now, before)| now - before).collect();

    broker::set_state("up")?;
    let started = Instant::now();
    await_bus(cluster, 0).await?;
    let caught_up = started.elapsed();
    let applied = cluster.check_invariants(&sent).await?.applied;
    Ok(vec![
        ("events applied", format!("{applied}; lost 0, duplicated 0")),
        (
            "decided during the outage",
            format!("{decided}; the longest pause took {} ms", longest.as_millis()),
        ),
        ("all records published after", format!("{} ms", caught_up.as_millis())),
        ("lines in each log", format!("{lines:?}")),
    ])
}
