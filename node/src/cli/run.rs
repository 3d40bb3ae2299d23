//! `cybermesh start` and `cybermesh dev`: what goes on until somebody ends it.

use std::io::Read as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_ingest::kafka::{EmbeddedBroker, KafkaError};
use cybermesh_proto::Code;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::interval;

use super::failure::Failure;
use super::init::BusArg;
use super::node_home::NodeHome;
use super::output::Answer;
use crate::SetupError;
use crate::local::{LocalCluster, demo};
use crate::produce::SignatureMode;
use crate::run::{Ended, start};

/// 60 s for fresh nodes to be ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// 200 ms between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Run a node.
#[derive(Args)]
pub(super) struct Start {
    #[command(flatten)]
    home: NodeHome,
    /// A setting, stronger than environment and file: `--set log.level=debug`.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// End when standard input ends: for whoever starts nodes as children.
    #[arg(long, hide = true)]
    with_parent: bool,
    /// The broker is the one inside `cybermesh dev`, whose child this node is.
    #[arg(long, hide = true, requires = "with_parent")]
    embedded_broker: bool,
}

/// Run a cluster on this machine: four validators, keys and all, until Ctrl-C.
#[derive(Args)]
pub(super) struct Dev {
    /// A new folder for everything. It is kept for its logs and keys, but `dev` cannot continue in it. Without it, a temporary folder.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// How many validators.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(4..=31))]
    nodes: u16,
    /// The first port; others are taken where these are in use.
    #[arg(long, default_value_t = 7400)]
    port: u16,
    /// What events come in by and records go out by, besides the API: `kafka` is a small broker in this process.
    #[arg(long, value_enum, default_value_t = BusArg::Kafka)]
    bus: BusArg,
    /// How its producers have to sign.
    #[arg(long, value_enum, default_value_t = SignatureMode::Hybrid)]
    signatures: SignatureMode,
    /// Show what a cluster does: attack, rule, death of a leader, receipt.
    #[arg(long)]
    demo: bool,
    /// End after the tour.
    #[arg(long, requires = "demo")]
    exit: bool,
}

/// `cybermesh start`
pub(super) fn node(arguments: &Start) -> Result<Answer, Failure> {
    let flags = arguments.settings.iter().map(|setting| {
        let pair = setting.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
        pair.ok_or_else(|| Failure::usage(format!("{setting} is no setting"), "write it as key=value"))
    });
    let flags = flags.collect::<Result<Vec<_>, _>>()?;
    let with_parent = arguments.with_parent;
    let runtime = runtime()?;
    let ended = runtime.block_on(async {
        let running = start(arguments.home.folder()?, &flags, arguments.embedded_broker).await?;
        Ok::<_, Failure>(running.until(shutdown_signal(with_parent)).await)
    });
    // Who waits for the end of standard input waits in a thread that cannot be told to end.
    runtime.shutdown_background();
    match ended? {
        Ended::Asked => Ok(Answer::new("ended")),
        Ended::Halted(why) => Err(SetupError::new(Code::NodeHalted, "the node has halted", why).into()),
    }
}

/// `cybermesh dev`
pub(super) fn cluster(arguments: &Dev) -> Result<Answer, Failure> {
    // Removed when this function returns, after the processes have ended.
    let temporary = match arguments.dir {
        Some(_) => None,
        None => Some(tempfile::tempdir().map_err(|error| Failure::file(&std::env::temp_dir(), &error))?),
    };
    let folder = match (&arguments.dir, &temporary) {
        (Some(dir), _) => dir.clone(),
        (None, Some(temporary)) => temporary.path().join("cluster"),
        (None, None) => PathBuf::from("cluster"),
    };
    if folder.join("genesis.cbor").exists() {
        let what =
            format!("{} already holds a cluster, and `dev` always begins a new chain", folder.display());
        let remedy =
            "name a new folder; `cybermesh init` makes a cluster that can be stopped and started again";
        return Err(Failure::usage(what, remedy));
    }
    // Its nodes end before it does.
    let broker = broker(arguments)?;
    runtime()?.block_on(async {
        let Dev { nodes, port, signatures, .. } = *arguments;
        let mut cluster = LocalCluster::detectors(&folder, nodes, port, signatures, broker.as_ref())?;
        // Whenever that comes, the processes end and a temporary folder goes.
        tokio::select! {
            shown = show(&mut cluster, arguments) => shown,
            () = shutdown_signal(false) => Ok(()),
        }
    })?;
    Ok(Answer::empty())
}

/// The broker of a cluster that is to have one.
fn broker(arguments: &Dev) -> Result<Option<EmbeddedBroker>, Failure> {
    if arguments.bus == BusArg::None {
        let refused = || Failure::usage("the tour goes by the bus", "leave --bus away");
        return if arguments.demo { Err(refused()) } else { Ok(None) };
    }
    let started = EmbeddedBroker::start();
    let refused =
        |error: KafkaError| SetupError::new(Code::ConfigHome, "no broker starts", error.to_string());
    Ok(Some(started.map_err(refused)?))
}

/// Starts the cluster, shows it, and keeps it running, unless it was to end after the tour.
async fn show(cluster: &mut LocalCluster, arguments: &Dev) -> Result<(), SetupError> {
    let begin = Instant::now();
    cluster.start_all()?;
    ready(cluster).await?;
    println!(
        "{} validators agree, {} ms after their start",
        cluster.nodes.len(),
        begin.elapsed().as_millis()
    );
    println!("  genesis  {}\n  folder   {}\n", cluster.chain, cluster.folder.display());
    println!("  {:<8} {:>8}  {:<15}  {:<22}  metrics", "node", "process", "API (gRPC)", "and over HTTP");
    for node in &cluster.nodes {
        let pid = node.pid().map(|pid| pid.to_string()).unwrap_or_default();
        println!(
            "  {:<8} {pid:>8}  {:<15}  http://{:<15}  http://{}/metrics",
            node.plan.name, node.plan.grpc, node.plan.http, node.plan.admin
        );
    }
    if let Some(broker) = cluster.broker() {
        println!("\n  Kafka    {broker}, the client's own test broker: it forgets everything when this ends");
        println!(
            "           for kcat and other librdkafka clients; Java and Go clients need `make up-local`"
        );
    }
    if arguments.demo {
        demo(cluster).await?;
    }
    if arguments.exit {
        println!(
            "\nNext: `cybermesh dev` runs such a cluster until Ctrl-C, to be asked by the commands above."
        );
        return Ok(());
    }
    print_suggestions(cluster);
    supervise(cluster).await
}

/// What to try on the running cluster.
fn print_suggestions(cluster: &LocalCluster) {
    println!("\nThe cluster goes on until Ctrl-C. In another shell:");
    let home = std::path::absolute(&cluster.folder).unwrap_or_else(|_| cluster.folder.clone());
    println!("  export CYBERMESH_HOME={}", home.display());
    // `make demo` does not install the program.
    if let Ok(program) = std::env::current_exe()
        && let Some(folder) = program.parent()
    {
        println!("  export PATH=\"{}:$PATH\"", folder.display());
    }
    for (command, does) in [
        ("status", "where each node stands"),
        ("rule deny 198.51.100.7 --reason test", "block an address for an hour"),
        ("rule explain 198.51.100.7", "why it is blocked, with the proof"),
        ("rule lift 198.51.100.7 --reason test", "end that rule"),
        ("event sign --help", "an event that this cluster accepts"),
        ("bench --highest", "how many events a second it takes"),
    ] {
        println!("  cybermesh {command:<38} {does}");
    }
    if let Some(node) = cluster.nodes.first() {
        let url = format!("http://{}/v1/records/stream?topic=control.policy.v1", node.plan.http);
        println!("  curl -N '{url}'   rules as they come");
    }
    let Some(broker) = cluster.broker() else { return };
    println!("  kcat -b {broker} -P -t ai.anomalies.v1 event.bin   hand in what `cybermesh event sign` made");
}

/// Waits until every node takes part and something is certified.
async fn ready(cluster: &mut LocalCluster) -> Result<(), SetupError> {
    let begin = Instant::now();
    let mut ticker = interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        check_alive(cluster)?;
        if cluster.is_ready().await {
            return Ok(());
        }
        if begin.elapsed() > READY_TIMEOUT {
            let note = format!("after {} s; see node.log in each home", READY_TIMEOUT.as_secs());
            return Err(SetupError::new(Code::NodeNotReady, "the cluster does not get ready", note));
        }
    }
}

/// Starts whoever dies, for ever.
async fn supervise(cluster: &mut LocalCluster) -> Result<(), SetupError> {
    let mut ticker = interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        if let Some((index, status)) = cluster.take_exited() {
            println!("node {} ended ({status}) and is started again", index + 1);
            cluster.start(index)?;
        }
    }
}

fn check_alive(cluster: &mut LocalCluster) -> Result<(), SetupError> {
    let Some((index, status)) = cluster.take_exited() else { return Ok(()) };
    let log_file = cluster.nodes.get(index).map(|node| node.log_file());
    let log_file = log_file.and_then(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();
    let last = log_file.lines().rev().take(4).collect::<Vec<_>>();
    let last = last.into_iter().rev().collect::<Vec<_>>().join("\n");
    Err(SetupError::new(Code::NodeHalted, format!("node {} ended ({status})", index + 1), last))
}

/// Ctrl-C, a polite signal, or the end of standard input where that belongs to a parent.
pub(super) async fn shutdown_signal(with_parent: bool) {
    let mut sigterm = signal(SignalKind::terminate()).ok();
    let sigterm = async {
        match &mut sigterm {
            Some(signal) => drop(signal.recv().await),
            None => std::future::pending().await,
        }
    };
    let parent = async {
        if !with_parent {
            return std::future::pending().await;
        }
        let ended = tokio::task::spawn_blocking(|| {
            // Any byte or error is an end, too: nobody writes here.
            std::io::stdin().read(&mut [0]).unwrap_or_default()
        });
        ended.await.map(drop).unwrap_or_default();
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        () = sigterm => {}
        () = parent => {}
    }
}

pub(super) fn runtime() -> Result<tokio::runtime::Runtime, Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.map_err(|error| Failure::file(std::path::Path::new("threads of this process"), &error))
}
