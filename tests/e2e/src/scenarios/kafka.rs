//! Sends events through Kafka while nodes are killed and the broker restarts. Every second kill hits the
//! publisher, at each of its steps in turn. At one point all nodes are killed simultaneously.
//!
//! **Checks**: the applied events, rejected events and dead letters match exactly what the producers wrote.
//! Every record on `control.*` is proven and follows no gap. The saved topics verify offline.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_proto::Height;

use crate::operator::metric;
use crate::producers::KafkaProducers;
use crate::steps::{Step, StepWatcher};
use crate::{Plan, TestCluster, TestError, broker, saved};

/// The longest downtime of a killed node. Random downtimes fall on both sides of the takeover delay.
const DOWN_MS_MAX: u64 = 3000;
/// The number of events that follow a publisher's death, so that records wait for the next publisher.
const AFTER_KILL: u64 = 20;

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Records written by producers.
    pub sent: u64,
    /// The number of applied events.
    pub applied: u64,
    /// Events decided without effect.
    pub rejected: u64,
    /// Records that are unsigned or wrongly signed.
    pub invalid: u64,
    /// The number of dead letters, at least one for each invalid record.
    pub dead_letters: u64,
    /// The number of records on all outbound topics.
    pub records: u64,
    /// The number of further copies of these records.
    pub repeated: u64,
    /// The times from a publisher's death to the first record of a later height, sorted.
    pub failovers: Vec<Duration>,
    /// The number of kills of each node.
    pub kills: Vec<u64>,
    /// The number of kills of the publisher at each of its steps.
    pub publishers: BTreeMap<Step, u64>,
    /// The time until every event had an outcome, in seconds.
    pub seconds: u64,
    /// The number of records verified offline.
    pub saved: usize,
}

/// Spreads `kills` kills over `events` events, restarts the broker once, and runs the final checks.
pub async fn run(plan: &Plan, kills: u64, events: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, kills, events).await).await
}

async fn scenario(cluster: &mut TestCluster, kills: u64, events: u64) -> Result<Report, TestError> {
    let started = Instant::now();
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    let mut publishers = BTreeMap::new();
    let mut failovers = Vec::new();
    let mut steps = Step::ALL.into_iter().cycle();
    for kill in 0..kills {
        let share = events / (kills + 1);
        if kill == kills / 2 {
            broker::set_state("down")?;
            broker::set_state("up")?;
        }
        if kill == kills / 4 {
            producers.write(share / 2)?;
            control.await_next_event(cluster).await?;
            cluster.kill_all()?;
            cluster.start_all()?;
        }
        let index = if kill % 2 == 0
            && let Some(step) = steps.next()
        {
            // With all four nodes up, the measurement shows the death of the publisher alone.
            cluster.ready().await?;
            producers.write_and_wait(cluster, &mut control, 1).await?;
            let expected = StepWatcher::start(step, cluster);
            producers.write(share)?;
            *publishers.entry(step).or_default() += 1;
            let index = expected.wait(cluster).await?;
            cluster.kill(index)?;
            let killed = Instant::now();
            let other = usize::from(index == 0);
            let height = metric(cluster, other, "cybermesh_engine_certified_height").await?;
            // The dead node may have published one height more. Each group of events causes a further height. Their
            // partitions belong to all nodes, so the dead node delays only some of them.
            for height in [height, height + 1] {
                producers.write(AFTER_KILL)?;
                control.await_height_above(Height::new(height))?;
            }
            failovers.push(killed.elapsed());
            index
        } else {
            producers.write(share)?;
            // The kill should hit a node while events are in flight.
            control.await_next_event(cluster).await?;
            let index = cluster.least_killed();
            cluster.kill(index)?;
            index
        };
        let up = Instant::now() + Duration::from_millis(cluster.random_below(DOWN_MS_MAX));
        cluster.until("the downtime is over", async |_| Instant::now() >= up).await?;
        cluster.start_node(index)?;
    }
    producers.write(events.saturating_sub(producers.written))?;
    let rejected = producers.check_outcomes(cluster, &mut control).await?;
    let seconds = started.elapsed().as_secs();
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    let saved = saved::check(cluster).await?;
    failovers.sort_unstable();
    Ok(Report {
        sent: producers.written,
        applied: control.events.len() as u64 - rejected,
        rejected,
        invalid: producers.invalid.len() as u64,
        dead_letters: control.dead_letters.len() as u64,
        records: control.read,
        repeated: control.repeated,
        failovers,
        kills: cluster.kills.clone(),
        publishers,
        seconds,
        saved,
    })
}
