//! The clock of one node is ten minutes ahead.
//!
//! **Demands**: it says so and does not call itself ready, while the others go on; with the right time it takes part again.

use cybermesh::api::pb;

use crate::faulty_machine::{self, FaultyMachines};
use crate::load::Load;
use crate::{Plan, TestCluster, TestError};

/// 10 minutes, in seconds.
const AHEAD: u64 = 600;
/// 50 events under way in each lane.
const IN_FLIGHT: usize = 50;
/// 500 events each time.
const EVENTS: u64 = 500;

/// Gives what the node said.
pub async fn run(plan: &Plan) -> Result<String, TestError> {
    let faulty_machine = FaultyMachines::new(plan)?;
    TestCluster::run(&faulty_machine.plan, async |cluster| scenario(cluster).await).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<String, TestError> {
    let mut load = Load::start(cluster, IN_FLIGHT)?;
    let index = cluster.least_killed();
    load.await_events(cluster, EVENTS).await?;

    cluster.kill(index)?;
    faulty_machine::inject(cluster, index, faulty_machine::CLOCK, AHEAD)?;
    cluster.start_node(index)?;
    let mut reason = String::new();
    cluster
        .until("the node says that its clock is wrong", async |cluster| {
            let status =
                cluster.status(index).await.filter(|status| status.state() == pb::NodeState::Waiting);
            reason = status.map(|status| status.reason).unwrap_or_default();
            reason.contains("clock")
        })
        .await?;
    load.await_events(cluster, EVENTS).await?;

    cluster.kill(index)?;
    faulty_machine::clear(cluster, index)?;
    cluster.start_node(index)?;
    cluster.check_invariants(&load.finish().await?).await?;
    Ok(reason)
}
