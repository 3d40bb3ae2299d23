//! Nodes are killed at random moments under load; half of the kills are meant for the leader.
//!
//! **Demands**: every event that was sent is applied, once, by the list; all nodes have the same decisions; nobody said two things in
//! one slot; nobody who remembers everything is taken for one that forgot.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::load::Load;
use crate::{Plan, TestCluster, TestError};

/// 1.5 s at most until a killed node is started again: shorter and longer than a view.
const DOWN_MS_MAX: u64 = 1500;
/// 500 events under way in each lane.
const UNDER_WAY: usize = 500;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Events applied, once each.
    pub applied: u64,
    /// Kills of each node.
    pub kills: Vec<u64>,
    /// Kills of them that were meant for the leader.
    pub leaders: u64,
    /// Streams that broke and went on at another node.
    pub broken: u64,
    /// Events that were sent again.
    pub resent: u64,
    /// Copies that were decided and had no effect.
    pub duplicates: u64,
    /// Blocks read with proofs, and those with items.
    pub blocks: (u64, u64),
    /// Messages of validators that were compared, and slots in which they spoke.
    pub statements: (u64, usize),
    /// Seconds under load.
    pub seconds: u64,
}

/// Spreads so many kills over at least so many events, then settles the account.
pub async fn run(plan: &Plan, kills: u64, events: u64) -> Result<Tally, TestError> {
    TestCluster::run(plan, async |rig| scenario(rig, kills, events).await).await
}

async fn scenario(rig: &mut TestCluster, kills: u64, events: u64) -> Result<Tally, TestError> {
    let begin = Instant::now();
    let mut load = Load::start(rig, UNDER_WAY)?;
    let mut leaders = 0;
    for kill in 0..kills {
        // Moments are counted in events, from the kill before: whoever dies, dies at work.
        let gap = rig.random_below(2 * events / (kills + 1));
        load.await_events(rig, 1 + gap).await?;
        let leader = if kill % 2 == 0 { rig.leader().await } else { None };
        leaders += u64::from(leader.is_some());
        let index = leader.unwrap_or_else(|| rig.least_killed());
        rig.kill(index)?;
        // Two down of four stop the cluster; that has a story of its own.
        let up = Instant::now() + Duration::from_millis(rig.random_below(DOWN_MS_MAX));
        rig.until("the killed node may come back", async |_| Instant::now() >= up).await?;
        rig.start_node(index)?;
    }
    let missing = events.saturating_sub(load.done());
    load.await_events(rig, missing).await?;
    let sent = load.finish().await?;
    let seconds = begin.elapsed().as_secs();
    let account = rig.check_invariants(&sent).await?;
    Ok(Tally {
        applied: account.applied,
        kills: rig.kills.clone(),
        leaders,
        broken: load.count().broken.load(Ordering::Relaxed),
        resent: load.count().resent.load(Ordering::Relaxed),
        duplicates: account.duplicates,
        blocks: (account.blocks, account.non_empty),
        statements: (rig.statements.messages, rig.statements.slots()),
        seconds,
    })
}
