//! `cybermesh gateway`: turns the logs and unsigned records of detectors into signed events. See
//! `docs/reference/gateway.md`.

mod check;
mod erase;
mod list;
mod quota;
mod sources;

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_client::{Backoff, Cluster, tenant_of_key};
use cybermesh_gateway::{Start, read_config};
use cybermesh_keys::{KeyRole, KeySet};
use cybermesh_local::GATEWAY_KEY;
use cybermesh_producer::KeySigner;
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};

use crate::shared::nodes::{BrokerArgs, NodeArgs};
use crate::shared::passphrase::PassphraseFile;
use sources::SourceArgs;

use crate::terminal::answer::LogArgs;
use crate::terminal::{Answer, Format};

/// Turn the logs of detectors into signed events.
#[derive(Args)]
#[command(subcommand_negates_reqs = true, args_conflicts_with_subcommands = true)]
#[command(
    after_help = "The first run starts at the log's end. Use `gateway check` for earlier records."
)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    sources: SourceArgs,
    /// Run as an enrolled host, using the directory written by `agent enrol`.
    #[arg(long, value_name = "DIR", group = "source_options", conflicts_with_all = ["config", "presets", "key"], hide_short_help = true)]
    host: Option<PathBuf>,
    /// The detector's key, from `auth register --signs`.
    ///
    /// For a new detector, administrators run `cybermesh auth register NAME --role producer
    /// --tenant TENANT --signs --group zeek --key admin-1.key --key admin-2.key`, with one group
    /// per preset. Copy the new NAME directory to the detector's host and point CYBERMESH_HOME at
    /// it. You can then omit --key.
    ///
    /// The key must not be shared with another process. Defaults to producers/sensor.key next to
    /// endpoints.json, falling back to the key set in endpoints.json.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Sequence number to start from if a socket's counter file is missing, instead of querying a
    /// node for the highest one used.
    #[arg(long, value_name = "SEQ", value_parser = clap::value_parser!(u64).range(1..), hide_short_help = true)]
    first_seq: Option<u64>,
    /// Serve /metrics on this address, without authentication.
    #[arg(long, value_name = "IP:PORT", hide_short_help = true)]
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
    /// Show what the policies would block in your logs, without a cluster.
    ///
    /// Each preset option accepts multiple files, including rotated or compressed logs and logs
    /// from several hosts. The files are merged by timestamp. Nothing is signed or sent.
    Check(Box<check::Check>),
    /// Show detector health and accuracy, or quota usage.
    ///
    /// A producer is a registered key that signs events for a detector, gateway or operator. It is
    /// listed as silent if it has sent nothing within the --since period. Verdicts come from
    /// `event judge`, and the latest 200 are counted. The `conduct` column is the producer's
    /// reputation: the share of its rules from the last week that weren't refuted. It only drops
    /// once at least 10 have been refuted. Below two thirds, the producer is marked as doubted, and
    /// the built-in policies only propose rules for its findings. The quota shown is the one
    /// closest to its limit.
    ///
    /// A second table lists each gateway source as healthy, behind, degraded, failing, stale or
    /// unreachable. A degraded source has a problem but can still trigger bans.
    List(Box<list::List>),
    /// Forget a decommissioned source so that it stops raising alerts.
    ///
    /// An operator key can forget any source in its tenant, while a gateway key can only forget its
    /// own. A source that is still running reappears with its next report.
    Forget(Box<list::Forget>),
    /// Permanently destroy a data subject's secret and record the erasure.
    ///
    /// The record doesn't include the name. The data subject's name and payloads become unreadable,
    /// but all receipts stay valid. Addresses, decrypted copies and backups of the store aren't
    /// erased. Rules and policies that refer to the pseudonym no longer match the data subject.
    Erase(Box<erase::Erase>),
}

pub(crate) fn run(arguments: Arguments, format: Format) -> Result<Answer, Failure> {
    match &arguments.command {
        Some(Command::Check(arguments)) => check::run(arguments),
        Some(Command::List(arguments)) => block_on(list::list(arguments, format)),
        Some(Command::Forget(arguments)) => block_on(list::forget(arguments)),
        Some(Command::Erase(arguments)) => erase::run(arguments),
        None => serve(&arguments),
    }
}

/// Runs the gateway, with the sources of --config or else with those of the other options.
fn serve(arguments: &Arguments) -> Result<Answer, Failure> {
    if let Some(home) = &arguments.host {
        arguments.log.start()?;
        cybermesh_gateway::serve_host(home, arguments.metrics)?;
        return Ok(Answer::new("stopped"));
    }

    arguments.sources.refuse_repeats()?;
    let config_file = arguments.sources.config.as_deref();
    let configured = match config_file {
        Some(file) => {
            let settings = read_config(file)?;
            // The key exchange must be installed before the process first uses TLS.
            settings.pqc.install()?;
            Some(settings)
        }
        None => None,
    };

    arguments.log.start()?;
    let cluster = arguments.nodes.find()?;
    let has_topics = configured
        .as_ref()
        .is_some_and(|settings| !settings.sources.is_empty());
    let connection = if has_topics {
        Some(arguments.brokers.find(&cluster)?)
    } else {
        None
    };
    let key_file = default_key_file(arguments, &cluster)?;

    // Without a configuration file, the key's registration supplies the network and the tenant.
    // The open key is kept, because each opening of an encrypted file asks for the passphrase.
    let already_open = Cell::new(None);
    let settings = match configured {
        Some(settings) => settings,
        None => {
            let keys = open_key(arguments, &cluster, &key_file)?;
            let (network, tenant) = block_on(registration(&cluster, &keys, &key_file))?;
            already_open.set(Some(keys));
            arguments.sources.settings(&network, &tenant)?
        }
    };

    // The state of a source names its log, and `eve.json` is another log in another working
    // directory.
    let here = std::env::current_dir().unwrap_or_default();
    let directory = config_file.and_then(Path::parent).unwrap_or(&here);

    // The gateway calls this function for each key file that its sources use.
    let open_signer = |file: &Path| {
        let keys = match already_open.take() {
            Some(keys) => keys,
            None => open_key(arguments, &cluster, file)?,
        };

        Ok(KeySigner {
            keys,
            cluster: cluster.clone(),
            readers: Vec::new(),
        })
    };

    let Arguments {
        first_seq, metrics, ..
    } = *arguments;
    let start = Start {
        directory,
        key_file: &key_file,
        open_key: &open_signer,
        first_seq,
        metrics,
    };
    cybermesh_gateway::serve(&settings, connection, &start)?;
    Ok(Answer::new("stopped"))
}

/// Returns the key file of the sources that name none. The help of --key gives the order of choice.
fn default_key_file(arguments: &Arguments, cluster: &Cluster) -> Result<PathBuf, Failure> {
    let (_, endpoints) = arguments.nodes.endpoints()?;
    if let Some(file) = &arguments.key {
        return Ok(file.clone());
    }

    let usual_file = cluster.directory.join(GATEWAY_KEY);
    match endpoints.and_then(|endpoints| endpoints.producer) {
        Some(producer) if !usual_file.exists() => Ok(cluster.directory.join(producer.key)),
        _ => Ok(usual_file),
    }
}

fn open_key(arguments: &Arguments, cluster: &Cluster, file: &Path) -> Result<KeySet, Failure> {
    let remedy =
        "name the key file of a registered producer with --key, or with `key` in the source";
    if !file.exists() {
        return Err(Failure::usage(
            format!("there is no key file at {}", file.display()),
            remedy,
        ));
    }

    let keys = if file.starts_with(&cluster.directory) && arguments.key.is_none() {
        arguments
            .passphrase
            .or_of_cluster(&cluster.directory)
            .open(file)?
    } else {
        arguments.passphrase.open(file)?
    };
    if keys.role() != KeyRole::Producer {
        let what = format!("{} contains {} keys", file.display(), keys.role().as_str());
        return Err(Failure::usage(what, remedy));
    }
    Ok(keys)
}

/// Returns the chain's network and the key's tenant, and waits while the nodes are away.
async fn registration(
    cluster: &Cluster,
    keys: &KeySet,
    file: &Path,
) -> Result<(String, String), Failure> {
    let mut backoff = Backoff::default();
    loop {
        let asked = cluster.read(async |mut client| {
            let network = client
                .light_client()
                .genesis()
                .genesis()
                .network
                .to_string();
            Ok((network, tenant_of_key(&mut client, keys, file).await?))
        });
        match asked.await {
            Err(failure) if failure.exit == Exit::Unhealthy => {
                eprintln!("waiting for the nodes: {failure}")
            }
            answer => return answer,
        }
        backoff.wait().await;
    }
}
