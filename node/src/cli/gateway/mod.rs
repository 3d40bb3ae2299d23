//! `cybermesh gateway`: turns unsigned Kafka records into signed events, for detectors that cannot sign.

// This module computes with numbers from a broker, and an overflow would end the process.
#![deny(clippy::arithmetic_side_effects, clippy::indexing_slicing)]

mod serve;
mod signer;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_ingest::gateway::{Origin, Settings, Source, Stream};
use cybermesh_ingest::source::Record;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::{Digest, Kid, Refusal};

use super::failure::Failure;
use super::files;
use super::nodes::{BrokerArgs, NodeArgs};
use super::output::Answer;
use super::passphrase::PassphraseFile;
use crate::time::{now_ms, utc_from_ms};

/// Maximum size of the configuration file, enough for thousands of mapping rules.
const CONFIG_BYTES_MAX: usize = 1024 * 1024;
/// Maximum record size, equal to the default limit of a broker.
const RECORD_BYTES_MAX: usize = 1024 * 1024;

#[derive(Args)]
#[command(subcommand_negates_reqs = true)]
pub(super) struct Gateway {
    #[command(subcommand)]
    command: Option<Command>,
    /// Configuration file with the source topics and their mappings to events.
    #[arg(long, required = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Producer key file. No other producer may use this key.
    #[arg(long, required = true, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Log level: `error`, `warn`, `info` or `debug`.
    #[arg(long, default_value = "info", value_name = "LEVEL")]
    log: String,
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
    /// Configuration file with the source topics and their mappings to events.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Source topic of the record, required if the configuration has several sources.
    #[arg(long)]
    topic: Option<String>,
}

pub(super) fn run(gateway: &Gateway) -> Result<Answer, Failure> {
    match (&gateway.command, &gateway.config, &gateway.key) {
        (Some(Command::Check(arguments)), ..) => check(arguments),
        (None, Some(config), Some(key)) => serve::serve(gateway, settings(config)?, key),
        (None, ..) => {
            Err(Failure::usage("--config and --key are required", "see `cybermesh gateway --help`"))
        }
    }
}

fn settings(file: &Path) -> Result<Settings, Failure> {
    let text = files::read(file, CONFIG_BYTES_MAX)?;
    let refused = |refusal| Failure::refused(format!("{} is invalid", file.display()), refusal);
    Settings::parse(&String::from_utf8_lossy(&text)).map_err(refused)
}

fn check(arguments: &Check) -> Result<Answer, Failure> {
    let settings = settings(&arguments.config)?;
    let source = match (&arguments.topic, settings.sources.as_slice()) {
        (Some(topic), _) => settings.source(topic),
        (None, [only]) => Some(only),
        (None, _) => None,
    };
    let topics =
        || settings.sources.iter().map(|source| source.topic.as_str()).collect::<Vec<_>>().join(", ");
    let source = source.ok_or_else(|| {
        Failure::usage(
            "the source topic is ambiguous or unknown",
            format!("pass --topic with one of: {}", topics()),
        )
    })?;
    let value = files::read(&arguments.record, RECORD_BYTES_MAX)?;
    let time_ms = now_ms();
    let dead_letter = |refusal| {
        Failure::refused(
            format!("the record maps to no event and would go to {}", source.dead_letter_topic()),
            refusal,
        )
    };
    show(source, &Record { value: Some(value), time_ms, ..Record::default() }).map_err(dead_letter)
}

/// Maps a record to an event, with a dummy producer and sequence number 1.
fn show(source: &Source, record: &Record) -> Result<Answer, Refusal> {
    let author = Origin { producer: Kid(Digest::ZERO), mapping: source.mapping.fingerprint() };
    let event = Stream::new(0, author, 1).next_event(record, &source.mapping)?;
    let event = SignedEvent::decode_unsigned(&event)?;
    Ok(Answer::new(format!("the record maps to an event for {}", source.to))
        .field("type", event.r#type)
        .field("subject", format!("{} {}", event.entity_kind, event.entity_value))
        .field_as("severity", event.severity_id.to_string(), event.severity_id)
        .field_as("confidence", format!("{} of 10000", event.confidence_bp), event.confidence_bp)
        .field("network", event.network)
        .field("tenant", event.tenant)
        .field_as("created at", utc_from_ms(event.created_at_ms), event.created_at_ms)
        .field_as("payload", format!("{} bytes", event.payload.len()), event.payload.len()))
}
