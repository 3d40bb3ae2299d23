//! Runs the example `signer` of the Go kit, which lets the gateway sign its events and writes them
//! with a stock Kafka client.
//!
//! **Checks**: the chain applies every event, also after a kill of the signer.

use std::os::unix::net::UnixStream;

use cybermesh_harness::{Process, Signal};
use cybermesh_proto::{Code, Digest, ItemId};
use tokio::process::Command;

use crate::error::ensure;
use crate::load::Sent;
use crate::operator::path;
use crate::processes::go_program;
use crate::producers::KafkaProducers;
use crate::{Plan, TestCluster, TestError, broker};

/// The addresses that the detector reports before and after the kill.
const ROUNDS: [[&str; 2]; 2] = [
    ["203.0.113.1", "203.0.113.2"],
    ["203.0.113.3", "203.0.113.4"],
];

/// Runs the scenario and returns the number of applied events.
pub async fn run(plan: &Plan) -> Result<usize, TestError> {
    TestCluster::run(plan, scenario).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<usize, TestError> {
    let detector = go_program(&cluster.local.directory, "examples/signer")?;
    let bootstrap = cluster
        .brokers
        .clone()
        .ok_or_else(broker::missing)?
        .bootstrap;
    // This call waits until the nodes have created their topics.
    let (_, mut control) = KafkaProducers::start(cluster).await?;
    let socket = path(cluster, "signer.sock");
    let mut ids = Vec::new();
    for addresses in ROUNDS {
        let mut signer = start_signer(cluster, &socket).await?;
        let mut command = Command::new(&detector);
        let output = command
            .args(["-signer", &socket, "-broker", &bootstrap])
            .args(addresses)
            .output()
            .await?;
        ensure(output.status.success(), || {
            format!(
                "the detector failed: {}",
                String::from_utf8_lossy(&output.stderr)
            )
        })?;
        ids.extend(
            String::from_utf8_lossy(&output.stdout)
                .lines()
                .filter_map(Digest::from_hex)
                .map(ItemId),
        );
        signer.stop(Signal::KILL);
    }
    ensure(ids.len() == ROUNDS.as_flattened().len(), || {
        format!("the detector printed {} ids", ids.len())
    })?;
    let published = control.until(cluster, "the detector's events are published", |control| {
        !control.dead_letters.is_empty() || ids.iter().all(|id| control.events.contains_key(id))
    });
    published.await?;
    let outcomes: Vec<_> = ids
        .iter()
        .map(|id| control.events.get(id).copied())
        .collect();
    let are_applied = outcomes
        .iter()
        .all(|outcome| *outcome == Some(Code::EventApplied));
    ensure(are_applied, || {
        format!("the events ended with {outcomes:?}")
    })?;
    cluster.check_invariants(&Sent::new()).await?;
    Ok(ids.len())
}

/// Starts the signer, and waits until its socket accepts connections.
async fn start_signer(cluster: &mut TestCluster, socket: &str) -> Result<Process, TestError> {
    let config = path(cluster, "gateway.toml");
    std::fs::write(
        &config,
        format!(
            "network = 'cybermesh'\ntenant = 'acme'\n[[source]]\nsocket = '{socket}'\nnumber = 0"
        ),
    )?;
    let mut command = cluster
        .cli("gateway --config gateway.toml --key")
        .arg(&cluster.local.producers[0])
        .command();
    let mut signer = Process::spawn_with_log(&mut command, &cluster.local.path("signer.log"));
    let mut ended = None;
    let listens = async |_: &TestCluster| {
        ended = signer.exit_status();
        ended.is_some() || UnixStream::connect(socket).is_ok()
    };
    cluster.until("the signer listens", listens).await?;
    ensure(ended.is_none(), || {
        format!("the signer exited unexpectedly, {ended:?}: see signer.log")
    })?;
    Ok(signer)
}
