//! `cybermesh event`: lists, shows, signs, sends and judges events.

mod case;
mod decrypt;
mod found;
mod list;
mod send;
mod show;
mod sign_lines;
mod top;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_keys::KeySet;
use cybermesh_producer::{DRAFT_BYTES_MAX, Draft, LingerMs, RejectClauses};
use cybermesh_proto::reader::Reader;
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};
use sign_lines::{LineSigner, warn_without_confidence};

use crate::shared::nodes::NodeArgs;
use crate::shared::passphrase::PassphraseFile;
use crate::terminal::{Answer, Format};

/// List, show and judge events, and sign and send your own.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// List events, newest first.
    ///
    /// Each listed event is verified, but the command can't prove that the list is complete. To
    /// export events, add --all and either --output csv or --output jsonl.
    List(Box<list::List>),
    /// List the subjects, titles, targets, types or producers with the most events.
    ///
    /// Subjects include victims. To rank attackers, add --kind ip, plus --severity 1 to exclude
    /// requests and verdicts. Use `cybermesh rule history SUBJECT` to look into a subject.
    Top(Box<top::Top>),
    /// Show an event with its outcome and score contribution, or verify an event file.
    Show(show::Show),
    /// Sign JSON lines for the ai.anomalies.v1 topic.
    ///
    /// Example: `echo
    /// '{"type":"Anomaly.Detected.v1","entity_kind":"ip","entity_value":"203.0.113.7","severity_id":5,"confidence":0.9}'
    /// | cybermesh event sign | kcat -b 127.0.0.1:9092 -P -k detector -t ai.anomalies.v1`
    ///
    /// The key, network, tenant and sequence numbers come from the CYBERMESH_HOME directory. A
    /// finding's weight depends on severity_id (1 to 6) and `confidence` (0 to 1). Put custom
    /// fields in `payload`, which accepts any JSON. Policies can match on `labels`, such as
    /// `{"service": "ssh"}`, and `title` is a one-line, human-readable summary. See
    /// docs/reference/events.md for all fields. If any lines are invalid, the command reports them,
    /// signs the rest and exits with code 2.
    Sign(Sign),
    /// Send a signed bundle and wait for each event's outcome.
    ///
    /// Tries each node in turn until one returns a proven outcome. An event is never applied more
    /// than once.
    Send(send::Send),
    /// Confirm or refute a finding, using an operator key for its tenant.
    Judge(send::Judge),
}

#[derive(Args)]
struct Sign {
    /// File of JSON events, or `-` for stdin.
    #[arg(default_value = "-")]
    event: PathBuf,
    /// The producer's key file.
    ///
    /// Defaults to the key set in endpoints.json.
    #[arg(long)]
    key: Option<PathBuf>,
    /// Write a single binary bundle to this file.
    ///
    /// Use `-` for stdout. The bundle holds up to 256 events, which must specify their own network,
    /// tenant and seq.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Overwrite the output file if it exists.
    #[arg(long, requires = "out")]
    force: bool,
    /// Encrypt each payload for this reader in the tenant.
    ///
    /// This is the only option that requires a node, which supplies the reader's keys with a proof.
    #[arg(long, value_name = "READER")]
    encrypt_for: Option<String>,
    /// Minimum interval between bundles, in milliseconds.
    ///
    /// Full bundles, the first line after a pause and the last lines of the input are written
    /// immediately, and critical events wait at most 100 ms. Pass 0 if your application waits for
    /// each line's bundle. If a signal stops the command, buffered lines are dropped.
    #[arg(long, value_name = "MS", default_value_t, conflicts_with = "out")]
    linger_ms: LingerMs,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(crate) fn run(arguments: Arguments, format: Format) -> Result<Answer, Failure> {
    match &arguments.command {
        Command::List(arguments) => block_on(list::run(arguments, format)),
        Command::Top(arguments) => block_on(top::run(arguments)),
        Command::Show(arguments) => show::run(arguments),
        Command::Sign(sign) => sign_event(sign),
        Command::Send(arguments) => send::send_event(arguments),
        Command::Judge(arguments) => block_on(send::judge(arguments)),
    }
}

/// Returns the proven keys of the reader in `--encrypt-for`.
fn reader(sign: &Sign, tenant: &str) -> Result<Option<Reader>, Failure> {
    let Some(name) = &sign.encrypt_for else {
        return Ok(None);
    };
    block_on(
        sign.nodes
            .find()?
            .read(async |mut client| client.present_reader(tenant, name).await),
    )
    .map(Some)
}

fn sign_event(sign: &Sign) -> Result<Answer, Failure> {
    if let (Some(key), Some(out)) = (&sign.key, &sign.out) {
        return sign_file(sign, &sign.passphrase.open(key)?, out);
    }

    let (directory, Some(endpoints)) = sign.nodes.endpoints()? else {
        let remedy =
            "start `cybermesh dev`, or set CYBERMESH_HOME to the directory of endpoints.json";
        return Err(Failure::usage(
            "no client's directory is configured",
            remedy,
        ));
    };
    let (file, passphrase) = match (&sign.key, &endpoints.producer) {
        (Some(file), _) => (file.clone(), sign.passphrase.clone()),
        (None, Some(own)) => (
            directory.join(&own.key),
            sign.passphrase.or_of_cluster(&directory),
        ),
        (None, None) => {
            let remedy = "pass --key, or use a directory from `cybermesh auth register --signs`";
            return Err(Failure::usage("endpoints.json names no producer", remedy));
        }
    };
    let keys = passphrase.open(&file)?;
    if let Some(out) = &sign.out {
        return sign_file(sign, &keys, out);
    }

    let signer = LineSigner::new(&keys, &file, &directory, endpoints)?;
    signer
        .run(&sign.event, sign.linger_ms, |tenant| reader(sign, tenant))
        .map(|()| Answer::empty())
}

fn sign_file(sign: &Sign, keys: &KeySet, out: &Path) -> Result<Answer, Failure> {
    let drafts = Draft::parse_all(&files::read(&sign.event, DRAFT_BYTES_MAX)?)?;
    let reader = reader(sign, drafts.first().map_or("", Draft::tenant))?;
    let bundle = Draft::sign_for(reader.as_ref(), drafts, keys, &RejectClauses::default())?;
    let record = bundle.received();
    warn_without_confidence(bundle.events().iter().map(|signed| signed.event()));

    if out == Path::new("-") {
        files::create(out, record)?;
        return Ok(Answer::empty());
    }
    if !out.is_file() {
        files::create(out, record)?;
    } else if sign.force {
        files::replace(out, record)?;
    } else {
        let what = format!("{} already exists", out.display());
        return Err(Failure::usage(
            what,
            "pass --force to overwrite the file, or choose another name",
        ));
    }

    let tenant = &bundle.first().event().tenant;
    let answer = show::describe(bundle.events(), |name| {
        format!("signed: {name} of {tenant}")
    });
    let answer = answer.field("file", out.display().to_string());
    Ok(answer.field_as("bytes", record.len().to_string(), record.len()))
}
