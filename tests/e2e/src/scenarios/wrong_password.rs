//! Gives one node a wrong Kafka password.
//!
//! **Checks**: the node logs the cause and still takes part in consensus. With the correct password the node
//! reads from Kafka again, and no record is missing.

use std::path::PathBuf;

use crate::cluster::PASSWORD_FILE;
use crate::error::ensure;
use crate::load::Load;
use crate::{Plan, TestCluster, TestError};

/// The maximum number of events in flight for each session.
const IN_FLIGHT: usize = 50;
/// The number of events in each phase.
const EVENTS: u64 = 500;
/// The expected log message.
const REASON: &str = "cannot connect to any broker";

/// Runs the scenario and returns the node's log line.
pub async fn run(plan: &Plan) -> Result<String, TestError> {
    let secured = plan.brokers.as_ref().is_some_and(|brokers| !brokers.properties.is_empty());
    if !secured {
        return Err(std::io::Error::other(
            "this scenario needs a secured broker: KAFKA_SECURE=1 scripts/kafka.sh run …",
        )
        .into());
    }
    TestCluster::run(plan, async |cluster| scenario(cluster).await).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<String, TestError> {
    let mut load = Load::start(cluster, IN_FLIGHT)?;
    let index = cluster.least_killed();
    let file: PathBuf =
        cluster.local.nodes.get(index).map(|node| node.home.join(PASSWORD_FILE)).unwrap_or_default();
    let right = std::fs::read(&file)?;
    load.await_events(cluster, EVENTS).await?;

    cluster.kill(index)?;
    std::fs::write(&file, "wrong")?;
    cluster.start_node(index)?;
    cluster.ready().await?;
    load.await_events(cluster, EVENTS).await?;
    cluster
        .until("the node logs why it cannot connect", async |cluster| {
            cluster.count_log_lines(index, REASON) > 0
        })
        .await?;
    let line = cluster.log_lines(index, REASON).pop().unwrap_or_default();
    ensure(line.contains("uthentication"), || format!("the reason is not clear: {line}"))?;

    cluster.kill(index)?;
    std::fs::write(&file, right)?;
    let reads = cluster.count_log_lines(index, "\"inbound_started\"");
    cluster.start_node(index)?;
    cluster
        .until("the node reads again", async |cluster| {
            cluster.count_log_lines(index, "\"inbound_started\"") > reads
        })
        .await?;
    cluster.check_invariants(&load.finish().await?).await?;
    Ok(line)
}
