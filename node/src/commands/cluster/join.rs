//! `cybermesh cluster init --join`: creates the home of a later node without a card.

use std::path::{Path, PathBuf};

use cybermesh_client::Endpoints;
use cybermesh_keys::read_public_file;
use cybermesh_local::client_directory::{endpoint, write_endpoints};
use cybermesh_local::dev::DevDirectory;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::limits::GENESIS_BYTES_MAX;
use cybermesh_server::home::{JoinPlan, KeyProtection, NodePlan, make_joining};
use cybermesh_service::{Failure, files};

use super::card::{how_to_add, start_command};
use crate::shared::node_home::pairs;
use crate::shared::nodes::{parse_genesis, read_endpoints};
use crate::terminal::Answer;

#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("peers").args(["peer", "add_to"]).multiple(true)))]
pub(super) struct JoinArgs {
    /// Create a home for a new node that joins this genesis file's chain.
    ///
    /// Requires --genesis and either --add-to or --peer. For a chain created from cards, use
    /// `cluster card`, `certify` and `install` instead.
    #[arg(long, value_name = "FILE", requires_all = ["genesis", "peers"], conflicts_with = "ChainArgs")]
    pub(super) join: Option<PathBuf>,
    /// With --join: the genesis hash, from a source you trust.
    #[arg(long, env = "CYBERMESH_GENESIS", hide_short_help = true)]
    genesis: Option<String>,
    /// With --join: name of the node.
    #[arg(
        long,
        default_value = "node",
        requires = "join",
        conflicts_with = "ChainArgs",
        hide_short_help = true
    )]
    name: String,
    /// With --join: name and address of an existing node (repeatable). List every node that runs on
    /// loopback.
    #[arg(
        long,
        value_name = "NAME=HOST:PORT",
        requires = "join",
        conflicts_with = "ChainArgs"
    )]
    #[arg(hide_short_help = true)]
    peer: Vec<String>,
    /// With --join: add the node to `endpoints.json` in this directory and read the peers from that
    /// file.
    ///
    /// In a `dev` directory, the new node trusts every local process, like the other nodes there.
    #[arg(
        long,
        value_name = "DIRECTORY",
        requires = "join",
        conflicts_with = "ChainArgs",
        hide_short_help = true
    )]
    add_to: Option<PathBuf>,
}

impl JoinArgs {
    pub(super) fn run(
        &self,
        dir: &Path,
        genesis: &Path,
        node: NodePlan,
        protection: &KeyProtection,
    ) -> Result<Answer, Failure> {
        let mut plan = JoinPlan {
            chain: parse_genesis(self.genesis.as_deref().unwrap_or_default())?,
            genesis: files::read(genesis, GENESIS_BYTES_MAX)?,
            node: NodePlan {
                name: self.name.clone(),
                ..node
            },
            peers: pairs(&self.peer, "--peer", "name=host:port")?,
            settings: self
                .add_to
                .as_deref()
                .map(DevDirectory::node_settings)
                .unwrap_or_default(),
        };

        let endpoints = self
            .add_to
            .as_deref()
            .map(|directory| endpoints_with(directory, &mut plan))
            .transpose()?;
        let (validator, public) = make_joining(dir, &plan, protection)?;
        let clients = if let (Some(directory), Some(endpoints)) = (&self.add_to, endpoints) {
            write_endpoints(directory, &endpoints)?;
            format!(
                "the node is listed in {}",
                directory.join(Endpoints::FILE).display()
            )
        } else {
            let entry = serde_json::json!({ "name": self.name, "grpc": endpoint(&plan.node).grpc });
            format!("add {entry} to `nodes` in their endpoints.json")
        };

        let start = start_command(dir, protection);
        Ok(Answer::new(format!(
            "created a home for {} in {}",
            self.name,
            dir.display()
        ))
        .field("genesis", plan.chain.to_string())
        .field("public keys", public.display().to_string())
        .field("network key", validator.libp2p.to_string())
        .field("clients", clients)
        .field("next", how_to_add(&self.name, &public))
        .field("then", format!("start the node at once: {start}")))
    }
}

/// Reads the endpoints of a cluster and adds a joining node, without writing them. The plan gains
/// their peers.
fn endpoints_with(directory: &Path, plan: &mut JoinPlan) -> Result<Endpoints, Failure> {
    let file = directory.join(Endpoints::FILE);
    let mut endpoints = read_endpoints(directory)?;
    if endpoints.genesis != plan.chain {
        let what = format!("{} belongs to another chain", file.display());
        return Err(Failure::usage(what, "correct --add-to or --genesis"));
    }
    if endpoints
        .nodes
        .iter()
        .any(|node| node.name == plan.node.name)
    {
        let what = format!("{} already names {}", file.display(), plan.node.name);
        return Err(Failure::usage(
            what,
            "choose another --name, or leave --add-to out",
        ));
    }

    add_peers(plan, directory, &endpoints)?;
    endpoints.nodes.push(endpoint(&plan.node));
    Ok(endpoints)
}

/// Adds the listed nodes that no --peer names. Nodes announce no loopback address, so one peer may
/// not suffice.
fn add_peers(plan: &mut JoinPlan, directory: &Path, endpoints: &Endpoints) -> Result<(), Failure> {
    let genesis = TrustedGenesis::read(&plan.genesis, plan.chain).map_err(|refusal| {
        Failure::caused("the genesis is not valid for the chain to join", refusal)
    })?;

    for node in &endpoints.nodes {
        if let Some(name) = peer_name(&genesis, directory, &node.name)
            && let Some(address) = &node.p2p
            && plan.peers.iter().all(|(known, _)| *known != name)
        {
            plan.peers.push((name, address.clone()));
        }
    }

    if plan.peers.is_empty() {
        return Err(Failure::usage(
            "endpoints.json has no `p2p` address of a validator",
            "pass --peer",
        ));
    }
    Ok(())
}

/// Returns a node's name in `network.peers`. A later node goes by the network key in its home.
fn peer_name(genesis: &TrustedGenesis, directory: &Path, name: &str) -> Option<String> {
    if genesis
        .genesis()
        .validators
        .iter()
        .any(|member| member.name.as_str() == name)
    {
        return Some(name.to_owned());
    }
    let public = read_public_file(&directory.join(name).join("keys/validator.key.pub")).ok()?;
    Some(public.validator(name).ok()?.libp2p.to_string())
}
