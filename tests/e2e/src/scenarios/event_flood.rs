//! One producer floods a partition with events whose sequence numbers are skipped, reused or far ahead.
//!
//! **Checks**: the events of other producers are decided while the flooded partition still lags, and the lag
//! eventually reaches zero.

use std::time::{Duration, Instant};

use crate::error::ensure;
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, bridges};

/// The flooded topic. The other producers write to a different topic.
const TOPIC: &str = "ai.evidence.v1";
/// The number of records from the other producers, both before and during the flood.
const RECORDS: u64 = 300;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The time until the other producers had all their outcomes, before and during the flood.
    pub waited: [Duration; 2],
    /// The records of the flood without an outcome, at the moment when the other producers had their outcomes.
    pub lag: u64,
    /// The time from the start of the flood until no bridge lagged.
    pub drained: Duration,
}

/// Floods one partition with `events` events.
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
    let lag = events.saturating_sub((control.events.len() - producers.events.len()) as u64);
    // One record in a hundred reuses a number, and so may never get an outcome.
    ensure(lag > events / 50, || {
        "the flood was drained before the other producers had their outcomes".into()
    })?;
    producers.await_delivery(cluster).await?;
    bridges::await_bus(cluster).await?;
    let drained = started.elapsed();
    producers.check_outcomes(cluster, &mut control).await?;
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    Ok(Report { waited, lag, drained })
}
