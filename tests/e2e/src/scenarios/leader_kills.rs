//! Kills the leader repeatedly and measures the pauses between decisions.
//!
//! The cluster notices a dead leader only in that leader's views. The scenario therefore measures the longest
//! pause under load while the node is down. Pauses above two view timeouts are counted, but do not fail the
//! scenario.

use std::time::{Duration, Instant};

use cybermesh_server::home::Home;
use tokio::time::timeout;

use crate::cluster::TIMEOUT;
use crate::error::ensure;
use crate::load::Load;
use crate::{Plan, TestCluster, TestError};

/// The number of decisions to observe. Every other node leads during this span, and the dead node's turn
/// comes at least twice.
const DECISIONS: usize = 12;
/// The events in flight for each session: enough for every view, without saturating the machine.
const IN_FLIGHT: usize = 20;

/// Pauses between decisions, sorted: one for each kill.
#[derive(Clone, Debug, Default)]
pub struct Pauses {
    /// The longest pause after each kill.
    pub dead: Vec<Duration>,
    /// The longest pause before each kill, over the same number of decisions.
    pub alive: Vec<Duration>,
    /// The configured view timeout under load.
    pub timeout: Duration,
}

impl Pauses {
    /// Counts the kills that stalled the cluster for more than two timeouts.
    #[must_use]
    pub fn late(&self) -> usize {
        self.dead.iter().filter(|pause| **pause > 2 * self.timeout).count()
    }
}

/// Kills `kills` leaders in sequence.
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

/// Returns the longest gap between the next decisions that the node `witness` streams.
async fn longest_pause(cluster: &TestCluster, witness: usize) -> Result<Duration, TestError> {
    let gone = || TestError::Violation(format!("{} does not stream decisions", cluster.name(witness)));
    let mut client = cluster.local.client(witness).await.ok_or_else(gone)?;
    let request = cybermesh_api::pb::DecisionsRequest { from_height: 0, since_ms: 0 };
    let mut decisions = client.raw().decisions(request).await.map_err(|_| gone())?.into_inner();
    let mut last = Instant::now();
    let mut longest = Duration::ZERO;
    let mut seen = 0;
    while seen < DECISIONS {
        let next = timeout(TIMEOUT, decisions.message()).await;
        ensure(next.is_ok(), || format!("no block was decided for {} s", TIMEOUT.as_secs()))?;
        let reply = next.ok().and_then(Result::ok).flatten().ok_or_else(gone)?;
        seen += reply.decisions.len();
        longest = longest.max(last.elapsed());
        last = Instant::now();
    }
    Ok(longest)
}
