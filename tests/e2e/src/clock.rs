//! The clock of one node is ten minutes ahead.
//!
//! **Demands**: it says so and does not call itself ready, while the others go on; with the right time it takes part again.

use cybermesh::api::pb;

use crate::load::Load;
use crate::odd::{self, FaultyMachines};
use crate::{Plan, TestCluster, TestError};

/// 10 minutes, in seconds.
const AHEAD: u64 = 600;
/// 50 events under way in each lane.
const UNDER_WAY: usize = 50;
/// 500 events each time.
const EVENTS: u64 = 500;

/// Gives what the node said.
pub async fn run(plan: &Plan) -> Result<String, TestError> {
    let odd = FaultyMachines::new(plan)?;
    TestCluster::run(&odd.plan, async |rig| scenario(rig).await).await
}

async fn scenario(rig: &mut TestCluster) -> Result<String, TestError> {
    let mut load = Load::start(rig, UNDER_WAY)?;
    let index = rig.least_killed();
    load.await_events(rig, EVENTS).await?;

    rig.kill(index)?;
    odd::inject(rig, index, odd::CLOCK, AHEAD)?;
    rig.start_node(index)?;
    let mut reason = String::new();
    rig.until("the node says that its clock is wrong", async |rig| {
        let status = rig.status(index).await.filter(|status| status.state() == pb::NodeState::Waiting);
        reason = status.map(|status| status.reason).unwrap_or_default();
        reason.contains("clock")
    })
    .await?;
    load.await_events(rig, EVENTS).await?;

    rig.kill(index)?;
    odd::clear(rig, index)?;
    rig.start_node(index)?;
    rig.check_invariants(&load.finish().await?).await?;
    Ok(reason)
}
