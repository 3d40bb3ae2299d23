//! Which nodes a command asks, and what it trusts: a genesis hash, never a node.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_ingest::kafka::Connection;
use cybermesh_proto::agree::Decision;
use cybermesh_proto::{ChainId, Digest};

use super::failure::Failure;
use super::files;
use crate::api::TlsSettings;
use crate::client::{Channels, Client, ClientError, Endpoint, Endpoints};
use crate::time::{format_duration, now_ms, utc_from_ms};

/// Where the nodes are found. Without options: `endpoints.json` in $CYBERMESH_HOME, or in this folder.
#[derive(Args, Clone)]
pub(super) struct NodeArgs {
    /// Ask this node alone: its name, or host:port of its API.
    #[arg(long, env = "CYBERMESH_NODE")]
    node: Option<String>,
    /// The genesis hash you trust: 64 hex digits. Otherwise that of endpoints.json counts.
    #[arg(long, env = "CYBERMESH_GENESIS")]
    genesis: Option<String>,
    /// Certificate to show, where the API is not on this machine (PEM). Otherwise that of endpoints.json counts.
    #[arg(long, env = "CYBERMESH_TLS_CERTIFICATE", requires_all = ["tls_key", "tls_authority"])]
    tls_certificate: Option<PathBuf>,
    /// Its key.
    #[arg(long, env = "CYBERMESH_TLS_KEY")]
    tls_key: Option<PathBuf>,
    /// The authority of the nodes' certificates.
    #[arg(long, env = "CYBERMESH_TLS_AUTHORITY")]
    tls_authority: Option<PathBuf>,
}

/// The nodes to ask, and how.
pub(crate) struct Cluster {
    /// The genesis hash.
    pub(crate) chain: ChainId,
    /// Where endpoints.json is; the present folder without it.
    pub(crate) folder: PathBuf,
    /// At least one.
    pub(crate) nodes: Vec<Endpoint>,
    /// Those of their bus, as endpoints.json has them.
    pub(crate) brokers: Vec<String>,
    pub(crate) channels: Channels,
}

impl NodeArgs {
    pub(super) fn find(&self) -> Result<Cluster, Failure> {
        let (folder, known) = read_endpoints()?;
        let genesis = match &self.genesis {
            Some(text) => Some(parse_genesis(text)?),
            None => known.as_ref().map(|known| known.genesis),
        };
        let chain = genesis.ok_or_else(|| {
            Failure::usage(
                "no genesis hash to check answers against",
                "set CYBERMESH_HOME to the folder of endpoints.json, or give --genesis and --node",
            )
        })?;
        let (known, brokers, tls) =
            known.map(|known| (known.nodes, known.brokers, known.tls)).unwrap_or_default();
        let tls = self.tls().or(tls.map(|tls| TlsSettings::in_directory(&folder.join(tls))));
        let nodes = match &self.node {
            Some(wanted) => {
                vec![
                    known
                        .into_iter()
                        .find(|node| node.name == *wanted)
                        .unwrap_or_else(|| endpoint_at(wanted)),
                ]
            }
            None => known,
        };
        if nodes.is_empty() {
            return Err(Failure::usage(
                "no node to ask",
                "set CYBERMESH_HOME to the folder of endpoints.json, or give --node",
            ));
        }
        let invalid = |refusal| Failure::refused("the TLS files cannot be used", refusal);
        Ok(Cluster { chain, folder, nodes, brokers, channels: Channels::new(tls.as_ref()).map_err(invalid)? })
    }

    /// Whether the user asked for one node instead of the cluster.
    pub(super) const fn is_single(&self) -> bool {
        self.node.is_some()
    }

    fn tls(&self) -> Option<TlsSettings> {
        let files = self.tls_certificate.clone().zip(self.tls_key.clone()).zip(self.tls_authority.clone());
        files.map(|((certificate, key), authority)| TlsSettings { certificate, key, authority })
    }
}

impl Cluster {
    /// The first node that answers. One that lies is no reason to ask another quietly.
    pub(crate) async fn client(&self) -> Result<Client, Failure> {
        let mut unreachable = None;
        for node in &self.nodes {
            match Client::connect(&self.channels, node, self.chain).await {
                Err(error @ ClientError::Unreachable { .. }) => unreachable = Some(error),
                other => return Ok(other?),
            }
        }
        let no_nodes = || ClientError::Unreachable { node: "no node".into(), cause: "none is known".into() };
        Err(unreachable.unwrap_or_else(no_nodes).into())
    }
}

/// Runs what talks to nodes.
pub(super) fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::file(Path::new("sockets of this process"), &error))?.block_on(work)
}

/// The height and age of what an answer rests on: no proof says that there is nothing newer.
pub(super) fn as_of(decision: &Decision) -> String {
    let made_ms = decision.time_us.get() / 1000;
    let age = now_ms().saturating_sub(made_ms);
    format!("height {}, {} ({} ago)", decision.height, utc_from_ms(made_ms), format_duration(age))
}

fn read_endpoints() -> Result<(PathBuf, Option<Endpoints>), Failure> {
    // What somebody named wins over where they happen to be.
    let home = std::env::var_os("CYBERMESH_HOME").map(PathBuf::from);
    let mut folders = home.into_iter().chain([PathBuf::from(".")]);
    let Some(folder) = folders.find(|folder| folder.join(Endpoints::FILE).exists()) else {
        return Ok((PathBuf::from("."), None));
    };
    let file = folder.join(Endpoints::FILE);
    let what = || format!("{} is not understood", file.display());
    let endpoints = Endpoints::from_json(&files::read(&file, Endpoints::BYTES_MAX)?);
    let endpoints = endpoints.map_err(|refusal| Failure::refused(what(), refusal))?;
    Ok((folder, Some(endpoints)))
}

fn endpoint_at(address: &str) -> Endpoint {
    let name = address.to_owned();
    let grpc = address.to_owned();
    Endpoint { name, grpc, http: None, admin: None, p2p: None, pid: None }
}

/// 64 KiB: a few settings, some with a key in them.
const SETTINGS_BYTES_MAX: usize = 64 * 1024;

/// Where the brokers are found. Without options: as endpoints.json says.
#[derive(Args)]
pub(super) struct BrokerArgs {
    /// A broker of Apache Kafka; may be given again.
    #[arg(long, value_name = "HOST:PORT")]
    broker: Vec<String>,
    /// File with more settings of its client, one `name=value` on each line, by librdkafka's names: security above all.
    #[arg(long, env = "CYBERMESH_KAFKA_SETTINGS", value_name = "FILE")]
    kafka_settings: Option<PathBuf>,
}

impl BrokerArgs {
    /// The way to them.
    pub(super) fn find(&self, cluster: &Cluster) -> Result<Connection, Failure> {
        let brokers = if self.broker.is_empty() { &cluster.brokers } else { &self.broker };
        if brokers.is_empty() {
            return Err(Failure::usage(
                "no broker to ask",
                "give --broker, or go where endpoints.json names one",
            ));
        }
        let text = match &self.kafka_settings {
            Some(file) => String::from_utf8_lossy(&files::read(file, SETTINGS_BYTES_MAX)?).into_owned(),
            None => String::new(),
        };
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let setting = |line: &str| {
            let pair =
                line.split_once('=').map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()));
            // Never the line itself: it may hold a secret.
            pair.ok_or_else(|| Failure::usage("a line of --kafka-settings is no setting", "write name=value"))
        };
        let more = lines.map(setting).collect::<Result<_, _>>()?;
        Ok(Connection { bootstrap: brokers.join(","), properties: more, embedded: false })
    }

    /// Whether some are known at all.
    pub(super) fn are_known(&self, cluster: &Cluster) -> bool {
        !self.broker.is_empty() || !cluster.brokers.is_empty()
    }
}

/// Parses the value of `--genesis`.
pub(super) fn parse_genesis(hash: &str) -> Result<ChainId, Failure> {
    let malformed =
        || Failure::usage("the genesis hash is not 64 hex digits", "copy it from a source you trust");
    Ok(ChainId(Digest::from_hex(hash).ok_or_else(malformed)?))
}
