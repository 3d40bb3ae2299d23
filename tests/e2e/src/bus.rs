//! Events come in by Apache Kafka and records go out by it, while nodes are killed and the broker goes and comes back. Half of the kills
//! are for the publisher: at each of its steps in turn. Once all nodes are killed at one moment.
//!
//! **Demands**: what producers wrote is what was applied, what was rejected and what became a dead letter, compared as lists; every
//! record on `control.*` is proven and the next one of its partition, each once; and whoever saved them can check all that alone.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::steps::{Step, StepWatcher};
use crate::writers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, broker, saved};

/// 3 s at most until a killed node is started again: shorter and longer than a takeover.
const DOWN_MS_MAX: u64 = 3000;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Records written by producers.
    pub sent: u64,
    /// Events applied.
    pub applied: u64,
    /// Events decided without effect.
    pub rejected: u64,
    /// Records that no block takes.
    pub invalid: u64,
    /// Letters about them: at least one each.
    pub letters: u64,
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
pub async fn run(plan: &Plan, kills: u64, events: u64) -> Result<Tally, TestError> {
    TestCluster::run(plan, async |rig| scenario(rig, kills, events).await).await
}

async fn scenario(rig: &mut TestCluster, kills: u64, events: u64) -> Result<Tally, TestError> {
    let begin = Instant::now();
    let (mut writers, mut control) = KafkaProducers::start(rig).await?;
    let (mut publishers, mut steps) = (BTreeMap::new(), Step::ALL.into_iter().cycle());
    for kill in 0..kills {
        let share = events / (kills + 1);
        if kill == kills / 2 {
            broker::set_state("down")?;
            broker::set_state("up")?;
        }
        if kill == kills / 4 {
            writers.write(share / 2)?;
            control.await_next_event(rig).await?;
            rig.kill_all()?;
            rig.start_all()?;
        }
        let index = if kill % 2 == 0
            && let Some(step) = steps.next()
        {
            let expected = StepWatcher::start(step, rig)?;
            writers.write(share)?;
            *publishers.entry(step).or_default() += 1;
            expected.wait(rig).await?
        } else {
            writers.write(share)?;
            // Some of it is under way: whoever dies, dies at work.
            control.await_next_event(rig).await?;
            rig.least_killed()
        };
        rig.kill(index)?;
        let up = Instant::now() + Duration::from_millis(rig.random_below(DOWN_MS_MAX));
        rig.until("the killed node may come back", async |_| Instant::now() >= up).await?;
        rig.start_node(index)?;
    }
    writers.write(events.saturating_sub(writers.written))?;
    let rejected = writers.check_outcomes(rig, &mut control).await?;
    let seconds = begin.elapsed().as_secs();
    rig.check_invariants(&writers.sent_by_correct()).await?;
    let saved = saved::check(rig).await?;
    Ok(Tally {
        sent: writers.written,
        applied: control.events.len() as u64 - rejected,
        rejected,
        invalid: writers.invalid.len() as u64,
        letters: control.letters.len() as u64,
        records: control.read,
        kills: rig.kills.clone(),
        publishers,
        seconds,
        saved,
    })
}

/// The newest term, and the node whose it is, by what nodes say.
pub(crate) fn publisher(rig: &TestCluster) -> Option<(u64, usize)> {
    let term = |index: usize| {
        let lines = rig.log_lines(index, "\"publishes\"");
        let (_, after) = lines.last()?.split_once("\"term\":")?;
        after.split(|letter: char| !letter.is_ascii_digit()).next()?.parse::<u64>().ok()
    };
    rig.running().filter_map(|index| Some((term(index)?, index))).max()
}
