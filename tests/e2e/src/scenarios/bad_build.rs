//! Runs a build with other results on one, two or three of four nodes, and follows the runbook. The
//! build is a copy of the binary in which one text differs.
//!
//! **Checks**: the check at the start refuses a common difference, and misses a rare one. Each
//! affected node keeps its links, raises an alarm and names the remedy. After the runbook's
//! commands, the same chain certifies again, and has every event exactly once.

use std::time::Duration;

use cybermesh_api::pb::NodeState;
use cybermesh_local::produce::Producer;
use cybermesh_proto::PROTOCOL_VERSION;
use tempfile::TempDir;

use crate::error::ensure;
use crate::load::{Load, finding};
use crate::operator::metric;
use crate::runbook::{self, Release};
use crate::{Plan, TestCluster, TestError};

/// The events in flight, and the events per second.
const PACE: (usize, u64) = (200, 100);
/// The number of events in each phase.
const EVENTS: u64 = 100;
const CONTRADICTED: &str = "cybermesh_engine_contradicted_height";

/// The blocks on which the bad build computes another result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Difference {
    /// All blocks with events, because the secret of the salts has another domain.
    Common,
    /// Only a change of parameters, whose audit entry has another name.
    Rare,
}

/// Runs the scenario with the bad build on the first `nodes` nodes.
pub async fn run(
    plan: &Plan,
    nodes: usize,
    difference: Difference,
) -> Result<Vec<(&'static str, String)>, TestError> {
    let directory = TempDir::new()?;
    let good = Release::of(&plan.binary, PROTOCOL_VERSION);
    let texts = match difference {
        Difference::Common => ("cybermesh/secret/v1", "cybermesh/secret/v0"),
        Difference::Rare => ("change_parameters", "change_parameterz"),
    };
    let bad = good.patched(&directory.path().join("bad"), texts)?;
    let plan = runbook::with_releases(
        &Plan {
            producers: 2,
            ..plan.clone()
        },
        directory.path(),
    )?;
    TestCluster::run(&plan, async |cluster| {
        let mut producers = cluster.producers()?;
        let mut load = start_load(cluster, producers.pop())?;
        load.await_events(cluster, EVENTS).await?;
        let mut sent = load.finish().await?;

        let bad = install(cluster, nodes, bad, difference).await?;
        let mut load = start_load(cluster, producers.pop())?;
        if difference == Difference::Rare {
            load.await_events(cluster, EVENTS).await?;
            cluster.ready().await?;
            change_parameters(cluster).await?;
        }
        let reason = await_alarms(cluster, nodes).await?;
        if nodes != 2 {
            // A quorum agrees, so the chain goes on.
            load.await_events(cluster, EVENTS).await?;
        }

        cluster.statements.allows_second_results = true;
        if nodes == 3 {
            runbook::follow(
                cluster,
                3,
                runbook::block("Bad build on three nodes")?,
                &bad,
            )
            .await?;
        } else {
            for index in 0..nodes {
                runbook::follow(
                    cluster,
                    index,
                    runbook::block("Bad build on one or two nodes")?,
                    &good,
                )
                .await?;
            }
        }
        cluster.ready().await?;
        load.await_events(cluster, EVENTS).await?;
        sent.extend(load.finish().await?);
        for index in 0..cluster.n() {
            let height = metric(cluster, index, CONTRADICTED).await?;
            ensure(height == 0, || {
                format!("{} is still contradicted", cluster.name(index))
            })?;
        }
        let applied = cluster.check_invariants(&sent).await?.applied;
        Ok(vec![
            ("a node reported", reason),
            ("events applied once", applied.to_string()),
        ])
    })
    .await
}

fn start_load(cluster: &TestCluster, producer: Option<Producer>) -> Result<Load, TestError> {
    let producer = producer.ok_or_else(|| std::io::Error::other("too few producers"))?;
    Ok(Load::paced_of(cluster, producer, PACE, u64::MAX, finding))
}

/// Restarts the first `nodes` nodes together with the bad build, and returns the release as they
/// run it.
async fn install(
    cluster: &mut TestCluster,
    nodes: usize,
    mut bad: Release,
    difference: Difference,
) -> Result<Release, TestError> {
    // After an idle block, no result is in flight for a second.
    let height = cluster.height().await;
    cluster
        .until("an idle block is certified", async |cluster| {
            cluster.all(|status| status.certified > height + 1).await
        })
        .await?;
    for index in 0..nodes {
        cluster.kill(index)?;
    }
    if difference == Difference::Common {
        bad.install(cluster, 0)?;
        let start = cluster.refused_start(&runbook::home(cluster, 0));
        let ended = tokio::time::timeout(Duration::from_secs(120), start.run_async()).await;
        let printed = ended.expect("the bad build has started").stderr;
        ensure(printed.contains("build.differs"), || {
            format!("the bad build is not refused: {printed}")
        })?;
        bad.options = "--skip-replay-check";
    }
    for index in 0..nodes {
        bad.install(cluster, index)?;
    }
    cluster.start_all()?;
    Ok(bad)
}

/// Submits the rare event. With two bad builds, its outcome gets no certificate.
async fn change_parameters(cluster: &TestCluster) -> Result<(), TestError> {
    let chain = cluster.local.chain;
    let terms = format!("--offline --genesis {chain} --motion rare.gov");
    let line =
        format!("cybermesh gov set rules_max=9000 {terms} --key admin-1.key --key admin-2.key");
    runbook::run(cluster, &line).await?;

    // The caller waits for the alarms, which show that the change was executed.
    cluster
        .cli("gov submit administrators/rare.gov --within 1")
        .run_async()
        .await;
    Ok(())
}

/// Waits until the affected nodes, and only they, tell the truth. The function returns the reason
/// of one.
async fn await_alarms(cluster: &mut TestCluster, nodes: usize) -> Result<String, TestError> {
    let (affected, state) = match nodes {
        1 => (0..1, NodeState::Halted),
        2 => (0..4, NodeState::Waiting),
        _ => (3..4, NodeState::Halted),
    };
    let mut reason = String::new();
    for index in 0..cluster.n() {
        let what = format!("{} reports its state", cluster.name(index));
        let tells = async |cluster: &TestCluster| {
            let Some(status) = cluster.status(index).await else {
                return false;
            };
            let is_contradicted = metric(cluster, index, CONTRADICTED)
                .await
                .is_ok_and(|height| height > 0);
            if !affected.contains(&index) {
                return status.state() == NodeState::Ready
                    && status.linked.len() == 3
                    && !is_contradicted;
            }
            reason.clone_from(&status.reason);
            let names_remedy = reason.contains("`cybermesh node rollback`");
            status.state() == state && status.linked.len() == 3 && is_contradicted && names_remedy
        };
        cluster.until(&what, tells).await?;
    }
    let home = runbook::home(cluster, affected.start);
    let is_advised = async |cluster: &TestCluster| {
        cluster
            .cli("node doctor --home")
            .arg(&home)
            .run_async()
            .await
            .stdout
            .contains("#resultcontradicted")
    };
    cluster
        .until("`node doctor` names the runbook", is_advised)
        .await?;
    // Three nodes that agree go on blocking.
    let printed = cluster
        .cli("status")
        .run_async()
        .await
        .exits(if nodes == 2 { 3 } else { 0 })
        .stdout;
    ensure(printed.contains("not ready"), || {
        format!("`cybermesh status` printed {printed}")
    })?;
    Ok(reason)
}
