//! Sets the clock of one node ten minutes ahead.
//!
//! **Checks**: the node reports the skew and is not ready, while the other nodes keep deciding.
//! With a correct clock, the node becomes ready again.
//!
//! A second scenario gives the wrong clock to an operator instead. A third leaves the chain's time
//! ahead of all clocks, which must not count against a quota.

use std::time::Duration;

use cybermesh_api::pb;
use cybermesh_harness::Dev;
use cybermesh_proto::consensus::ItemKind;

use crate::error::ensure;
use crate::faulty_machine::{self, FaultyMachines};
use crate::load::{Load, finding};
use crate::operator::{administer, path};
use crate::{Plan, TestCluster, TestError};

/// The clock's offset, in seconds.
const AHEAD: u64 = 600;
/// The maximum number of events in flight for each session.
const IN_FLIGHT: usize = 50;
/// The number of events in each phase.
const EVENTS: u64 = 500;

/// Runs the scenario and returns the reason from the node's status.
pub async fn run(plan: &Plan) -> Result<String, TestError> {
    let faulty_machine = FaultyMachines::new(plan)?;
    TestCluster::run(&faulty_machine.plan, async |cluster| {
        scenario(cluster).await
    })
    .await
}

async fn scenario(cluster: &mut TestCluster) -> Result<String, TestError> {
    let mut load = Load::start(cluster, IN_FLIGHT)?;
    let index = cluster.least_killed();
    load.await_events(cluster, EVENTS).await?;

    cluster.kill(index)?;
    faulty_machine::inject(cluster, index, faulty_machine::CLOCK, AHEAD)?;
    cluster.start_node(index)?;
    let says_so = async |cluster: &TestCluster| {
        let status = cluster.status(index).await?;
        (status.state() == pb::NodeState::Waiting && status.reason.contains("clock"))
            .then_some(status.reason)
    };
    let reason = cluster
        .until_some("the node says that its clock is wrong", says_so)
        .await?;
    load.await_events(cluster, EVENTS).await?;

    cluster.kill(index)?;
    faulty_machine::clear(cluster, index)?;
    cluster.start_node(index)?;
    cluster.check_invariants(&load.finish().await?).await?;
    Ok(reason)
}

/// Runs an operator's commands with a clock that is an hour fast, and then an hour slow. Each must
/// take effect, and must name the clock.
pub fn run_for_client(plan: &Plan) -> Result<(), TestError> {
    let machine = FaultyMachines::new(plan)?;
    let dev = Dev::start_with("--bus none");
    for (ahead_s, words) in [
        ("3600", "ahead of the nodes' clocks"),
        ("-3600", "behind the nodes' clocks"),
    ] {
        for (line, headline) in [
            (
                "rule suspend --ttl 1m",
                "automatic rules and deny lists are suspended",
            ),
            ("rule resume", "kill switch lifted"),
            ("rule deny 203.0.113.1 --reason test", "rule created"),
            ("rule list", "1 active rule\n"),
            ("rule lift 203.0.113.1 --reason test", "rule lifted"),
        ] {
            let command = dev.cli(line).env("LD_PRELOAD", &machine.library);
            let output = command.env(faulty_machine::CLOCK, ahead_s).run();
            let is_right = output.is_ok()
                && output.stdout.starts_with(headline)
                && output.stderr.contains(words);
            ensure(is_right, || {
                format!("{line}, with a clock that is off by {ahead_s} s: {output:?}")
            })?;
        }
    }
    Ok(())
}

/// Decides an event while all clocks are four minutes ahead. With the right clocks, the producer
/// must then get 20 more through its quota of 100 a minute.
pub async fn run_with_quota(plan: &Plan) -> Result<(), TestError> {
    const POLICY: &str = "policy: {name: limits, version: 1, tenant: acme, quotas: [{per: producer, events: 100/min}]}";

    let machines = FaultyMachines::new(plan)?;
    TestCluster::run(&machines.plan, async |cluster| {
        let file = path(cluster, "limits.yaml");
        std::fs::write(&file, POLICY)?;
        administer(cluster, &["policy", "add", &file]).await?;
        let mut producer = cluster.producers()?.swap_remove(0);

        for (ahead_s, events) in [(240, 1), (0, 20)] {
            cluster.kill_all()?;
            for index in 0..cluster.local.endpoints().nodes.len() {
                faulty_machine::inject(cluster, index, faulty_machine::CLOCK, ahead_s)?;
            }
            cluster.start_all()?;
            cluster.ready().await?;

            // A client waits for a quota, so it gets less time than the chain is ahead.
            let client = cluster.local.to_cluster();
            for number in 0..events {
                let event = producer
                    .sign(finding(number))
                    .map_err(std::io::Error::other)?;
                let sent = client
                    .submit(ItemKind::Event, event, Duration::from_secs(30))
                    .await;
                sent.map_err(|failure| TestError::Violation(failure.to_string()))?;
            }
        }
        Ok(())
    })
    .await
}
