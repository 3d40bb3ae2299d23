//! The clock of one node is ten minutes ahead.
//!
//! **Demands**: it says so and does not call itself ready, while the others go on; with the right time it takes part again.

use cybermesh::api::pb;

use crate::load::Load;
use crate::odd::{self, Odd};
use crate::{Fault, Plan, Rig};

/// 10 minutes, in seconds.
const AHEAD: u64 = 600;
/// 50 events under way in each lane.
const UNDER_WAY: usize = 50;
/// 500 events each time.
const EVENTS: u64 = 500;

/// Gives what the node said.
pub async fn run(plan: &Plan) -> Result<String, Fault> {
    let odd = Odd::new(plan)?;
    Rig::tell(&odd.plan, async |rig| wrong(rig).await).await
}

async fn wrong(rig: &mut Rig) -> Result<String, Fault> {
    let mut load = Load::begin(rig, UNDER_WAY)?;
    let index = rig.least_killed();
    load.goes_on(rig, EVENTS).await?;

    rig.kill(index)?;
    odd::make(rig, index, odd::CLOCK, AHEAD)?;
    rig.start_node(index)?;
    let mut said = String::new();
    rig.until("the node says that its clock is wrong", async |rig| {
        let status = rig.status(index).await.filter(|status| status.state() == pb::NodeState::Waiting);
        said = status.map(|status| status.reason).unwrap_or_default();
        said.contains("clock")
    })
    .await?;
    load.goes_on(rig, EVENTS).await?;

    rig.kill(index)?;
    odd::mend(rig, index)?;
    rig.start_node(index)?;
    rig.settle(&load.finish().await?).await?;
    Ok(said)
}
