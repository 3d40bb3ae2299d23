//! One producer keeps no rule: it writes tens of thousands of events at once, with holes in their numbers, numbers used twice, and some
//! far ahead.
//!
//! **Demands**: what others write meanwhile has its outcome while that partition still lags; and it does not lag for ever.

use std::time::{Duration, Instant};

use crate::error::ensure;
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, operator};

/// Where the flood comes in, in one partition: others write elsewhere.
const TOPIC: &str = "ai.evidence.v1";
/// 300 records of the others, before and meanwhile.
const RECORDS: u64 = 300;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// What the others waited for all of their outcomes: before, and beside the flood.
    pub waited: [Duration; 2],
    /// Records that a node still had before itself when the others had theirs.
    pub lag: u64,
    /// From the flood's begin until no node lagged.
    pub drained: Duration,
}

/// Floods one partition with so many events.
pub async fn run(plan: &Plan, events: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, events).await).await
}

async fn scenario(cluster: &mut TestCluster, events: u64) -> Result<Report, TestError> {
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    let started = Instant::now();
    producers.write_and_wait(cluster, &mut control, RECORDS).await?;
    let before = started.elapsed();
    producers.flood(TOPIC, events)?;
    let started = Instant::now();
    producers.write_and_wait(cluster, &mut control, RECORDS).await?;
    let waited = [before, started.elapsed()];
    let lag = operator::lag(cluster).await?;
    ensure(lag > 0, || "the flood was over before the others had their outcomes".into())?;
    let mut left = Ok(lag);
    cluster
        .until("nobody lags", async |cluster| {
            left = operator::lag(cluster).await;
            !matches!(left, Ok(1..))
        })
        .await?;
    left?;
    let drained = started.elapsed();
    producers.check_outcomes(cluster, &mut control).await?;
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    Ok(Report { waited, lag, drained })
}
