//! `cybermesh cluster init --join`: creates the home of a later node without a card.

use std::path::{Path, PathBuf};

use cybermesh_client::Endpoints;
use cybermesh_local::client_folder::{endpoint, write_endpoints};
use cybermesh_proto::limits::GENESIS_BYTES_MAX;
use cybermesh_server::home::{JoinPlan, KeyProtection, NodePlan, make_joining};
use cybermesh_service::{Failure, files};
use cybermesh_terminal::Answer;

use super::card::how_to_add;
use crate::shared::node_home::pairs;
use crate::shared::nodes::{parse_genesis, read_endpoints};

#[derive(clap::Args)]
pub(super) struct JoinArgs {
    /// Make the home of a later node for this genesis file.
    ///
    /// The option needs --genesis and --peer. A chain of cards uses `cluster card`, `certify` and `install` instead.
    #[arg(long, value_name = "FILE", requires_all = ["genesis", "peer"], conflicts_with = "ChainArgs")]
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
    /// With --join: name and address of an existing node (repeatable).
    #[arg(long, value_name = "NAME=HOST:PORT", requires = "join", conflicts_with = "ChainArgs")]
    #[arg(hide_short_help = true)]
    peer: Vec<String>,
    /// With --join: add the node to `endpoints.json` in this folder, so that commands find the node.
    #[arg(
        long,
        value_name = "FOLDER",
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
        let plan = JoinPlan {
            chain: parse_genesis(self.genesis.as_deref().unwrap_or_default())?,
            genesis: files::read(genesis, GENESIS_BYTES_MAX)?,
            node: NodePlan { name: self.name.clone(), ..node },
            peers: pairs(&self.peer, "--peer", "name=host:port")?,
            settings: Vec::new(),
        };

        let endpoints = self.add_to.as_deref().map(|folder| endpoints_with(folder, &plan)).transpose()?;
        let (validator, public) = make_joining(dir, &plan, protection)?;
        let clients = if let (Some(folder), Some(endpoints)) = (&self.add_to, endpoints) {
            write_endpoints(folder, &endpoints)?;
            format!("the node is listed in {}", folder.join(Endpoints::FILE).display())
        } else {
            let entry = serde_json::json!({ "name": self.name, "grpc": endpoint(&plan.node).grpc });
            format!("add {entry} to `nodes` in their endpoints.json")
        };

        Ok(Answer::new(format!("created a home for {} in {}", self.name, dir.display()))
            .field("genesis", plan.chain.to_string())
            .field("public keys", public.display().to_string())
            .field("network key", validator.libp2p.to_string())
            .field("clients", clients)
            .field("next", how_to_add(&self.name, &public)))
    }
}

/// Reads the endpoints of a cluster and adds a joining node, without writing them.
fn endpoints_with(folder: &Path, plan: &JoinPlan) -> Result<Endpoints, Failure> {
    let file = folder.join(Endpoints::FILE);
    let mut endpoints = read_endpoints(folder)?;
    if endpoints.genesis != plan.chain {
        let what = format!("{} belongs to another chain", file.display());
        return Err(Failure::usage(what, "correct --add-to or --genesis"));
    }
    if endpoints.nodes.iter().any(|node| node.name == plan.node.name) {
        let what = format!("{} already names {}", file.display(), plan.node.name);
        return Err(Failure::usage(what, "choose another --name, or leave --add-to out"));
    }
    endpoints.nodes.push(endpoint(&plan.node));
    Ok(endpoints)
}
