//! `cybermesh forward`: delivers verified records to Redis, PostgreSQL, EventBridge, Kafka and HTTP
//! endpoints.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_answers::plural;
use cybermesh_client::Detail;
use cybermesh_forward::setup::OpenKeys;
use cybermesh_forward::sinks::control::CONTROL;
use cybermesh_forward::{
    Forwarder, RecordId, Routed, SinkFiles, Timing, resend_record, setup, skip_records,
};
use cybermesh_keys::{KeySet, ReaderKeys};
use cybermesh_proto::Height;
use cybermesh_service::process::block_on;
use cybermesh_service::time::now_ms;
use cybermesh_service::{Failure, files};
use serde_json::{Map, Value, json};

use crate::shared::nodes::{BrokerArgs, NodeArgs};
use crate::shared::passphrase::PassphraseFile;
use crate::shared::readers::open_reader;
use crate::terminal::answer::LogArgs;
use crate::terminal::{Answer, Format, progress};

/// Maximum size of a record's JSON, which has the payload twice and may have a proof.
const RECORD_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Deliver verified records to other systems.
#[derive(Args)]
#[command(subcommand_negates_reqs = true)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Config file that defines the sinks.
    #[arg(long, required = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for sink positions and dead letters, created if missing.
    #[arg(long, required = true, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Serve /metrics on this address, without authentication.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Let this sink skip heights that no node retains (repeatable).
    ///
    /// The sink skips a single range and never receives its records.
    #[arg(long, value_name = "NAME")]
    accept_gap: Vec<String>,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Subcommand)]
enum Command {
    /// Validate the config file and preview each sink's output for a record.
    ///
    /// Example: `curl -sN "$NODE/v1/records/stream?topic=control.policy.v1" | grep -m1 ^data: |
    /// cybermesh forward check --config forward.toml -`.
    Check(Check),
    /// Unblock a sink by moving stuck records to its dead letters.
    ///
    /// You don't need to stop the forwarder first.
    Skip(Skip),
    /// Fetch records from the nodes and resend them to a sink.
    ///
    /// Records in the qsl envelope are signed again.
    Resend(Box<Resend>),
}

#[derive(Args)]
struct Check {
    /// File containing a `data:` line from /v1/records/stream.
    ///
    /// Use `-` for stdin. If omitted, the command only validates the config file.
    record: Option<PathBuf>,
    /// Config file that defines the sinks.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
struct Skip {
    /// Name of the sink.
    name: String,
    /// Record IDs, such as 120-3.
    ///
    /// The `sink_unavailable` log line identifies the record that is blocking the sink.
    #[arg(required = true, value_name = "ID")]
    ids: Vec<RecordId>,
    /// Config file that defines the sinks.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The forwarder's directory for sink positions and dead letters.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
}

#[derive(Args)]
struct Resend {
    /// Name of the sink, or `control`.
    ///
    /// Without --config, `control` repopulates recreated control.* topics and writes all epoch
    /// changes.
    name: String,
    /// Record IDs, such as 120-3.
    ///
    /// In a qsl message, the ID is in `detail.id`.
    #[arg(value_name = "ID", requires = "config", conflicts_with_all = ["from", "topic"])]
    ids: Vec<RecordId>,
    /// Config file that defines the sinks.
    #[arg(long, value_name = "FILE", requires = "ids")]
    config: Option<PathBuf>,
    /// For `control`: height to start at. Defaults to the oldest retained.
    #[arg(long, value_name = "HEIGHT", conflicts_with = "config")]
    from: Option<u64>,
    /// For `control`: write only this topic (repeatable).
    #[arg(long, conflicts_with = "config")]
    topic: Vec<String>,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    nodes: NodeArgs,
    #[command(flatten)]
    brokers: BrokerArgs,
}

impl OpenKeys for PassphraseFile {
    fn signing(&self, file: &Path) -> Result<KeySet, Failure> {
        self.open(file)
    }

    fn reading(&self, file: &Path) -> Result<ReaderKeys, Failure> {
        Ok(open_reader(file, self)?.0)
    }
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    match &arguments.command {
        Some(Command::Check(arguments)) => check(arguments),
        Some(Command::Skip(arguments)) => skip(arguments),
        Some(Command::Resend(arguments)) => resend(arguments),
        None => serve(&arguments),
    }
}

fn serve(arguments: &Arguments) -> Result<Answer, Failure> {
    let Arguments {
        config,
        data,
        metrics,
        accept_gap,
        log,
        passphrase,
        nodes,
        ..
    } = arguments;
    let (Some(config), Some(data)) = (config, data) else {
        return Err(Failure::usage(
            "--config and --data are required",
            "see `cybermesh forward --help`",
        ));
    };

    log.start()?;
    let sinks = setup::settings(config)?;
    for name in accept_gap {
        setup::find(&sinks, name)?;
    }

    Forwarder {
        cluster: nodes.find()?,
        data,
        metrics: *metrics,
        accept_gap,
        open_keys: passphrase,
    }
    .serve(&sinks)?;
    Ok(Answer::new("stopped"))
}

fn check(arguments: &Check) -> Result<Answer, Failure> {
    let sinks = setup::settings(&arguments.config)?;
    let record = arguments.record.as_deref().map(read_record).transpose()?;

    let mut rows = Vec::new();
    let mut results = Map::new();
    for settings in &sinks {
        let route = setup::route(settings, &arguments.passphrase)?;
        setup::sink(
            settings,
            &SinkFiles::new(Path::new("."), &settings.name),
            &arguments.passphrase,
        )?;

        let (text, result) = match (record.clone(), route) {
            (None, _) => (
                settings.system.kind().to_owned(),
                json!({"system": settings.system.kind()}),
            ),
            (_, None) => (
                "archived with its height".to_owned(),
                json!({"archived": true}),
            ),
            (Some(mut fields), Some(route)) => {
                if !settings.proof {
                    fields.remove("record");
                }
                describe(route.apply(fields.into(), now_ms()))
            }
        };
        rows.push(format!("{}: {text}", settings.name));
        results.insert(settings.name.clone(), result);
    }

    let answer = Answer::new(format!("{} is valid", arguments.config.display()));
    Ok(answer.field_as("sinks", rows.join("; "), results))
}

/// Describes the way of a record, as text and as JSON.
fn describe(routed: Routed) -> (String, Value) {
    match routed {
        Routed::Deliver { to, body } => (
            format!("to {to:?}: {body}"),
            json!({"to": to, "envelope": body}),
        ),
        Routed::Skip(reason) => (
            format!("skipped: {reason}"),
            json!({"skipped": reason.to_string()}),
        ),
        Routed::DeadLetter { to, reason } => (
            format!("dead letter: {reason}"),
            json!({"to": to, "dead_letter": reason}),
        ),
    }
}

/// Reads the JSON of a record, alone or as a server-sent event.
fn read_record(file: &Path) -> Result<Map<String, Value>, Failure> {
    let text = String::from_utf8_lossy(&files::read(file, RECORD_BYTES_MAX)?).into_owned();
    let json = text
        .lines()
        .find_map(|line| line.strip_prefix("data:"))
        .unwrap_or(&text);
    serde_json::from_str(json).map_err(|error| {
        let what = format!("{} contains no JSON object: {error}", file.display());
        Failure::usage(what, "give one `data:` line of /v1/records/stream")
    })
}

fn skip(
    Skip {
        name,
        ids,
        config,
        data,
    }: &Skip,
) -> Result<Answer, Failure> {
    if setup::find(&setup::settings(config)?, name)?
        .system
        .is_archive()
    {
        return Err(setup::refuse_archive(name));
    }
    if matches!(data.try_exists(), Ok(false)) {
        let what = format!("the directory {} does not exist", data.display());
        return Err(
            Failure::not_found(what).with_remedy("pass the forwarder's directory as --data")
        );
    }

    let files = SinkFiles::new(data, name);
    skip_records(&files, ids).map_err(|error| Failure::file(&files.path("skip"), &error))?;

    let records = plural(ids.len(), "record");
    let answer = Answer::new(format!(
        "the sink {name} skips {records} at its next failed attempt"
    ));
    Ok(answer.field("dead letters", files.path("dead").display().to_string()))
}

fn resend_control(
    Resend {
        name,
        from,
        topic,
        nodes,
        brokers,
        ..
    }: &Resend,
) -> Result<Answer, Failure> {
    if name != CONTROL {
        let what = format!("the sink {name} needs --config and IDs");
        return Err(Failure::usage(what, "see `forward resend --help`"));
    }

    let cluster = nodes.find()?.beginning_at(None);
    let connection = brokers.find(&cluster)?;

    let from = from.map(Height::new);
    let resent =
        cybermesh_bridge::resend_control(cluster, connection, from, topic.clone(), |position| {
            progress::say(format!("height {}", position.height));
        });
    let [first, last] = block_on(resent)?;

    let answer = Answer::new(format!(
        "Kafka has the records of the heights {first} to {last}, and all epoch changes"
    ));
    Ok(answer
        .json_field("first", first.get())
        .json_field("last", last.get()))
}

fn resend(arguments: &Resend) -> Result<Answer, Failure> {
    let Resend {
        name,
        ids,
        config: Some(config),
        passphrase,
        nodes,
        ..
    } = arguments
    else {
        return resend_control(arguments);
    };

    // The command writes no file of the sink.
    let files = SinkFiles::new(Path::new("."), name);
    let (route, mut sink) = setup::routed_sink(config, name, &files, passphrase)?;
    let cluster = nodes.find()?;

    block_on(async {
        let mut source = cluster.beginning_at(None).follow(name, Detail::Records);
        for (delivered, id) in ids.iter().enumerate() {
            let sent = Box::pin(resend_record(
                *id,
                &mut source,
                &route,
                &mut sink,
                Timing::RECORDS,
            ))
            .await;
            sent.map_err(|failure| {
                let before = format!("{delivered} records were delivered before");
                Failure {
                    what: format!("cannot send record {id} again: {failure} ({before})"),
                    ..failure
                }
            })?;
        }
        Ok(Answer::new(format!("records delivered: {}", ids.len()))
            .json_field("delivered", ids.len()))
    })
}
