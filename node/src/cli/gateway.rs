//! `cybermesh gateway`: turns unsigned records from Kafka, Redis or HTTP into signed events, for detectors that
//! cannot sign. See `docs/reference/gateway.md`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_client::{KeySigner, UnsignedEvent};
use cybermesh_gateway::{CONFIG_REMEDY, Mapping, Settings, Start, Transport};
use cybermesh_ingest::source::Record;
use cybermesh_keys::KeyRole;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::{Digest, Kid, Refusal};
use cybermesh_service::time::{now_ms, utc_from_ms};
use cybermesh_service::{Failure, files};

use super::nodes::{BrokerArgs, NodeArgs};
use super::output::{Answer, LogArgs};
use super::passphrase::PassphraseFile;

/// Maximum size of the configuration file, enough for thousands of mapping rules.
const CONFIG_BYTES_MAX: usize = 1024 * 1024;
/// Maximum record size, equal to the default limit of a broker.
const RECORD_BYTES_MAX: usize = 1024 * 1024;

#[derive(Args)]
#[command(subcommand_negates_reqs = true)]
pub(super) struct Gateway {
    #[command(subcommand)]
    command: Option<Command>,
    /// Configuration file with the sources and their mappings to events.
    #[arg(long, required = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Producer key file. No other producer may use this key.
    #[arg(long, required = true, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Begin the missing counter file of a socket with this number, instead of asking a node for the highest used one.
    #[arg(long, value_name = "SEQ", value_parser = clap::value_parser!(u64).range(1..))]
    first_seq: Option<u64>,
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
    /// Show the event that a record maps to, without signing or sending it.
    Check(Check),
}

#[derive(Args)]
struct Check {
    /// File with the record's value; `-` is standard input.
    #[arg(default_value = "-")]
    record: PathBuf,
    /// Configuration file with the sources and their mappings to events.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Topic, Redis stream or HTTP path of the record, required if the configuration has several sources.
    #[arg(long, value_name = "NAME")]
    source: Option<String>,
}

pub(super) fn run(gateway: &Gateway) -> Result<Answer, Failure> {
    match (&gateway.command, &gateway.config, &gateway.key) {
        (Some(Command::Check(arguments)), ..) => check(arguments),
        (None, Some(config), Some(key)) => serve(gateway, &settings(config)?, config, key),
        (None, ..) => {
            Err(Failure::usage("--config and --key are required", "see `cybermesh gateway --help`"))
        }
    }
}

fn serve(arguments: &Gateway, settings: &Settings, config: &Path, key: &Path) -> Result<Answer, Failure> {
    arguments.log.start()?;
    let cluster = arguments.nodes.find()?;
    let connection = if settings.sources.is_empty() { None } else { Some(arguments.brokers.find(&cluster)?) };
    let keys = arguments.passphrase.open(key)?;
    if keys.role() != KeyRole::Producer {
        let what = format!("{} contains {} keys", key.display(), keys.role().as_str());
        return Err(Failure::usage(what, "use the key file of a registered producer"));
    }
    let folder = config.parent().unwrap_or(Path::new(""));
    let start = Start { folder, key_file: key, first_seq: arguments.first_seq };
    cybermesh_gateway::serve(settings, KeySigner { keys, cluster }, connection, &start)?;
    Ok(Answer::new("stopped"))
}

fn settings(file: &Path) -> Result<Settings, Failure> {
    let text = files::read(file, CONFIG_BYTES_MAX)?;
    let refused = |refusal| Failure::refused(format!("{} is invalid", file.display()), refusal);
    let settings = Settings::parse(&String::from_utf8_lossy(&text));
    settings.map_err(refused).map_err(|failure| failure.with_remedy(CONFIG_REMEDY))
}

fn check(arguments: &Check) -> Result<Answer, Failure> {
    let settings = settings(&arguments.config)?;
    // Each source has a name, a mapping, and the destinations of an event and of a refused record.
    let mut sources = Vec::new();
    for source in &settings.sources {
        let refused = format!("go to {}", source.dead_letter_topic());
        sources.push((source.topic.as_str(), &source.mapping, source.to.as_str(), refused));
    }
    for source in &settings.direct {
        let refused = match source.transport {
            Transport::Redis { .. } => format!("go to {}.dlq", source.name),
            Transport::Http { .. } => "get the status 422".to_owned(),
        };
        sources.push((source.name.as_str(), &source.mapping, "the nodes", refused));
    }
    if sources.is_empty() {
        return Ok(Answer::new("the file is valid; it has only sockets, which map no record"));
    }
    let source = match (arguments.source.as_deref(), sources.as_slice()) {
        (Some(wanted), all) => all.iter().find(|(name, ..)| *name == wanted),
        (None, [only]) => Some(only),
        (None, _) => None,
    };
    let Some((_, mapping, to, refused)) = source else {
        let names: Vec<_> = sources.iter().map(|(name, ..)| *name).collect();
        let remedy = format!("pass --source with one of: {}", names.join(", "));
        let what = match &arguments.source {
            Some(name) => format!("the file has no source {name}"),
            None => "the file has several sources".to_owned(),
        };
        return Err(Failure::usage(what, remedy));
    };
    let value = files::read(&arguments.record, RECORD_BYTES_MAX)?;
    let record = Record { value: Some(value), time_ms: now_ms(), ..Record::default() };
    show(mapping, to, &record).map_err(|refusal| {
        Failure::refused(format!("the record maps to no event and would {refused}"), refusal)
            .with_remedy("correct the record or the source's mapping; see docs/reference/gateway.md")
    })
}

/// Maps a record to an event, with a dummy producer and sequence number 1.
fn show(mapping: &Mapping, to: &str, record: &Record) -> Result<Answer, Refusal> {
    let event = UnsignedEvent::new(mapping.event(record)?, Kid(Digest::ZERO), 0, 1)?;
    let event = SignedEvent::decode_unsigned(&event.bytes)?;
    Ok(Answer::new(format!("the record maps to an event for {to}"))
        .field("type", event.r#type)
        .field("subject", format!("{} {}", event.entity_kind, event.entity_value))
        .field_as("severity", event.severity_id.to_string(), event.severity_id)
        .field_as("confidence", format!("{} of 10000", event.confidence_bp), event.confidence_bp)
        .field_as("layer", event.layer.to_string(), event.layer)
        .field_as("clearance", event.clearance.to_string(), event.clearance)
        .field("network", event.network)
        .field("tenant", event.tenant)
        .field_as("created at", utc_from_ms(event.created_at_ms), event.created_at_ms)
        .field_as("payload", format!("{} bytes", event.payload.len()), event.payload.len()))
}
