//! The command line: parses the arguments and dispatches to one module for each command.
//!
//! A command returns an [`output::Answer`] or a [`Failure`]. [`output`] prints the answer or failure as text
//! or JSON.

mod access;
mod agent;
mod agent_rows;
mod approve;
mod audit;
mod bench;
mod bridge;
mod card;
mod cluster;
mod compose;
mod config;
mod console;
mod coverage;
mod debug;
mod decrypt;
mod demo_data;
mod dev_folder;
mod dlq;
mod doctor;
mod erase;
mod event;
mod first_changes;
mod forward;
mod gateway;
mod gov;
mod health;
mod help;
mod init;
mod keys;
mod lift;
mod man;
mod node_home;
mod nodes;
mod operator;
mod operator_session;
mod outcome;
mod output;
mod passphrase;
mod pending;
mod person;
mod policy;
mod reader;
mod recover;
mod rollback;
mod rows;
mod rule_rows;
mod rules;
mod run;
mod search;
mod sign_lines;
mod snapshot;
mod state;
mod sync;
mod table;
mod verify;

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::sync::atomic::Ordering;

use clap::{FromArgMatches as _, Parser, Subcommand};
use cybermesh_service::files;

use output::Format;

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
    Keys(keys::Command),
    /// Register the readers for whom producers encrypt payloads, and extend or destroy their keys.
    #[command(subcommand)]
    Reader(Box<reader::Command>),
    /// List events, follow a case, judge findings, and sign, send and verify events.
    #[command(subcommand)]
    Event(event::Command),
    /// List the worst attackers, the most frequent types of events, and the busiest producers.
    #[command(subcommand)]
    Top(Box<search::top::Command>),
    /// Show whether your detectors are alive, and any good.
    #[command(subcommand)]
    Producer(Box<search::producers::Command>),
    /// Verify proofs offline against a trusted genesis hash.
    #[command(subcommand)]
    Verify(verify::Command),
    /// Run a development cluster on this machine until Ctrl-C.
    Dev(run::Dev),
    /// Run a node.
    Start(run::Start),
    /// Set up a cluster whose machines each keep their own keys.
    #[command(subcommand)]
    Card(Box<card::Command>),
    /// Create the homes of a new cluster on this machine, or the home of a joining node.
    Init(Box<init::Init>),
    /// Create the cluster of compose.yaml in its volumes, unless it exists.
    ///
    /// The service `init` of `docker compose up` runs this command.
    InitVolumes(compose::Volumes),
    /// Print the addresses, credentials and first commands of the cluster of compose.yaml.
    ///
    /// Run `docker compose run --rm cli hello`.
    #[command(name = "hello")]
    Introduction(compose::Volumes),
    /// Continue a chain from a snapshot after the loss of a quorum.
    ///
    /// The first call writes the genesis of a new chain. A call with --install then moves each home to that
    /// chain. docs/operating/recovery.md lists all steps.
    Recover(recover::Recover),
    /// Undo the uncertified results of a stopped node, after it has run a bad build.
    ///
    /// Blocks, events and votes stay, and the node executes the same blocks again at its next start. The validator may
    /// then attest other results for these blocks, so run the command only on a node whose results are wrong.
    Rollback(rollback::Rollback),
    /// Check whether a local node is ready.
    Health(health::Health),
    /// Diagnose a local node, and suggest a remedy for each problem.
    Doctor(doctor::Doctor),
    /// Follow the history; list, export and verify the audit logs.
    #[command(subcommand)]
    Audit(audit::Command),
    /// Collect diagnostics for a support request.
    #[command(subcommand)]
    Debug(debug::Command),
    /// Show the settings of a node, and validate its home.
    #[command(subcommand)]
    Config(config::Command),
    /// Propose, sign and submit changes to keys, validators, administrators and parameters.
    #[command(subcommand)]
    Gov(gov::Command),
    /// Register, list, renew, revoke and verify the credentials of clients.
    #[command(subcommand)]
    Auth(access::auth::Command),
    /// Manage roles and grants, and check the rights of a principal.
    #[command(subcommand)]
    Authz(access::authz::Command),
    /// Show the state of each node and the certified height.
    Status(nodes::NodeArgs),
    /// Show the console of a remote node in a browser on this machine, until Ctrl-C.
    ///
    /// The command serves its own pages, and forwards their reads with your certificate or token to the first node
    /// that answers.
    Console(console::Console),
    /// Query the links between the nodes.
    #[command(subcommand)]
    Peers(cluster::PeersCommand),
    /// Query the validator set.
    #[command(subcommand)]
    Validators(cluster::ValidatorsCommand),
    /// Query the decided blocks.
    #[command(subcommand)]
    Block(cluster::BlockCommand),
    /// Get receipts: the portable proofs of outcomes.
    #[command(subcommand)]
    Receipt(outcome::ReceiptCommand),
    /// Query the state, with proofs.
    #[command(subcommand)]
    State(state::Command),
    /// Save, verify and load backups of the state.
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Create, lift, list and explain rules, and show their history and which agents enforce them.
    #[command(subcommand)]
    Rule(rules::Command),
    /// Write, test and add the policies that say what gets blocked.
    #[command(subcommand)]
    Policy(policy::Command),
    /// Erase the name and the payloads of one person.
    #[command(subcommand)]
    Person(Box<erase::Command>),
    /// Show the usage of the quotas that policies set.
    #[command(subcommand)]
    Quota(policy::quota::Command),
    /// Enforce rules on this host, or manage tickets and agents.
    ///
    /// Without a subcommand, the command runs the agent until Ctrl-C, like the small program `cybermesh-agent`.
    /// On a host without an enrolled agent, the default of --home is the agent of `cybermesh dev`.
    Agent(Box<agent::Agent>),
    /// List, show, retry and purge dead letters.
    #[command(subcommand)]
    Dlq(Box<dlq::Command>),
    /// Submit the events on Kafka to the cluster, and write its records to Kafka.
    ///
    /// The credential needs the role `bridge`. Run two or more bridges: they share the work through consumer groups.
    Bridge(Box<bridge::Bridge>),
    /// Deliver verified records to Redis, PostgreSQL, EventBridge, Kafka and HTTP endpoints.
    Forward(Box<forward::Forward>),
    /// Turn unsigned records from log files, Kafka, Redis, HTTP or a socket into signed events.
    Gateway(Box<gateway::Gateway>),
    /// Measure the throughput and latency of the cluster.
    ///
    /// With --broker, the events go to `ai.anomalies.v1`, and each counts as certified when its record arrives on
    /// `control.events.v1`.
    Bench(bench::Bench),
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
    output::OWES_NOTE.store(is_text || std::io::stderr().is_terminal(), Ordering::Relaxed);
    let result = match arguments.command {
        Command::Keys(command) => keys::run(command),
        Command::Reader(command) => reader::run(&command),
        Command::Event(command) => event::run(command, format),
        Command::Top(command) => search::top::run(&command),
        Command::Producer(command) => search::producers::run(&command, format),
        Command::Verify(command) => verify::run(command),
        Command::Dev(arguments) => run::cluster(&arguments),
        Command::Start(arguments) => run::node(&arguments),
        Command::Card(command) => card::run(&command),
        Command::Init(init) => init::run(&init),
        Command::InitVolumes(volumes) => compose::init(&volumes),
        Command::Introduction(volumes) => compose::introduce(&volumes),
        Command::Recover(arguments) => recover::run(&arguments),
        Command::Rollback(arguments) => rollback::run(&arguments),
        Command::Health(arguments) => health::run(&arguments),
        Command::Doctor(arguments) => doctor::run(&arguments),
        Command::Audit(command) => audit::run(&command, format),
        Command::Debug(command) => debug::run(&command),
        Command::Config(command) => config::run(&command),
        Command::Gov(command) => gov::run(command),
        Command::Auth(command) => access::auth::run(&command),
        Command::Authz(command) => access::authz::run(&command),
        Command::Status(nodes) => cluster::status(&nodes),
        Command::Console(arguments) => console::run(&arguments, format),
        Command::Peers(cluster::PeersCommand::List(nodes)) => cluster::peers(&nodes),
        Command::Validators(cluster::ValidatorsCommand::List(nodes)) => cluster::validators(&nodes),
        Command::Block(cluster::BlockCommand::Show(arguments)) => cluster::block(&arguments),
        Command::Receipt(outcome::ReceiptCommand::Save(arguments)) => outcome::receipt(&arguments),
        Command::State(command) => state::run(&command),
        Command::Snapshot(command) => snapshot::run(&command, format),
        Command::Rule(command) => rules::run(&command, format),
        Command::Policy(command) => policy::run(&command, format),
        Command::Person(command) => erase::run(&command),
        Command::Quota(command) => policy::quota::run(&command),
        Command::Agent(arguments) => agent::run(*arguments),
        Command::Dlq(command) => dlq::run(&command),
        Command::Bridge(arguments) => bridge::run(&arguments),
        Command::Forward(arguments) => forward::run(&arguments),
        Command::Gateway(arguments) => gateway::run(&arguments),
        Command::Bench(arguments) => bench::run(&arguments),
        Command::Man(arguments) => man::run(&arguments, help::program()),
        Command::Completions { shell } => {
            // The generator panics when a write fails, so it writes into memory.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut help::program(), "cybermesh", &mut script);
            files::create("-".as_ref(), &script).map(|()| output::Answer::empty())
        }
    };
    match result.and_then(|answer| answer.print(format).map(|()| answer.exit())) {
        Ok(exit) => exit,
        Err(failure) => output::print_failure(&failure, format),
    }
}
