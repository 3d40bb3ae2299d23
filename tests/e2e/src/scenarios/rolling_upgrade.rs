//! Follows the guide to upgrades under load, with Kafka and old clients: roll forward, go back,
//! roll forward, and activate while one validator is down. A second, forced activation leaves one
//! validator too old.
//!
//! **Checks**: every event is applied once, and reaches Kafka and the sink. No pause exceeds 2 s.
//! An activation closes no link. The versions bring a field of events and another executor rule,
//! but the agent, forwarder, gateway, command line and SDK of the first release go on. Receipts
//! from before rest on no retired keys.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use cybermesh_proto::protocol::support_in_this_thread;
use cybermesh_server::home::ProducerPlan;
use tempfile::TempDir;

use super::old_clients::OldClients;
use crate::cluster::TENANT;
use crate::control::ControlObserver;
use crate::error::ensure;
use crate::figures::{self, Figure};
use crate::load::{Load, finding};
use crate::producers::KafkaProducers;
use crate::runbook::{self, NEWEST, Release};
use crate::{Plan, TestCluster, TestError};

/// The events in flight, and the events per second, of the load on the API.
const PACE: (usize, u64) = (200, 40);
/// Each step also sends 20 events through Kafka.
const EVENTS_PER_STEP: u64 = 20;
const PAUSE_MAX_MS: u32 = 2000;
/// The exit code of a change that too few administrators have signed.
const NEEDS_SIGNATURES: i32 = 8;

struct Scene<'a> {
    cluster: &'a mut TestCluster,
    load: Load,
    producers: KafkaProducers,
    control: ControlObserver,
}

/// Runs the scenario. `slack` multiplies the limit of the pause.
pub async fn run(plan: &Plan, slack: u32) -> Result<Vec<(&'static str, String)>, TestError> {
    support_in_this_thread(NEWEST);
    let directory = TempDir::new()?;
    let keys = vec![ProducerPlan::operator(TENANT)];
    let scripted = runbook::with_releases(
        &Plan {
            keys,
            ..plan.clone()
        },
        directory.path(),
    )?;
    TestCluster::run(&scripted, async |cluster| {
        scenario(cluster, &plan.binary, slack).await
    })
    .await
}

#[expect(
    clippy::too_many_lines,
    reason = "the steps of one upgrade, in their order"
)]
async fn scenario(
    cluster: &mut TestCluster,
    binary: &Path,
    slack: u32,
) -> Result<Vec<(&'static str, String)>, TestError> {
    let mut clients = OldClients::take_keys(cluster, binary)?;
    let sender = cluster
        .producers()?
        .pop()
        .ok_or_else(|| std::io::Error::other("no producers"))?;
    cluster.local.producers.pop();
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    producers.foreign_records = true;
    clients.start(cluster).await?;
    producers.write_and_wait(cluster, &mut control, 1).await?;
    let first = producers
        .events
        .first()
        .copied()
        .ok_or_else(|| std::io::Error::other("no event"))?;
    runbook::run(
        cluster,
        &format!("cybermesh proof save {first} --out before.cmr"),
    )
    .await?;
    clients
        .expect_line_forwarded(cluster, "198.51.100.1")
        .await?;
    let load = Load::paced_of(cluster, sender, PACE, u64::MAX, finding);
    let mut scene = Scene {
        cluster,
        load,
        producers,
        control,
    };

    let [old, new, newest] = [1, 2, NEWEST].map(|max| Release::of(binary, max));
    let (forward, back) = (
        runbook::block("Perform a rolling upgrade")?,
        runbook::block("Downgrade")?,
    );
    for (commands, release) in [(forward, &new), (back, &old), (forward, &new)] {
        scene.roll(4, commands, release).await?;
    }
    scene.await_ranges("2").await?;
    clients.expect_new_field_refused(scene.cluster).await?;
    runbook::stop(scene.cluster, 2).await?;
    scene.activate("2", &new).await?;
    scene.cluster.start_node(2)?;
    scene.cluster.ready().await?;

    scene.roll(3, forward, &newest).await?;
    scene.await_ranges("3 --force").await?;
    let lost = |cluster: &TestCluster| {
        (0..4)
            .map(|node| cluster.count_log_lines(node, "link_lost"))
            .sum::<usize>()
    };
    let lost_before = lost(scene.cluster);
    scene.activate("3 --force", &newest).await?;
    let says_so = async |cluster: &TestCluster| {
        cluster
            .status(3)
            .await
            .is_some_and(|status| status.reason.starts_with("upgrade needed"))
    };
    scene
        .cluster
        .until("the old node says `upgrade needed`", says_so)
        .await?;
    runbook::run(
        scene.cluster,
        &format!("cybermesh proof save {first} --out old.cmr --node node-4"),
    )
    .await?;
    scene.step().await?;
    ensure(lost(scene.cluster) == lost_before, || {
        "the activation has closed a link".into()
    })?;
    runbook::follow(scene.cluster, 3, forward, &newest).await?;
    scene.cluster.ready().await?;
    scene.step().await?;

    let Scene {
        cluster,
        mut load,
        mut producers,
        mut control,
    } = scene;
    let mut sent = load.finish().await?;
    clients.expect_new_field_applied(cluster).await?;
    clients.expect_rule_enforced(cluster).await?;
    clients
        .expect_line_forwarded(cluster, "198.51.100.2")
        .await?;
    clients
        .expect_line_forwarded(cluster, "198.51.100.3")
        .await?;
    runbook::run(
        cluster,
        &format!("cybermesh proof save {first} --out after.cmr"),
    )
    .await?;
    clients
        .verify_receipts(cluster, &["before.cmr", "old.cmr", "after.cmr"])
        .await?;
    producers.check_outcomes(cluster, &mut control).await?;
    clients
        .await_forwarded(
            &control
                .events
                .keys()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
        )
        .await?;
    clients.expect_aged_command_expired(cluster).await?;
    drop(clients);

    expect_no_penalties(cluster)?;
    sent.extend(producers.sent_by_correct());
    let applied = cluster.check_invariants(&sent).await?.applied;
    figures::check(
        [Figure::ms(
            "longest pause between certified events",
            longest_pause(cluster, &load),
            PAUSE_MAX_MS,
        )],
        slack,
    )?;
    Ok(vec![
        ("events applied once", applied.to_string()),
        ("restarts", cluster.kills.iter().sum::<u64>().to_string()),
    ])
}

impl Scene<'_> {
    /// Waits for more events from both sources.
    async fn step(&mut self) -> Result<(), TestError> {
        self.producers.write(EVENTS_PER_STEP)?;
        self.load
            .await_events(self.cluster, EVENTS_PER_STEP)
            .await?;
        self.control.await_next_event(self.cluster).await
    }

    /// Runs the commands on the first `nodes` nodes, one after another, and restarts their bridges.
    async fn roll(
        &mut self,
        nodes: usize,
        commands: &str,
        release: &Release,
    ) -> Result<(), TestError> {
        for index in 0..nodes {
            self.producers.write(EVENTS_PER_STEP)?;
            self.cluster.local.bridges[index].stop()?;
            runbook::follow(self.cluster, index, commands, release).await?;
            self.cluster.start_bridge(index)?;
            self.cluster.ready().await?;
            let max = self
                .cluster
                .status(index)
                .await
                .map(|status| status.protocol_max);
            ensure(max == Some(release.protocol_max), || {
                format!("the new binary supports up to {max:?}")
            })?;
            self.step().await?;
        }
        Ok(())
    }

    /// Waits until the chain has the validators' ranges.
    async fn await_ranges(&mut self, arguments: &str) -> Result<(), TestError> {
        let line = format!("gov upgrade {arguments} --motion -");
        let lacks_only_signatures = async |cluster: &TestCluster| {
            cluster.cli(&line).run_async().await.code == Some(NEEDS_SIGNATURES)
        };
        self.cluster
            .until("the ranges are reported", lacks_only_signatures)
            .await
    }

    /// Runs the guide's commands with these arguments instead of its version.
    async fn activate(&mut self, arguments: &str, release: &Release) -> Result<(), TestError> {
        let commands = runbook::block("Activate a protocol version")?
            .replace(" 2 ", &format!(" {arguments} "));
        self.producers.write(EVENTS_PER_STEP)?;
        runbook::follow(self.cluster, 0, &commands, release).await?;
        let is_active = async |cluster: &TestCluster| {
            cluster
                .all(|status| status.protocol == release.protocol_max)
                .await
        };
        self.cluster
            .until("the version is active", is_active)
            .await?;
        self.step().await
    }
}

fn expect_no_penalties(cluster: &TestCluster) -> Result<(), TestError> {
    for index in 0..cluster.n() {
        let penalties = cluster.count_log_lines(index, "peer_penalized");
        ensure(penalties == 0, || {
            format!("{} has penalized a peer", cluster.name(index))
        })?;
    }
    Ok(())
}

/// Returns the longest time between the certificates of two heights with events of the load. The
/// time includes the load's change to another node.
fn longest_pause(cluster: &TestCluster, load: &Load) -> Duration {
    let mut first_us: BTreeMap<_, _> = load
        .told
        .iter()
        .map(|told| (told.height, u64::MAX))
        .collect();
    for line in
        (0..cluster.n()).flat_map(|index| cluster.log_lines(index, "\"event\":\"certified\""))
    {
        // A kill can cut a line. Without it, a pause can only seem longer.
        let Ok(line) = serde_json::from_str::<serde_json::Value>(&line) else {
            continue;
        };
        let number = |name: &str| line.get(name).and_then(serde_json::Value::as_u64);
        if let Some((first, at_us)) = number("height")
            .and_then(|height| first_us.get_mut(&height))
            .zip(number("at_us"))
        {
            *first = at_us.min(*first);
        }
    }
    // A node that sees a higher certificate first logs no line for the height.
    let times: Vec<_> = first_us
        .into_values()
        .filter(|at_us| *at_us != u64::MAX)
        .collect();
    let pauses = times
        .iter()
        .zip(times.iter().skip(1))
        .map(|(earlier, later)| later.saturating_sub(*earlier));
    Duration::from_micros(
        pauses
            .max()
            .expect("the logs have no two certificates of the load"),
    )
}
