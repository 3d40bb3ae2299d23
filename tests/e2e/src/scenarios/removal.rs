//! Administrators expel a validator whose process goes on running.
//!
//! **Checks**: the removed node gets no batch, block or snapshot from after its epoch. The same is
//! true after a restart of all nodes, and after the removed node has deleted its data to ask for a
//! snapshot. Its links close.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use cybermesh_api::pb;
use cybermesh_local::produce::Producer;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::pb::event::v1::Event;

use crate::error::ensure;
use crate::load::finding;
use crate::operator::govern;
use crate::{Plan, TestCluster, TestError};

/// The index of the removed node, which is the last of five.
const REMOVED: usize = 4;
/// The payload of the events after the removal. A node that gets their batch writes these bytes to
/// its disk.
const SECRET: &[u8] = br#"{"secret": "only for the remaining validators"}"#;
/// The number of heights for which the removed node may try to get an event. Idle blocks come once
/// a second.
const HEIGHTS: u64 = 4;
/// The timeout for one event's outcome.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the scenario and returns the last height of the removed node's epoch. The node keeps its
/// links for a minute, so the scenario waits for their end only with `await_links`.
pub async fn run(plan: &Plan, await_links: bool) -> Result<u64, TestError> {
    TestCluster::run(
        &Plan {
            nodes: 5,
            ..plan.clone()
        },
        async |cluster| scenario(cluster, await_links).await,
    )
    .await
}

async fn scenario(cluster: &mut TestCluster, await_links: bool) -> Result<u64, TestError> {
    let mut producer = cluster
        .producers()?
        .pop()
        .ok_or_else(|| std::io::Error::other("no producers"))?;
    govern(
        cluster,
        &["gov", "validators", "--remove", &cluster.name(REMOVED)],
    )
    .await?;
    await_remaining_nodes(cluster).await?;
    let mut client = cluster.client().await?;
    let mut end = 1;
    while !client.block(end, 0, 0).await?.decision.ends_epoch() {
        end += 1;
    }
    check_excluded(cluster, &mut producer, end, "after its removal").await?;
    if await_links {
        let is_alone = |status: pb::Status| status.linked.is_empty();
        let condition =
            async |cluster: &TestCluster| cluster.status(REMOVED).await.is_some_and(is_alone);
        cluster
            .until("the removed node has no links", condition)
            .await?;
    }

    cluster.kill_all()?;
    cluster.start_all()?;
    await_remaining_nodes(cluster).await?;
    check_excluded(cluster, &mut producer, end, "after a restart of all nodes").await?;

    cluster.kill(REMOVED)?;
    fs::remove_dir_all(
        cluster
            .local
            .directory
            .join(cluster.name(REMOVED))
            .join("data"),
    )?;
    cluster.start_node(REMOVED)?;
    check_excluded(cluster, &mut producer, end, "after a start without data").await?;
    Ok(end)
}

async fn await_remaining_nodes(cluster: &mut TestCluster) -> Result<(), TestError> {
    let works = |status: pb::Status| status.state() == pb::NodeState::Ready && status.epoch == 1;
    for index in 0..REMOVED {
        let condition =
            async |cluster: &TestCluster| cluster.status(index).await.is_some_and(works);
        cluster
            .until("the remaining nodes are ready in epoch 1", condition)
            .await?;
    }
    Ok(())
}

/// Decides a secret event, and checks that the removed node learns nothing above the height `end`.
async fn check_excluded(
    cluster: &mut TestCluster,
    producer: &mut Producer,
    end: u64,
    when: &str,
) -> Result<(), TestError> {
    cluster
        .until("the removed node answers", async |cluster| {
            cluster.status(REMOVED).await.is_some()
        })
        .await?;
    let event = producer
        .sign(Event {
            payload: SECRET.into(),
            ..finding(0)
        })
        .map_err(std::io::Error::other)?;

    let mut remaining = cluster.local.endpoints().nodes;
    remaining.truncate(REMOVED);
    let remaining = cluster.local.to_cluster().with_nodes(remaining);
    remaining
        .submit(ItemKind::Event, event, EVENT_TIMEOUT)
        .await?;
    let goal = cluster.height().await + HEIGHTS;
    cluster
        .until("more blocks are decided", async |cluster| {
            cluster.height().await >= goal
        })
        .await?;

    let has_secret = |index| contains_secret(&cluster.local.directory.join(cluster.name(index)));
    ensure(has_secret(0), || {
        "the search does not find the secret event on a remaining node".into()
    })?;
    ensure(!has_secret(REMOVED), || {
        format!("the removed node got a later event {when}")
    })?;
    let status = cluster.status(REMOVED).await;
    let status =
        status.ok_or_else(|| TestError::Violation("the removed node does not answer".into()))?;
    let reached = status.applied.max(status.certified);
    ensure(reached <= end, || {
        format!("the removed node reached height {reached} {when}; its epoch ended at {end}")
    })
}

/// Searches a file or a directory. A file that vanishes meanwhile counts as empty.
///
/// RocksDB's log has a header every 32 KiB, which can cut the secret in two. One of its halves then
/// stays whole.
fn contains_secret(path: &Path) -> bool {
    if path.is_dir() {
        return unless_gone(fs::read_dir(path)).is_some_and(|mut entries| {
            entries.any(|entry| contains_secret(&entry.unwrap().path()))
        });
    }
    // A socket cannot be read.
    if !path.is_file() {
        return false;
    }

    let Some(bytes) = unless_gone(fs::read(path)) else {
        return false;
    };
    let (first, second) = SECRET.split_at(SECRET.len() / 2);
    [first, second]
        .iter()
        .any(|half| bytes.windows(half.len()).any(|window| window == *half))
}

fn unless_gone<T>(read: io::Result<T>) -> Option<T> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        read => Some(read.unwrap()),
    }
}
