//! Each validator in turn censors the bridges: it takes part in consensus and keeps their connections open, but takes no event
//! and serves no height.
//!
//! **Checks**: every event is decided through another validator, and no valid event gets a dead letter.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::node_proxy::NodeProxy;
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError};

/// The number of events in each validator's round.
const EVENTS: u64 = 300;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The number of events with an outcome.
    pub events: usize,
    /// The time from writing each round's records to their last outcome, sorted.
    pub waited: Vec<Duration>,
}

/// Runs one round for each validator.
pub async fn run(plan: &Plan) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster).await).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<Report, TestError> {
    cluster.stop_bridges()?;
    let nodes = cluster.n();
    let mut censors = Vec::new();
    for node in 0..nodes {
        censors.push(NodeProxy::between(cluster, 0..nodes, node..node + 1).await?);
    }
    cluster.start_bridges()?;
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;

    let mut waited = Vec::new();
    for censor in censors {
        censor.is_cut.store(true, Ordering::Relaxed);
        let started = Instant::now();
        producers.write_and_wait(cluster, &mut control, EVENTS).await?;
        waited.push(started.elapsed());
        producers.check_outcomes(cluster, &mut control).await?;
        censor.is_cut.store(false, Ordering::Relaxed);
    }

    cluster.check_invariants(&producers.sent_by_correct()).await?;
    waited.sort_unstable();
    Ok(Report { events: control.events.len(), waited })
}
