//! The folder of `cybermesh dev`: creates a chain in it, or finds the chain of an earlier run.
//!
//! **Guarantees.** One `dev` at a time uses a folder. `dev.json` is written after all keys and first changes, so a folder
//! with that file resumes after any crash. `dev` refuses every other folder that is not empty.

use std::fs::File;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use cybermesh_kafka::EmbeddedBroker;
use cybermesh_local::produce::SignatureMode;
use cybermesh_local::{LocalCluster, bridge_clients, dev_plan, free_ports};
use cybermesh_server::home::{
    ClusterPlan, GENESIS, in_new_folder, make_folder, public_genesis, write_cluster,
};
use cybermesh_service::{Failure, files};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::agent;
use crate::shared::nodes::parse_genesis;

const FILE: &str = "dev.json";
/// The file has about 200 bytes.
const FILE_BYTES_MAX: usize = 4096;

/// The options that a chain keeps from its first start.
#[derive(Args, Serialize)]
pub(crate) struct ChainOptions {
    /// Number of validators. The default is 4.
    #[arg(long, value_parser = clap::value_parser!(u16).range(4..=31))]
    nodes: Option<u16>,
    /// Preferred first port, by default 7400. If the ports are in use, a new cluster takes higher ports.
    #[arg(long)]
    port: Option<u16>,
    /// Message bus for inbound events and outbound records. The default, `kafka`, starts an embedded test broker,
    /// and a bridge beside each node.
    #[arg(long, value_enum)]
    bus: Option<Bus>,
    /// Signatures that the producers must provide. The default is `hybrid`.
    #[arg(long, value_enum)]
    signatures: Option<SignatureMode>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Bus {
    /// No bus; events arrive only through the API.
    None,
    /// Apache Kafka.
    Kafka,
}

/// The content of `dev.json`. The first four fields are the [`ChainOptions`].
#[derive(Serialize, Deserialize)]
pub(crate) struct Stored {
    nodes: u16,
    port: u16,
    pub(crate) bus: Bus,
    signatures: SignatureMode,
    first_port: u16,
    genesis: String,
    /// Whether a run has completed its start. The agent then belongs to the user, who may run or remove it.
    pub(crate) has_started: bool,
}

/// A folder with a chain, locked until the value is dropped.
pub(crate) struct DevFolder {
    path: PathBuf,
    pub(crate) stored: Stored,
    _lock: File,
}

impl DevFolder {
    /// Opens the folder, and creates a chain if it is missing or empty.
    pub(crate) fn open(path: PathBuf, options: &ChainOptions) -> Result<Self, Failure> {
        make_folder(&path)?;
        let lock = File::open(&path).map_err(|error| Failure::file(&path, &error))?;
        let remedy = "stop the `cybermesh dev` that runs there, or choose another --dir";
        lock.try_lock().map_err(|error| Failure::lock(&path, &error, remedy))?;

        let stored = if path.join(FILE).exists() {
            Stored::read(&path, options)?
        } else if path.join(GENESIS).exists() {
            let what = format!("`dev` cannot resume the cluster in {}: it has no {FILE}", path.display());
            return Err(Failure::usage(what, "choose a new --dir, or run its nodes with `cybermesh start`"));
        } else {
            in_new_folder(&path, || Stored::create(&path, options))?
        };
        Ok(Self { path, stored, _lock: lock })
    }

    /// Returns the cluster without starting it.
    pub(crate) fn cluster(&self, broker: Option<&EmbeddedBroker>) -> Result<LocalCluster, Failure> {
        let genesis = public_genesis(&self.path, parse_genesis(&self.stored.genesis)?)?;
        LocalCluster::open(&self.path, genesis, self.stored.plan(), broker)
    }

    /// Records that the first start is complete.
    pub(crate) fn mark_started(&mut self) -> Result<(), Failure> {
        self.stored.has_started = true;
        self.stored.write(&self.path)
    }
}

impl Stored {
    fn create(folder: &Path, options: &ChainOptions) -> Result<Self, Failure> {
        let nodes = options.nodes.unwrap_or(4);
        let port = options.port.unwrap_or(7400);
        let bus = options.bus.unwrap_or(Bus::Kafka);
        let signatures = options.signatures.unwrap_or(SignatureMode::Hybrid);
        let first_port = free_ports(port, nodes)
            .ok_or_else(|| Failure::usage("no free ports on this machine", "choose another --port"))?;
        let mut stored =
            Self { nodes, port, bus, signatures, first_port, genesis: String::new(), has_started: false };

        let cluster = write_cluster(folder, &stored.plan())?;
        agent::prepare(folder, &cluster)?;
        stored.genesis = cluster.genesis.chain().0.to_string();
        stored.write(folder).map(|()| stored)
    }

    /// Reads the file, and refuses an option that differs from the stored one.
    fn read(folder: &Path, options: &ChainOptions) -> Result<Self, Failure> {
        let file = folder.join(FILE);
        let stored: Self = serde_json::from_slice(&files::read(&file, FILE_BYTES_MAX)?)
            .map_err(|error| Failure::file(&file, &error.into()))?;

        for (name, given) in json!(options).as_object().into_iter().flatten() {
            let kept = json!(stored).get(name).cloned().unwrap_or_default();
            if !given.is_null() && *given != kept {
                let what = format!("the chain in {} has --{name} {kept}, not {given}", folder.display());
                return Err(Failure::usage(what, format!("omit --{name}, or choose a new --dir")));
            }
        }
        Ok(stored)
    }

    fn write(&self, folder: &Path) -> Result<(), Failure> {
        files::replace(&folder.join(FILE), format!("{:#}\n", json!(self)).as_bytes())
    }

    fn plan(&self) -> ClusterPlan {
        let clients = if self.bus == Bus::Kafka { bridge_clients(self.nodes.into()) } else { Vec::new() };
        ClusterPlan { clients, ..dev_plan(self.nodes, self.first_port, self.signatures.demand()) }
    }
}
