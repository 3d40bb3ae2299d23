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
const IN_FLIGHT: usize = 500;

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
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
pub async fn run(plan: &Plan, kills: u64, events: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, kills, events).await).await
}

async fn scenario(cluster: &mut TestCluster, kills: u64, events: u64) -> Result<Report, TestError> {
    let started = Instant::now();
    let mut load = Load::start(cluster, IN_FLIGHT)?;
    let mut leaders = 0;
    for kill in 0..kills {
        // Moments are counted in events, from the kill before: whoever dies, dies at work.
        let gap = cluster.random_below(2 * events / (kills + 1));
        load.await_events(cluster, 1 + gap).await?;
        let leader = if kill % 2 == 0 { cluster.leader().await } else { None };
        leaders += u64::from(leader.is_some());
        let index = leader.unwrap_or_else(|| cluster.least_killed());
        cluster.kill(index)?;
        // Two down of four stop the cluster; that has a story of its own.
        let up = Instant::now() + Duration::from_millis(cluster.random_below(DOWN_MS_MAX));
        cluster.until("the killed node may come back", async |_| Instant::now() >= up).await?;
        cluster.start_node(index)?;
    }
    let missing = events.saturating_sub(load.done());
    load.await_events(cluster, missing).await?;
    let sent = load.finish().await?;
    let seconds = started.elapsed().as_secs();
    let account = cluster.check_invariants(&sent).await?;
    Ok(Report {
        applied: account.applied,
        kills: cluster.kills.clone(),
        leaders,
        broken: load.count().broken.load(Ordering::Relaxed),
        resent: load.count().resent.load(Ordering::Relaxed),
        duplicates: account.duplicates,
        blocks: (account.blocks, account.non_empty),
        statements: (cluster.statements.messages, cluster.statements.slots()),
        seconds,
    })
}
