//! `cybermesh config`: shows the effective settings of a node and validates its home.

use std::net::SocketAddr;
use std::path::Path;

use clap::{Args, Subcommand};
use cybermesh_keys::Signer as _;
use cybermesh_server::config::{Config, KEYS, Origin};
use cybermesh_server::home::Home;
use cybermesh_service::Failure;
use cybermesh_terminal::Answer;
use serde_json::{Map, Value, json};

use crate::shared::node_home::NodeHome;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show every setting, its value and where it comes from.
    Show(HomeFlags),
    /// Validate the settings, genesis and keys as a starting node does, and print a summary.
    Check(HomeFlags),
    /// Print a config.toml with every setting, its meaning and its default.
    Example,
    /// Print the JSON Schema of config.toml, for editors and programs.
    Schema,
}

/// The home of a node, and overrides for its settings.
#[derive(Args)]
pub(crate) struct HomeFlags {
    #[command(flatten)]
    home: NodeHome,
    /// Override a setting from the environment or config.toml (repeatable).
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    set: Vec<String>,
}

pub(crate) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Show(flags) => show(flags.home.folder()?, &flags.settings()?),
        Command::Check(flags) => check(flags),
        Command::Example => {
            print!("{}", Config::example());
            Ok(Answer::empty())
        }
        Command::Schema => {
            println!("{:#}", Config::schema());
            Ok(Answer::empty())
        }
    }
}

impl HomeFlags {
    /// Opens the home.
    pub(crate) fn open(&self) -> Result<Home, Failure> {
        Home::open(self.home.folder()?, &self.settings()?)
    }

    fn settings(&self) -> Result<Vec<(String, String)>, Failure> {
        let pair = |text: &String| {
            let pair = text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
            pair.ok_or_else(|| Failure::usage("--set has no value", "write --set section.key=value"))
        };
        self.set.iter().map(pair).collect()
    }
}

/// Lists the effective settings of a home, with `flags` applied.
pub(crate) fn show(home: &Path, flags: &[(String, String)]) -> Result<Answer, Failure> {
    let config = Config::load(&home.join("config.toml"), flags)?;
    let mut answer = Answer::new(format!("settings of {}", home.display()));
    for key in KEYS {
        let value = config.text(key);
        let origin = match config.origin(key.name) {
            Origin::Default => "default".to_owned(),
            Origin::File => "config.toml".to_owned(),
            Origin::Environment(variable) => variable,
            Origin::Flag => "flag".to_owned(),
        };
        let show = if value.is_empty() { "–" } else { &value };
        let entry = json!({ "value": value, "from": origin });
        answer = answer.field_as(key.name, format!("{show}  ({origin})"), entry);
    }
    Ok(answer)
}

fn check(flags: &HomeFlags) -> Result<Answer, Failure> {
    let home = flags.open()?;
    let genesis = home.genesis.genesis();
    let n = genesis.validators.n();
    let q = genesis.validators.q();
    let name = home.member().map_or("not a genesis validator", |member| member.name.as_str());
    let peers: Map<String, Value> =
        home.config.network.peers.0.iter().map(|(name, at)| (name.clone(), at.clone().into())).collect();
    let names: Vec<_> = peers.keys().cloned().collect();
    let network = &home.config.network;
    let is_excluded = |at: &str| at.parse().is_ok_and(|at: SocketAddr| !network.allowed_ips.allows(at.ip()));
    if let Some((name, at)) = network.peers.0.iter().find(|(_, at)| is_excluded(at)) {
        let what = format!("network.allowed_ips excludes the peer {name} at {at}");
        return Err(Failure::usage(
            what,
            "add the peer's prefix to the list, or delete the peer from network.peers",
        ));
    }
    Ok(Answer::new(format!("{} is a valid home", home.folder.display()))
        .field("node", name)
        .field("kid", home.keys.key_list().kid().to_string())
        .field("genesis", home.genesis.chain().to_string())
        .field("network", genesis.network.as_str())
        .field_as("validators", format!("{n}, with a quorum of {q}"), n)
        .field_as("peers", names.join(", "), peers)
        .field("listens", home.config.network.listen.to_string())
        .field("api", home.config.api.listen.to_string())
        .field("admin", home.config.admin.listen.to_string()))
}
