//! Takes the unconfirmed records away from nodes while the broker is down.
//!
//! **Checks**: an emptied node reports the records that it leaves to its peers, and no record is lost as long as one
//! node keeps its data. If all validators are replaced and deleted, the successors report the loss, and the runbook of
//! `RecordsMissing` makes them publish again.

use std::fs;

use super::disk_faults::await_participation;
use crate::error::ensure;
use crate::load::Load;
use crate::operator::{edit_settings, metric, path, run_cli};
use crate::saved::{MISSING_RECORDS, await_bus};
use crate::{Plan, TestCluster, TestError, broker};

/// The maximum number of events in flight for each session.
const IN_FLIGHT: usize = 50;
/// The rate in events per second, and the number of events in one step.
const EVENTS: u64 = 40;

/// Runs both parts, and returns their results by name.
pub async fn run(plan: &Plan) -> Result<Vec<(&'static str, String)>, TestError> {
    TestCluster::run(plan, async |cluster| {
        Ok(vec![("emptied", empty_all_but_one(cluster).await?), ("replaced", replace_all(cluster).await?)])
    })
    .await
}

async fn empty_all_but_one(cluster: &mut TestCluster) -> Result<String, TestError> {
    let mut load = Load::paced(cluster, IN_FLIGHT, EVENTS)?;
    // A node takes a snapshot only above two registry lags.
    while cluster.height().await <= 2 * u64::from(cluster.local.genesis.genesis().limits.registry_lag) {
        load.await_events(cluster, EVENTS).await?;
    }
    broker::set_state("down")?;
    load.await_events(cluster, EVENTS).await?;
    load.finish().await?;
    for index in 1..cluster.n() {
        empty(cluster, index).await?;
        let lacks_records =
            async |cluster: &TestCluster| matches!(metric(cluster, index, MISSING_RECORDS).await, Ok(1..));
        cluster.until("the emptied node reports missing records", lacks_records).await?;
    }
    let joined = cluster.n() - 1;
    broker::set_state("up")?;
    await_bus(cluster, 0).await?;
    Ok(format!("{joined} nodes joined by snapshot; {}", save(cluster, &[]).await?))
}

async fn empty(cluster: &mut TestCluster, index: usize) -> Result<(), TestError> {
    cluster.kill(index)?;
    let data = cluster.local.nodes.get(index).map(|node| node.home.join("data"));
    data.map(fs::remove_dir_all).transpose()?;
    cluster.start_node(index)?;
    cluster.ready().await?;
    await_participation(cluster, index).await
}

async fn replace_all(cluster: &mut TestCluster) -> Result<String, TestError> {
    // A successor that replayed the whole chain from this node would have all records.
    empty(cluster, 0).await?;
    await_bus(cluster, 0).await?;
    broker::set_state("down")?;
    let old = cluster.n();
    cluster.replace_validators("second").await?;
    cluster.retire(old)?;
    let is_reported =
        async |cluster: &TestCluster| largest(cluster, MISSING_RECORDS).await.is_ok_and(|count| count > 0);
    cluster.until("a successor reports missing records", is_reported).await?;

    // The snapshot of each successor has the height of the epoch change.
    let height = largest(cluster, r#"cybermesh_storage_oldest_height{window="blocks"}"#).await?;
    cluster.kill_all()?;
    edit_settings(cluster, "[kafka]\n", &format!("[kafka]\nskip_to_height = {height}\n"))?;
    broker::set_state("up")?;
    cluster.start_all()?;
    await_bus(cluster, 0).await?;
    // Only a proven commits record of the successors reveals the gap, so the epoch change was published too.
    let refused = save(cluster, &[]).await;
    let names_gap = refused.as_ref().is_err_and(|error| error.to_string().contains("are missing"));
    ensure(names_gap, || format!("the saved records hide the gap: {refused:?}"))?;
    Ok(format!("skipped to height {height}; {}", save(cluster, &["--accept-gap"]).await?))
}

/// Returns the largest value of a metric among all nodes.
async fn largest(cluster: &TestCluster, name: &str) -> Result<u64, TestError> {
    let mut largest = 0;
    for index in 0..cluster.n() {
        largest = largest.max(metric(cluster, index, name).await?);
    }
    Ok(largest)
}

/// Saves the new records, which fails at a gap. Returns the first line of the answer.
async fn save(cluster: &TestCluster, flags: &[&str]) -> Result<String, TestError> {
    let broker = &cluster.brokers.as_ref().ok_or_else(broker::missing)?.bootstrap;
    let command = ["records", "save", &path(cluster, "saved-records"), "--broker", broker];
    let answer = run_cli(cluster, &[&command, flags].concat()).await?;
    Ok(answer.lines().next().unwrap_or_default().to_owned())
}
