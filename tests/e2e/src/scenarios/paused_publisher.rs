//! Pauses the publisher until its term is over, and resumes it while another node publishes.
//!
//! **Checks**: a consumer sees no gap. The next publisher writes the backlog.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::operator::{pause_publisher, signal};
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError};

/// The number of records written before, during and at the end of each pause.
const RECORDS: u64 = 300;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The number of events with an outcome.
    pub events: usize,
    /// The number of records on all outbound topics.
    pub records: u64,
    /// The times from each pause until the backlog was published, sorted.
    pub waited: Vec<Duration>,
}

/// Pauses `rounds` publishers in sequence.
pub async fn run(plan: &Plan, rounds: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, rounds).await).await
}

async fn scenario(cluster: &mut TestCluster, rounds: u64) -> Result<Report, TestError> {
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    let mut waited = Vec::new();
    for _ in 0..rounds {
        producers.write(RECORDS + cluster.random_below(RECORDS))?;
        control.await_next_event(cluster).await?;
        let started = Instant::now();
        let paused = pause_publisher(cluster)?;
        producers.write(RECORDS)?;
        let events = producers.events.len();
        control
            .until(cluster, "the next publisher writes the backlog", |control| control.events.len() >= events)
            .await?;
        waited.push(started.elapsed());
        producers.write(RECORDS)?;
        control.await_next_event(cluster).await?;
        signal(cluster, paused, Signal::CONT)?;
        cluster.ready().await?;
    }
    producers.check_outcomes(cluster, &mut control).await?;
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    waited.sort_unstable();
    Ok(Report { events: control.events.len(), records: control.read, waited })
}
