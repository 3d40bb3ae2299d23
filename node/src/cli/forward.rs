//! `cybermesh forward`: delivers verified records to Redis, PostgreSQL, EventBridge, Kafka and HTTP endpoints.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_client::HeightSource;
use cybermesh_forward::setup::OpenKeys;
use cybermesh_forward::{
    Forwarder, RecordId, ResendError, Routed, SinkFiles, Timing, resend_record, retry_dead_letters, setup,
    skip_records,
};
use cybermesh_keys::{KeySet, ReaderKeys};
use cybermesh_service::process::block_on;
use cybermesh_service::time::now_ms;
use cybermesh_service::{Exit, Failure, files};
use serde_json::{Map, Value, json};

use super::decrypt::open_reader;
use super::nodes::NodeArgs;
use super::output::{Answer, LogArgs, plural};
use super::passphrase::PassphraseFile;

/// Maximum size of a record's JSON, which has the payload twice and may have a proof.
const RECORD_BYTES_MAX: usize = 4 * 1024 * 1024;

#[derive(Args)]
#[command(subcommand_negates_reqs = true)]
pub(super) struct Forward {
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
    /// Send the dead letters of a sink again. The forwarder may keep running.
    Retry(Retry),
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
struct Retry {
    /// Name of the sink.
    name: String,
    /// Configuration file with the sinks.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The forwarder's folder for positions and dead letters.
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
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
    /// Name of the sink.
    name: String,
    /// IDs of the records, such as 120-3. A qsl message has its ID in `detail.id`.
    #[arg(required = true, value_name = "ID")]
    ids: Vec<RecordId>,
    /// Configuration file with the sinks.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    nodes: NodeArgs,
}

impl OpenKeys for PassphraseFile {
    fn signing(&self, file: &Path) -> Result<KeySet, Failure> {
        self.open(file)
    }

    fn reading(&self, file: &Path) -> Result<ReaderKeys, Failure> {
        Ok(open_reader(file, self)?.0)
    }
}

pub(super) fn run(forward: &Forward) -> Result<Answer, Failure> {
    match (&forward.command, &forward.config, &forward.data) {
        (Some(Command::Check(arguments)), ..) => check(arguments),
        (Some(Command::Retry(arguments)), ..) => retry(arguments),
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

fn resend(Resend { name, ids, config, passphrase, nodes }: &Resend) -> Result<Answer, Failure> {
    let sinks = setup::settings(config)?;
    let settings = setup::find(&sinks, name)?;
    let route = setup::route(settings, passphrase)?.0.ok_or_else(|| is_archive(name))?;
    // The command writes no file of the sink.
    let mut sink = setup::sink(settings, &SinkFiles::new(Path::new("."), name), passphrase)?;
    let cluster = nodes.find()?;
    block_on(async {
        let mut source = HeightSource::new(name, cluster.channels, cluster.nodes, cluster.chain, false);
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

fn retry(arguments: &Retry) -> Result<Answer, Failure> {
    let sinks = setup::settings(&arguments.config)?;
    let settings = setup::find(&sinks, &arguments.name)?;
    let route = setup::route(settings, &arguments.passphrase)?.0.ok_or_else(|| is_archive(&settings.name))?;
    let files = existing_files(&arguments.data, &settings.name)?;
    let mut sink = setup::sink(settings, &files, &arguments.passphrase)?;
    let _lock = files.try_lock("retry.lock").map_err(|error| {
        Failure::lock(&files.path("retry.lock"), &error, "wait until the other retry ends")
    })?;
    let retried = block_on(async {
        retry_dead_letters(&files, &route, &mut sink, Timing::RECORDS).await.map_err(|what| Failure {
            exit: Exit::Unhealthy,
            what,
            because: None,
            remedy: Some("remove the cause and run the command again; no dead letter is lost".into()),
        })
    })?;
    let answer = Answer::new(format!("records delivered: {}", retried.delivered))
        .json_field("delivered", retried.delivered)
        .field_as("kept", retried.kept.to_string(), retried.kept);
    if retried.kept == 0 {
        return Ok(answer);
    }
    Ok(answer.field("reasons", files.path("dead").display().to_string()).with_exit(Exit::Error))
}
