//! The command line: what can be asked, and how answers and failures look.

mod audit;
mod bench;
mod cluster;
mod config;
mod debug;
mod dlq;
mod doctor;
mod draft;
mod event;
mod failure;
mod files;
mod gateway;
mod gov;
mod health;
mod init;
mod keys;
mod man;
mod node_home;
mod nodes;
mod operator;
mod outcome;
mod output;
mod passphrase;
mod records;
mod rows;
mod rule_rows;
mod rules;
mod run;
mod state;
mod verify;

pub(crate) use failure::{EXIT_CLOSED_PIPE, Failure};

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};

use output::Format;

/// A BFT-replicated security control plane whose every decision can be checked offline.
#[derive(Parser)]
#[command(name = "cybermesh", version, disable_help_subcommand = true)]
pub(crate) struct Arguments {
    /// How answers are printed.
    #[arg(long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Make and look at keys.
    #[command(subcommand)]
    Keys(keys::Command),
    /// Sign, verify and look at events.
    #[command(subcommand)]
    Event(event::Command),
    /// Check proofs offline, trusting nothing but a genesis hash.
    #[command(subcommand)]
    Verify(verify::Command),
    /// Run a cluster on this machine: validators, keys and all, until Ctrl-C.
    Dev(run::Dev),
    /// Run a node.
    Start(run::Start),
    /// Make the homes of a new cluster, or of a node that joins one.
    Init(Box<init::Init>),
    /// Say whether the node of a home takes part.
    Health(health::Health),
    /// Look at everything that a node needs, and say what to do about what is wrong.
    Doctor(doctor::Doctor),
    /// Show whom a node turned away, and check that nobody changed that log.
    #[command(subcommand)]
    Audit(audit::Command),
    /// Gather what somebody who helps needs to know of a node.
    #[command(subcommand)]
    Debug(debug::Command),
    /// Look at the settings of a node, and check its home.
    #[command(subcommand)]
    Config(config::Command),
    /// Change who may do what, with the administrators' agreement.
    #[command(subcommand)]
    Gov(gov::Command),
    /// Show how all nodes stand, and what is certified.
    Status(nodes::NodeArgs),
    /// Show which validators are linked.
    Peers(nodes::NodeArgs),
    /// Show who decides.
    Validators(nodes::NodeArgs),
    /// Show a block and what became of its items.
    Block(cluster::Block),
    /// Keep the proof of what became of an event.
    Receipt(outcome::Receipt),
    /// Look into the state.
    #[command(subcommand)]
    State(state::Command),
    /// Make, lift and explain rules.
    #[command(subcommand)]
    Rule(rules::Command),
    /// Look into dead letters, and try them again.
    #[command(subcommand)]
    Dlq(Box<dlq::Command>),
    /// Sign for detectors that cannot: records of plain topics become events, each once.
    Gateway(Box<gateway::Gateway>),
    /// Measure how much the cluster takes.
    Bench(bench::Bench),
    /// Print all commands as one document, or write a page for `man` of each.
    Man(man::Man),
    /// Print the completion script of a shell.
    Completions {
        /// Which shell.
        shell: clap_complete::Shell,
    },
}

/// Runs one command and says how it ended.
pub(crate) fn run(arguments: Arguments) -> ExitCode {
    let format = arguments.output;
    let result = match arguments.command {
        Command::Keys(command) => keys::run(command),
        Command::Event(command) => event::run(command),
        Command::Verify(command) => verify::run(command),
        Command::Dev(arguments) => run::cluster(&arguments),
        Command::Start(arguments) => run::node(&arguments),
        Command::Init(init) => init::run(&init),
        Command::Health(arguments) => health::run(&arguments),
        Command::Doctor(arguments) => doctor::run(&arguments),
        Command::Audit(command) => audit::run(&command),
        Command::Debug(command) => debug::run(&command),
        Command::Config(command) => config::run(&command),
        Command::Gov(command) => gov::run(command),
        Command::Status(nodes) => cluster::status(&nodes),
        Command::Peers(nodes) => cluster::peers(&nodes),
        Command::Validators(nodes) => cluster::validators(&nodes),
        Command::Block(arguments) => cluster::block(&arguments),
        Command::Receipt(arguments) => outcome::receipt(&arguments),
        Command::State(command) => state::run(&command),
        Command::Rule(command) => rules::run(&command),
        Command::Dlq(command) => dlq::run(&command),
        Command::Gateway(arguments) => gateway::run(&arguments),
        Command::Bench(arguments) => bench::run(&arguments),
        Command::Man(arguments) => man::run(&arguments, Arguments::command()),
        Command::Completions { shell } => {
            // The generator panics when a write fails, so it writes into memory.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "cybermesh", &mut script);
            files::create("-".as_ref(), &script).map(|()| output::Answer::empty())
        }
    };
    match result.and_then(|answer| answer.print(format).map(|()| answer.exit())) {
        Ok(exit) => exit,
        Err(failure) => output::print_failure(&failure, format),
    }
}
