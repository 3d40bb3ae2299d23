//! Which nodes a command asks, and what it trusts: a genesis hash, never a node.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use cybermesh_proto::agree::Decision;
use cybermesh_proto::{ChainId, Digest};

use super::failure::Failure;
use super::files;
use super::output::utc_from_ms;
use crate::api::TlsSettings;
use crate::client::{Channels, Client, ClientError, Endpoint, Endpoints};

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
            Some(text) => Some(ChainId(Digest::from_hex(text).ok_or_else(invalid_hash)?)),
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
pub(super) fn block_on<T>(work: impl Future<Answer = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failure::file(Path::new("sockets of this process"), &error))?.block_on(work)
}

/// The height and age of what an answer rests on: no proof says that there is nothing newer.
pub(super) fn as_of(decision: &Decision) -> String {
    let made_ms = decision.time_us.get() / 1000;
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis());
    let age = u64::try_from(now_ms).unwrap_or(u64::MAX).saturating_sub(made_ms);
    format!("height {}, {} ({} ago)", decision.height, utc_from_ms(made_ms), format_duration(age))
}

/// A span of time as people say it.
pub(super) fn format_duration(ms: u64) -> String {
    match ms {
        0..1000 => format!("{ms} ms"),
        1000..120_000 => format!("{} s", ms / 1000),
        120_000..7_200_000 => format!("{} min", ms / 60_000),
        7_200_000..172_800_000 => format!("{} h", ms / 3_600_000),
        _ => format!("{} days", ms / 86_400_000),
    }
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
    let (name, grpc) = (address.to_owned(), address.to_owned());
    Endpoint { name, grpc, http: None, admin: None, p2p: None, pid: None }
}

fn invalid_hash() -> Failure {
    Failure::usage("the genesis hash is not 64 hex digits", "copy it from a source you trust")
}

#[cfg(test)]
mod tests {
    use super::format_duration;

    #[test]
    fn durations_use_a_readable_unit() {
        for (ms, text) in [(7, "7 ms"), (61_000, "61 s"), (180_000, "3 min"), (90_000_000, "25 h")] {
            assert_eq!(format_duration(ms), text);
        }
    }
}
