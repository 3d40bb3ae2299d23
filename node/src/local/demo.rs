//! The demo: an attack, a rule, a leader crash, an agent and a receipt on a real local cluster.
//!
//! The demo runs each command that it prints, so the user can repeat the commands.

use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cybermesh_client::Client;
use cybermesh_executor::rows::{ProducerId, Stream, decode, keys};
use cybermesh_keys::Signer as _;
use cybermesh_proto::{Code, ItemId, Refusal};
use cybermesh_server::home::open_keys;
use cybermesh_service::SetupError;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::interval;

use super::demo_load::{Counters, stream};
use super::{AGENT_HOME, LocalCluster};
use crate::produce::{DEMO_STREAM, Producer};

/// The attacker's address, from a range reserved for documentation.
const ATTACKER: &str = "203.0.113.66";
/// Timeout for each wait. A longer wait indicates a fault.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The background task that sends findings during the demo.
struct Background {
    producers: Vec<ProducerId<'static>>,
    count: Arc<Counters>,
    end: watch::Sender<bool>,
    task: JoinHandle<Result<Option<ItemId>, SetupError>>,
}

/// An agent's process, which ends with the step that has started it.
struct Agent(Child);

impl Drop for Agent {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Runs the demo on a running cluster that has an agent's home. The last step verifies a receipt.
pub async fn demo(cluster: &mut LocalCluster) -> Result<(), SetupError> {
    step(1, "Three detectors of two tenants report an attacker");
    let background = begin(cluster)?;
    print_line(&format!("findings about {ATTACKER}, signed with Ed25519 and ML-DSA, one every 30 ms"));
    print_line("events go to ai.anomalies.v1; their proven outcomes come back on control.events.v1");
    until(cluster, "100 records", async || background.count.published.load(Ordering::Relaxed) >= 100).await?;
    show(cluster, &background.producers, &background.count).await;

    step(2, "The validators block the attacker for the tenant whose detectors agree");
    run(cluster, &["rule", "explain", ATTACKER])?;
    print_line("the findings of acme do not count for globex, which has only one detector");
    run(cluster, &["rule", "explain", ATTACKER, "--scope", "globex"])?;

    step(3, "The leader is killed (SIGKILL) while events keep arriving");
    kill_leader(cluster, &background).await?;

    step(4, "No event is lost or duplicated");
    let first = background.task.await.map_err(|error| timed_out(&error.to_string()))??;
    show(cluster, &background.producers, &background.count).await;
    let lost = background.count.lost.load(Ordering::Relaxed);
    if lost > 0 {
        let note = format!("{lost} events have no outcome");
        return Err(SetupError::new(Code::NodeNotReady, "the cluster lost events", note));
    }

    step(5, "An agent enforces the rule, and signs that it does");
    enforce(cluster)?;

    step(6, "A receipt is verified offline, against the genesis hash alone");
    let first = first.map(|id| id.to_string()).unwrap_or_default();
    let receipt = cluster.folder.join("event.cmr").display().to_string();
    run(cluster, &["receipt", "save", &first, "--out", &receipt])?;
    let producer =
        cluster.producers.first().map(|file| format!("{}.pub", file.display())).unwrap_or_default();
    let chain = cluster.chain.to_string();
    run(cluster, &["verify", "receipt", &receipt, "--genesis", &chain, "--producer", &producer])
}

/// Runs the cluster's agent until it has acknowledged the rule, and prints its list.
fn enforce(cluster: &LocalCluster) -> Result<(), SetupError> {
    let failed = |error| SetupError::file(&cluster.folder, &error);
    let arguments = ["agent", "--home", AGENT_HOME, "--file", "denied.txt", "--format", "plain"];
    println!("  $ cybermesh {} &", arguments.join(" "));
    let mut command = Command::new(super::cluster::current_exe()?);
    command.args(arguments).args(["--log", "error"]).current_dir(&cluster.folder);
    let _agent = Agent(command.spawn().map_err(failed)?);
    run(cluster, &["rule", "coverage", ATTACKER, "--wait", &format!("{}s", TIMEOUT.as_secs())])?;
    println!("  $ cat denied.txt");
    for line in std::fs::read_to_string(cluster.folder.join("denied.txt")).map_err(failed)?.lines() {
        println!("    {line}");
    }
    Ok(())
}

/// Kills the leader, measures how long decisions and outbound records pause, and restarts the node.
async fn kill_leader(cluster: &mut LocalCluster, background: &Background) -> Result<(), SetupError> {
    let Background { producers, count, .. } = background;
    let leader = leader(cluster).await.unwrap_or_default();
    let name = cluster.nodes.get(leader).map(|node| node.plan.name.clone()).unwrap_or_default();
    let survivor = cluster.client(usize::from(leader == 0)).await;
    let unreachable =
        || SetupError::new(Code::NodeNotReady, "a node is unreachable", "see node.log in each home");
    let mut survivor = survivor.ok_or_else(unreachable)?;
    let killed = Instant::now();
    cluster.kill(leader).map_err(|error| SetupError::file(&cluster.folder, &error))?;
    // Once more than `sent` events are decided, at least one decided event was sent after the kill.
    let sent = count.sent.load(Ordering::Relaxed);
    print_line(&format!("{name} is down"));
    until(cluster, "new decisions", async || decided(&mut survivor, producers).await > Some(sent)).await?;
    let pause = killed.elapsed().as_millis();
    print_line(&format!("decisions  {pause:>5} ms later the others have decided and certified new events"));
    until(cluster, "new records", async || count.published.load(Ordering::Relaxed) > sent).await?;
    let pause = killed.elapsed().as_millis();
    print_line(&format!("records    {pause:>5} ms later their records are on Kafka"));
    print_line("if the node that publishes records fails, the next one takes over within a few seconds");
    // The embedded broker keeps 5 MiB of a partition: on a slow machine, more events would exceed that limit.
    background.end.send_replace(true);
    cluster.start(leader)?;
    wait_for_catch_up(cluster, leader).await?;
    print_line(&format!("{name} has restarted, recovered its signing state from its peers, and caught up"));
    Ok(())
}

/// Counts the decided events of the demo from a node's proven state, independently of Kafka.
async fn decided(client: &mut Client, producers: &[ProducerId<'_>]) -> Option<u64> {
    let mut sum = 0;
    for producer in producers {
        if let Some(row) = client.row(keys::stream(*producer, DEMO_STREAM), 0).await.ok()?.proof.value {
            let stream: Stream = decode(&[], row.as_slice()).ok()?;
            sum += stream.low.saturating_sub(1) + stream.above;
        }
    }
    Some(sum)
}

fn begin(cluster: &LocalCluster) -> Result<Background, SetupError> {
    let no_passphrase = || {
        Err(SetupError::new(
            Code::ConfigHome,
            "a producer key is encrypted",
            "the demo needs unencrypted keys",
        ))
    };
    let tenants = ["acme", "acme", "globex"];
    let producers = cluster
        .producers
        .iter()
        .zip(tenants)
        .map(|(file, tenant)| Ok(Producer::new(open_keys(file, no_passphrase)?, "cybermesh", tenant)));
    let producers = producers.collect::<Result<Vec<_>, SetupError>>()?;
    let ids = producers
        .iter()
        .zip(tenants)
        .map(|(producer, tenant)| ProducerId { tenant, kid: producer.keys.bundle().kid() })
        .collect();
    let count = Arc::new(Counters::default());
    let (end, ended) = watch::channel(false);
    let bus = cluster.embedded.clone().unwrap_or_default();
    let genesis = cluster.genesis.clone();
    let counted = Arc::clone(&count);
    let stream = move || stream(&bus, &genesis, producers, ATTACKER, &counted, &ended);
    let task = tokio::task::spawn_blocking(stream);
    Ok(Background { producers: ids, count, end, task })
}

/// Returns the index of the validator that proposed the newest block.
async fn leader(cluster: &LocalCluster) -> Option<usize> {
    for index in 0..cluster.nodes.len() {
        let Some(mut client) = cluster.client(index).await else { continue };
        if let Ok(facts) = client.block(0, 0, 0).await {
            return facts.block.map(|block| block.header.proposer.as_usize());
        }
    }
    None
}

/// Waits until node `index` reaches the height that another node has certified now.
async fn wait_for_catch_up(cluster: &mut LocalCluster, index: usize) -> Result<(), SetupError> {
    let other = if index == 0 { 1 } else { 0 };
    let goal = height(cluster, other).await.unwrap_or_default();
    let begin = Instant::now();
    let mut ticker = interval(POLL_INTERVAL);
    while begin.elapsed() < TIMEOUT {
        ticker.tick().await;
        if height(cluster, index).await.is_some_and(|height| height >= goal) {
            return Ok(());
        }
    }
    Err(timed_out("the restarted node to catch up"))
}

async fn height(cluster: &LocalCluster, index: usize) -> Option<u64> {
    let (status, _) = cluster.client(index).await?.status().await.ok()?;
    Some(status.certified)
}

/// Waits for `condition`. The function fails on a timeout, or if a node exits.
async fn until(
    cluster: &mut LocalCluster,
    what: &'static str,
    mut condition: impl AsyncFnMut() -> bool,
) -> Result<(), SetupError> {
    let begin = Instant::now();
    let mut ticker = interval(POLL_INTERVAL);
    while !condition().await {
        ticker.tick().await;
        if let Some((index, status)) = cluster.take_exited() {
            let log_file = cluster.nodes.get(index).map(|node| node.log_file().display().to_string());
            let note = format!("{status}; see {}", log_file.unwrap_or_default());
            return Err(SetupError::new(
                Code::NodeHalted,
                format!("node {} exited unexpectedly", index + 1),
                note,
            ));
        }
        if begin.elapsed() > TIMEOUT {
            return Err(timed_out(what));
        }
    }
    Ok(())
}

fn timed_out(what: &str) -> SetupError {
    SetupError {
        what: format!("timed out waiting for {what}"),
        refusal: Refusal::new(Code::NodeNotReady, format!("the limit is {} s", TIMEOUT.as_secs())),
    }
}

fn step(number: u32, title: &str) {
    println!("\n{number} ▸ {title}");
}

fn print_line(what: &str) {
    println!("  {what}");
}

async fn show(cluster: &LocalCluster, producers: &[ProducerId<'_>], count: &Counters) {
    // The counters keep changing. Later stages are read first, so that no stage seems ahead of an earlier
    // stage.
    let published = count.published.load(Ordering::Relaxed);
    let mut most = 0;
    for index in 0..cluster.nodes.len() {
        let Some(mut client) = cluster.client(index).await else { continue };
        most = most.max(decided(&mut client, producers).await.unwrap_or_default());
    }
    let sent = count.sent.load(Ordering::Relaxed);
    let lost = count.lost.load(Ordering::Relaxed);
    print_line(&format!("{sent} sent, {most} decided, {published} records on Kafka, {lost} lost"));
}

/// Runs a `cybermesh` command as a child process, and prints the command and its output.
fn run(cluster: &LocalCluster, arguments: &[&str]) -> Result<(), SetupError> {
    let shown: Vec<_> = arguments
        .iter()
        .map(|word| Path::new(word).file_name().and_then(|name| name.to_str()).unwrap_or(word))
        .collect();
    println!("  $ cybermesh {}", shown.join(" "));
    let mut command = Command::new(super::cluster::current_exe()?);
    let done = command.args(arguments).env("CYBERMESH_HOME", &cluster.folder).output();
    let done = done.map_err(|error| SetupError::file(&cluster.folder, &error))?;
    for line in
        String::from_utf8_lossy(&done.stdout).lines().chain(String::from_utf8_lossy(&done.stderr).lines())
    {
        println!("    {line}");
    }
    if done.status.success() {
        return Ok(());
    }
    Err(SetupError::new(
        Code::NodeNotReady,
        "a command of the demo failed",
        format!("the command ended with {}", done.status),
    ))
}
