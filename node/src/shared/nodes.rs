//! Finds the nodes and Kafka brokers of a cluster, from options or from `endpoints.json`.
//!
//! Commands trust only the genesis hash, never a node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_answers::{ms, optional, pb};
use cybermesh_client::{Channels, Cluster, Endpoint, Endpoints, LoginSettings};
use cybermesh_kafka::Connection;
use cybermesh_local::pointer;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::{ChainId, Digest};
use cybermesh_server::home::CLIENT_TOKEN;
use cybermesh_service::time::{format_duration, now_ms, utc_from_ms};
use cybermesh_service::tls::{KeyExchange, PQC_REMEDY, TlsSettings};
use cybermesh_service::{Failure, files};

use crate::login::Login;
use crate::terminal::Answer;
use crate::terminal::answer::{note_dev, print_notice};

/// Options that select nodes. The defaults come from `endpoints.json` in $CYBERMESH_HOME, in the
/// working directory, or of the running `cybermesh dev`.
#[derive(Args, Clone, Default)]
pub(crate) struct NodeArgs {
    /// Query only this node, by name or gRPC host:port (HTTP host:port for `console`).
    #[arg(long, env = "CYBERMESH_NODE")]
    node: Option<String>,
    /// The trusted genesis hash (64 hex digits). Defaults to the one in endpoints.json.
    #[arg(long, env = "CYBERMESH_GENESIS")]
    genesis: Option<String>,
    /// Client certificate (PEM) for remote nodes. Defaults to the one in endpoints.json.
    #[arg(long, env = "CYBERMESH_TLS_CERTIFICATE", requires_all = ["tls_key", "tls_authority"])]
    tls_certificate: Option<PathBuf>,
    /// Private key for the client certificate.
    #[arg(long, env = "CYBERMESH_TLS_KEY")]
    tls_key: Option<PathBuf>,
    /// CA certificate that signed the node certificates. Without a client certificate, a token is
    /// required.
    #[arg(long, env = "CYBERMESH_TLS_AUTHORITY")]
    tls_authority: Option<PathBuf>,
    /// File containing an API key or JWT. If omitted, the token comes from CYBERMESH_TOKEN, then
    /// from `cybermesh login` if endpoints.json sets an issuer, then from client.token.
    #[arg(long, env = "CYBERMESH_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
}

/// A token may have 16 KiB, enough for a JWT with hundreds of groups.
const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// Reads the token in a file, without the surrounding white space.
pub(crate) fn read_token(file: &Path) -> Result<String, Failure> {
    Ok(
        String::from_utf8_lossy(&files::read(file, TOKEN_BYTES_MAX)?)
            .trim()
            .to_owned(),
    )
}

/// Returns this user's login for a client's directory.
pub(crate) fn login_of(
    settings: LoginSettings,
    chain: ChainId,
    directory: &Path,
) -> Result<Login, Failure> {
    let pointer =
        pointer::prepare().map_err(|error| Failure::file("$XDG_STATE_HOME".as_ref(), &error))?;
    Login::new(settings, chain, directory, &pointer.with_file_name(""))
}

impl NodeArgs {
    pub(crate) fn find(&self) -> Result<Cluster, Failure> {
        self.find_with(Endpoints::select)
    }

    /// Works like [`Self::find`], but `--node` may be the address of any port.
    pub(crate) fn find_any_port(&self) -> Result<Cluster, Failure> {
        self.find_with(Endpoints::select_any_port)
    }

    fn find_with(
        &self,
        select: fn(&Endpoints, &str) -> Result<Endpoint, Failure>,
    ) -> Result<Cluster, Failure> {
        let (directory, known) = self.endpoints()?;
        let listed_chain = known.as_ref().map(|known| known.genesis);
        let chain = self
            .named_chain()?
            .or(listed_chain)
            .ok_or_else(no_cluster)?;
        let known = known.unwrap_or_else(|| Endpoints::new(chain, Vec::new()));

        let nodes = match &self.node {
            Some(wanted) => vec![select(&known, wanted)?],
            None => known.nodes,
        };
        if nodes.is_empty() {
            let remedy = "set CYBERMESH_HOME to the directory of endpoints.json, or give --node";
            return Err(Failure::usage(
                with_wrong_home("no node is configured"),
                remedy,
            ));
        }

        // A command for another chain must not send this cluster's token. A token would also
        // replace the principal of a certificate that the user has named.
        let uses_directory = listed_chain == Some(chain) && self.tls_certificate.is_none();
        // An ended login must not fall back to the rights of an API key.
        let token = self.token(
            (uses_directory && known.login.is_none()).then(|| directory.join(CLIENT_TOKEN)),
        )?;
        let tls = known
            .tls
            .map(|tls| TlsSettings::in_directory(&directory.join(tls)));
        let channels = match (token, known.login) {
            (Some(token), _) => {
                self.channels(tls, true)?
                    .with_token(&token)
                    .map_err(|refusal| {
                        let what = format!("invalid token: {}", refusal.note);
                        Failure::usage(
                            what,
                            "put only the token into --token-file or CYBERMESH_TOKEN",
                        )
                    })?
            }
            (None, Some(settings)) if uses_directory => {
                let login = login_of(settings, chain, &directory)?;
                self.channels(tls, true)?
                    .with_tokens(crate::login::KEEP_MS, move || login.token())
            }
            (None, _) => self.channels(tls, false)?,
        };
        let mut cluster = Cluster::new(chain, nodes, channels).on_notice(print_notice);
        cluster.directory = directory;
        cluster.brokers = known.brokers;
        Ok(cluster)
    }

    /// Returns the chain of a command that asks no node, as [`GenesisArg::trusted`] does.
    pub(crate) fn trusted(&self) -> Result<ChainId, Failure> {
        GenesisArg {
            genesis: self.genesis.clone(),
        }
        .trusted()
    }

    /// Returns the chain of `--genesis`.
    pub(crate) fn named_chain(&self) -> Result<Option<ChainId>, Failure> {
        self.genesis.as_deref().map(parse_genesis).transpose()
    }

    /// Returns all nodes of `cluster` that endpoints.json lists, whatever `--node` selects, and the
    /// file of their CA.
    pub(crate) fn listed(
        &self,
        cluster: &Cluster,
    ) -> Result<(Vec<Endpoint>, Option<PathBuf>), Failure> {
        let (directory, known) = self.endpoints()?;
        let known = known.filter(|known| known.genesis == cluster.chain);
        let (nodes, tls) = known
            .map(|known| (known.nodes, known.tls))
            .unwrap_or_default();
        let listed = tls.map(|tls| TlsSettings::in_directory(&directory.join(tls)).authority);
        Ok((nodes, self.tls_authority.clone().or(listed)))
    }

    /// Returns the directory of the cluster, and its endpoints.
    pub(crate) fn endpoints(&self) -> Result<(PathBuf, Option<Endpoints>), Failure> {
        let home = std::env::var_os("CYBERMESH_HOME").map(PathBuf::from);
        let mut directories = home.iter().cloned().chain([PathBuf::from(".")]);
        if let Some(directory) =
            directories.find(|directory| directory.join(Endpoints::FILE).exists())
        {
            let is_trusted = |name| pointer::has_trusted_owner(&directory.join(name));
            if home.as_ref() != Some(&directory)
                && ![".", Endpoints::FILE].into_iter().all(is_trusted)
            {
                return Err(Failure::usage(
                    "the working directory or its endpoints.json belongs to another user",
                    "change to another directory, or set CYBERMESH_HOME=. if you trust that user",
                ));
            }
            return read_endpoints(&directory).map(|endpoints| (directory, Some(endpoints)));
        }

        // Neither a mistyped CYBERMESH_HOME nor the hash of another chain may lead to the cluster
        // of `dev`.
        if home.is_none()
            && let Some(directory) = pointer::follow()
        {
            let endpoints = read_endpoints(&directory)?;
            if self
                .named_chain()?
                .is_none_or(|chain| chain == endpoints.genesis)
            {
                note_dev(&directory);
                return Ok((directory, Some(endpoints)));
            }
        }
        Ok((PathBuf::from("."), None))
    }

    /// Returns whether the user selected one node with `--node`.
    pub(crate) const fn is_single(&self) -> bool {
        self.node.is_some()
    }

    /// Builds the channels from the options, or else from the TLS files that endpoints.json names.
    fn channels(&self, listed: Option<TlsSettings>, has_token: bool) -> Result<Channels, Failure> {
        let channels = match (self.tls(), &self.tls_authority, listed) {
            (Some(tls), ..) => Channels::new(Some(&tls)),
            (None, Some(authority), _) => Channels::trusting(authority),
            (None, None, Some(tls)) if has_token && !tls.certificate.exists() => {
                Channels::trusting(&tls.authority)
            }
            (None, None, listed) => {
                let checked = KeyExchange::of_process()
                    .check_tls("the connection to the nodes", listed.is_some());
                checked.map_err(|error| Failure::usage(error.to_string(), PQC_REMEDY))?;
                Channels::new(listed.as_ref())
            }
        };
        channels.map_err(|refusal| {
            Failure::caused("the TLS files cannot be used", refusal).with_remedy(
                "check the files of the --tls options, or those that endpoints.json names",
            )
        })
    }

    /// No option takes the token itself, because other users of the machine can read a command
    /// line.
    fn token(&self, of_cluster: Option<PathBuf>) -> Result<Option<String>, Failure> {
        if let Some(file) = &self.token_file {
            return read_token(file).map(Some);
        }
        if let Some(token) = std::env::var_os("CYBERMESH_TOKEN") {
            return Ok(Some(token.to_string_lossy().trim().to_owned()));
        }
        of_cluster
            .filter(|file| file.exists())
            .map(|file| read_token(&file))
            .transpose()
    }

    fn tls(&self) -> Option<TlsSettings> {
        let files = self
            .tls_certificate
            .clone()
            .zip(self.tls_key.clone())
            .zip(self.tls_authority.clone());
        files.map(|((certificate, key), authority)| TlsSettings {
            certificate,
            key,
            authority,
        })
    }
}

/// Describes the height of a proof, with its age.
pub(crate) fn as_of(decision: &Decision) -> String {
    height_and_age(decision.height.get(), decision.time_us.ms())
}

fn height_and_age(height: u64, made_ms: u64) -> String {
    format!(
        "height {height}, {} ({} ago)",
        utc_from_ms(made_ms),
        format_duration(now_ms().saturating_sub(made_ms))
    )
}

/// Adds the proven height of an answer, and the lists that the node has refused without proof.
pub(crate) fn with_height(answer: Answer, as_of: Option<&pb::AsOf>) -> Answer {
    let Some(pb::AsOf {
        height,
        time,
        withheld,
        ..
    }) = as_of
    else {
        return answer;
    };
    answer
        .field("proven", height_and_age(*height, ms(*time)))
        .optional("not readable", optional(&withheld.join(", ")))
}

/// Adds the proven height of a list, and the scopes for which no row is missing from it.
pub(crate) fn with_proof(answer: Answer, as_of: Option<&pb::AsOf>, scope: Option<&str>) -> Answer {
    let complete = as_of.map(|as_of| match (scope, as_of.tenants.as_slice()) {
        (Some(path), _) if path.contains('/') => format!("scope {path}"),
        _ if as_of.all_tenants => "every tenant".into(),
        (_, []) => "the scope *".into(),
        (_, [tenant]) => format!("tenant {tenant}"),
        (_, tenants) => format!("tenants {}", tenants.join(", ")),
    });
    with_height(answer, as_of).optional("complete for", complete)
}

/// Reads `endpoints.json` in a directory.
pub(crate) fn read_endpoints(directory: &Path) -> Result<Endpoints, Failure> {
    let file = directory.join(Endpoints::FILE);
    let endpoints = Endpoints::from_json(&files::read(&file, Endpoints::BYTES_MAX)?);
    endpoints.map_err(|refusal| {
        Failure::caused(format!("{} is invalid", file.display()), refusal)
            .with_remedy("correct the file, or copy it again from the cluster")
    })
}

fn no_cluster() -> Failure {
    let remedy = "start `cybermesh dev`, set CYBERMESH_HOME to the directory of endpoints.json, or give --genesis and --node";
    Failure::usage(
        with_wrong_home("no trusted genesis hash is configured"),
        remedy,
    )
}

/// Adds the directory of CYBERMESH_HOME to a message, if that directory describes no cluster.
fn with_wrong_home(what: &str) -> String {
    match std::env::var_os("CYBERMESH_HOME")
        .filter(|home| !Path::new(home).join(Endpoints::FILE).exists())
    {
        Some(home) => {
            format!("{what}: CYBERMESH_HOME is {home:?}, which has no readable endpoints.json")
        }
        None => what.to_owned(),
    }
}

/// Maximum size of the Kafka settings file, which may contain inline keys.
const SETTINGS_BYTES_MAX: usize = 64 * 1024;

/// Options that select Kafka brokers. The default brokers come from endpoints.json.
#[derive(Args)]
pub(crate) struct BrokerArgs {
    /// Address of a Kafka broker (repeatable).
    #[arg(long, value_name = "HOST:PORT")]
    broker: Vec<String>,
    /// File with librdkafka settings, such as TLS and SASL, one `name=value` per line.
    #[arg(long, env = "CYBERMESH_KAFKA_SETTINGS", value_name = "FILE")]
    kafka_settings: Option<PathBuf>,
}

impl BrokerArgs {
    /// Builds the Kafka connection settings.
    pub(crate) fn find(&self, cluster: &Cluster) -> Result<Connection, Failure> {
        let brokers = if self.broker.is_empty() {
            &cluster.brokers
        } else {
            &self.broker
        };
        if brokers.is_empty() {
            return Err(Failure::usage(
                "no Kafka broker is configured",
                "pass --broker, or set CYBERMESH_HOME to a cluster whose endpoints.json lists brokers",
            ));
        }

        let text = match &self.kafka_settings {
            Some(file) => {
                String::from_utf8_lossy(&files::read(file, SETTINGS_BYTES_MAX)?).into_owned()
            }
            None => String::new(),
        };
        let lines = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        let mut properties = BTreeMap::new();
        for line in lines {
            // The error does not quote the line, which may contain a secret.
            let Some((name, value)) = line.split_once('=') else {
                return Err(Failure::usage(
                    "the file of --kafka-settings has an invalid line",
                    "write name=value",
                ));
            };
            properties.insert(name.trim().to_owned(), value.trim().to_owned());
        }

        let connection = Connection {
            bootstrap: brokers.join(","),
            properties,
            embedded: false,
        };
        connection
            .with_key_exchange(KeyExchange::of_process())
            .map_err(|error| Failure::usage(error.to_string(), PQC_REMEDY))
    }

    /// Returns whether the command line names a broker.
    pub(crate) const fn are_named(&self) -> bool {
        !self.broker.is_empty()
    }

    /// Returns whether any broker is configured.
    pub(crate) fn are_known(&self, cluster: &Cluster) -> bool {
        self.are_named() || !cluster.brokers.is_empty()
    }
}

/// The option `--genesis` of the commands that ask no node.
#[derive(Args)]
pub(crate) struct GenesisArg {
    /// The trusted genesis hash (64 hex digits).
    ///
    /// Defaults to the one in endpoints.json in CYBERMESH_HOME.
    #[arg(
        long,
        env = "CYBERMESH_GENESIS",
        hide_env_values = true,
        value_name = "HASH"
    )]
    genesis: Option<String>,
}

impl GenesisArg {
    /// The working directory does not count, because its files may come from the party whose proof
    /// is in doubt.
    pub(crate) fn trusted(&self) -> Result<ChainId, Failure> {
        match (
            &self.genesis,
            std::env::var_os("CYBERMESH_HOME").filter(|home| !home.is_empty()),
        ) {
            (Some(hash), _) => parse_genesis(hash),
            (None, Some(home)) => Ok(read_endpoints(home.as_ref())?.genesis),
            (None, None) => Err(Failure::usage(
                "no trusted genesis hash is configured",
                "pass --genesis, or set CYBERMESH_HOME; you choose the chain to trust, so an offline command \
                 follows neither `cybermesh dev` nor the working directory",
            )),
        }
    }
}

/// Parses the value of `--genesis`.
pub(crate) fn parse_genesis(hash: &str) -> Result<ChainId, Failure> {
    let malformed = || {
        Failure::usage(
            "the genesis hash is not 64 hex digits",
            "copy it from a source you trust",
        )
    };
    Ok(ChainId(Digest::from_hex(hash).ok_or_else(malformed)?))
}
