//! More nodes are down than the cluster can bear: it stands still, forgets nothing, and goes on.

use std::time::{Duration, Instant, SystemTime};

use tokio::time::interval;

use crate::fault::ensure;
use crate::load::Load;
use crate::{Plan, TestCluster, TestError};

/// 100 events under way in each lane.
const UNDER_WAY: usize = 100;
/// 5 s in which nothing may be decided: many views, had there been a quorum.
const STALL: Duration = Duration::from_secs(5);

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Rounds of it.
    pub rounds: u64,
    /// Events applied, once each.
    pub applied: u64,
    /// From the start of the nodes to the next decision, sorted.
    pub resumed: Vec<Duration>,
}

/// What goes down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Down {
    /// Half of the nodes: those left must decide nothing.
    Half,
    /// All of them, at one moment.
    All,
}

/// Takes nodes down and up again, so many times, under load.
pub async fn run(plan: &Plan, down: Down, rounds: u64) -> Result<Tally, TestError> {
    TestCluster::run(plan, async |rig| scenario(rig, down, rounds).await).await
}

async fn scenario(rig: &mut TestCluster, down: Down, rounds: u64) -> Result<Tally, TestError> {
    let mut load = Load::start(rig, UNDER_WAY)?;
    let mut tally = Tally { rounds, ..Tally::default() };
    for _ in 0..rounds {
        let events = 1 + rig.random_below(500);
        load.await_events(rig, events).await?;
        match down {
            Down::All => rig.kill_all()?,
            Down::Half => {
                let first = usize::try_from(rig.random_below(rig.n() as u64)).unwrap_or_default();
                for offset in 0..rig.n() / 2 {
                    rig.kill((first + offset) % rig.n())?;
                }
                expect_stall(rig).await?;
            }
        }
        let begin = SystemTime::now();
        rig.start_all()?;
        rig.until("something is decided again", async |rig| rig.has_decided_since(begin).await).await?;
        tally.resumed.push(begin.elapsed().unwrap_or_default());
        rig.ready().await?;
    }
    let sent = load.finish().await?;
    tally.applied = rig.check_invariants(&sent).await?.applied;
    tally.resumed.sort_unstable();
    Ok(tally)
}

/// Without a quorum nothing is decided: only what was certified already may still be told around.
async fn expect_stall(rig: &mut TestCluster) -> Result<(), TestError> {
    let (mut looks, mut height, mut since) = (interval(STALL / 10), rig.height().await, Instant::now());
    let begin = Instant::now();
    while since.elapsed() < STALL {
        looks.tick().await;
        let newer = rig.height().await;
        ensure(newer > 0, || "the nodes that are left do not answer".to_owned())?;
        if newer != height {
            (height, since) = (newer, Instant::now());
        }
        ensure(begin.elapsed() < 2 * STALL, || "half of the nodes go on deciding".to_owned())?;
    }
    Ok(())
}
