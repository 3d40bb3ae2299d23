//! `cybermesh gateway`: turns the logs and unsigned records of detectors into signed events. See
//! `docs/reference/gateway.md`.

mod check;
pub(crate) mod erase;
pub(crate) mod list;
pub(crate) mod quota;
mod sources;
mod unheard;

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_client::{Backoff, Cluster, KeySigner};
use cybermesh_gateway::Start;
use cybermesh_keys::{KeyRole, KeySet, Signer as _};
use cybermesh_local::SENSOR_KEY;
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;
use cybermesh_terminal::answer::LogArgs;

use crate::shared::nodes::{BrokerArgs, NodeArgs};
use crate::shared::passphrase::PassphraseFile;
use crate::shared::rows::tenant_of_key;
use sources::SourceArgs;
pub(crate) use sources::read_config;

#[derive(Args)]
#[command(subcommand_negates_reqs = true)]
pub(crate) struct Gateway {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    sources: SourceArgs,
    /// Producer key file, which no other program may use. The default is producers/sensor.key beside endpoints.json, or else
    /// the key that this file names.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Begin the missing counter file of a socket with this number, instead of asking a node for the highest used one.
    #[arg(long, value_name = "SEQ", value_parser = clap::value_parser!(u64).range(1..))]
    first_seq: Option<u64>,
    /// Serve /metrics at this address, without access control.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Show what a log's records become, and what the policies would block, without signing or sending anything.
    Check(Box<check::Check>),
}

pub(crate) fn run(gateway: &Gateway) -> Result<Answer, Failure> {
    match &gateway.command {
        Some(Command::Check(arguments)) => check::run(arguments),
        None => serve(gateway),
    }
}

fn serve(arguments: &Gateway) -> Result<Answer, Failure> {
    let config = arguments.sources.config.as_deref();
    let of_file = config.map(sources::read_config).transpose()?;
    arguments.log.start()?;
    let cluster = arguments.nodes.find()?;
    let has_topics = of_file.as_ref().is_some_and(|settings| !settings.sources.is_empty());
    let connection = has_topics.then(|| arguments.brokers.find(&cluster)).transpose()?;
    let own = arguments
        .nodes
        .endpoints()?
        .1
        .and_then(|listed| listed.producer)
        .filter(|_| !cluster.folder.join(SENSOR_KEY).exists());
    let key_file = arguments
        .key
        .clone()
        .unwrap_or_else(|| cluster.folder.join(own.map_or(SENSOR_KEY.into(), |own| own.key)));
    // An encrypted key file is opened once, because each opening asks for the passphrase.
    let opened = Cell::new(None);
    let settings = match of_file {
        Some(settings) => settings,
        None => {
            let keys = open_key(arguments, &cluster, &key_file)?;
            let (network, tenant) = block_on(registration(&cluster, &keys, &key_file))?;
            opened.set(Some(keys));
            arguments.sources.settings(&network, &tenant)?
        }
    };
    // The state of a source names its log, and `eve.json` is another log in another working directory.
    let here = std::env::current_dir().unwrap_or_default();
    let folder = config.and_then(Path::parent).unwrap_or(&here);
    let open_key = &|file: &Path| {
        let keys = opened.take().map_or_else(|| open_key(arguments, &cluster, file), Ok)?;
        let has_key =
            |key: &Option<PathBuf>| file == key.as_ref().map_or(key_file.clone(), |key| folder.join(key));
        let presets = settings
            .presets
            .iter()
            .filter(|(_, key)| has_key(key))
            .map(|(preset, _)| preset.clone())
            .collect();
        let nodes = arguments.nodes.clone();
        let kid = keys.key_list().kid();
        // Silent nodes must not delay the start.
        std::thread::spawn(move || block_on(unheard::warn(&nodes, kid, presets)));
        Ok(KeySigner { keys, cluster: cluster.clone(), readers: Vec::new() })
    };
    let start = Start {
        folder,
        key_file: &key_file,
        open_key,
        first_seq: arguments.first_seq,
        metrics: arguments.metrics,
    };
    cybermesh_gateway::serve(&settings, connection, &start)?;
    Ok(Answer::new("stopped"))
}

fn open_key(arguments: &Gateway, cluster: &Cluster, file: &Path) -> Result<KeySet, Failure> {
    let remedy = "name the key file of a registered producer with --key, or with `key` in the source";
    if !file.exists() {
        return Err(Failure::usage(format!("there is no key file at {}", file.display()), remedy));
    }
    let keys = if file.starts_with(&cluster.folder) && arguments.key.is_none() {
        arguments.passphrase.or_of_cluster(&cluster.folder).open(file)?
    } else {
        arguments.passphrase.open(file)?
    };
    if keys.role() != KeyRole::Producer {
        return Err(Failure::usage(
            format!("{} contains {} keys", file.display(), keys.role().as_str()),
            remedy,
        ));
    }
    Ok(keys)
}

/// Returns the chain's network and the key's tenant, and waits while the nodes are away.
async fn registration(cluster: &Cluster, keys: &KeySet, file: &Path) -> Result<(String, String), Failure> {
    let mut backoff = Backoff::default();
    loop {
        let asked = cluster.query(async |mut client| {
            let network = client.light_client().genesis().genesis().network.to_string();
            Ok((network, tenant_of_key(&mut client, keys, file).await?))
        });
        match asked.await {
            Err(failure) if failure.exit == Exit::Unhealthy => eprintln!("waiting for the nodes: {failure}"),
            answer => return answer,
        }
        backoff.wait().await;
    }
}
