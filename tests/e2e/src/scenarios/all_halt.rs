//! Runs a build on all four nodes whose executor fails when a rule expires, and follows the
//! runbook. No item causes an expiry, so the executor cannot drop one and go on.
//!
//! **Checks**: the nodes halt at one block, and again after a restart. They name its height, the
//! cause and the runbook. With the fixed binary, the same chain certifies again, ends the rule, and
//! has every event exactly once. No validator signs a second result.
//!
//! **Limits**: a node executes a block before the decision. If two nodes halt before the others
//! have the block's QC, those others wait instead.

use std::path::Path;

use cybermesh_api::pb::NodeState;
use cybermesh_proto::PROTOCOL_VERSION;
use cybermesh_server::home::ProducerPlan;
use cybermesh_support::planted::VARIABLE;
use tempfile::TempDir;

use crate::cluster::TENANT;
use crate::error::ensure;
use crate::load::{Load, finding};
use crate::operator::{path, run_cli};
use crate::runbook::{self, Release};
use crate::{Plan, TestCluster, TestError};

/// The events in flight, and the events per second.
const PACE: (usize, u64) = (200, 100);
/// The number of events before the fault, and after the repair.
const EVENTS: u64 = 100;
/// The entry in `tests/sim/faults.toml`.
const FAULT: &str = "ExpiryFails";
const RUNBOOK: &str = "upgrades.md#all-nodes-halt-at-one-block";
const ADDRESS: &str = "203.0.113.7";

/// The report on which the halted nodes agree.
struct Halt {
    height: u64,
    reason: String,
    nodes: usize,
}

/// Runs the scenario with the binary that has the planted faults, and returns the lines of the
/// report.
pub async fn run(plan: &Plan, planted: &Path) -> Result<Vec<(&'static str, String)>, TestError> {
    let directory = TempDir::new()?;
    let fixed = Release::of(&plan.binary, PROTOCOL_VERSION);
    let faulty = directory.path().join("faulty");
    let script = format!("{VARIABLE}={FAULT} exec '{}' \"$@\"", planted.display());
    runbook::write_script(&faulty, &script)?;

    let keys = vec![ProducerPlan::operator(TENANT)];
    let plan = Plan {
        binary: faulty,
        producers: 1,
        keys,
        ..plan.clone()
    };
    let plan = runbook::with_releases(&plan, directory.path())?;
    TestCluster::run(&plan, async |cluster| scenario(cluster, &fixed).await).await
}

async fn scenario(
    cluster: &mut TestCluster,
    fixed: &Release,
) -> Result<Vec<(&'static str, String)>, TestError> {
    let producer = cluster.producers()?.remove(0);
    let mut load = Load::paced_of(cluster, producer, PACE, u64::MAX, finding);
    load.await_events(cluster, EVENTS).await?;

    // The rule lasts 10 s, in which even a busy machine gets the command's receipt.
    let key = path(cluster, "producers/operator.key");
    run_cli(
        cluster,
        &[
            "rule", "deny", ADDRESS, "--ttl", "10s", "--reason", "test", "--key", &key,
        ],
    )
    .await?;
    let first = await_halt(cluster).await?;

    for index in 0..cluster.n() {
        runbook::stop(cluster, index).await?;
    }
    cluster.start_all()?;
    let second = await_halt(cluster).await?;
    ensure(second.reason == first.reason, || {
        format!("after `{}` came `{}`", first.reason, second.reason)
    })?;

    for index in 0..cluster.n() {
        runbook::follow(
            cluster,
            index,
            runbook::block("All nodes halt at one block")?,
            fixed,
        )
        .await?;
    }
    cluster.ready().await?;
    load.await_events(cluster, EVENTS).await?;
    let sent = load.finish().await?;

    let has_passed =
        async |cluster: &TestCluster| cluster.all(|node| node.certified >= first.height).await;
    cluster
        .until("all nodes have passed the block", has_passed)
        .await?;
    let history = run_cli(cluster, &["rule", "history", ADDRESS]).await?;
    ensure(history.contains("expired"), || {
        format!("the rule has not expired: {history}")
    })?;
    let applied = cluster.check_invariants(&sent).await?.applied;
    Ok(vec![
        ("the nodes reported", first.reason),
        (
            "halted nodes",
            format!("{}, and {} after a restart", first.nodes, second.nodes),
        ),
        ("events applied once", applied.to_string()),
    ])
}

/// Waits until no quorum is left and no node claims to be ready, and checks the reports.
async fn await_halt(cluster: &mut TestCluster) -> Result<Halt, TestError> {
    let mut halted = Vec::new();
    let has_stopped = async |cluster: &TestCluster| {
        halted.clear();
        for index in 0..cluster.n() {
            let Some(status) = cluster.status(index).await else {
                return false;
            };
            match status.state() {
                NodeState::Halted => halted.push((index, status.reason)),
                NodeState::Waiting => {}
                _ => return false,
            }
        }
        halted.len() >= 2
    };
    cluster.until("the nodes have halted", has_stopped).await?;

    let nodes = halted.len();
    let (index, reason) = halted.remove(0);
    ensure(halted.iter().all(|(_, other)| *other == reason), || {
        format!("`{reason}` differs from {halted:?}")
    })?;
    let height = failed_height(&reason);
    let height = height
        .ok_or_else(|| TestError::Violation(format!("a node has another fault: {reason}")))?;
    ensure(cluster.height().await < height, || {
        format!("height {height} is certified")
    })?;

    let home = runbook::home(cluster, index);
    let is_advised = async |cluster: &TestCluster| {
        cluster
            .cli("node doctor --home")
            .arg(&home)
            .run_async()
            .await
            .stdout
            .contains(RUNBOOK)
    };
    cluster
        .until("`node doctor` names the runbook", is_advised)
        .await?;
    let printed = cluster.cli("status").run_async().await.exits(3).stdout;
    let is_truthful = printed.contains("HALTED") && !printed.contains("nothing is certified");
    ensure(is_truthful, || {
        format!("`cybermesh status` printed {printed}")
    })?;
    Ok(Halt {
        height,
        reason,
        nodes,
    })
}

/// Returns the height in the reason of a halt, if its cause is the planted fault.
fn failed_height(reason: &str) -> Option<u64> {
    let (height, cause) = reason
        .strip_prefix("height ")?
        .split_once(" cannot be executed: ")?;
    if cause.contains("a planted fault") {
        height.parse().ok()
    } else {
        None
    }
}
