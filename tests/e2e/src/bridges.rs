//! Inspects the bridges of a cluster through their metrics and logs, and waits for their work.

use std::collections::BTreeMap;

use cybermesh_kafka::Reader;
use rustix::process::Signal;

use crate::operator::get;
use crate::{TestCluster, TestError, broker};

/// The default of `--group`.
pub(crate) const SHARED_GROUP: &str = "cybermesh";
/// The metric of the source records that wait, for each partition that a bridge holds.
pub(crate) const LAG: &str = "cybermesh_bridge_lag_records";
/// The metric of all source partitions, whichever bridge holds them.
pub(crate) const SOURCE_PARTITIONS: &str = "cybermesh_bridge_source_partitions";
/// The source topics.
pub(crate) const SOURCES: [&str; 3] = ["ai.anomalies.v1", "ai.evidence.v1", "ai.policy.v1"];

/// Returns the name of a consumer group. The direction is `in` or `out`.
pub(crate) fn group(cluster: &TestCluster, name: &str, direction: &str) -> String {
    format!("{name}.{direction}.{:.8}", cluster.local.chain.to_string())
}

/// Returns the indexes of the running bridges.
pub(crate) fn running(cluster: &TestCluster) -> impl Iterator<Item = usize> {
    (0..cluster.n()).filter(|index| cluster.local.bridges[*index].pid().is_some())
}

/// Returns the process ids of the running bridges.
pub(crate) fn pids(cluster: &TestCluster) -> impl Iterator<Item = u32> {
    cluster.local.bridges.iter().filter_map(|bridge| bridge.pid())
}

/// Sends a signal to all running bridges.
pub(crate) fn signal_all(cluster: &TestCluster, signal: Signal) -> Result<(), TestError> {
    Ok(cluster.local.bridges.iter().try_for_each(|bridge| bridge.signal(signal))?)
}

/// Sets an option for the next starts of a bridge that has run before.
pub(crate) fn set_option(cluster: &mut TestCluster, index: usize, name: &str, value: &str) {
    let arguments = &mut cluster.local.bridges[index].arguments;
    arguments.retain(|argument| !argument.starts_with(name));
    arguments.push(format!("{name}={value}"));
}

/// Returns the lines of all bridges' logs that contain `what`.
pub(crate) fn log_lines(cluster: &TestCluster, what: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for bridge in &cluster.local.bridges {
        let log = std::fs::read_to_string(bridge.log_file()).unwrap_or_default();
        lines.extend(log.lines().filter(|line| line.contains(what)).map(str::to_owned));
    }
    lines
}

/// Waits until a bridge has logged `what`, and returns the line.
pub(crate) async fn await_log(cluster: &mut TestCluster, what: &str) -> Result<String, TestError> {
    cluster
        .until(&format!("a bridge logs: {what}"), async |cluster| !log_lines(cluster, what).is_empty())
        .await?;
    Ok(log_lines(cluster, what).pop().unwrap_or_default())
}

/// Returns the whole parts of a bridge's series that begin with `prefix`. The bridge must not be frozen.
pub(crate) async fn series(cluster: &TestCluster, index: usize, prefix: &str) -> Vec<u64> {
    named_series(cluster, index, prefix).await.into_values().collect()
}

async fn named_series(cluster: &TestCluster, index: usize, prefix: &str) -> BTreeMap<String, u64> {
    let mut values = BTreeMap::new();
    let Ok(mut lines) = get(cluster.local.bridges[index].metrics, "/metrics").await else { return values };
    while let Ok(Some(line)) = lines.next_line().await {
        if line.starts_with(prefix)
            && let Some((name, value)) = line.rsplit_once(' ')
            && let Some(whole) = value.split('.').next().and_then(|whole| whole.parse().ok())
        {
            values.insert(name.to_owned(), whole);
        }
    }
    values
}

/// Adds up the [`series`] of all running bridges.
pub(crate) async fn total(cluster: &TestCluster, prefix: &str) -> u64 {
    let mut total = 0;
    for index in running(cluster) {
        total += series(cluster, index, prefix).await.iter().sum::<u64>();
    }
    total
}

/// Waits until a [`total`] is at least `least`.
pub(crate) async fn await_total(
    cluster: &mut TestCluster,
    prefix: &str,
    least: u64,
) -> Result<(), TestError> {
    cluster
        .until(&format!("{prefix} reaches {least}"), async |cluster| total(cluster, prefix).await >= least)
        .await
}

/// Waits until the running bridges have counted `least` resets with this cause.
pub(crate) async fn await_resets(
    cluster: &mut TestCluster,
    cause: &str,
    least: u64,
) -> Result<(), TestError> {
    await_total(cluster, &format!("cybermesh_bridge_resets_total{{cause=\"{cause}\"}}"), least).await
}

/// Waits until every running bridge is a member of both its groups.
pub(crate) async fn await_ready(cluster: &mut TestCluster) -> Result<(), TestError> {
    let bridges = running(cluster).count() as u64;
    await_total(cluster, "cybermesh_bridge_ready", bridges).await
}

/// Returns the bridge that writes the records, if there is exactly one.
async fn writer(cluster: &TestCluster) -> Option<usize> {
    let mut writers = Vec::new();
    for index in running(cluster) {
        if series(cluster, index, "cybermesh_bridge_writer").await == [1] {
            writers.push(index);
        }
    }
    if let [index] = writers[..] { Some(index) } else { None }
}

/// Returns whether the metrics show a writer, and a reader of each source partition.
pub(crate) async fn hold_all_partitions(cluster: &TestCluster) -> bool {
    let mut read = BTreeMap::new();
    let mut existing = 0;
    for index in running(cluster) {
        read.extend(named_series(cluster, index, "cybermesh_bridge_offset").await);
        let counted = series(cluster, index, SOURCE_PARTITIONS).await;
        existing = counted.into_iter().fold(existing, u64::max);
    }
    existing > 0 && read.len() as u64 >= existing && writer(cluster).await.is_some()
}

/// Waits until exactly one bridge writes, and returns its index.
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

/// Waits until the shared group has finished all stored source records, and has then written all decided heights.
pub(crate) async fn await_bus(cluster: &mut TestCluster) -> Result<(), TestError> {
    await_ready(cluster).await?;
    let connection = cluster.brokers.as_ref().ok_or_else(broker::missing)?;
    let reader = Reader::new(connection, "cybermesh-e2e", false).map_err(std::io::Error::other)?;
    let mut records = 0;
    for topic in SOURCES {
        records += broker::ends(&reader, topic)?.values().sum::<u64>();
    }
    await_total(cluster, "cybermesh_bridge_offset", records).await?;

    let height = cluster.height().await;
    let has_written = async |cluster: &TestCluster| {
        let Some(writer) = writer(cluster).await else { return false };
        series(cluster, writer, "cybermesh_forward_height").await.pop() >= Some(height)
    };
    cluster.until("all decided heights are written", has_written).await
}
