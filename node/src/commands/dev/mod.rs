//! `cybermesh dev`: runs a local cluster until a shutdown signal arrives, and prints how to use it.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Instant;

use cybermesh_console::{Console, OperatorKey};
use cybermesh_local::demo::demo;
use cybermesh_local::dev::{self, ChainOptions, DevDirectory};
use cybermesh_local::{
    AGENT_HOME, AGENT_TICKET, LocalCluster, demo_data, demo_host, pointer, presets,
};
use cybermesh_server::home::{OPERATOR_KEY, open_keys};
use cybermesh_service::Failure;
use cybermesh_service::process::{runtime, shutdown_signal};

use crate::terminal::{Answer, Format};

/// Run a development cluster on this machine until Ctrl-C.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Persist the cluster in this directory.
    ///
    /// Running `dev` again with the same directory resumes the chain with the same keys, ports and
    /// options. Defaults to a temporary directory in `~/.local/state/cybermesh`.
    #[arg(long)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    options: ChainOptions,
    /// Run the demo, from an alert to a dropped packet.
    ///
    /// The demo walks through an alert, a policy, a rule, a dropped packet, a killed leader, a
    /// receipt, an anomaly and its evidence from Kafka, a compromised host, and sample data to
    /// investigate.
    #[arg(long)]
    demo: bool,
    /// Exit after the demo.
    #[arg(long, requires = "demo")]
    exit: bool,
    /// Play the demo's host inside its network namespace, with the sockets in this directory.
    #[arg(long, hide = true)]
    demo_host: Option<PathBuf>,
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    if let Some(sockets) = &arguments.demo_host {
        let ended = runtime()?.block_on(demo_host::run(sockets));
        return ended
            .map(|()| Answer::empty())
            .map_err(|error| Failure::file(sockets, &error));
    }

    // The temporary directory is removed when this function returns, after the nodes have exited.
    let temporary;
    let path = if let Some(dir) = &arguments.dir {
        dir.clone()
    } else {
        temporary = pointer::temporary_directory()
            .map_err(|error| Failure::file(&std::env::temp_dir(), &error))?;
        temporary.path().join("cluster")
    };
    let mut directory = DevDirectory::open(path, &arguments.options)?;
    if arguments.demo && directory.has_started() {
        return Err(Failure::usage(
            "the demo needs a new chain",
            "omit --demo, or choose a new --dir",
        ));
    }

    // The broker must outlive the bridges.
    let broker = directory.start_broker()?;
    runtime()?.block_on(async {
        let mut cluster = directory.cluster(broker.as_ref())?;
        let bridges = cluster
            .bridges
            .iter()
            .map(|bridge| bridge.metrics)
            .collect();
        let console = bind_console(&cluster).await?;
        let invitation = invitation(&console)?;

        // A signal at any point stops the nodes and removes the temporary directory.
        tokio::select! {
            shown = show(&mut cluster, &mut directory, &arguments, &invitation) => shown,
            () = console.serve() => Ok(()),
            () = shutdown_signal(false) => Ok(()),
            Err(failure) = dev::help_groups(broker.as_ref(), bridges) => Err(failure),
        }
    })?;
    Ok(Answer::empty())
}

/// Binds the console to a free port. It only reads if the user has removed or encrypted the
/// operator's key.
async fn bind_console(cluster: &LocalCluster) -> Result<Console, Failure> {
    let file = cluster.directory.join(OPERATOR_KEY);
    let keys = open_keys(&file, || Ok(String::new()))
        .inspect_err(|failure| eprintln!("warning: the console only reads: {failure}"));
    let key = keys.ok().map(|keys| OperatorKey {
        file,
        keys: keys.into(),
    });
    Console::bind(
        (Ipv4Addr::LOCALHOST, 0).into(),
        false,
        cluster.to_cluster(),
        key,
    )
    .await
}

/// Returns the lines with the console's address and its first code.
fn invitation(console: &Console) -> Result<String, Failure> {
    let note = "the code works once; `cybermesh console --code` prints a fresh one";
    Ok(format!(
        "  console  {}\n  code     {}\n           {note}",
        console.url,
        console.fresh_code()?
    ))
}

/// Starts the cluster, prints its addresses, runs the demo if requested, and supervises the nodes
/// unless `--exit` is set.
async fn show(
    cluster: &mut LocalCluster,
    directory: &mut DevDirectory,
    arguments: &Arguments,
    invitation: &str,
) -> Result<(), Failure> {
    let begin = Instant::now();
    dev::start(cluster).await?;
    println!(
        "{} validators are ready after {} ms",
        cluster.nodes.len(),
        begin.elapsed().as_millis()
    );
    print_addresses(cluster);
    println!("\n{invitation}");

    if directory.has_started() {
        println!("  resumed  with the rules, policies and agents of the last run");
    } else {
        dev::enrol_agent(cluster).await?;
        print_beginning(cluster)?;
        directory.mark_started()?;
    }

    if arguments.demo {
        demo(cluster).await?;
        demo_data::add(cluster).await?;
    }
    if arguments.exit {
        println!(
            "\nNext: run `make install` and `cybermesh dev`, and try these commands with your own log."
        );
        return Ok(());
    }
    if arguments.demo {
        println!(
            "\nThe demo's gateways and agents have stopped, so the console will show them as silent."
        );
        println!("See the attack in a browser:\n{invitation}");
    }

    let pointer = pointer::leave(&cluster.directory);
    if let Err(error) = &pointer {
        eprintln!("warning: other commands find this cluster only through CYBERMESH_HOME: {error}");
    }
    print_suggestions(cluster);
    if arguments.demo {
        println!("\nAsk about the demo's data:\n{}", demo_data::QUESTIONS);
    }
    dev::supervise(cluster).await
}

/// Prints with what a new chain begins.
fn print_beginning(cluster: &LocalCluster) -> Result<(), Failure> {
    let home = cluster.directory.join(AGENT_HOME);
    println!(
        "  agent    {} is enrolled; further agents join with {AGENT_TICKET}",
        home.display()
    );
    let policies = presets::policies(presets::ALL)?;
    let names: Vec<_> = policies
        .iter()
        .map(|policy| policy.id.name.as_str())
        .collect();
    println!("  policies {}", names.join(", "));
    Ok(())
}

/// Prints the addresses of the nodes, the embedded broker and the bridges.
fn print_addresses(cluster: &LocalCluster) {
    println!("  version    {}", cybermesh_service::process::VERSION);
    println!(
        "  genesis    {}\n  directory  {}\n",
        cluster.chain,
        cluster.directory.display()
    );
    println!(
        "  {:<8} {:>8}  {:<15}  {:<22}  metrics",
        "node", "process", "API (gRPC)", "API (HTTP)"
    );
    for node in &cluster.nodes {
        let pid = node.pid().map(|pid| pid.to_string()).unwrap_or_default();
        println!(
            "  {:<8} {pid:>8}  {:<15}  http://{:<15}  http://{}/metrics",
            node.plan.name, node.plan.grpc, node.plan.http, node.plan.admin
        );
    }

    let Some(broker) = cluster.broker() else {
        return;
    };
    println!("\n  Kafka    {broker}, an embedded test broker that loses all records on exit");
    println!("           for librdkafka clients such as kcat; other clients need `make up-local`");
    for (index, bridge) in cluster.bridges.iter().enumerate() {
        let pid = bridge.pid().map(|pid| pid.to_string()).unwrap_or_default();
        println!(
            "  bridge-{} {pid:>8}  http://{}/metrics",
            index + 1,
            bridge.metrics
        );
    }
}

/// Prints commands to try on the running cluster.
fn print_suggestions(cluster: &LocalCluster) {
    println!(
        "\nThe cluster runs until Ctrl-C. Your other shells find it by themselves. Block attackers:"
    );
    // `sudo` removes the variable that names the pointer's directory.
    let state = if std::env::var_os("XDG_STATE_HOME").is_some() {
        " --preserve-env=XDG_STATE_HOME"
    } else {
        ""
    };
    println!(
        "  cybermesh gateway --suricata /var/log/suricata/eve.json --home-network 192.168.0.0/16"
    );
    println!("  sudo{state} cybermesh agent --nftables");
    println!("  cybermesh rule explain 203.0.113.66");

    println!("\nOr try these:");
    // `make demo` does not install the binary.
    if let Ok(binary) = std::env::current_exe()
        && let Some(directory) = binary.parent()
        && !std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
            .any(|path| path == directory)
    {
        println!(
            "  export PATH=\"{}:$PATH\"   # or run `make install`",
            directory.display()
        );
    }
    let home =
        std::path::absolute(&cluster.directory).unwrap_or_else(|_| cluster.directory.clone());
    println!("  export CYBERMESH_HOME={}", home.display());

    for (command, does) in [
        (
            "agent --file denied.txt --format plain",
            "enforce rules without root, as a list",
        ),
        ("status", "show the state of each node"),
        (
            "rule deny 198.51.100.7 --reason test",
            "block an address for an hour",
        ),
        (
            "rule explain --coverage 198.51.100.7",
            "show which agents enforce the rule",
        ),
        ("rule lift 198.51.100.7 --reason test", "remove that rule"),
        ("event sign --help", "show an example event"),
        ("bench --highest", "measure the throughput"),
    ] {
        println!("  cybermesh {command:<40} {does}");
    }
    let http = cluster
        .nodes
        .first()
        .map(|node| node.plan.http.to_string())
        .unwrap_or_default();
    println!(
        "  curl -N 'http://{http}/v1/records/stream?topic=control.policy.v1'   stream rule changes"
    );
    let Some(broker) = cluster.broker() else {
        return;
    };
    println!(
        "  cybermesh event sign <events.jsonl | kcat -b {broker} -P -k detector -t ai.anomalies.v1   send through Kafka"
    );
}
