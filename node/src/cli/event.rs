//! `cybermesh event`: signs, verifies and shows events.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use cybermesh_client::{DRAFT_BYTES_MAX, DenyRules, Draft};
use cybermesh_keys::{Fast, read_public_file};
use cybermesh_proto::Digest;
use cybermesh_proto::event::{Demand, SignedEvent, Signer};
use cybermesh_proto::event_type::{is_evidence, is_reserved};
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::limits::BUNDLE_BYTES_MAX;
use cybermesh_proto::message::pb::event::v1::{Event, Tlp};
use cybermesh_service::time::utc_from_ms;
use cybermesh_service::{Failure, files};

use super::agent_rows::with_content;
use super::nodes::NodeArgs;
use super::operator;
use super::outcome;
use super::output::{Answer, Format, plural, severity_name};
use super::passphrase::PassphraseFile;
use super::reader;
use super::rows::format_bp;
use super::search::{case, list};

#[derive(Subcommand)]
pub(super) enum Command {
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
    /// Sign an event written as JSON with the field names of event.proto.
    ///
    /// The required fields are type, network, tenant, seq, entity_kind and entity_value. The command fills in
    /// the producer, the content hash and a missing time. The weight of a finding depends on severity_id (1
    /// to 6) and confidence_bp (1 to 10000). The payload is `payload_text` or `payload_hex`. Each event of a
    /// key needs the next seq. Policies read `labels`, such as `{"service": "ssh"}`, and `title` is one line for people.
    ///
    /// The output is a bundle. Up to 256 events in one file, with one stream and consecutive numbers, share its signature.
    ///
    /// This example works with `cybermesh dev` (producers/edge-1.key) and `docker compose up` (producers/det-1.key):
    /// `{"type": "Anomaly.Detected.v1", "network": "cybermesh", "tenant": "acme", "seq": 1, "entity_kind":
    /// "ip", "entity_value": "203.0.113.7", "severity_id": 5, "confidence_bp": 9000, "payload_text": "port
    /// scan"}`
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
    Judge(operator::Judge),
}

#[derive(Args)]
pub(super) struct Sign {
    /// One or more events as JSON; `-` is standard input.
    event: PathBuf,
    /// The producer's key file.
    #[arg(long)]
    key: PathBuf,
    /// Output file for the bundle; `-` is standard output.
    #[arg(long)]
    out: PathBuf,
    /// Overwrite the output file if it exists.
    #[arg(long)]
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
pub(super) struct Verify {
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
pub(super) struct Show {
    /// The bundle or the signed event; `-` is standard input.
    event: PathBuf,
}

pub(super) fn run(command: Command, format: Format) -> Result<Answer, Failure> {
    match command {
        Command::List(arguments) => list::run(&arguments, format),
        Command::Case(arguments) => case::run(&arguments),
        Command::Sign(sign) => sign_event(&sign),
        Command::Verify(verify) => verify_event(&verify),
        Command::Show(show) => show_event(&show),
        Command::Send(send) => outcome::send_event(&send),
        Command::Why(why) => outcome::why(&why),
        Command::Judge(judge) => operator::judge(&judge),
    }
}

fn sign_event(sign: &Sign) -> Result<Answer, Failure> {
    let drafts = Draft::all_from_json(&files::read(&sign.event, DRAFT_BYTES_MAX)?)?;
    let keys = sign.passphrase.open(&sign.key)?;
    let reader = match (&sign.encrypt_for, drafts.first()) {
        (Some(name), Some(first)) => Some(reader::proven(&sign.nodes, first.tenant(), name)?),
        _ => None,
    };
    let bundle = Draft::sign_for(reader.as_ref(), drafts, &keys, &DenyRules::default())?;
    let record = bundle.received();
    if bundle.events().iter().any(|signed| lacks_confidence(signed.event())) {
        eprintln!(
            "warning: this finding has confidence 0 and changes no score; set confidence_bp (1 to 10000)"
        );
    }
    if sign.out == Path::new("-") {
        files::create(&sign.out, record)?;
        return Ok(Answer::empty());
    }
    if !sign.out.is_file() {
        files::create(&sign.out, record)?;
    } else if sign.force {
        files::replace(&sign.out, record)?;
    } else {
        let what = format!("{} already exists", sign.out.display());
        return Err(Failure::usage(what, "pass --force to overwrite the file, or choose another name"));
    }
    let answer =
        describe(bundle.events(), |name| format!("signed: {name} of {}", bundle.first().event().tenant));
    let answer = answer.field("file", sign.out.display().to_string());
    Ok(answer.field_as("bytes", record.len().to_string(), record.len()))
}

/// Returns whether the event is a finding with confidence 0.
fn lacks_confidence(event: &Event) -> bool {
    let is_finding = !is_reserved(&event.r#type) && !is_evidence(&event.r#type);
    is_finding && event.confidence_bp == 0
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
fn describe(events: &[SignedEvent], headline: impl Fn(String) -> String) -> Answer {
    let mut answer = match events {
        [only] => describe_event(Answer::new(headline(format!("event {}", only.id()))), only),
        _ => {
            let row = |signed: &SignedEvent| {
                let Event { seq, r#type, entity_kind, entity_value, .. } = signed.event();
                vec![
                    seq.to_string(),
                    r#type.clone(),
                    format!("{entity_kind} {entity_value}"),
                    signed.id().to_string(),
                ]
            };
            let answer = Answer::new(headline(format!("a bundle of {} events", events.len())));
            answer.table("events", &["seq", "type", "subject", "event"], events.iter().map(row).collect())
        }
    };
    if let Some(first) = events.first() {
        let (event, algorithms) =
            (first.event(), first.seal().algorithms().map(Algorithm::name).collect::<Vec<_>>());
        answer = answer
            .field("network", event.network.clone())
            .field("tenant", event.tenant.clone())
            .field("producer", first.producer().to_string())
            .field_as("stream", event.stream.to_string(), event.stream)
            .field_as("signatures", algorithms.join(" and "), algorithms);
    }
    answer
}

fn describe_event(answer: Answer, signed: &SignedEvent) -> Answer {
    let event = signed.event();
    let answer = answer
        .json_field("event_id", signed.id().to_string())
        .field("type", event.r#type.clone())
        .field("subject", format!("{} {}", event.entity_kind, event.entity_value))
        .field_as("severity", severity_name(event.severity_id), event.severity_id)
        .field_as("confidence", format_bp(event.confidence_bp), event.confidence_bp)
        .field_as("seq", event.seq.to_string(), event.seq)
        .field_as("created at", utc_from_ms(event.created_at_ms), event.created_at_ms)
        .field("marking", marking(event))
        .field_as("payload", payload(event), event.payload.len());
    let answer = with_content(answer, event);
    let hops = event.custody.len();
    if hops == 0 { answer } else { answer.field("custody", format!("{}, not checked", plural(hops, "hop"))) }
}

fn payload(event: &Event) -> String {
    let encrypted = if event.encryption.is_some() { ", encrypted" } else { "" };
    let kind = if event.content_type.is_empty() { "" } else { &event.content_type };
    format!("{} bytes {kind}{encrypted}", event.payload.len()).trim_end().to_owned()
}

fn marking(event: &Event) -> String {
    match Tlp::try_from(event.tlp) {
        Ok(Tlp::Unspecified) | Err(_) => "none".to_owned(),
        Ok(tlp) => tlp.as_str_name().replacen("TLP_", "TLP:", 1).replace('_', "+"),
    }
}
