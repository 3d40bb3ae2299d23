//! Follows the guide to upgrades under load, with Kafka, an agent and a forwarder: roll forward, go back, roll forward,
//! and activate while one validator is down. A second, forced activation leaves one validator too old.
//!
//! **Checks**: every event is applied once, and reaches Kafka and the sink. No pause exceeds 2 s. An activation closes
//! no link. The agent gets later rules, and receipts from before still verify.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use cybermesh_proto::protocol::support_in_this_thread;
use cybermesh_server::home::ProducerPlan;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::cluster::TENANT;
use crate::control::ControlObserver;
use crate::error::ensure;
use crate::figures::{self, Figure};
use crate::load::{Load, finding};
use crate::operator::path;
use crate::producers::KafkaProducers;
use crate::programs::Programs;
use crate::runbook::{self, NEWEST, Release};
use crate::{Plan, TestCluster, TestError};

/// The events in flight, and the events per second, of the load on the API.
const PACE: (usize, u64) = (200, 40);
/// Each step also sends 20 events through Kafka.
const EVENTS_PER_STEP: u64 = 20;
const PAUSE_MAX_MS: u32 = 2000;
/// The agent's list of blocked addresses.
const LIST: &str = "denied.txt";

/// The texts in quotes that the sink has received, among which are the ids of events.
type Received = Arc<Mutex<BTreeSet<String>>>;

struct Scene<'a> {
    cluster: &'a mut TestCluster,
    load: Load,
    producers: KafkaProducers,
    control: ControlObserver,
}

/// Runs the scenario. `slack` multiplies the limit of the pause.
pub async fn run(plan: &Plan, slack: u32) -> Result<Vec<(&'static str, String)>, TestError> {
    support_in_this_thread(NEWEST);
    let folder = TempDir::new()?;
    let keys = vec![ProducerPlan::operator(TENANT)];
    let scripted = runbook::with_releases(&Plan { keys, ..plan.clone() }, folder.path())?;
    TestCluster::run(&scripted, async |cluster| scenario(cluster, &plan.program, slack).await).await
}

async fn scenario(
    cluster: &mut TestCluster,
    program: &Path,
    slack: u32,
) -> Result<Vec<(&'static str, String)>, TestError> {
    // The last key is the operator's, and the key before it sends the load on the API.
    let operator = cluster.local.producers.pop().unwrap_or_default();
    let sender = cluster.producers()?.pop().ok_or_else(|| std::io::Error::other("no producers"))?;
    cluster.local.producers.pop();
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    producers.foreign_records = true;
    let received = Received::default();
    let mut programs = start_clients(cluster, &received).await?;
    producers.write_and_wait(cluster, &mut control, 1).await?;
    let first = producers.events.first().copied().ok_or_else(|| std::io::Error::other("no event"))?;
    runbook::run(cluster, &format!("cybermesh receipt save {first} --out before.cmr")).await?;
    let load = Load::paced_of(cluster, sender, PACE, u64::MAX, finding);
    let mut scene = Scene { cluster, load, producers, control };

    let [old, new, newest] = [17, 18, NEWEST].map(|max| Release::of(program, max));
    let (forward, back) = (runbook::block("Roll a release out")?, runbook::block("Go back")?);
    for (commands, release) in [(forward, &new), (back, &old), (forward, &new)] {
        scene.roll(4, commands, release).await?;
    }
    scene.await_proposal("18").await?;
    runbook::stop(scene.cluster, 2).await?;
    scene.activate("18", &new).await?;
    scene.cluster.start_node(2)?;
    scene.cluster.ready().await?;

    scene.roll(3, forward, &newest).await?;
    scene.await_proposal("19 --force").await?;
    let lost =
        |cluster: &TestCluster| (0..4).map(|node| cluster.count_log_lines(node, "link_lost")).sum::<usize>();
    let lost_before = lost(scene.cluster);
    scene.activate("19 --force", &newest).await?;
    let says_so = async |cluster: &TestCluster| {
        cluster.status(3).await.is_some_and(|status| status.reason.starts_with("upgrade needed"))
    };
    scene.cluster.until("the old node says `upgrade needed`", says_so).await?;
    runbook::run(scene.cluster, &format!("cybermesh receipt save {first} --out old.cmr --node node-4"))
        .await?;
    scene.step().await?;
    ensure(lost(scene.cluster) == lost_before, || "the activation has closed a link".into())?;
    runbook::follow(scene.cluster, 3, forward, &newest).await?;
    scene.cluster.ready().await?;
    scene.step().await?;

    let Scene { cluster, mut load, mut producers, mut control } = scene;
    let mut sent = load.finish().await?;
    let deny = format!("cybermesh rule deny 198.51.100.7 --reason test --key {}", operator.display());
    runbook::run(cluster, &deny).await?;
    let list = path(cluster, LIST);
    let is_listed =
        async |_: &TestCluster| fs::read_to_string(&list).is_ok_and(|list| list.contains("198.51.100.7"));
    cluster.until("the agent has the new rule", is_listed).await?;
    programs.kill("agent");
    runbook::run(cluster, &format!("cybermesh receipt save {first} --out after.cmr")).await?;
    // The newest certificate of a node that is too old is the last one of an ended epoch.
    for arguments in ["before.cmr", "old.cmr --accept-retired-keys", "after.cmr"] {
        let line = format!("cybermesh verify receipt {arguments} --genesis {}", cluster.local.chain);
        runbook::run(cluster, &line).await?;
    }
    producers.check_outcomes(cluster, &mut control).await?;
    let has_all = async |_: &TestCluster| {
        let received = received.lock().unwrap_or_else(PoisonError::into_inner);
        control.events.keys().all(|id| received.contains(&id.to_string()))
    };
    cluster.until("the sink has every event", has_all).await?;
    for index in 0..cluster.n() {
        let penalties = cluster.count_log_lines(index, "peer_penalized");
        ensure(penalties == 0, || format!("{} has penalized a peer", cluster.name(index)))?;
    }
    sent.extend(producers.sent_by_correct());
    let applied = cluster.check_invariants(&sent).await?.applied;
    figures::check(
        [Figure::ms("longest pause between certified events", longest_pause(cluster, &load), PAUSE_MAX_MS)],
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
        self.load.await_events(self.cluster, EVENTS_PER_STEP).await?;
        self.control.await_next_event(self.cluster).await
    }

    /// Runs the commands on the first `nodes` nodes, one after another, and restarts their bridges.
    async fn roll(&mut self, nodes: usize, commands: &str, release: &Release) -> Result<(), TestError> {
        for index in 0..nodes {
            self.producers.write(EVENTS_PER_STEP)?;
            self.cluster.local.bridges[index].stop()?;
            runbook::follow(self.cluster, index, commands, release).await?;
            self.cluster.start_bridge(index)?;
            self.cluster.ready().await?;
            let max = self.cluster.status(index).await.map(|status| status.protocol_max);
            ensure(max == Some(release.protocol_max), || format!("the new program supports up to {max:?}"))?;
            self.step().await?;
        }
        Ok(())
    }

    /// Waits until the chain has the validators' ranges.
    async fn await_proposal(&mut self, arguments: &str) -> Result<(), TestError> {
        let line = format!("cybermesh gov propose upgrade {arguments} --reason test --out -");
        self.cluster
            .until("the ranges are reported", async |cluster| runbook::run(cluster, &line).await.is_ok())
            .await
    }

    /// Runs the guide's commands with these arguments instead of its version.
    async fn activate(&mut self, arguments: &str, release: &Release) -> Result<(), TestError> {
        let commands =
            runbook::block("Activate a protocol version")?.replace(" 18 ", &format!(" {arguments} "));
        self.producers.write(EVENTS_PER_STEP)?;
        runbook::follow(self.cluster, 0, &commands, release).await?;
        fs::remove_file(path(self.cluster, "administrators/upgrade.gov"))?;
        let is_active =
            async |cluster: &TestCluster| cluster.all(|status| status.protocol == release.protocol_max).await;
        self.cluster.until("the version is active", is_active).await?;
        self.step().await
    }
}

/// Starts an agent, a sink, and a forwarder that feeds the sink.
async fn start_clients(cluster: &TestCluster, received: &Received) -> Result<Programs, TestError> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let settings = format!("[[sink]]\nname = \"siem\"\nhttp = \"http://{}/\"\n", listener.local_addr()?);
    fs::write(path(cluster, "forward.toml"), settings)?;
    let received = Arc::clone(received);
    let take = move |body: String| {
        received.lock().unwrap_or_else(PoisonError::into_inner).extend(body.split('"').map(str::to_owned));
        std::future::ready(())
    };
    tokio::spawn(cybermesh_service::metrics::serve(listener, Router::new().fallback(take), |_| true));

    let ticket = "agent ticket --scope acme/edge --count 1 --ttl 1d --out ../edge.ticket";
    runbook::run(cluster, &format!("cybermesh {ticket} --key admin-1.key --key admin-2.key")).await?;
    let mut programs = Programs::new(&cluster.local.folder);
    for (name, line) in [
        ("agent", format!("agent --home fra-7 --name fra-7 --join edge.ticket --file {LIST} --format plain")),
        ("forwarder", "forward --config forward.toml --data forwarder".to_owned()),
    ] {
        programs.spawn(name, Command::new(&cluster.program).args(line.split(' ')), Signal::TERM)?;
    }
    Ok(programs)
}

/// Returns the longest time between the certificates of two heights with events of the load. The time includes the
/// load's change to another node.
fn longest_pause(cluster: &TestCluster, load: &Load) -> Duration {
    let mut first_us: BTreeMap<_, _> = load.told.iter().map(|told| (told.height, u64::MAX)).collect();
    for line in (0..cluster.n()).flat_map(|index| cluster.log_lines(index, "\"event\":\"certified\"")) {
        let line: serde_json::Value = serde_json::from_str(&line).unwrap_or_default();
        let number = |name: &str| line.get(name).and_then(serde_json::Value::as_u64);
        if let Some((first, at_us)) =
            number("height").and_then(|height| first_us.get_mut(&height)).zip(number("at_us"))
        {
            *first = at_us.min(*first);
        }
    }
    // A node that sees a higher certificate first logs no line for the height.
    let times: Vec<_> = first_us.into_values().filter(|at_us| *at_us != u64::MAX).collect();
    let pauses =
        times.iter().zip(times.iter().skip(1)).map(|(earlier, later)| later.saturating_sub(*earlier));
    pauses.max().map_or(Duration::MAX, Duration::from_micros)
}
