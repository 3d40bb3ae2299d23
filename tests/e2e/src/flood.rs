//! One producer keeps no rule: it writes tens of thousands of events at once, with holes in their numbers, numbers used twice, and some
//! far ahead.
//!
//! **Demands**: what others write meanwhile has its outcome while that partition still lags; and it does not lag for ever.

use std::time::{Duration, Instant};

use crate::fault::ensure;
use crate::writers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, ask};

/// Where the flood comes in, in one partition: others write elsewhere.
const TOPIC: &str = "ai.evidence.v1";
/// 300 records of the others, before and meanwhile.
const RECORDS: u64 = 300;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// What the others waited for all of their outcomes: before, and beside the flood.
    pub waited: [Duration; 2],
    /// Records that a node still had before itself when the others had theirs.
    pub lag: u64,
    /// From the flood's begin until no node lagged.
    pub drained: Duration,
}

/// Floods one partition with so many events.
pub async fn run(plan: &Plan, events: u64) -> Result<Tally, TestError> {
    TestCluster::run(plan, async |rig| scenario(rig, events).await).await
}

async fn scenario(rig: &mut TestCluster, events: u64) -> Result<Tally, TestError> {
    let (mut writers, mut control) = KafkaProducers::start(rig).await?;
    let begin = Instant::now();
    writers.write_and_wait(rig, &mut control, RECORDS).await?;
    let before = begin.elapsed();
    writers.flood(TOPIC, events)?;
    let begin = Instant::now();
    writers.write_and_wait(rig, &mut control, RECORDS).await?;
    let waited = [before, begin.elapsed()];
    let lag = ask::lag(rig).await?;
    ensure(lag > 0, || "the flood was over before the others had their outcomes".into())?;
    let mut left = Ok(lag);
    rig.until("nobody lags", async |rig| {
        left = ask::lag(rig).await;
        !matches!(left, Ok(1..))
    })
    .await?;
    left?;
    let drained = begin.elapsed();
    writers.check_outcomes(rig, &mut control).await?;
    rig.check_invariants(&writers.sent_by_correct()).await?;
    Ok(Tally { waited, lag, drained })
}
