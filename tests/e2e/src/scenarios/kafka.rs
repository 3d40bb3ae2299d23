//! Events come in by Apache Kafka and records go out by it, while nodes are killed and the broker goes and comes back. Half of the kills
//! are for the publisher: at each of its steps in turn. Once all nodes are killed at one moment.
//!
//! **Demands**: what producers wrote is what was applied, what was rejected and what became a dead letter, compared as lists; every
//! record on `control.*` is proven and the next one of its partition, each once; and whoever saved them can check all that alone.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::producers::KafkaProducers;
use crate::steps::{Step, StepWatcher};
use crate::{Plan, TestCluster, TestError, broker, saved};

/// 3 s at most until a killed node is started again: shorter and longer than a takeover.
const DOWN_MS_MAX: u64 = 3000;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Records written by producers.
    pub sent: u64,
    /// Events applied.
    pub applied: u64,
    /// Events decided without effect.
    pub rejected: u64,
    /// Records that no block takes.
    pub invalid: u64,
    /// Letters about them: at least one each.
    pub dead_letters: u64,
    /// Records of all outbound topics.
    pub records: u64,
    /// Kills of each node.
    pub kills: Vec<u64>,
    /// Kills of the publisher at each of its steps.
    pub publishers: BTreeMap<Step, u64>,
    /// Seconds until everything had its outcome.
    pub seconds: u64,
    /// Records that were saved, and checked without anybody's help.
    pub saved: usize,
}

/// Spreads so many kills over so many events, takes the broker away once, then settles the account.
pub async fn run(plan: &Plan, kills: u64, events: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, kills, events).await).await
}

async fn scenario(cluster: &mut TestCluster, kills: u64, events: u64) -> Result<Report, TestError> {
    let started = Instant::now();
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    let mut publishers = BTreeMap::new();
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
            let expected = StepWatcher::start(step, cluster)?;
            producers.write(share)?;
            *publishers.entry(step).or_default() += 1;
            expected.wait(cluster).await?
        } else {
            producers.write(share)?;
            // Some of it is under way: whoever dies, dies at work.
            control.await_next_event(cluster).await?;
            cluster.least_killed()
        };
        cluster.kill(index)?;
        let up = Instant::now() + Duration::from_millis(cluster.random_below(DOWN_MS_MAX));
        cluster.until("the killed node may come back", async |_| Instant::now() >= up).await?;
        cluster.start_node(index)?;
    }
    producers.write(events.saturating_sub(producers.written))?;
    let rejected = producers.check_outcomes(cluster, &mut control).await?;
    let seconds = started.elapsed().as_secs();
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    let saved = saved::check(cluster).await?;
    Ok(Report {
        sent: producers.written,
        applied: control.events.len() as u64 - rejected,
        rejected,
        invalid: producers.invalid.len() as u64,
        dead_letters: control.dead_letters.len() as u64,
        records: control.read,
        kills: cluster.kills.clone(),
        publishers,
        seconds,
        saved,
    })
}
