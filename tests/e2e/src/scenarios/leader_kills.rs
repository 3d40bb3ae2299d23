//! The leader is killed again and again: how long nothing is decided.
//!
//! A dead leader is noticed when its turn comes. So the figure is the longest pause between two decisions while it is away, on a
//! cluster with work to do. Progress is due within two timeouts of a view: how often it came later is told, and judged by people.

use std::time::{Duration, Instant};

use cybermesh::home::Home;
use tokio::time::timeout;

use crate::cluster::TIMEOUT;
use crate::error::ensure;
use crate::load::Load;
use crate::{Plan, TestCluster, TestError};

/// 12 decisions without it: all others have led, and its turn has come at least twice.
const DECISIONS: usize = 12;
/// 20 events under way in each lane: work for every view, and time left to notice.
const IN_FLIGHT: usize = 20;

/// Pauses between decisions, sorted: one for each kill.
#[derive(Clone, Debug, Default)]
pub struct Pauses {
    /// The longest pause after each kill.
    pub dead: Vec<Duration>,
    /// The longest pause among as many decisions before each kill.
    pub alive: Vec<Duration>,
    /// How long a view may take while work waits, by the settings of the nodes.
    pub timeout: Duration,
}

impl Pauses {
    /// How many kills stopped the cluster for longer than two timeouts.
    #[must_use]
    pub fn late(&self) -> usize {
        self.dead.iter().filter(|pause| **pause > 2 * self.timeout).count()
    }
}

/// Kills so many leaders, one after the other.
pub async fn run(plan: &Plan, kills: u64) -> Result<Pauses, TestError> {
    TestCluster::run(plan, async |cluster| measure(cluster, kills).await).await
}

async fn measure(cluster: &mut TestCluster, kills: u64) -> Result<Pauses, TestError> {
    let mut load = Load::start(cluster, IN_FLIGHT)?;
    let home = cluster.local.nodes.first().map(|node| node.home.clone()).unwrap_or_default();
    let timeout = Home::open(&home, &[])?.core_settings().base;
    let mut pauses = Pauses { timeout, ..Pauses::default() };
    for _ in 0..kills {
        let leader = cluster.leader().await.unwrap_or_default();
        let witness = usize::from(leader == 0);
        pauses.alive.push(longest_pause(cluster, witness).await?);
        cluster.kill(leader)?;
        pauses.dead.push(longest_pause(cluster, witness).await?);
        cluster.start_node(leader)?;
        cluster.ready().await?;
    }
    cluster.check_invariants(&load.finish().await?).await?;
    pauses.dead.sort_unstable();
    pauses.alive.sort_unstable();
    Ok(pauses)
}

/// The longest wait for any of the next decisions, as a node tells them.
async fn longest_pause(cluster: &TestCluster, witness: usize) -> Result<Duration, TestError> {
    let gone = || TestError::Violation(format!("{} tells no decisions", cluster.name(witness)));
    let mut client = cluster.local.client(witness).await.ok_or_else(gone)?;
    let request = cybermesh::api::pb::DecisionsRequest { from_height: 0 };
    let mut decisions = client.raw().decisions(request).await.map_err(|_| gone())?.into_inner();
    let mut last = Instant::now();
    let mut longest = Duration::ZERO;
    let mut seen = 0;
    while seen < DECISIONS {
        let next = timeout(TIMEOUT, decisions.message()).await;
        ensure(next.is_ok(), || format!("nothing was decided for {} s", TIMEOUT.as_secs()))?;
        let reply = next.ok().and_then(Result::ok).flatten().ok_or_else(gone)?;
        seen += reply.decisions.len();
        longest = longest.max(last.elapsed());
        last = Instant::now();
    }
    Ok(longest)
}
