//! What can happen to the disk of a node: it is lost, or a part of it; an old copy of it is put back; bytes of it are changed.
//!
//! **Demands**: a node that lost what it signed says so, signs nothing it may have signed before, and takes part again once it has
//! caught up; a node that lacks its payload, or whose tables were changed, does not serve, and one line says why; moving the state
//! away is all the help it needs.

use std::fs;
use std::path::Path;
use std::time::Instant;

use crate::cluster::TIMEOUT;
use crate::error::ensure;
use crate::load::Load;
use crate::{Plan, TestCluster, TestError};

/// 50 events under way in each lane.
const IN_FLIGHT: usize = 50;
/// 300 events between two steps: some blocks that the node signs.
const STEP: u64 = 300;
/// One byte of every 1,024 is changed: every block of a table, and its index.
const CORRUPT_EVERY: usize = 1024;

/// What happens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// All data is gone.
    Wiped,
    /// The payload store alone is gone.
    Payload,
    /// An older copy of all data is put back.
    OldCopy,
    /// Bytes of the state's tables are changed.
    Tampered,
}

/// Lets it happen to one node under load; gives what the node said about it.
pub async fn run(plan: &Plan, fault: DiskFault) -> Result<String, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster, fault).await).await
}

async fn scenario(cluster: &mut TestCluster, fault: DiskFault) -> Result<String, TestError> {
    let mut load = Load::start(cluster, IN_FLIGHT)?;
    let index = usize::try_from(cluster.random_below(cluster.n() as u64)).unwrap_or_default();
    let home = cluster.local.nodes.get(index).map(|node| node.home.clone()).unwrap_or_default();
    let data = home.join("data");
    let copy = home.join("copy");
    cluster.damaged_node = Some(index);
    load.await_events(cluster, STEP).await?;
    cluster.kill(index)?;
    if fault == DiskFault::OldCopy {
        copy_folder(&data, &copy)?;
    }
    if matches!(fault, DiskFault::OldCopy | DiskFault::Tampered) {
        // Once more, so that its statements are newer than the copy, and its rows are in tables.
        cluster.start_node(index)?;
        cluster.ready().await?;
        load.await_events(cluster, STEP).await?;
        cluster.kill(index)?;
    }
    let log = match fault {
        DiskFault::Tampered | DiskFault::Payload => {
            let word = if fault == DiskFault::Tampered {
                tamper(&data.join("state"))?;
                "damaged"
            } else {
                fs::remove_dir_all(data.join("payload"))?;
                "missing"
            };
            let log = expect_exit(cluster, index, word).await?;
            fs::rename(data.join("state"), &copy)?;
            log
        }
        DiskFault::Wiped | DiskFault::OldCopy => {
            fs::remove_dir_all(&data)?;
            if fault == DiskFault::OldCopy {
                fs::rename(&copy, &data)?;
            }
            String::new()
        }
    };
    cluster.start_node(index)?;
    cluster.ready().await?;
    await_participation(cluster, index).await?;
    let lost = if matches!(fault, DiskFault::Wiped | DiskFault::OldCopy) {
        "SafetyRecordLost"
    } else {
        "store_lost"
    };
    ensure(cluster.count_log_lines(index, lost) > 0, || {
        format!("{} never noticed what it lost", cluster.name(index))
    })?;
    cluster.check_invariants(&load.finish().await?).await?;
    Ok(log)
}

/// Waits until the node leads or votes again. It is ready: what it said before it was killed is in blocks that are certified by now.
async fn await_participation(cluster: &mut TestCluster, index: usize) -> Result<(), TestError> {
    let above = cluster.height().await;
    let mut next = above;
    cluster
        .until("its voice counts again", async |cluster| {
            let Ok(mut client) = cluster.client().await else { return false };
            while let Ok(facts) = client.block(next + 1, 0, 0).await {
                next += 1;
                let Some(block) = facts.block else { continue };
                let voted = block.qc.view > cybermesh_proto::View::ZERO && next > above + 1;
                let voted = voted && block.qc.votes.signers.iter().any(|one| one.as_usize() == index);
                if voted || block.header.proposer.as_usize() == index {
                    return true;
                }
            }
            false
        })
        .await
}

/// Starts the node and waits until it has ended by itself, or says that it has halted; gives its line with this word.
async fn expect_exit(cluster: &mut TestCluster, index: usize, word: &str) -> Result<String, TestError> {
    cluster.start_node(index)?;
    let started = Instant::now();
    while cluster.local.take_exited().is_none() {
        let served = cluster
            .status(index)
            .await
            .is_some_and(|status| status.state() == cybermesh::api::pb::NodeState::Ready);
        ensure(!served, || format!("{} serves from such a store", cluster.name(index)))?;
        ensure(started.elapsed() < TIMEOUT, || format!("{} neither serves nor ends", cluster.name(index)))?;
        cybermesh::client::Backoff::default().wait().await;
    }
    let log = cluster.log_tail(index);
    let line = log.lines().rfind(|line| line.contains(word)).map(str::to_owned);
    line.ok_or_else(|| TestError::Violation(format!("it does not say that anything is {word}: {log}")))
}

/// Changes bytes in all tables of a store.
fn tamper(store: &Path) -> Result<(), TestError> {
    let mut tables = 0;
    for entry in fs::read_dir(store)? {
        let file = entry?.path();
        if file.extension().is_some_and(|extension| extension == "sst") {
            let mut bytes = fs::read(&file)?;
            bytes.iter_mut().step_by(CORRUPT_EVERY).for_each(|byte| *byte ^= 0x40);
            fs::write(&file, bytes)?;
            tables += 1;
        }
    }
    ensure(tables > 0, || format!("{} has no tables", store.display()))
}

fn copy_folder(from: &Path, to: &Path) -> Result<(), TestError> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_folder(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
