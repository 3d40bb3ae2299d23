//! Replaces nodes while the broker is down, so that only their peers have the unpublished records.
//!
//! **Checks**: no record is lost when all nodes are emptied in turn, or when all validators are replaced and deleted.
//! If the records are then deleted on all nodes, the bridges pass the gap by themselves, and consumers see it.

use std::fs;

use super::disk_faults::await_participation;
use crate::bridges::{MISSING_RECORDS, await_bus};
use crate::control::ControlObserver;
use crate::error::ensure;
use crate::load::Load;
use crate::operator::{govern, largest, metric, path, run_cli};
use crate::{Plan, TestCluster, TestError, broker};

/// The maximum number of events in flight for each session.
const IN_FLIGHT: usize = 50;
/// The rate in events per second, and the number of events in one step.
const EVENTS: u64 = 40;

/// Runs the three parts, and returns their results by name.
pub async fn run(plan: &Plan) -> Result<Vec<(&'static str, String)>, TestError> {
    TestCluster::run(plan, async |cluster| {
        Ok(vec![
            ("all nodes emptied", empty_under_load(cluster).await?),
            ("records deleted everywhere", lose_records(cluster).await?),
            // This part is last, because the first successor knows only retired peers, and cannot be emptied.
            ("all validators replaced", replace_all(cluster).await?),
        ])
    })
    .await
}

async fn empty_under_load(cluster: &mut TestCluster) -> Result<String, TestError> {
    let mut control = ControlObserver::start(cluster).await?;
    let mut load = Load::paced(cluster, IN_FLIGHT, EVENTS)?;
    // A node takes a snapshot only above two registry lags.
    while cluster.height().await <= 2 * u64::from(cluster.local.genesis.genesis().limits.registry_lag) {
        load.await_events(cluster, EVENTS).await?;
    }
    broker::set_state("down")?;
    load.await_events(cluster, EVENTS).await?;
    load.finish().await?;
    empty_all(cluster).await?;
    broker::set_state("up")?;
    let events = usize::try_from(load.done()).unwrap_or(usize::MAX);
    control.until(cluster, "every event has its record", |control| control.has_all(events)).await?;
    await_bus(cluster, 0).await?;
    save(cluster, &[]).await
}

/// Deletes the data of each node in turn, as soon as the previous node has fetched the records.
async fn empty_all(cluster: &mut TestCluster) -> Result<(), TestError> {
    for index in 0..cluster.n() {
        cluster.kill(index)?;
        fs::remove_dir_all(cluster.local.folder.join(cluster.name(index)).join("data"))?;
        cluster.start_node(index)?;
        cluster.ready().await?;
        await_participation(cluster, index).await?;
        await_spool(cluster, index).await?;
    }
    Ok(())
}

async fn await_spool(cluster: &mut TestCluster, index: usize) -> Result<(), TestError> {
    let has_fetched = async |cluster: &TestCluster| {
        matches!(metric(cluster, index, "cybermesh_storage_spool_bytes").await, Ok(1..))
            && matches!(metric(cluster, index, MISSING_RECORDS).await, Ok(0))
    };
    cluster.until("the joined node has fetched the unpublished records", has_fetched).await
}

async fn replace_all(cluster: &mut TestCluster) -> Result<String, TestError> {
    broker::set_state("down")?;
    let old = cluster.n();
    cluster.replace_validators("second").await?;
    for index in old..cluster.n() {
        await_spool(cluster, index).await?;
    }
    cluster.retire(old)?;
    // Only a later commits record would reveal a gap.
    cause_record(cluster, 1).await?;
    broker::set_state("up")?;
    await_bus(cluster, 0).await?;
    save(cluster, &[]).await
}

async fn lose_records(cluster: &mut TestCluster) -> Result<String, TestError> {
    broker::set_state("down")?;
    cause_record(cluster, 2).await?;
    empty_all(cluster).await?;
    cluster.kill_all()?;
    for node in &cluster.local.nodes {
        fs::remove_file(node.home.join("data/spool"))?;
    }
    cluster.start_all()?;
    cluster.ready().await?;
    cause_record(cluster, 3).await?;
    broker::set_state("up")?;
    let has_passed = async |cluster: &TestCluster| {
        matches!(largest(cluster, "cybermesh_bus_passed_records_total").await, Ok(1..))
    };
    cluster.until("a bridge passes the gap", has_passed).await?;
    await_bus(cluster, 0).await?;
    let refused = save(cluster, &[]).await;
    let names_gap = refused.as_ref().is_err_and(|error| error.to_string().contains("missing"));
    ensure(names_gap, || format!("the saved records hide the gap: {refused:?}"))?;
    save(cluster, &["--accept-gap"]).await
}

/// Changes a parameter, which gives a record on `control.audit.v1`.
async fn cause_record(cluster: &TestCluster, hours: u64) -> Result<(), TestError> {
    govern(cluster, &["gov", "propose", "change-parameters", &format!("max_age_ms={}", hours * 3_600_000)])
        .await
}

/// Saves the new records, which fails at a gap. Returns the first line of the answer.
async fn save(cluster: &TestCluster, flags: &[&str]) -> Result<String, TestError> {
    let broker = &cluster.brokers.as_ref().ok_or_else(broker::missing)?.bootstrap;
    let command = ["records", "save", &path(cluster, "saved-records"), "--broker", broker];
    let answer = run_cli(cluster, &[&command, flags].concat()).await?;
    Ok(answer.lines().next().unwrap_or_default().to_owned())
}
