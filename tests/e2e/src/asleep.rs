//! The node that publishes sleeps through its term, and wakes while another one publishes.
//!
//! **Demands**: whoever reads committed records sees each once and in order all the while; the next term sends what waited.

use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::bus::publisher;
use crate::fault::ensure;
use crate::writers::KafkaProducers;
use crate::{Plan, TestCluster, TestError};

/// 300 records each before it sleeps, while it does, and when it wakes.
const RECORDS: u64 = 300;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Events with an outcome, each once.
    pub events: usize,
    /// Records of all outbound topics.
    pub records: u64,
    /// From falling asleep until everything that waited had gone out, sorted.
    pub waited: Vec<Duration>,
}

/// So many publishers fall asleep, one after the other.
pub async fn run(plan: &Plan, rounds: u64) -> Result<Tally, TestError> {
    TestCluster::run(plan, async |rig| scenario(rig, rounds).await).await
}

async fn scenario(rig: &mut TestCluster, rounds: u64) -> Result<Tally, TestError> {
    let (mut writers, mut control) = KafkaProducers::start(rig).await?;
    let mut waited = Vec::new();
    for _ in 0..rounds {
        writers.write(RECORDS + rig.random_below(RECORDS))?;
        control.await_next_event(rig).await?;
        let (begin, paused) = (Instant::now(), pause_publisher(rig)?);
        writers.write(RECORDS)?;
        let events = writers.events.len();
        control
            .until(rig, "the next term sends what waited", |control| control.events.len() >= events)
            .await?;
        waited.push(begin.elapsed());
        writers.write(RECORDS)?;
        control.await_next_event(rig).await?;
        signal(rig, paused, Signal::CONT)?;
        rig.ready().await?;
    }
    writers.check_outcomes(rig, &mut control).await?;
    rig.check_invariants(&writers.sent_by_correct()).await?;
    waited.sort_unstable();
    Ok(Tally { events: control.events.len(), records: control.read, waited })
}

/// Stops the node that publishes, wherever in its work it is.
pub(crate) fn pause_publisher(rig: &TestCluster) -> Result<usize, TestError> {
    let (_, index) = publisher(rig).ok_or_else(|| TestError::Violation("nobody publishes".into()))?;
    signal(rig, index, Signal::STOP)?;
    Ok(index)
}

/// Sends a signal to a node's process.
pub(crate) fn signal(rig: &TestCluster, index: usize, signal: Signal) -> Result<(), TestError> {
    let pid = rig.local.nodes.get(index).and_then(|node| node.pid());
    let pid = pid.and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
    ensure(pid.is_some(), || format!("{} does not run", rig.name(index)))?;
    pid.map_or(Ok(()), |pid| Ok(kill_process(pid, signal).map_err(std::io::Error::from)?))
}
