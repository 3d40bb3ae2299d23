//! `cybermesh start` and `cybermesh dev`: runs a node or a local cluster until a shutdown signal arrives.

pub(crate) mod demo_data;
pub(crate) mod folder;
pub(crate) mod prepare;

use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_kafka::{EmbeddedBroker, KafkaError};
use cybermesh_local::demo::demo;
use cybermesh_local::{
    AGENT_HOME, AGENT_TICKET, LocalBridge, LocalCluster, demo_host, pointer, private_tempdir,
};
use cybermesh_proto::Code;
use cybermesh_server::run::{ExitReason, start};
use cybermesh_service::Failure;
use cybermesh_service::process::{blocking, runtime, shutdown_signal};
use cybermesh_terminal::Answer;
use folder::{Bus, ChainOptions, DevFolder};
use tokio::time::{MissedTickBehavior, interval};

use crate::agent;
use crate::shared::first_changes::{ALL_PRESETS, are_undecided, failed_change, named_policies};
use crate::shared::node_home::NodeHome;

/// A start that takes long says every 5 s for what it waits.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);
/// A rebalance takes the embedded broker at least 3 s, so a look at the bridges each second sees it in time.
const GROUPS_INTERVAL: Duration = Duration::from_secs(1);
/// A lead of 150 ms suffices for a member on a busy machine.
const FORMING_DELAY: Duration = Duration::from_millis(150);
/// Interval between checks of the node processes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Run a node.
#[derive(Args)]
pub(crate) struct Start {
    #[command(flatten)]
    home: NodeHome,
    /// Override a setting from the environment or config.toml, such as `--set log.level=debug` (repeatable).
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<String>,
    /// Start a new program without checking that it computes the stored results. The next start needs no such option.
    #[arg(long)]
    skip_replay_check: bool,
    /// Exit when standard input closes, so that the node does not outlive its parent process.
    #[arg(long, hide = true)]
    with_parent: bool,
}

/// Run a development cluster on this machine until Ctrl-C.
#[derive(Args)]
pub(crate) struct Dev {
    /// Keep the cluster in this folder. The next `dev` with this folder resumes the chain, with the same keys, ports
    /// and options. The default is a temporary folder in `~/.local/state/cybermesh`.
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    options: ChainOptions,
    /// Run the demo: an alert, a policy, a rule, a dropped packet, a killed leader, a receipt, and data to investigate.
    #[arg(long)]
    demo: bool,
    /// Exit after the demo.
    #[arg(long, requires = "demo")]
    exit: bool,
    /// Play the demo's host inside its network namespace, with the sockets in this folder.
    #[arg(long, hide = true)]
    demo_host: Option<PathBuf>,
}

/// Runs `cybermesh start`.
pub(crate) fn node(arguments: &Start) -> Result<Answer, Failure> {
    // The stores and the audit log stay private even in a folder that others may enter, such as a mounted volume.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let flags = arguments.settings.iter().map(|setting| {
        let pair = setting.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
        pair.ok_or_else(|| {
            Failure::usage(format!("--set {setting} has no value"), "write --set section.key=value")
        })
    });
    let flags = flags.collect::<Result<Vec<_>, _>>()?;
    let with_parent = arguments.with_parent;
    let runtime = runtime()?;
    let ended = runtime.block_on(async {
        // The handler must exist before the ports open, or an early SIGTERM would kill the process.
        let shutdown = shutdown_signal(with_parent);
        let Start { home, skip_replay_check, .. } = arguments;
        let running = start(home.folder()?, &flags, *skip_replay_check).await?;
        Ok::<_, Failure>(running.run_until(shutdown).await)
    });
    // The thread that reads standard input cannot be interrupted, so the runtime must not wait for it.
    runtime.shutdown_background();
    match ended? {
        ExitReason::Requested => Ok(Answer::new("stopped")),
        ExitReason::Halted(why) => Err(Failure::setup(Code::NodeHalted, "the node has halted", why)),
        ExitReason::JoinFailed(error) => Err(error),
        ExitReason::Restart => {
            let note = format!("{}; start the node again", restart());
            Err(Failure::setup(Code::NodeHalted, "the node cannot restart itself", note))
        }
    }
}

/// Runs the same command again in this process, and returns only after a failure.
///
/// A stalled client can keep the old stores open. A new process image closes them for certain.
fn restart() -> std::io::Error {
    match std::env::current_exe() {
        Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    }
}

/// Runs `cybermesh dev`.
pub(crate) fn cluster(arguments: &Dev) -> Result<Answer, Failure> {
    if let Some(sockets) = &arguments.demo_host {
        let ended = runtime()?.block_on(demo_host::run(sockets));
        return ended.map(|()| Answer::empty()).map_err(|error| Failure::file(sockets, &error));
    }
    // The temporary folder is removed when this function returns, after the nodes have exited.
    let temporary = match arguments.dir {
        Some(_) => None,
        None => {
            // A user without a state folder leaves no pointer either, so no command comes here by itself.
            let made = pointer::temporary_folder().or_else(|_| private_tempdir());
            Some(made.map_err(|error| Failure::file(&std::env::temp_dir(), &error))?)
        }
    };
    let folder = match (&arguments.dir, &temporary) {
        (Some(dir), _) => dir.clone(),
        (None, Some(temporary)) => temporary.path().join("cluster"),
        (None, None) => PathBuf::from("cluster"),
    };
    let mut folder = DevFolder::open(folder, &arguments.options)?;
    if arguments.demo && folder.stored.has_started {
        return Err(Failure::usage("the demo needs a new chain", "omit --demo, or choose a new --dir"));
    }
    // The broker must outlive the bridges.
    let broker = broker(folder.stored.bus)?;
    runtime()?.block_on(async {
        let mut cluster = folder.cluster(broker.as_ref())?;
        let bridges = cluster.bridges.iter().map(|bridge| bridge.metrics).collect();
        // A signal at any point stops the nodes and removes the temporary folder.
        tokio::select! {
            shown = show(&mut cluster, &mut folder, arguments) => shown,
            () = shutdown_signal(false) => Ok(()),
            Err(failure) = help_groups(broker.as_ref(), bridges) => Err(failure),
        }
    })?;
    Ok(Answer::empty())
}

/// Starts the embedded broker, unless the cluster has no bus.
fn broker(bus: Bus) -> Result<Option<EmbeddedBroker>, Failure> {
    if bus == Bus::None {
        return Ok(None);
    }
    let started = EmbeddedBroker::start();
    let refused = |error: KafkaError| {
        Failure::setup(Code::ConfigHome, "cannot start the embedded broker", error.to_string())
    };
    Ok(Some(started.map_err(refused)?))
}

/// Slows the embedded broker while the bridges form their groups.
///
/// That broker refuses a member that asks for its partitions after the group's leader has, and then repeats the whole
/// rebalance. The leader needs one more answer than the others, so a delay lets it come last.
async fn help_groups(broker: Option<&EmbeddedBroker>, bridges: Vec<SocketAddr>) -> Result<(), Failure> {
    let Some(broker) = broker else { return Ok(()) };
    let is_joining = |bridge| {
        cybermesh_local::admin::get(bridge, "/metrics")
            .is_ok_and(|page| page.contains("\ncybermesh_bridge_ready 0"))
    };
    let mut ticks = tokio::time::interval(GROUPS_INTERVAL);

    loop {
        ticks.tick().await;
        let bridges = bridges.clone();
        let is_forming = blocking(move || bridges.into_iter().any(is_joining)).await?;
        broker.delay_answers(if is_forming { FORMING_DELAY } else { Duration::ZERO })?;
    }
}

/// Starts the cluster, prints its addresses, runs the demo if requested, and supervises the nodes unless
/// `--exit` is set.
async fn show(cluster: &mut LocalCluster, folder: &mut DevFolder, arguments: &Dev) -> Result<(), Failure> {
    let begin = Instant::now();
    wait(cluster, async |cluster| cluster.obstacle()).await?;
    cluster.start_all()?;
    wait(cluster, async |cluster| cluster.unready().await).await?;
    wait(cluster, async |cluster| undecided(cluster)).await?;
    check_first_changes(cluster)?;
    // The command does not wait for the bridges, because the broker keeps the records until their groups have formed.
    if cluster.broker().is_some() {
        cluster.start_bridges()?;
    }
    println!("{} validators are ready after {} ms", cluster.nodes.len(), begin.elapsed().as_millis());
    println!("  version  {}", cybermesh_service::process::VERSION);
    println!("  genesis  {}\n  folder   {}\n", cluster.chain, cluster.folder.display());
    println!("  {:<8} {:>8}  {:<15}  {:<22}  metrics", "node", "process", "API (gRPC)", "API (HTTP)");
    for node in &cluster.nodes {
        let pid = node.pid().map(|pid| pid.to_string()).unwrap_or_default();
        println!(
            "  {:<8} {pid:>8}  {:<15}  http://{:<15}  http://{}/metrics",
            node.plan.name, node.plan.grpc, node.plan.http, node.plan.admin
        );
    }
    print_bus(cluster);
    println!("\n  console  {}", console_url(cluster));
    if folder.stored.has_started {
        println!("  resumed  with the rules, policies and agents of the last run");
    } else {
        enrol_agent(cluster).await?;
        folder.mark_started()?;
    }
    if arguments.demo {
        demo(cluster).await?;
        demo_data::add(cluster).await?;
    }
    if arguments.exit {
        println!("\nNext: run `make install` and `cybermesh dev`, and try these commands with your own log.");
        return Ok(());
    }
    if arguments.demo {
        println!(
            "\nThe demo's gateway and agent have stopped, so the console will show the agent as silent."
        );
        println!("See the attack in a browser: {}", console_url(cluster));
    }
    let pointer = pointer::leave(&cluster.folder);
    if let Err(error) = &pointer {
        eprintln!("warning: other commands find this cluster only through CYBERMESH_HOME: {error}");
    }
    print_suggestions(cluster);
    if arguments.demo {
        demo_data::print_questions();
    }
    supervise(cluster).await
}

/// Enrols the agent of a new chain, and prints with what the chain begins.
async fn enrol_agent(cluster: &mut LocalCluster) -> Result<(), Failure> {
    wait(cluster, async |cluster| {
        let failure = agent::enrol_first(&cluster.folder).await.err()?;
        Some(format!("the agent's enrolment: {failure}"))
    })
    .await?;

    let home = cluster.folder.join(AGENT_HOME);
    println!("  agent    {} is enrolled; further agents join with {AGENT_TICKET}", home.display());
    let policies = named_policies(&[ALL_PRESETS.into()])?;
    let names = Vec::from_iter(policies.iter().map(|policy| policy.id.name.as_str()));
    println!("  policies {}", names.join(", "));
    Ok(())
}

/// Prints the addresses of the embedded broker and of the bridges.
fn print_bus(cluster: &LocalCluster) {
    let Some(broker) = cluster.broker() else { return };
    println!("\n  Kafka    {broker}, an embedded test broker that loses all records on exit");
    println!(
        "           for librdkafka clients such as kcat, and the Go kit; Java clients need `make up-local`"
    );
    for (index, bridge) in cluster.bridges.iter().enumerate() {
        let pid = bridge.pid().map(|pid| pid.to_string()).unwrap_or_default();
        println!("  bridge-{} {pid:>8}  http://{}/metrics", index + 1, bridge.metrics);
    }
}

/// Returns the address of the first node's console. The page pins the genesis hash of the fragment.
fn console_url(cluster: &LocalCluster) -> String {
    let url =
        cluster.nodes.first().map(|node| format!("http://{}/#genesis={}", node.plan.http, cluster.chain));
    url.unwrap_or_default()
}

/// Prints commands to try on the running cluster.
fn print_suggestions(cluster: &LocalCluster) {
    println!("\nThe cluster runs until Ctrl-C. Your other shells find it by themselves. Block attackers:");
    // `sudo` removes the variable that names the pointer's folder.
    let state =
        if std::env::var_os("XDG_STATE_HOME").is_some() { " --preserve-env=XDG_STATE_HOME" } else { "" };
    println!("  cybermesh gateway --suricata /var/log/suricata/eve.json --home-network 192.168.0.0/16");
    println!("  sudo{state} cybermesh agent --nftables");
    println!("  cybermesh rule explain 203.0.113.66");
    println!("\nOr try these:");
    // `make demo` does not install the program.
    if let Ok(program) = std::env::current_exe()
        && let Some(folder) = program.parent()
        && !std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|path| path == folder)
    {
        println!("  export PATH=\"{}:$PATH\"   # or run `make install`", folder.display());
    }
    let home = std::path::absolute(&cluster.folder).unwrap_or_else(|_| cluster.folder.clone());
    println!("  export CYBERMESH_HOME={}", home.display());
    for (command, does) in [
        ("agent --file denied.txt --format plain", "enforce rules without root, as a list"),
        ("status", "show the state of each node"),
        ("rule deny 198.51.100.7 --reason test", "block an address for an hour"),
        ("rule coverage 198.51.100.7", "show which agents enforce the rule"),
        ("rule lift 198.51.100.7 --reason test", "remove that rule"),
        ("event sign --help", "show an example event"),
        ("bench --highest", "measure the throughput"),
    ] {
        println!("  cybermesh {command:<40} {does}");
    }
    if let Some(node) = cluster.nodes.first() {
        let url = format!("http://{}/v1/records/stream?topic=control.policy.v1", node.plan.http);
        println!("  curl -N '{url}'   stream rule changes");
    }
    let Some(broker) = cluster.broker() else { return };
    println!(
        "  cybermesh event sign <events.jsonl | kcat -b {broker} -P -t ai.anomalies.v1   send through Kafka"
    );
}

fn undecided(cluster: &LocalCluster) -> Option<String> {
    let node =
        cluster.nodes.iter().find(|node| are_undecided(&node.home) && failed_change(&node.home).is_none())?;
    Some(format!("the first policies to be decided; see {}", node.log_file().display()))
}

/// Quotes the log about a failed first change, because a temporary folder ends with the command.
fn check_first_changes(cluster: &LocalCluster) -> Result<(), Failure> {
    let Some(node) = cluster.nodes.first() else { return Ok(()) };
    let Some(file) = failed_change(&node.home) else { return Ok(()) };
    let log = std::fs::read_to_string(node.log_file()).unwrap_or_default();
    let cause = log.lines().rfind(|line| line.contains("first_change_failed")).unwrap_or("see node.log");
    let what = format!("the first change {} was not applied: {cause}", file.display());
    Err(Failure::usage(what, "choose a new --dir, or remove the file to go on without the change"))
}

/// Waits until `awaited` names nothing more, or a node exits. A busy machine can exceed any time limit.
async fn wait(
    cluster: &mut LocalCluster,
    awaited: impl AsyncFn(&LocalCluster) -> Option<String>,
) -> Result<(), Failure> {
    let mut noted = Instant::now();
    let mut ticker = interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        check_alive(cluster)?;
        let Some(what) = awaited(&*cluster).await else { return Ok(()) };
        if noted.elapsed() >= NOTE_INTERVAL {
            println!("waiting for {what}");
            noted = Instant::now();
        }
        ticker.tick().await;
    }
}

/// Restarts every node and every bridge that exits. The function returns only on an error.
async fn supervise(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let mut ticker = interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        if let Some((index, status)) = cluster.take_exited() {
            println!("node {} exited ({status}); restarting it", index + 1);
            cluster.start(index)?;
        }
        for index in 0..cluster.bridges.len() {
            if let Some(status) = cluster.bridges.get_mut(index).and_then(LocalBridge::take_exited) {
                println!("bridge {} exited ({status}); restarting it", index + 1);
                cluster.start_bridge(index)?;
            }
        }
    }
}

fn check_alive(cluster: &mut LocalCluster) -> Result<(), Failure> {
    let Some((index, status)) = cluster.take_exited() else { return Ok(()) };
    let log_file = cluster.nodes.get(index).map(|node| node.log_file());
    let log_file = log_file.and_then(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();
    let last = log_file.lines().rev().take(4).collect::<Vec<_>>();
    let last = last.into_iter().rev().collect::<Vec<_>>().join("\n");
    Err(Failure::setup(Code::NodeHalted, format!("node {} exited ({status})", index + 1), last))
}
