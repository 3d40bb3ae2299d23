//! Sends events through Kafka while nodes, bridges and the broker are killed. The writing bridge and its node die at
//! each of their steps in turn. At one point all nodes are killed simultaneously.
//!
//! **Checks**: the applied events, rejected events and dead letters match exactly what the producers wrote.
//! Every record on `control.*` is proven and follows no gap. The saved topics verify offline.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_proto::Height;
use rustix::process::Signal;

use crate::control::ControlObserver;
use crate::operator::{largest, signal_process};
use crate::producers::KafkaProducers;
use crate::steps::{Step, StepWatcher};
use crate::{Plan, TestCluster, TestError, bridges, broker, saved};

/// The longest downtime of a killed node. Random downtimes fall on both sides of the takeover delay.
const DOWN_MS_MAX: u64 = 3000;
/// The number of events that follow the writer's death, so that records wait for the next writer.
const AFTER_KILL: u64 = 20;
/// The victims take turns in this order.
const VICTIMS: [Victim; 5] =
    [Victim::WritersNode, Victim::Bridge, Victim::Writer, Victim::Node, Victim::Broker];

/// The process that a kill hits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Victim {
    /// The bridge that writes the records.
    Writer,
    /// The node of that bridge.
    WritersNode,
    /// A random bridge.
    Bridge,
    /// The node with the fewest kills.
    Node,
    /// The broker.
    Broker,
}

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Events written by producers, valid or not.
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
    /// The times from the writer's death to the first record of a later height, sorted.
    pub failovers: Vec<Duration>,
    /// The number of kills of each node.
    pub kills: Vec<u64>,
    /// The number of kills of each kind.
    pub victims: BTreeMap<Victim, u64>,
    /// The time until every event had an outcome, in seconds.
    pub seconds: u64,
    /// The number of records verified offline.
    pub saved: usize,
}

/// Spreads `kills` kills over `events` events, and runs the final checks.
pub async fn run(plan: &Plan, kills: u64, events: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, kills, events).await).await
}

async fn scenario(cluster: &mut TestCluster, kills: u64, events: u64) -> Result<Report, TestError> {
    let started = Instant::now();
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    let mut victims = BTreeMap::new();
    let mut failovers = Vec::new();
    let share = events / (kills + 1);
    // The number of victims is odd, so each victim meets each step.
    let turns = VICTIMS.into_iter().cycle().zip(Step::ALL.into_iter().cycle());
    for (kill, (victim, step)) in (0..kills).zip(turns) {
        if kill == kills / 4 {
            producers.write(share / 2)?;
            control.await_next_event(cluster).await?;
            cluster.kill_all()?;
            cluster.start_all()?;
        }
        *victims.entry(victim).or_default() += 1;
        // With all processes up, the measurement shows the death of the writer alone.
        cluster.ready().await?;
        bridges::await_up(cluster).await?;
        if matches!(victim, Victim::Writer | Victim::WritersNode) {
            producers.write_and_wait(cluster, &mut control, 1).await?;
            let expected = StepWatcher::start(step, cluster);
            producers.write(share)?;
            let writer = expected.wait(cluster).await?;
            victim.kill(cluster, writer)?;
            failovers.push(await_records(cluster, &mut producers, &mut control).await?);
        } else {
            producers.write(share)?;
            if victim == Victim::Broker {
                // On a busy machine, the broker's restart outlasts the patience of the producers.
                producers.await_delivery(cluster).await?;
            }
            // The kill should hit a process while events are in flight.
            control.await_next_event(cluster).await?;
            let index = cluster.least_killed();
            victim.kill(cluster, index)?;
        }
        let up = Instant::now() + Duration::from_millis(cluster.random_below(DOWN_MS_MAX));
        cluster.until("the downtime is over", async |_| Instant::now() >= up).await?;
        if victim == Victim::Broker {
            broker::set_state("up")?;
        }
        cluster.start_all()?;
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
        victims,
        seconds,
        saved,
    })
}

impl Victim {
    /// Kills the broker, or the process that belongs to the node `index`.
    fn kill(self, cluster: &mut TestCluster, index: usize) -> Result<(), TestError> {
        match self {
            Self::Writer | Self::Bridge => bridges::signal(cluster, index, Signal::KILL),
            Self::WritersNode | Self::Node => cluster.kill(index),
            Self::Broker => {
                signal_process(broker::pid()?, Signal::KILL)?;
                // The script waits until the process has ended.
                broker::set_state("down")
            }
        }
    }
}

/// Returns the time until a record appears that the dead writer cannot have written.
async fn await_records(
    cluster: &TestCluster,
    producers: &mut KafkaProducers,
    control: &mut ControlObserver,
) -> Result<Duration, TestError> {
    let killed = Instant::now();
    let height = largest(cluster, "cybermesh_engine_certified_height").await?;
    // A dead node may have published one height more. Each group of events causes a further height. Their
    // partitions belong to all bridges, so the dead one delays only some of them.
    for height in [height, height + 1] {
        producers.write(AFTER_KILL)?;
        control.await_height_above(Height::new(height))?;
    }
    Ok(killed.elapsed())
}
