//! One node has a wrong password for the brokers.
//!
//! **Demands**: it says so and why, takes part in agreement, and works on the bus again with the right one; nothing is missing there.

use std::path::PathBuf;

use crate::fault::ensure;
use crate::load::Load;
use crate::rig::PASSWORD_FILE;
use crate::{Plan, TestCluster, TestError};

/// 50 events under way in each lane.
const UNDER_WAY: usize = 50;
/// 500 events while it is shut out.
const EVENTS: u64 = 500;
/// What the node says.
const REASON: &str = "no broker lets this client in";

/// Gives what the node said.
pub async fn run(plan: &Plan) -> Result<String, TestError> {
    let secured = plan.brokers.as_ref().is_some_and(|brokers| !brokers.properties.is_empty());
    if !secured {
        return Err(
            std::io::Error::other("no broker asks for one: KAFKA_SECURE=1 scripts/kafka.sh run …").into()
        );
    }
    TestCluster::run(plan, async |rig| scenario(rig).await).await
}

async fn scenario(rig: &mut TestCluster) -> Result<String, TestError> {
    let mut load = Load::start(rig, UNDER_WAY)?;
    let index = rig.least_killed();
    let file: PathBuf =
        rig.local.nodes.get(index).map(|node| node.home.join(PASSWORD_FILE)).unwrap_or_default();
    let right = std::fs::read(&file)?;
    load.await_events(rig, EVENTS).await?;

    rig.kill(index)?;
    std::fs::write(&file, "wrong")?;
    rig.start_node(index)?;
    rig.ready().await?;
    load.await_events(rig, EVENTS).await?;
    rig.until("the node says why it is shut out", async |rig| rig.count_log_lines(index, REASON) > 0).await?;
    let line = rig.log_lines(index, REASON).pop().unwrap_or_default();
    ensure(line.contains("uthentication"), || format!("the reason is not clear: {line}"))?;

    rig.kill(index)?;
    std::fs::write(&file, right)?;
    let reads = rig.count_log_lines(index, "\"reads\"");
    rig.start_node(index)?;
    rig.until("it reads again", async |rig| rig.count_log_lines(index, "\"reads\"") > reads).await?;
    rig.check_invariants(&load.finish().await?).await?;
    Ok(line)
}
