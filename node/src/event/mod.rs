//! `cybermesh event`: signs, verifies and shows events.

pub(crate) mod case;
pub(crate) mod decrypt;
pub(crate) mod found;
pub(crate) mod list;
pub(crate) mod sign_lines;
pub(crate) mod top;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_answers::{format_bp, pb, plural};
use cybermesh_client::{DRAFT_BYTES_MAX, DenyClauses, Draft};
use cybermesh_keys::{Fast, KeySet, read_public_file};
use cybermesh_proto::Digest;
use cybermesh_proto::event::{Demand, SignedEvent, Signer};
use cybermesh_proto::limits::BUNDLE_BYTES_MAX;
use cybermesh_service::{Failure, files};
use cybermesh_terminal::answer::severity_name;
use cybermesh_terminal::{Answer, Format};
use sign_lines::{LineSigner, warn_without_confidence};

use crate::key::reader;
use crate::rule::request;
use crate::shared::agent_rows::{subject, with_content};
use crate::shared::nodes::NodeArgs;
use crate::shared::outcome;
use crate::shared::passphrase::PassphraseFile;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List what happened, from whom and when: the events that match a filter, newest first.
    ///
    /// The command proves each listed event. That no event is missing is only the node's word. For an export, add
    /// --all and --output csv or --output jsonl.
    List(Box<list::List>),
    /// Show where a case stands: its timeline, and the newest status of each resource.
    ///
    /// A case consists of the events with one correlation id. The status of an event is its label `status`, or else the
    /// action in its type, such as Settled in Payment.Settled.v1. Only applied events set a status. The command proves each
    /// event. That no event is missing is only the node's word.
    Case(case::Case),
    /// Sign lines of JSON, and write lines for the topic ai.anomalies.v1.
    ///
    /// Example: `echo '{"type":"Anomaly.Detected.v1","entity_kind":"ip","entity_value":"203.0.113.7","severity_id":5,"confidence_bp":9000}'
    /// | cybermesh event sign | kcat -b 127.0.0.1:9092 -P -t ai.anomalies.v1`
    ///
    /// Key, network, tenant and numbers come from the folder in CYBERMESH_HOME. The weight of a finding depends on severity_id (1
    /// to 6) and confidence_bp (1 to 10000). The payload is `payload_text` or `payload_hex`. Policies read `labels`, such as
    /// `{"service": "ssh"}`, and `title` is one line for people. The command names each bad line, signs the others, and then exits with 2.
    Sign(Sign),
    /// Check the encoding, fields and signatures of a bundle or a signed event.
    Verify(Verify),
    /// Show the events of a bundle, or a signed event, without verifying the signatures.
    Show(Show),
    /// Send a signed bundle, and wait for the outcome of each event.
    ///
    /// The command tries the nodes in turn until a node returns the proven outcome. An event is applied only
    /// once.
    Send(outcome::Send),
    /// Show the outcome of an event and its weight in the score of its subject, and decrypt its payload.
    Why(outcome::Why),
    /// Confirm or refute a finding, with an operator key of the finding's tenant.
    Judge(request::Judge),
}

#[derive(Args)]
pub(crate) struct Sign {
    /// The events as JSON; `-` is standard input.
    #[arg(default_value = "-")]
    event: PathBuf,
    /// The producer's key file. The default comes from endpoints.json.
    #[arg(long)]
    key: Option<PathBuf>,
    /// Write one binary bundle to this file; `-` is standard output. Its up to 256 events name their own network, tenant and seq.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Overwrite the output file if it exists.
    #[arg(long, requires = "out")]
    force: bool,
    /// Encrypt each payload for this reader of the tenant. Only this option needs a node, which proves the reader's keys.
    #[arg(long, value_name = "READER")]
    encrypt_for: Option<String>,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(crate) struct Verify {
    /// The bundle or the signed event; `-` is standard input.
    event: PathBuf,
    /// The producer's public keys (.pub).
    #[arg(long)]
    key: PathBuf,
    /// Require only the Ed25519 signature, as the chain does for a key registered with --ed25519-only.
    #[arg(long)]
    ed25519_only: bool,
}

#[derive(Args)]
pub(crate) struct Show {
    /// The bundle or the signed event; `-` is standard input.
    event: PathBuf,
}

pub(crate) fn run(command: Command, format: Format) -> Result<Answer, Failure> {
    match command {
        Command::List(arguments) => list::run(&arguments, format),
        Command::Case(arguments) => case::run(&arguments),
        Command::Sign(sign) => sign_event(&sign),
        Command::Verify(verify) => verify_event(&verify),
        Command::Show(show) => show_event(&show),
        Command::Send(send) => outcome::send_event(&send),
        Command::Why(why) => outcome::why(&why),
        Command::Judge(judge) => request::judge(&judge),
    }
}

fn sign_event(sign: &Sign) -> Result<Answer, Failure> {
    if let (Some(key), Some(out)) = (&sign.key, &sign.out) {
        return sign_file(sign, &sign.passphrase.open(key)?, out);
    }
    let (folder, Some(endpoints)) = sign.nodes.endpoints()? else {
        return Err(Failure::usage(
            "no client's folder is configured",
            "start `cybermesh dev`, or set CYBERMESH_HOME to the folder of endpoints.json",
        ));
    };
    let (file, passphrase) = match (&sign.key, &endpoints.producer) {
        (Some(file), _) => (file.clone(), sign.passphrase.clone()),
        (None, Some(own)) => (folder.join(&own.key), sign.passphrase.or_of_cluster(&folder)),
        (None, None) => {
            return Err(Failure::usage(
                "endpoints.json names no producer",
                "pass --key, or use a folder from `cybermesh auth register --signs`",
            ));
        }
    };
    let keys = passphrase.open(&file)?;
    if let Some(out) = &sign.out {
        return sign_file(sign, &keys, out);
    }

    let signer = LineSigner::new(&keys, &file, &folder, endpoints)?;
    let reader = || {
        sign.encrypt_for.as_ref().map(|name| reader::proven(&sign.nodes, &signer.tenant, name)).transpose()
    };
    signer.run(&sign.event, reader).map(|()| Answer::empty())
}

fn sign_file(sign: &Sign, keys: &KeySet, out: &Path) -> Result<Answer, Failure> {
    let drafts = Draft::all_from_json(&files::read(&sign.event, DRAFT_BYTES_MAX)?)?;
    let reader = match (&sign.encrypt_for, drafts.first()) {
        (Some(name), Some(first)) => Some(reader::proven(&sign.nodes, first.tenant(), name)?),
        _ => None,
    };
    let bundle = Draft::sign_for(reader.as_ref(), drafts, keys, &DenyClauses::default())?;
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
        return Err(Failure::usage(what, "pass --force to overwrite the file, or choose another name"));
    }
    let answer =
        describe(bundle.events(), |name| format!("signed: {name} of {}", bundle.first().event().tenant));
    let answer = answer.field("file", out.display().to_string());
    Ok(answer.field_as("bytes", record.len().to_string(), record.len()))
}

fn verify_event(verify: &Verify) -> Result<Answer, Failure> {
    let key_list = read_public_file(&verify.key)?.key_list()?;
    let demand = if verify.ed25519_only { Demand::Ed25519 } else { Demand::AllKeys };
    let signer = Signer { key_list: &key_list, demand };
    let record = files::read(&verify.event, BUNDLE_BYTES_MAX)?;
    let refused = |refusal| Failure::refused(format!("refused: {}", verify.event.display()), refusal);
    let events = outcome::decode_events(&record).map_err(refused)?;
    // All events have the same seal, and decoding has checked their places under its root.
    events.iter().take(1).try_for_each(|event| event.verify(signer, &Fast)).map_err(refused)?;
    Ok(describe(&events, |name| format!("verified: {name} is signed by its producer")))
}

fn show_event(show: &Show) -> Result<Answer, Failure> {
    let record = files::read(&show.event, BUNDLE_BYTES_MAX).map_err(|failure| {
        match show.event.to_str().and_then(Digest::from_hex) {
            Some(id) => {
                failure.with_remedy(format!("`event show` reads a file; run `cybermesh event why {id}`"))
            }
            None => failure,
        }
    })?;
    let what = || format!("cannot decode {}", show.event.display());
    let events = outcome::decode_events(&record).map_err(|refusal| Failure::refused(what(), refusal))?;
    Ok(describe(&events, |name| format!("not verified: {name}")))
}

/// Describes one event in full, or several in a table. `headline` gets the words that name them.
fn describe(signed: &[SignedEvent], headline: impl Fn(String) -> String) -> Answer {
    let events = Vec::from_iter(signed.iter().map(|event| pb::Event::from(&**event)));
    let details = signed.first().map(|first| pb::EventDetails::new(first, 0)).unwrap_or_default();
    let first = events.first().cloned().unwrap_or_default();
    let with_signer = |answer: Answer| {
        answer
            .field("network", &first.network)
            .field("tenant", &first.tenant)
            .field("producer", &first.producer)
            .field_as("stream", first.stream.to_string(), first.stream)
            .field("signatures", details.algorithms.join(" and "))
    };
    let [event] = events.as_slice() else {
        let line = |event: &pb::Event| {
            vec![event.seq.to_string(), event.r#type.clone(), subject(event), event.id.clone()]
        };
        let answer = with_signer(Answer::new(headline(format!("a bundle of {} events", events.len()))));
        return answer.entries("events", &["seq", "type", "subject", "event"], &events, line);
    };

    let encrypted = if event.encrypted { ", encrypted" } else { "" };
    let hops = details.custody.len();
    let answer = Answer::new(headline(format!("event {}", event.id)))
        .field("type", &event.r#type)
        .field("subject", subject(event))
        .field("severity", severity_name(event.severity_id))
        .field("confidence", format_bp(event.confidence_bp))
        .field("seq", event.seq.to_string())
        .optional("created at", event.created_at)
        .field("marking", event.tlp.as_ref().map_or("none".into(), |tlp| format!("TLP:{tlp}")))
        .field(
            "payload",
            format!("{} bytes {}{encrypted}", event.payload.len(), event.content_type()).trim_end(),
        )
        .optional("custody", (hops > 0).then(|| format!("{}, not checked", plural(hops, "hop"))));
    with_signer(with_content(answer, event, &details)).of(event)
}
