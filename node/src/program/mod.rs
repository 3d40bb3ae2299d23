//! The command line: parses the arguments and dispatches to one module for each command.
//!
//! A command returns an [`output::Answer`] or a [`Failure`]. [`output`] prints the answer or failure as text
//! or JSON.

pub(crate) mod help;
mod man;

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::sync::atomic::Ordering;

use clap::{FromArgMatches as _, Parser, Subcommand};
use cybermesh_service::files;
use cybermesh_terminal::Format;

/// A BFT-replicated security control plane whose every decision can be checked offline.
#[derive(Parser)]
#[command(name = "cybermesh", version = cybermesh_service::process::VERSION, disable_help_subcommand = true)]
pub(crate) struct Arguments {
    /// Output format.
    #[arg(long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Create keys and TLS certificates. `gov propose` registers, renews and revokes keys.
    #[command(subcommand)]
    Keys(crate::key::Command),
    /// Register the readers for whom producers encrypt payloads, and extend or destroy their keys.
    #[command(subcommand)]
    Reader(Box<crate::key::reader::Command>),
    /// List events, follow a case, judge findings, and sign, send and verify events.
    #[command(subcommand)]
    Event(crate::event::Command),
    /// List the worst attackers, the most frequent types of events, and the busiest producers.
    #[command(subcommand)]
    Top(Box<crate::event::top::Command>),
    /// Show whether your detectors are alive, and any good.
    #[command(subcommand)]
    Producer(Box<crate::gateway::list::Command>),
    /// Verify proofs offline against a trusted genesis hash.
    #[command(subcommand)]
    Verify(crate::proof::verify::Command),
    /// Run a development cluster on this machine until Ctrl-C.
    Dev(crate::dev::Dev),
    /// Run a node.
    Start(crate::dev::Start),
    /// Set up a cluster whose machines each keep their own keys.
    #[command(subcommand)]
    Card(Box<crate::cluster::card::Command>),
    /// Create the homes of a new cluster on this machine, or the home of a joining node.
    Init(Box<crate::cluster::init::Init>),
    /// Create the cluster of compose.yaml in its volumes, unless it exists.
    ///
    /// The service `init` of `docker compose up` runs this command.
    InitVolumes(crate::cluster::compose::Volumes),
    /// Print the addresses, credentials and first commands of the cluster of compose.yaml.
    ///
    /// Run `docker compose run --rm cli hello`.
    #[command(name = "hello")]
    Introduction(crate::cluster::compose::Volumes),
    /// Continue a chain from a snapshot after the loss of a quorum.
    ///
    /// The first call writes the genesis of a new chain. A call with --install then moves each home to that
    /// chain. docs/operating/recovery.md lists all steps.
    Recover(crate::cluster::recover::Recover),
    /// Undo the uncertified results of a stopped node, after it has run a bad build.
    ///
    /// Blocks, events and votes stay, and the node executes the same blocks again at its next start. The validator may
    /// then attest other results for these blocks, so run the command only on a node whose results are wrong.
    Rollback(crate::node::rollback::Rollback),
    /// Check whether a local node is ready.
    Health(crate::node::ready::Health),
    /// Diagnose a local node, and suggest a remedy for each problem.
    Doctor(crate::node::doctor::Doctor),
    /// Follow the history; list, export and verify the audit logs.
    #[command(subcommand)]
    Audit(crate::audit::Command),
    /// Collect diagnostics for a support request.
    #[command(subcommand)]
    Debug(crate::node::report::Command),
    /// Show the settings of a node, and validate its home.
    #[command(subcommand)]
    Config(crate::node::config::Command),
    /// Propose, sign and submit changes to keys, validators, administrators and parameters.
    #[command(subcommand)]
    Gov(crate::gov::Command),
    /// Register, list, renew, revoke and verify the credentials of clients.
    #[command(subcommand)]
    Auth(crate::auth::Command),
    /// Manage roles and grants, and check the rights of a principal.
    #[command(subcommand)]
    Authz(crate::authz::Command),
    /// Show the state of each node and the certified height.
    Status(crate::shared::nodes::NodeArgs),
    /// Show the console of a remote node in a browser on this machine, until Ctrl-C.
    ///
    /// The command serves its own pages, and forwards their reads with your certificate or token to the first node
    /// that answers.
    Console(crate::console::Console),
    /// Query the links between the nodes.
    #[command(subcommand)]
    Peers(crate::status::PeersCommand),
    /// Query the validator set.
    #[command(subcommand)]
    Validators(crate::status::ValidatorsCommand),
    /// Query the decided blocks.
    #[command(subcommand)]
    Block(crate::status::BlockCommand),
    /// Get receipts: the portable proofs of outcomes.
    #[command(subcommand)]
    Receipt(crate::shared::outcome::ReceiptCommand),
    /// Query the state, with proofs.
    #[command(subcommand)]
    State(crate::proof::state::Command),
    /// Save, verify and load backups of the state.
    #[command(subcommand)]
    Snapshot(crate::node::snapshot::Command),
    /// Create, lift, list and explain rules, and show their history and which agents enforce them.
    #[command(subcommand)]
    Rule(crate::rule::Command),
    /// Write, test and add the policies that say what gets blocked.
    #[command(subcommand)]
    Policy(crate::policy::Command),
    /// Erase the name and the payloads of one person.
    #[command(subcommand)]
    Person(Box<crate::gateway::erase::Command>),
    /// Show the usage of the quotas that policies set.
    #[command(subcommand)]
    Quota(crate::gateway::quota::Command),
    /// Enforce rules on this host, or manage tickets and agents.
    ///
    /// Without a subcommand, the command runs the agent until Ctrl-C, like the small program `cybermesh-agent`.
    /// On a host without an enrolled agent, the default of --home is the agent of `cybermesh dev`.
    Agent(Box<crate::agent::Agent>),
    /// List, show, retry and purge dead letters.
    #[command(subcommand)]
    Dlq(Box<crate::dlq::Command>),
    /// Submit the events on Kafka to the cluster, and write its records to Kafka.
    ///
    /// The credential needs the role `bridge`. Run two or more bridges: they share the work through consumer groups.
    Bridge(Box<crate::bridge::Bridge>),
    /// Deliver verified records to Redis, PostgreSQL, EventBridge, Kafka and HTTP endpoints.
    Forward(Box<crate::forward::Forward>),
    /// Turn unsigned records from log files, Kafka, Redis, HTTP or a socket into signed events.
    Gateway(Box<crate::gateway::Gateway>),
    /// Measure the throughput and latency of the cluster.
    ///
    /// With --broker, the events go to `ai.anomalies.v1`, and each counts as certified when its record arrives on
    /// `control.events.v1`.
    Bench(crate::bench::Bench),
    /// Print the command reference as Markdown, or write man pages.
    Man(man::Man),
    /// Print the completion script of a shell.
    Completions {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
}

/// Parses the command line. A usage error or `--help` ends the process.
pub(crate) fn parse() -> Arguments {
    let matches = help::program()
        .try_get_matches()
        .unwrap_or_else(|error| help::with_verbs(error, std::env::args_os()).exit());
    Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// Runs one command, prints its result and returns the exit code.
pub(crate) fn run(arguments: Arguments) -> ExitCode {
    let format = arguments.output;
    // A program that reads JSON expects only a failure on standard error.
    let is_text = matches!(format, Format::Table | Format::Csv);
    cybermesh_terminal::answer::OWES_NOTE
        .store(is_text || std::io::stderr().is_terminal(), Ordering::Relaxed);
    let result = match arguments.command {
        Command::Keys(command) => crate::key::run(command),
        Command::Reader(command) => crate::key::reader::run(&command),
        Command::Event(command) => crate::event::run(command, format),
        Command::Top(command) => crate::event::top::run(&command),
        Command::Producer(command) => crate::gateway::list::run(&command, format),
        Command::Verify(command) => crate::proof::verify::run(command),
        Command::Dev(arguments) => crate::dev::cluster(&arguments),
        Command::Start(arguments) => crate::dev::node(&arguments),
        Command::Card(command) => crate::cluster::card::run(&command),
        Command::Init(init) => crate::cluster::init::run(&init),
        Command::InitVolumes(volumes) => crate::cluster::compose::init(&volumes),
        Command::Introduction(volumes) => crate::cluster::compose::introduce(&volumes),
        Command::Recover(arguments) => crate::cluster::recover::run(&arguments),
        Command::Rollback(arguments) => crate::node::rollback::run(&arguments),
        Command::Health(arguments) => crate::node::ready::run(&arguments),
        Command::Doctor(arguments) => crate::node::doctor::run(&arguments),
        Command::Audit(command) => crate::audit::run(&command, format),
        Command::Debug(command) => crate::node::report::run(&command),
        Command::Config(command) => crate::node::config::run(&command),
        Command::Gov(command) => crate::gov::run(command),
        Command::Auth(command) => crate::auth::run(&command),
        Command::Authz(command) => crate::authz::run(&command),
        Command::Status(nodes) => crate::status::status(&nodes),
        Command::Console(arguments) => crate::console::run(&arguments, format),
        Command::Peers(crate::status::PeersCommand::List(nodes)) => crate::status::peers(&nodes),
        Command::Validators(crate::status::ValidatorsCommand::List(nodes)) => {
            crate::status::validators(&nodes)
        }
        Command::Block(crate::status::BlockCommand::Show(arguments)) => crate::status::block(&arguments),
        Command::Receipt(crate::shared::outcome::ReceiptCommand::Save(arguments)) => {
            crate::shared::outcome::receipt(&arguments)
        }
        Command::State(command) => crate::proof::state::run(&command),
        Command::Snapshot(command) => crate::node::snapshot::run(&command, format),
        Command::Rule(command) => crate::rule::run(&command, format),
        Command::Policy(command) => crate::policy::run(&command, format),
        Command::Person(command) => crate::gateway::erase::run(&command),
        Command::Quota(command) => crate::gateway::quota::run(&command),
        Command::Agent(arguments) => crate::agent::run(*arguments),
        Command::Dlq(command) => crate::dlq::run(&command),
        Command::Bridge(arguments) => crate::bridge::run(&arguments),
        Command::Forward(arguments) => crate::forward::run(&arguments),
        Command::Gateway(arguments) => crate::gateway::run(&arguments),
        Command::Bench(arguments) => crate::bench::run(&arguments),
        Command::Man(arguments) => man::run(&arguments, help::program()),
        Command::Completions { shell } => {
            // The generator panics when a write fails, so it writes into memory.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut help::program(), "cybermesh", &mut script);
            files::create("-".as_ref(), &script).map(|()| cybermesh_terminal::answer::Answer::empty())
        }
    };
    match result.and_then(|answer| answer.print(format).map(|()| answer.exit())) {
        Ok(exit) => exit,
        Err(failure) => cybermesh_terminal::answer::print_failure(&failure, format),
    }
}
