//! Parses the command line, hands it to the group of its first word, and prints the [`Answer`] or
//! [`Failure`].
//!
//! | file | content |
//! |---|---|
//! | `catalog.rs`, `examples.txt` | the list of commands, their examples and their common options |
//! | `help.rs`, `tasks.txt` | `-h` and `--help` |
//! | `man.rs` | the reference and the man pages |
//! | `spelling.rs`, `replaced.txt` | other spellings, and the answers to unknown words |

mod catalog;
mod help;
mod man;
mod spelling;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;

use clap::{ArgMatches, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use cybermesh_service::{Failure, files};

use crate::terminal::answer::{OWES_NOTE, print_failure};
use crate::terminal::{Answer, Format, progress};

/// The answer to `--version`.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let hooks = [cybermesh_consensus::TEST_HOOKS, cybermesh_state::TEST_HOOKS].concat();
    cybermesh_service::process::version_with_hooks(&hooks)
});

/// Decide what to block, without letting any single server forge or hide a decision.
#[derive(Parser)]
#[command(name = "cybermesh", version = VERSION.as_str())]
#[command(disable_help_subcommand = true, arg_required_else_help = true)]
struct Arguments {
    #[command(flatten)]
    output: OutputArg,
    #[command(flatten)]
    manual: ManualArgs,
    #[command(subcommand)]
    group: Option<Group>,
}

#[derive(Args)]
struct OutputArg {
    /// Output format.
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table, value_name = "FORMAT")]
    output: Format,
}

#[derive(Args, Default, PartialEq)]
#[group(multiple = false)]
struct ManualArgs {
    /// Print the command reference as Markdown.
    #[arg(long)]
    reference: bool,
    /// Write a man page for each command to this directory.
    #[arg(long, value_name = "DIR")]
    man: Option<PathBuf>,
    /// Generate a shell completion script.
    #[arg(long, value_name = "SHELL")]
    completions: Option<clap_complete::Shell>,
}

#[derive(Subcommand)]
enum Group {
    /// Run a local development cluster until Ctrl-C.
    Dev(Box<crate::commands::dev::Arguments>),
    /// Show cluster health and anything that needs attention.
    ///
    /// Exits with code 3 if the cluster as a whole can't block attackers. A single unreachable node
    /// or unresponsive agent is only a warning.
    Status(Box<crate::commands::status::Arguments>),
    /// Serve a local web console for viewing and responding to attacks.
    ///
    /// The console runs until Ctrl-C and proxies read requests to the first available node, using
    /// your certificate or token. With an operator key, it also signs each action you confirm.
    /// Actions require the nodes' gRPC addresses in endpoints.json.
    Console(Box<crate::commands::console::Arguments>),
    /// Log in with your identity provider.
    ///
    /// The login applies to all commands. The issuer and client are read from `login` in
    /// endpoints.json. Logging in gives you access to the nodes, but taking action still requires a
    /// registered key.
    Login(Box<crate::commands::login::Arguments>),
    /// Block (`deny`) or unblock (`lift`) addresses and other subjects, and inspect rules.
    Rule(Box<crate::commands::rule::Arguments>),
    /// List, rank, judge, sign and send events.
    Event(Box<crate::commands::event::Arguments>),
    /// Save proofs, verify them offline and inspect the proven state.
    Proof(Box<crate::commands::proof::Arguments>),
    /// Test and manage the policies that determine what gets blocked.
    Policy(Box<crate::commands::policy::Arguments>),
    /// Turn detector logs into signed events, or check on your detectors.
    ///
    /// Without a subcommand, reads from log files, Kafka, Redis, HTTP or a socket until Ctrl-C. A
    /// new detector first needs a directory with a key, which you can create with
    /// `cybermesh auth register --signs`. To send a log's existing records too, set
    /// `begin = "oldest"` for its source in --config before the first run.
    Gateway(Box<crate::commands::gateway::Arguments>),
    /// Enforce rules on this host, or manage tickets and agents.
    ///
    /// Without a subcommand, runs the agent until Ctrl-C, like the standalone `cybermesh-agent`
    /// binary. On a host with no enrolled agent, --home defaults to the agent created by
    /// `cybermesh dev`.
    Agent(Box<crate::commands::agent::Arguments>),
    /// Deliver verified records to Redis, PostgreSQL, EventBridge, Kafka and HTTP endpoints.
    Forward(Box<crate::commands::forward::Arguments>),
    /// Submit events from Kafka to the cluster and publish its records back to Kafka.
    ///
    /// Requires a credential with the `bridge` role. Run at least two bridges, which share the load
    /// through consumer groups.
    Bridge(Box<crate::commands::bridge::Arguments>),
    /// List, show, retry and purge dead letters.
    Dlq(Box<crate::commands::dlq::Arguments>),
    /// Register detectors and other clients, and manage their credentials.
    Auth(Box<crate::commands::auth::Arguments>),
    /// Manage roles and grants, and check a principal's permissions.
    Authz(Box<crate::commands::authz::Arguments>),
    /// Create, register and revoke the keys that sign events or read encrypted payloads.
    Key(Box<crate::commands::key::Arguments>),
    /// Manage validators, administrators and chain parameters, and sign motions.
    Gov(Box<crate::commands::gov::Arguments>),
    /// Follow the chain's history, and list, export or verify audit logs.
    Audit(Box<crate::commands::audit::Arguments>),
    /// Set up a cluster, prepare a new node or recover from quorum loss.
    Cluster(Box<crate::commands::cluster::Arguments>),
    /// Run a node.
    Start(Box<crate::commands::start::Arguments>),
    /// Diagnose, configure, back up and restore a node.
    Node(Box<crate::commands::node::Arguments>),
    /// Measure cluster throughput and latency.
    ///
    /// With --broker, events are produced to `ai.anomalies.v1` and count as certified when their
    /// records arrive on `control.events.v1`. The events are real, so your policies may block their
    /// subjects, which are in the unused 240.0.0.0/5 range.
    Bench(Box<crate::commands::bench::Arguments>),
}

/// Runs the command of this process, prints its result and returns the exit code.
pub(crate) fn run() -> ExitCode {
    let matches = parse(std::env::args_os().collect()).unwrap_or_else(|error| error.exit());
    let arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let format = arguments.output.output;

    // A script that reads JSON expects only a failure on standard error.
    let is_text = matches!(format, Format::Table | Format::Csv);
    OWES_NOTE.store(is_text || io::stderr().is_terminal(), Ordering::Relaxed);

    crate::terminal::answer::print_warnings_as(format);
    let result = match arguments.group {
        None => write_manual(&arguments.manual),
        Some(_) if arguments.manual != ManualArgs::default() => Err(Failure::usage(
            "--reference, --man and --completions take no command",
            "omit the command",
        )),
        Some(group) if keeps_the_terminal(&matches) => dispatch(group, format),
        Some(group) => progress::around(|| dispatch(group, format)),
    };

    match result.and_then(|answer| answer.print(format).map(|()| answer.exit())) {
        Ok(exit) => exit,
        Err(failure) => print_failure(&failure, format),
    }
}

/// Returns the command tree with its complete help.
fn root_command() -> clap::Command {
    help::complete(spelling::with_duration(Arguments::command()))
}

fn parse(line: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let line = spelling::rewrite(line);
    root_command()
        .try_get_matches_from(&line)
        .map_err(|error| spelling::explain(error, &root_command(), &line))
}

/// Returns whether a command runs until Ctrl-C, or may use the terminal as a file. A spinner would
/// disturb it.
fn keeps_the_terminal(matches: &ArgMatches) -> bool {
    match matches
        .subcommand()
        .map(|(group, below)| (group, below.subcommand_name()))
    {
        Some(("dev" | "start" | "console" | "bridge" | "gateway" | "agent" | "forward", None)) => {
            true
        }
        Some(("event", Some("sign")) | ("login", None)) => true,
        _ => io::stdout().is_terminal() && std::env::args_os().any(|word| word == "-"),
    }
}

fn dispatch(group: Group, format: Format) -> Result<Answer, Failure> {
    match group {
        Group::Dev(arguments) => crate::commands::dev::run(*arguments, format),
        Group::Status(arguments) => crate::commands::status::run(*arguments, format),
        Group::Console(arguments) => crate::commands::console::run(*arguments, format),
        Group::Login(arguments) => crate::commands::login::run(&arguments),
        Group::Rule(arguments) => crate::commands::rule::run(*arguments, format),
        Group::Event(arguments) => crate::commands::event::run(*arguments, format),
        Group::Proof(arguments) => crate::commands::proof::run(*arguments, format),
        Group::Policy(arguments) => crate::commands::policy::run(*arguments, format),
        Group::Gateway(arguments) => crate::commands::gateway::run(*arguments, format),
        Group::Agent(arguments) => crate::commands::agent::run(*arguments, format),
        Group::Forward(arguments) => crate::commands::forward::run(*arguments, format),
        Group::Bridge(arguments) => crate::commands::bridge::run(*arguments, format),
        Group::Dlq(arguments) => crate::commands::dlq::run(*arguments, format),
        Group::Auth(arguments) => crate::commands::auth::run(*arguments, format),
        Group::Authz(arguments) => crate::commands::authz::run(*arguments, format),
        Group::Key(arguments) => crate::commands::key::run(*arguments, format),
        Group::Gov(arguments) => crate::commands::gov::run(*arguments, format),
        Group::Audit(arguments) => crate::commands::audit::run(*arguments),
        Group::Cluster(arguments) => crate::commands::cluster::run(*arguments, format),
        Group::Start(arguments) => crate::commands::start::run(*arguments, format),
        Group::Node(arguments) => crate::commands::node::run(*arguments, format),
        Group::Bench(arguments) => crate::commands::bench::run(*arguments, format),
    }
}

fn write_manual(manual: &ManualArgs) -> Result<Answer, Failure> {
    if let Some(directory) = &manual.man {
        return man::write_pages(root_command(), directory);
    }

    let mut text = Vec::new();
    match manual.completions {
        // The generator panics when a write fails, so it writes into memory.
        Some(shell) => {
            clap_complete::generate(shell, &mut Arguments::command(), "cybermesh", &mut text)
        }
        None if manual.reference => text = man::reference(&Arguments::command()).into_bytes(),
        None => {
            return Err(Failure::usage(
                "the command is missing",
                "choose one from `cybermesh -h`",
            ));
        }
    }
    files::create("-".as_ref(), &text).map(|()| Answer::empty())
}
