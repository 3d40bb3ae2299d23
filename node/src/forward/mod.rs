//! `cybermesh forward`: delivers verified records to Redis, PostgreSQL, EventBridge, Kafka and HTTP endpoints.

use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, Subcommand};
use cybermesh_answers::plural;
use cybermesh_client::{Detail, HeightSource, Nodes, PATIENCE};
use cybermesh_forward::setup::OpenKeys;
use cybermesh_forward::sinks::control::{CONTROL, ControlSink, position_in};
use cybermesh_forward::{
    Forwarder, RecordId, ResendError, Routed, SinkFiles, Timing, resend_record, setup, skip_records,
};
use cybermesh_kafka::Committed;
use cybermesh_keys::{KeySet, ReaderKeys};
use cybermesh_proto::Height;
use cybermesh_service::process::block_on;
use cybermesh_service::time::now_ms;
use cybermesh_service::{Exit, Failure, files};
use cybermesh_terminal::Answer;
use cybermesh_terminal::answer::LogArgs;
use serde_json::{Map, Value, json};

use crate::event::decrypt::open_reader;
use crate::shared::nodes::{BrokerArgs, NodeArgs};
use crate::shared::passphrase::PassphraseFile;

/// Maximum size of a record's JSON, which has the payload twice and may have a proof.
const RECORD_BYTES_MAX: usize = 4 * 1024 * 1024;

#[derive(Args)]
#[command(subcommand_negates_reqs = true)]
pub(crate) struct Forward {
    #[command(subcommand)]
    command: Option<Command>,
    /// Configuration file with the sinks.
    #[arg(long, required = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Folder for positions and dead letters. The command creates the folder.
    #[arg(long, required = true, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Serve /metrics at this address, without access control.
    #[arg(long, value_name = "IP:PORT")]
    metrics: Option<SocketAddr>,
    /// Let this sink skip one range of heights that no node keeps (repeatable). The sink never gets their records.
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
    /// Validate the configuration, and show the destination and envelope of a record for each sink.
    ///
    /// Example: `curl -sN "$NODE/v1/records/stream?topic=control.policy.v1" | grep -m1 ^data: |
    /// cybermesh forward check --config forward.toml -`.
    Check(Check),
    /// Store records that block a sink as dead letters, so that the sink continues. The forwarder may keep running.
    Skip(Skip),
    /// Read records from the nodes, and send them to a sink again. The envelope qsl gets a new signature.
    Resend(Box<Resend>),
}

#[derive(Args)]
struct Check {
    /// File with a `data:` line of /v1/records/stream; `-` is standard input. Without a file, the command only validates.
    record: Option<PathBuf>,
    /// Configuration file with the sinks.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(Args)]
struct Skip {
    /// Name of the sink.
    name: String,
    /// IDs of the records, such as 120-3. The log line `sink_unavailable` names a record that blocks the sink.
    #[arg(required = true, value_name = "ID")]
    ids: Vec<RecordId>,
    /// Configuration file with the sinks.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The forwarder's folder for positions and dead letters.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
}

#[derive(Args)]
struct Resend {
    /// Name of the sink. Without --config, `control` fills recreated topics of control.*, and writes all epoch changes.
    name: String,
    /// IDs of the records, such as 120-3. A qsl message has its ID in `detail.id`.
    #[arg(value_name = "ID", requires = "config")]
    ids: Vec<RecordId>,
    /// Configuration file with the sinks.
    #[arg(long, value_name = "FILE", requires = "ids")]
    config: Option<PathBuf>,
    /// For `control`: the first height. The default is the oldest kept one.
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

pub(crate) fn run(forward: &Forward) -> Result<Answer, Failure> {
    match (&forward.command, &forward.config, &forward.data) {
        (Some(Command::Check(arguments)), ..) => check(arguments),
        (Some(Command::Skip(arguments)), ..) => skip(arguments),
        (Some(Command::Resend(arguments)), ..) => resend(arguments),
        (None, Some(config), Some(data)) => serve(forward, config, data),
        (None, ..) => {
            Err(Failure::usage("--config and --data are required", "see `cybermesh forward --help`"))
        }
    }
}

fn serve(arguments: &Forward, config: &Path, data: &Path) -> Result<Answer, Failure> {
    let Forward { metrics, accept_gap, log, passphrase, nodes, .. } = arguments;
    log.start()?;
    let sinks = setup::settings(config)?;
    for name in accept_gap {
        setup::find(&sinks, name)?;
    }
    Forwarder { cluster: nodes.find()?, data, metrics: *metrics, accept_gap, open_keys: passphrase }
        .serve(&sinks)?;
    Ok(Answer::new("stopped"))
}

fn check(arguments: &Check) -> Result<Answer, Failure> {
    let sinks = setup::settings(&arguments.config)?;
    let record = arguments.record.as_deref().map(read_record).transpose()?;
    let mut rows = Vec::new();
    let mut results = Map::new();
    for settings in &sinks {
        let (route, _) = setup::route(settings, &arguments.passphrase)?;
        setup::sink(settings, &SinkFiles::new(Path::new("."), &settings.name), &arguments.passphrase)?;
        let mut record = record.clone();
        if !settings.proof
            && let Some(fields) = &mut record
        {
            fields.remove("record");
        }
        let routed = record.map(|fields| route.map(|route| route.apply(fields.into(), now_ms())));
        let (text, result) = match routed {
            None => (settings.system.kind().to_owned(), json!({"system": settings.system.kind()})),
            Some(None) => ("archived with its height".to_owned(), json!({"archived": true})),
            Some(Some(Routed::Deliver { to, body })) => {
                (format!("to {to:?}: {body}"), json!({"to": to, "envelope": body}))
            }
            Some(Some(Routed::Skip(reason))) => (format!("skipped: {reason}"), json!({"skipped": reason})),
            Some(Some(Routed::DeadLetter { to, reason })) => {
                (format!("dead letter: {reason}"), json!({"to": to, "dead_letter": reason}))
            }
        };
        rows.push(format!("{}: {text}", settings.name));
        results.insert(settings.name.clone(), result);
    }
    let answer = Answer::new(format!("{} is valid", arguments.config.display()));
    Ok(answer.field_as("sinks", rows.join("; "), results))
}

/// Reads the JSON of a record, alone or as a server-sent event.
fn read_record(file: &Path) -> Result<Map<String, Value>, Failure> {
    let text = String::from_utf8_lossy(&files::read(file, RECORD_BYTES_MAX)?).into_owned();
    let json = text.lines().find_map(|line| line.strip_prefix("data:")).unwrap_or(&text);
    serde_json::from_str(json).map_err(|error| {
        let what = format!("{} contains no JSON object: {error}", file.display());
        Failure::usage(what, "give one `data:` line of /v1/records/stream")
    })
}

fn is_archive(name: &str) -> Failure {
    Failure::usage(
        format!("the sink {name} is an archive, which takes only whole heights"),
        "name another sink",
    )
}

/// Names the files of a sink in the forwarder's folder, which must exist.
fn existing_files(data: &Path, name: &str) -> Result<SinkFiles, Failure> {
    if matches!(data.try_exists(), Ok(false)) {
        let what = format!("the folder {} does not exist", data.display());
        return Err(Failure::not_found(what).with_remedy("pass the forwarder's folder as --data"));
    }
    Ok(SinkFiles::new(data, name))
}

fn skip(Skip { name, ids, config, data }: &Skip) -> Result<Answer, Failure> {
    if setup::find(&setup::settings(config)?, name)?.system.is_archive() {
        return Err(is_archive(name));
    }
    let files = existing_files(data, name)?;
    skip_records(&files, ids).map_err(|error| Failure::file(&files.path("skip"), &error))?;
    let records = plural(ids.len(), "record");
    let answer = Answer::new(format!("the sink {name} skips {records} at its next failed attempt"));
    Ok(answer.field("dead letters", files.path("dead").display().to_string()))
}

fn resend_control(Resend { name, from, topic, nodes, brokers, .. }: &Resend) -> Result<Answer, Failure> {
    if name != CONTROL {
        return Err(Failure::usage(
            format!("the sink {name} needs --config and IDs"),
            "see `forward resend --help`",
        ));
    }
    let cluster = nodes.find()?.beginning_at(None);
    let connection = brokers.find(&cluster)?;

    let [first, last] = block_on(async {
        let known = cybermesh_bridge::outbound_topics(cluster.client().await?.light_client().genesis());
        let known = Vec::from_iter(known.into_iter().map(|spec| spec.name));
        if let Some(unknown) = topic.iter().find(|name| !known.contains(name)) {
            let remedy = format!("use one of: {}", known.join(", "));
            return Err(Failure::usage(format!("the chain has no topic {unknown}"), remedy));
        }

        let nodes = Arc::new(Nodes::new(cluster, PATIENCE));
        let sink = ControlSink::new(connection, nodes, Committed::default(), show_progress);
        Box::pin(sink.resend(from.map(Height::new), topic.clone())).await.map_err(|error| {
            Failure::unhealthy(
                error.to_string(),
                "remove the cause and run the command again; repeats do no harm",
            )
        })
    })?;

    let answer =
        Answer::new(format!("Kafka has the records of the heights {first} to {last}, and all epoch changes"));
    Ok(answer.json_field("first", first.get()).json_field("last", last.get()))
}

#[allow(clippy::print_stderr, reason = "a terminal shows the progress")]
fn show_progress(place: &Committed) {
    if let Some(position) = position_in(place)
        && std::io::stderr().is_terminal()
    {
        eprint!("height {}\r", position.height);
    }
}

fn resend(arguments: &Resend) -> Result<Answer, Failure> {
    let Resend { name, ids, config: Some(config), passphrase, nodes, .. } = arguments else {
        return resend_control(arguments);
    };

    let sinks = setup::settings(config)?;
    let settings = setup::find(&sinks, name)?;
    let route = setup::route(settings, passphrase)?.0.ok_or_else(|| is_archive(name))?;
    // The command writes no file of the sink.
    let mut sink = setup::sink(settings, &SinkFiles::new(Path::new("."), name), passphrase)?;
    let cluster = nodes.find()?;
    block_on(async {
        let mut source = HeightSource::new(name, &cluster.beginning_at(None), Detail::Records);
        for (delivered, id) in ids.iter().enumerate() {
            let sent = Box::pin(resend_record(*id, &mut source, &route, &mut sink, Timing::RECORDS)).await;
            sent.map_err(|error| {
                let (exit, remedy) = match error {
                    ResendError::NotFound(_) => {
                        (Exit::NotFound, "check the ID, or ask a full-history node with --node")
                    }
                    ResendError::Failed(_) => {
                        (Exit::Unhealthy, "remove the cause, and continue with this ID")
                    }
                };
                let what = format!(
                    "cannot send record {id} again: {error} ({delivered} records were delivered before)"
                );
                Failure { exit, what, because: None, remedy: Some(remedy.to_owned()) }
            })?;
        }
        Ok(())
    })?;
    Ok(Answer::new(format!("records delivered: {}", ids.len())).json_field("delivered", ids.len()))
}
