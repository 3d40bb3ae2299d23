//! Finds the bridges of a cluster and waits for their work, through `/proc` and the nodes' metrics.

use std::fs;

use rustix::process::Signal;

use crate::operator::{lag, metric, signal_process};
use crate::{TestCluster, TestError};

/// The metric that is 1 while a node's bridge reports.
pub(crate) const UP: &str = "cybermesh_bus_bridge_up";
/// The metric of the certified records that a node's bridge has not seen on Kafka.
pub(crate) const UNPUBLISHED: &str = "cybermesh_bus_unpublished_records";
/// The metric of the records that Kafka may lack, and that a joined node has still to fetch.
pub(crate) const MISSING_RECORDS: &str = "cybermesh_storage_missing_records";
/// The metric that is 1 while a node's bridge writes the records.
const LEADS: &str = "cybermesh_bus_leads";

/// Returns the ids of the children of a process. A node has no child but its bridge.
pub(crate) fn children(parent: u32) -> Vec<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| parent_of(*pid) == Some(parent)).collect()
}

fn parent_of(pid: u32) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// Returns the process id of a node's bridge.
pub(crate) fn pid(cluster: &TestCluster, index: usize) -> Option<u32> {
    children(cluster.local.nodes.get(index)?.pid()?).pop()
}

/// Sends a signal to a node's bridge.
pub(crate) fn signal(cluster: &TestCluster, index: usize, signal: Signal) -> Result<(), TestError> {
    let missing = || TestError::Violation(format!("{} has no bridge", cluster.name(index)));
    signal_process(pid(cluster, index).ok_or_else(missing)?, signal)
}

/// Returns the running nodes on which a gauge is 1.
async fn nodes_with(cluster: &TestCluster, gauge: &str) -> Vec<usize> {
    let mut nodes = Vec::new();
    for index in cluster.running() {
        if matches!(metric(cluster, index, gauge).await, Ok(1)) {
            nodes.push(index);
        }
    }
    nodes
}

/// Waits until every running node hears from its bridge.
pub(crate) async fn await_up(cluster: &mut TestCluster) -> Result<(), TestError> {
    let all_up =
        async |cluster: &TestCluster| nodes_with(cluster, UP).await.len() == cluster.running().count();
    cluster.until("all bridges are up", all_up).await
}

/// Returns the node whose bridge writes the records, if there is exactly one.
pub(crate) async fn writer(cluster: &TestCluster) -> Option<usize> {
    match nodes_with(cluster, LEADS).await.as_slice() {
        [index] => Some(*index),
        _ => None,
    }
}

/// Waits until exactly one bridge writes, and returns its node. A bridge takes over only when a record is missing, so
/// the caller provides a load.
pub(crate) async fn await_writer(cluster: &mut TestCluster) -> Result<usize, TestError> {
    let mut found = None;
    cluster
        .until("one bridge writes", async |cluster| {
            found = writer(cluster).await;
            found.is_some()
        })
        .await?;
    Ok(found.unwrap_or_default())
}

/// Waits until every bridge has finished at least `events` source records and has seen all records on Kafka, and
/// no node depends on another for a record.
pub(crate) async fn await_bus(cluster: &mut TestCluster, events: u64) -> Result<(), TestError> {
    for index in 0..cluster.n() {
        let is_done = async |cluster: &TestCluster| {
            let read = async |name| metric(cluster, index, name).await.ok();
            read(UP).await == Some(1)
                && read("cybermesh_bus_source_read").await >= Some(events)
                && lag(cluster).await.is_ok_and(|lag| lag == 0)
                && read(UNPUBLISHED).await == Some(0)
                && read(MISSING_RECORDS).await == Some(0)
        };
        cluster.until("all events are read and all records are published", is_done).await?;
    }
    Ok(())
}
