//! What can happen to the disk of a node: it is lost, or a part of it; an old copy of it is put back; bytes of it are changed.
//!
//! **Demands**: a node that lost what it signed says so, signs nothing it may have signed before, and takes part again once it has
//! caught up; a node that lacks its payload, or whose tables were changed, does not serve, and one line says why; moving the state
//! away is all the help it needs.

use std::fs;
use std::path::Path;
use std::time::Instant;

use crate::fault::demand;
use crate::load::Load;
use crate::rig::PATIENCE;
use crate::{Fault, Plan, Rig};

/// 50 events under way in each lane.
const UNDER_WAY: usize = 50;
/// 300 events between two steps: some blocks that the node signs.
const STEP: u64 = 300;
/// One byte of every 1,024 is changed: every block of a table, and its index.
const EVERY: usize = 1024;

/// What happens.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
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
pub async fn run(plan: &Plan, loss: Loss) -> Result<String, Fault> {
    Rig::tell(plan, async |rig| lose(rig, loss).await).await
}

async fn lose(rig: &mut Rig, loss: Loss) -> Result<String, Fault> {
    let mut load = Load::begin(rig, UNDER_WAY)?;
    let index = usize::try_from(rig.below(rig.n() as u64)).unwrap_or_default();
    let home = rig.cluster.nodes.get(index).map(|node| node.home.clone()).unwrap_or_default();
    let (data, copy) = (home.join("data"), home.join("copy"));
    rig.robbed = Some(index);
    load.goes_on(rig, STEP).await?;
    rig.kill(index)?;
    if loss == Loss::OldCopy {
        copy_folder(&data, &copy)?;
    }
    if matches!(loss, Loss::OldCopy | Loss::Tampered) {
        // Once more, so that its statements are newer than the copy, and its rows are in tables.
        rig.start_node(index)?;
        rig.ready().await?;
        load.goes_on(rig, STEP).await?;
        rig.kill(index)?;
    }
    let said = match loss {
        Loss::Tampered | Loss::Payload => {
            let word = if loss == Loss::Tampered {
                tamper(&data.join("state"))?;
                "damaged"
            } else {
                fs::remove_dir_all(data.join("payload"))?;
                "missing"
            };
            let said = refuses(rig, index, word).await?;
            fs::rename(data.join("state"), &copy)?;
            said
        }
        Loss::Wiped | Loss::OldCopy => {
            fs::remove_dir_all(&data)?;
            if loss == Loss::OldCopy {
                fs::rename(&copy, &data)?;
            }
            String::new()
        }
    };
    rig.start_node(index)?;
    rig.ready().await?;
    takes_part(rig, index).await?;
    let lost = if matches!(loss, Loss::Wiped | Loss::OldCopy) { "SafetyRecordLost" } else { "store_lost" };
    demand(rig.said(index, lost) > 0, || format!("{} never noticed what it lost", rig.name(index)))?;
    rig.settle(&load.finish().await?).await?;
    Ok(said)
}

/// Waits until the node leads or votes again. It is ready: what it said before it was killed is in blocks that are certified by now.
async fn takes_part(rig: &mut Rig, index: usize) -> Result<(), Fault> {
    let above = rig.height().await;
    let mut next = above;
    rig.until("its voice counts again", async |rig| {
        let Ok(mut client) = rig.client().await else { return false };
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
async fn refuses(rig: &mut Rig, index: usize, word: &str) -> Result<String, Fault> {
    rig.start_node(index)?;
    let begin = Instant::now();
    while rig.cluster.take_exited().is_none() {
        let served = rig
            .status(index)
            .await
            .is_some_and(|status| status.state() == cybermesh::api::pb::NodeState::Ready);
        demand(!served, || format!("{} serves from such a store", rig.name(index)))?;
        demand(begin.elapsed() < PATIENCE, || format!("{} neither serves nor ends", rig.name(index)))?;
        cybermesh::client::Backoff::default().wait().await;
    }
    let said = rig.last_words(index);
    let line = said.lines().rfind(|line| line.contains(word)).map(str::to_owned);
    line.ok_or_else(|| Fault::Broken(format!("it does not say that anything is {word}: {said}")))
}

/// Changes bytes in all tables of a store.
fn tamper(store: &Path) -> Result<(), Fault> {
    let mut tables = 0;
    for entry in fs::read_dir(store)? {
        let file = entry?.path();
        if file.extension().is_some_and(|extension| extension == "sst") {
            let mut bytes = fs::read(&file)?;
            bytes.iter_mut().step_by(EVERY).for_each(|byte| *byte ^= 0x40);
            fs::write(&file, bytes)?;
            tables += 1;
        }
    }
    demand(tables > 0, || format!("{} has no tables", store.display()))
}

fn copy_folder(from: &Path, to: &Path) -> Result<(), Fault> {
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
