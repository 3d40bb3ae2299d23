//! The host key, which an enrolment hands to the unprivileged gateway, and the login that agents
//! and host keys share. See ADR 0091.

use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cybermesh_client::{Channels, ClientError, Cluster, Endpoint};
use cybermesh_keys::{KeyError, KeyRole, KeySet, SignError, Signer as _};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::event::v1::AgentLogin;
use cybermesh_proto::message::{login_signing_bytes, signature_list};
use cybermesh_proto::{ChainId, Code, Refusal};
use cybermesh_service::time::now_ms;
use cybermesh_service::{Failure, files};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

/// A client signs a new login after 60 s, well before the five minutes for which a node accepts it.
const LOGIN_AGE_MS_MAX: u64 = 60_000;
/// The file has at most 256 KiB, like the ticket from which it comes.
const FILE_BYTES_MAX: usize = 256 * 1024;

/// The gateway's directory on a host, unless an option names another.
pub const DEFAULT_HOME: &str = "/var/lib/cybermesh-host";

/// All that a host's gateway needs to reach its cluster and to sign.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostKey {
    /// The path of the host's agent.
    pub path: String,
    /// The key's groups, which name the presets that the gateway starts with.
    pub detect: Vec<String>,
    /// The genesis hash.
    #[serde(with = "cybermesh_client::genesis_as_hex")]
    pub genesis: ChainId,
    /// The name of the network in the genesis.
    pub network: String,
    /// The nodes.
    pub nodes: Vec<Endpoint>,
    /// The nodes' CA certificates in PEM.
    pub authority: Option<String>,
    /// The value from which the private keys derive, in hexadecimal.
    pub secret: String,
}

impl HostKey {
    /// The file's name in the gateway's directory.
    pub const FILE: &str = "host.key";

    /// Reads the file.
    pub fn read(file: &Path) -> Result<Self, Failure> {
        let remedy =
            "run `cybermesh-agent enrol TICKET` as root, with a ticket that was made with --detect";
        let bytes = Zeroizing::new(
            files::read(file, FILE_BYTES_MAX).map_err(|failure| failure.with_remedy(remedy))?,
        );
        // The parser's message could quote the secret.
        serde_json::from_slice(&bytes)
            .map_err(|_| Failure::usage(format!("{} is damaged", file.display()), remedy))
    }

    /// Derives the private keys. With ML-DSA-44, they fit into an enrolment beside the agent's.
    pub fn keys(&self) -> Result<KeySet, KeyError> {
        KeySet::from_seeds(KeyRole::Producer, Algorithm::MlDsa44, |index| {
            let index = (index as u64).to_be_bytes();
            *sha256(&[b"cybermesh host key 1", &index, self.secret.as_bytes()]).as_bytes()
        })
    }

    /// Returns a client that logs in with the key.
    pub fn cluster(&self) -> Result<Cluster, Failure> {
        let channels = channels(self.authority.as_deref()).map_err(ClientError::unsent)?;
        let cluster = Cluster::new(self.genesis, self.nodes.clone(), channels);
        Ok(with_login(cluster, &Arc::new(self.keys()?), &self.path))
    }
}

/// Returns the transport to nodes whose certificates have this CA, without a login.
pub fn channels(authority: Option<&str>) -> Result<Channels, Refusal> {
    let channels = match authority {
        Some(authority) => Channels::trusting_pem(authority.as_bytes(), "ticket".as_ref())?,
        None => Channels::default(),
    };
    Ok(channels.on_small_host())
}

/// Makes a client sign a new login whenever a call to a node needs one. `keys` belong to the agent
/// at `path`, or are its host key.
#[must_use]
pub fn with_login(cluster: Cluster, keys: &Arc<KeySet>, path: &str) -> Cluster {
    let chain = cluster.chain;
    let mut channels = cluster.channels().clone();
    for Endpoint { name, .. } in cluster.nodes() {
        let (keys, path, node) = (Arc::clone(keys), path.to_owned(), name.clone());
        channels = channels.with_tokens_for(name, LOGIN_AGE_MS_MAX, move || {
            let token = login_token(&keys, chain, &path, &node, now_ms());
            token.map_err(|error| Refusal::new(Code::AgentKey, error.to_string()))
        });
    }
    cluster.with_channels(channels)
}

/// Returns the token with which a key of the agent at `path` logs in at the node with this name,
/// for five minutes around `at_ms`.
pub fn login_token(
    keys: &KeySet,
    chain: ChainId,
    path: &str,
    node: &str,
    at_ms: u64,
) -> Result<String, SignError> {
    let mut login = AgentLogin {
        path: path.into(),
        node: node.into(),
        at_ms,
        signatures: Vec::new(),
    };
    let halves = keys.sign(&login_signing_bytes(chain, &login))?;
    login.signatures = signature_list(keys.key_list().kid(), halves);
    Ok(format!(
        "cma_{}",
        URL_SAFE_NO_PAD.encode(login.encode_to_vec())
    ))
}
