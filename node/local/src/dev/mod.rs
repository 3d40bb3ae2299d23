//! The cluster of `cybermesh dev`: its directory, its start, and the restart of processes that
//! exit.

mod directory;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use cybermesh_agent::{Ticket, enrol};
use cybermesh_api::pb::NodeState;
use cybermesh_kafka::EmbeddedBroker;
use cybermesh_proto::Code;
use cybermesh_service::process::blocking;
use cybermesh_service::{Failure, files};
pub use directory::{ChainOptions, DevDirectory};
use tokio::time::{MissedTickBehavior, interval};

use crate::first_changes::{are_undecided, failed_change};
use crate::{AGENT_HOME, AGENT_TICKET, LocalBridge, LocalCluster, LocalNode, admin};

/// A start that takes long says every 5 s for what it waits.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// A rebalance takes the embedded broker at least 3 s, so a look at the bridges each second sees it
/// in time.
const GROUPS_INTERVAL: Duration = Duration::from_secs(1);
/// A lead of 150 ms suffices for a member on a busy machine.
const FORMING_DELAY: Duration = Duration::from_millis(150);
/// Interval between checks of the node processes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the nodes, waits until they have applied the first changes, and then starts the bridges.
pub async fn start(cluster: &mut LocalCluster) -> Result<(), Failure> {
    for node in cluster.added_nodes() {
        println!(
            "{} joined later; run it with `cybermesh start --home` and its directory",
            node.name
        );
    }

    wait(cluster, async |cluster| cluster.obstacle()).await?;
    cluster.start_all()?;
    wait(cluster, async |cluster| {
        skip_removed(cluster).await;
        cluster.unready().await
    })
    .await?;
    // This call takes the removed nodes out of endpoints.json.
    cluster.start_all()?;

    wait(cluster, async |cluster| undecided(cluster)).await?;
    check_first_changes(cluster)?;
    // The command does not wait for the bridges, because the broker keeps the records until their
    // groups have formed.
    if cluster.broker().is_some() {
        cluster.start_bridges()
    } else {
        Ok(())
    }
}

/// Stops and forgets each node whose removal a ready node proves, because a removed node never
/// becomes ready.
async fn skip_removed(cluster: &mut LocalCluster) {
    let replies = cluster.to_cluster().survey().await;
    let ready = replies
        .iter()
        .flatten()
        .filter(|node| node.status.state() == NodeState::Ready);

    for name in ready.flat_map(|node| &node.removed) {
        if let Some(index) = cluster
            .nodes
            .iter()
            .position(|node| node.plan.name == *name)
            && cluster.kill(index).is_ok()
        {
            println!("skipping {name}, which was removed from the validators");
            cluster.nodes.remove(index);
            cluster.bridges.remove(index);
        }
    }
}

/// Enrols the agent `acme/dev`. A repeated call completes an interrupted one.
pub async fn enrol_agent(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let bytes = files::read(&cluster.directory.join(AGENT_TICKET), Ticket::BYTES_MAX)?;
    let ticket = String::from_utf8_lossy(&bytes).parse::<Ticket>();
    let ticket = ticket
        .map_err(|refusal| Failure::failed_check(format!("{AGENT_TICKET} is invalid"), refusal))?;

    wait(cluster, async |cluster| {
        let failure = enrol(&cluster.directory.join(AGENT_HOME), &ticket, "dev", &[])
            .await
            .err()?;
        Some(format!("the agent's enrolment: {failure}"))
    })
    .await
}

/// Slows the embedded broker while the bridges form their groups.
///
/// That broker refuses a member that asks for its partitions after the group's leader has, and then
/// repeats the whole rebalance. The leader needs one more answer than the others, so a delay lets
/// it come last.
pub async fn help_groups(
    broker: Option<&EmbeddedBroker>,
    bridges: Vec<SocketAddr>,
) -> Result<(), Failure> {
    let Some(broker) = broker else { return Ok(()) };
    let is_joining = |bridge| {
        admin::get(bridge, "/metrics").is_ok_and(|page| page.contains("\ncybermesh_bridge_ready 0"))
    };
    let mut ticks = interval(GROUPS_INTERVAL);

    loop {
        ticks.tick().await;
        let bridges = bridges.clone();
        let is_forming = blocking(move || bridges.into_iter().any(is_joining)).await?;
        broker.delay_answers(if is_forming {
            FORMING_DELAY
        } else {
            Duration::ZERO
        })?;
    }
}

fn undecided(cluster: &LocalCluster) -> Option<String> {
    let node = cluster
        .nodes
        .iter()
        .find(|node| are_undecided(&node.home) && failed_change(&node.home).is_none())?;
    Some(format!(
        "the first policies to be decided; see {}",
        node.log_file().display()
    ))
}

/// Quotes the log about a failed first change, because a temporary directory ends with the command.
fn check_first_changes(cluster: &LocalCluster) -> Result<(), Failure> {
    let Some(node) = cluster.nodes.first() else {
        return Ok(());
    };
    let Some(file) = failed_change(&node.home) else {
        return Ok(());
    };
    let log = node.log();
    let cause = log
        .lines()
        .rfind(|line| line.contains("first_change_failed"))
        .unwrap_or("see node.log");
    let what = format!(
        "the first change {} was not applied: {cause}",
        file.display()
    );
    Err(Failure::usage(
        what,
        "choose a new --dir, or remove the file to go on without the change",
    ))
}

/// Waits until `awaited` names nothing more, or a node exits. A busy machine can exceed any time
/// limit.
async fn wait(
    cluster: &mut LocalCluster,
    awaited: impl AsyncFn(&mut LocalCluster) -> Option<String>,
) -> Result<(), Failure> {
    let mut noted = Instant::now();
    let mut ticker = interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        check_alive(cluster)?;
        let Some(what) = awaited(&mut *cluster).await else {
            return Ok(());
        };
        if noted.elapsed() >= NOTE_INTERVAL {
            println!("waiting for {what}");
            noted = Instant::now();
        }
        ticker.tick().await;
    }
}

/// Restarts every node and every bridge that exits. The function returns only on an error.
pub async fn supervise(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let mut ticker = interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        if let Some((index, status)) = cluster.take_exited() {
            println!(
                "{} exited ({status}); restarting it",
                cluster.nodes[index].plan.name
            );
            cluster.start(index)?;
        }
        for index in 0..cluster.bridges.len() {
            if let Some(status) = cluster
                .bridges
                .get_mut(index)
                .and_then(LocalBridge::take_exited)
            {
                println!("bridge {} exited ({status}); restarting it", index + 1);
                cluster.start_bridge(index)?;
            }
        }
    }
}

fn check_alive(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let Some((index, status)) = cluster.take_exited() else {
        return Ok(());
    };
    let log = cluster
        .nodes
        .get(index)
        .map(LocalNode::log)
        .unwrap_or_default();
    let last = log
        .lines()
        .skip(log.lines().count().saturating_sub(4))
        .collect::<Vec<_>>()
        .join("\n");
    Err(Failure::setup(
        Code::NodeHalted,
        format!("{} exited ({status})", cluster.nodes[index].plan.name),
        last,
    ))
}
