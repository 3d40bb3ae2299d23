//! `cybermesh node`: examines, saves and repairs one node.

mod config;
mod doctor;
mod ready;
mod report;
mod rollback;
mod snapshot;

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use cybermesh_server::config::Config;
use cybermesh_server::home::Home;
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};

use crate::shared::node_home::{NodeHome, Settings};
use crate::shared::nodes::NodeArgs;
use crate::terminal::{Answer, Format};

/// Diagnose, configure, back up and repair one node.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Diagnose a local node and suggest a fix for each problem.
    Doctor {
        #[command(flatten)]
        home: NodeHome,
        /// Only check whether the node is ready, for use as a probe.
        #[arg(long)]
        ready: bool,
        /// With --ready: probe a bridge, gateway or forwarder instead.
        ///
        /// Pass that service's --metrics address.
        #[arg(
            long,
            value_name = "IP:PORT",
            requires = "ready",
            conflicts_with = "report"
        )]
        metrics: Option<SocketAddr>,
        /// Write a report for a support request, without secrets.
        ///
        /// The report contains the settings, checks, status and metrics. Defaults to
        /// cybermesh-debug.json; use `-` for stdout.
        #[arg(long, value_name = "FILE", conflicts_with = "ready")]
        #[arg(num_args = 0..=1, default_missing_value = "cybermesh-debug.json")]
        report: Option<PathBuf>,
    },
    /// Show every setting with its value and source.
    Config {
        #[command(flatten)]
        home: NodeHome,
        #[command(flatten)]
        settings: Settings,
        /// Run the startup checks on the settings, genesis and keys.
        #[arg(long)]
        check: bool,
        /// Print a config.toml that documents every setting.
        #[arg(long, conflicts_with_all = ["check", "set"])]
        example: bool,
        /// Print the JSON Schema for config.toml.
        #[arg(long, conflicts_with_all = ["check", "set", "example"])]
        schema: bool,
    },
    /// Save a snapshot of a running node's latest certified state.
    ///
    /// The snapshot doesn't include private keys, the safety record or past events. Verify it with
    /// `cybermesh proof verify --snapshot`.
    Backup {
        /// File to create, or `-` for stdout.
        ///
        /// With `-`, the report is written to stderr.
        file: PathBuf,
        #[command(flatten)]
        nodes: NodeArgs,
    },
    /// Restore a stopped node's state store from a snapshot.
    ///
    /// The node must not already have a state store. A validator that has lost its safety record
    /// fetches its earlier statements from the other validators before it signs again.
    Restore {
        /// The snapshot file, or `-` for stdin.
        file: PathBuf,
        #[command(flatten)]
        home: NodeHome,
    },
    /// Roll back a stopped node's uncertified results after a bad build.
    ///
    /// Blocks, events and votes are kept, and the node re-executes the same blocks on its next
    /// start. The validator may then attest different results for those blocks, so only run this on
    /// a node whose results are wrong.
    Rollback {
        #[command(flatten)]
        home: NodeHome,
        /// Roll back the results instead of only counting them.
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) fn run(arguments: Arguments, format: Format) -> Result<Answer, Failure> {
    match arguments.command {
        Command::Doctor {
            metrics: Some(address),
            ..
        } => ready::of_service(address),
        Command::Doctor {
            home, ready: true, ..
        } => ready::of_node(home.directory()?),
        Command::Doctor {
            home,
            report: Some(file),
            ..
        } => report::write(home.directory()?, &file),
        Command::Doctor { home, .. } => Ok(doctor::examine(home.directory()?)),
        Command::Config { example: true, .. } => print(&Config::example()),
        Command::Config { schema: true, .. } => print(&format!("{:#}\n", Config::schema())),
        Command::Config {
            home,
            settings,
            check: true,
            ..
        } => config::check(&Home::open(home.directory()?, &settings.pairs()?)?),
        Command::Config { home, settings, .. } => {
            config::show(home.directory()?, &settings.pairs()?)
        }
        Command::Backup { file, nodes } => block_on(snapshot::backup(&file, &nodes, format)),
        Command::Restore { file, home } => {
            snapshot::restore(&file, &Home::open(home.directory()?, &[])?)
        }
        Command::Rollback { home, yes } => rollback::run(home.directory()?, yes),
    }
}

fn print(text: &str) -> Result<Answer, Failure> {
    files::create("-".as_ref(), text.as_bytes()).map(|()| Answer::empty())
}
