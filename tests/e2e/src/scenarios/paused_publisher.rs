//! The node that publishes sleeps through its term, and wakes while another one publishes.
//!
//! **Demands**: whoever reads committed records sees each once and in order all the while; the next term sends what waited.

use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::operator::{pause_publisher, signal};
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError};

/// 300 records each before it sleeps, while it does, and when it wakes.
const RECORDS: u64 = 300;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Events with an outcome, each once.
    pub events: usize,
    /// Records of all outbound topics.
    pub records: u64,
    /// From falling asleep until everything that waited had gone out, sorted.
    pub waited: Vec<Duration>,
}

/// So many publishers fall asleep, one after the other.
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
            .until(cluster, "the next term sends what waited", |control| control.events.len() >= events)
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
