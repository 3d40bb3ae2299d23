//! `cybermesh event send|why` and `cybermesh receipt save`: submits items and reports their proven outcomes.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use cybermesh_answers::{format_bp, pb};
use cybermesh_client::{Client, Cluster, ProvenItem, Sent, send};
use cybermesh_kafka::dlq_entry::{INBOUND_DLQ_TOPICS, REJECTED_TOPIC};
use cybermesh_kafka::source::{Record, bundle_bytes};
use cybermesh_model::subject::Subject;
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::event::{Bundle, SignedEvent};
use cybermesh_proto::limits::ITEM_BYTES_MAX;
use cybermesh_proto::receipt::Receipt as EncodedReceipt;
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Code, Digest, ItemId, Outcome, Refusal};
use cybermesh_service::process::block_on;
use cybermesh_service::time::utc_from_ms;
use cybermesh_service::{Exit, Failure, files};
use cybermesh_terminal::Answer;
use cybermesh_verify::Assurance;

use super::agent_rows::{subject, with_content};
use super::nodes::{BrokerArgs, NodeArgs, with_height};
use super::rule_rows::about;
use crate::dlq;
use crate::event::decrypt::Decryption;

/// `--within` is capped at one year, so that the deadline cannot overflow the clock.
const WITHIN_S_MAX: u64 = 365 * 86_400;
/// One block decides all new events of a bundle, so a node that lags gets 10 s for the later ones.
const NEIGHBOUR_WAIT_MS: u32 = 10_000;
/// After 10 s without an outcome the command tells a terminal that it is still waiting.
const NOTICE_AFTER: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct Send {
    /// The signed bundle; `-` is standard input.
    event: PathBuf,
    /// Seconds to keep retrying.
    #[arg(long, default_value_t = 60)]
    within: u64,
    /// Write the receipt to this file. The bundle must have one event.
    #[arg(long)]
    receipt: Option<PathBuf>,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(crate) struct Why {
    /// The id of the event (64 hex digits), or the file of the signed event.
    event: String,
    #[command(flatten)]
    decryption: Decryption,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(crate) struct Receipt {
    /// The id of the event or transaction (64 hex digits), or the file of a signed event.
    item: String,
    /// Output file for the receipt; `-` is standard output.
    #[arg(long)]
    out: PathBuf,
    /// Leave the event's payload out. The receipt still verifies, and shows the payload's hash.
    #[arg(long)]
    without_payload: bool,
    #[command(flatten)]
    nodes: NodeArgs,
}

/// Returns the bundle in a line of `event sign`, and all other input as it is.
fn without_envelope(bytes: Vec<u8>) -> Vec<u8> {
    bundle_bytes(&Record { value: Some(bytes.clone()), ..Record::default() })
        .map_or(bytes, |bundle| bundle.into_owned())
}

/// Runs `cybermesh event send`.
pub(crate) fn send_event(arguments: &Send) -> Result<Answer, Failure> {
    let bytes = without_envelope(files::read(&arguments.event, ITEM_BYTES_MAX)?);
    if bytes.starts_with(b"{") {
        let what = format!("{} is JSON, not a signed event", arguments.event.display());
        return Err(Failure::usage(what, "send one line or file from `cybermesh event sign`"));
    }
    match Bundle::decode(bytes.clone()) {
        Ok(bundle) if bundle.events().len() > 1 => send_bundle(arguments, &bundle),
        _ => submit_item(
            &arguments.nodes,
            ItemKind::Event,
            bytes,
            arguments.within,
            arguments.receipt.as_deref(),
        ),
    }
}

/// Sends a bundle of several events, and lists their proven outcomes.
fn send_bundle(arguments: &Send, bundle: &Bundle) -> Result<Answer, Failure> {
    let count = bundle.events().len();
    if arguments.receipt.is_some() {
        let what = format!("--receipt saves one receipt, but the bundle has {count} events");
        return Err(Failure::usage(
            what,
            "leave --receipt out, and run `cybermesh receipt save` for each event",
        ));
    }
    let cluster = arguments.nodes.find()?;
    block_on(deliver(&cluster, ItemKind::Event, bundle.received().to_vec(), arguments.within))?;
    block_on(cluster.query(async |mut client| {
        let mut rows = Vec::new();
        let mut applied = 0_usize;
        for signed in bundle.events() {
            let id = signed.id();
            let seq = signed.event().seq;
            let proven = client.item(id, NEIGHBOUR_WAIT_MS).await?.ok_or_else(|| no_outcome(&client, id))?;
            let outcome = proven.verified.outcome;
            let height = proven.verified.height;
            applied += usize::from(is_applied(outcome));
            rows.push(vec![seq.to_string(), outcome.to_string(), height.to_string(), id.to_string()]);
        }
        let answer = Answer::new(format!("applied {applied} of {count} events"));
        let answer = answer.table("events", &["seq", "outcome", "height", "event"], rows);
        Ok(if applied == count { answer } else { answer.with_exit(Exit::Error) })
    }))
}

/// Decodes a bundle, or one signed event of a larger bundle.
pub(crate) fn decode_events(bytes: &[u8]) -> Result<Vec<SignedEvent>, Refusal> {
    match Bundle::decode(without_envelope(bytes.to_vec())) {
        Ok(bundle) => Ok(bundle.events().to_vec()),
        Err(refusal) => SignedEvent::decode(bytes).map(|event| vec![event]).map_err(|_| refusal),
    }
}

/// Submits an item, describes its outcome, and optionally saves the receipt.
pub(crate) fn submit_item(
    nodes: &NodeArgs,
    kind: ItemKind,
    bytes: Vec<u8>,
    within_s: u64,
    receipt: Option<&Path>,
) -> Result<Answer, Failure> {
    let cluster = nodes.find()?;
    let Sent { proven, node, attempts } = block_on(deliver(&cluster, kind, bytes, within_s))?;
    let answer = describe(&proven).field("node", node).field_as("attempts", attempts.to_string(), attempts);
    let Some(path) = receipt else { return Ok(answer) };
    files::create(path, &proven.receipt)?;
    Ok(answer.field("receipt", path.display().to_string()))
}

/// Sends an item until it has an outcome.
pub(crate) async fn deliver(
    cluster: &Cluster,
    kind: ItemKind,
    bytes: Vec<u8>,
    within_s: u64,
) -> Result<Sent, Failure> {
    let refused = |refusal| Failure::refused("the item is invalid and was not sent", refusal);
    let too_large = || Refusal::new(Code::WireTooLarge, "the item exceeds the size limit");
    let item = kind.item(bytes).ok_or_else(too_large).map_err(refused)?;
    match &item {
        Item::Event(bytes) => bytes.bundle().map(drop).map_err(refused)?,
        _ => item.identity().map(drop).map_err(refused)?,
    }
    let within = Duration::from_secs(within_s.min(WITHIN_S_MAX));
    let mut sending = Box::pin(send(&cluster.channels, &cluster.nodes, cluster.chain, &item, within));
    if let Ok(sent) = tokio::time::timeout(NOTICE_AFTER, &mut sending).await {
        return Ok(sent?);
    }
    if std::io::stderr().is_terminal() {
        eprintln!("no outcome yet; waiting up to {within_s} s in total. `cybermesh status` shows the nodes.");
        eprintln!("Ctrl-C does not withdraw the request: it can still take effect later.");
    }
    Ok(sending.await?)
}

#[derive(Subcommand)]
pub(crate) enum ReceiptCommand {
    /// Save the receipt of an outcome to a file.
    Save(Receipt),
}

/// Runs `cybermesh receipt save`.
pub(crate) fn receipt(arguments: &Receipt) -> Result<Answer, Failure> {
    let cluster = arguments.nodes.find()?;
    let id = identity(&arguments.item)?;
    let mut proven = block_on(cluster.query(async |mut client| find(&mut client, id).await))?;
    if arguments.without_payload {
        proven.receipt = without_payload(&proven)?;
    }
    files::create(&arguments.out, &proven.receipt)?;
    if arguments.out == Path::new("-") {
        return Ok(Answer::empty());
    }
    let bytes = proven.receipt.len();
    let check = format!("cybermesh verify receipt {} --genesis {}", arguments.out.display(), cluster.chain);
    Ok(describe(&proven)
        .field("receipt", arguments.out.display().to_string())
        .field_as("bytes", bytes.to_string(), bytes)
        .field("next", check))
}

/// Returns the receipt of an event without the event's payload.
fn without_payload(proven: &ProvenItem) -> Result<Vec<u8>, Failure> {
    let kind = proven.item.kind();
    if kind != ItemKind::Event {
        let what = format!("the receipt of a {} item needs all its bytes", kind.name());
        return Err(Failure::usage(what, "leave --without-payload out"));
    }
    let receipt = decode_canonical::<EncodedReceipt>(&proven.receipt);
    let mut receipt = receipt.map_err(|refusal| Failure::refused("cannot decode the receipt", refusal))?;
    receipt.leaf = receipt.leaf.without_payload();
    Ok(encode_canonical(&receipt))
}

/// Runs `cybermesh event why`.
pub(crate) fn why(arguments: &Why) -> Result<Answer, Failure> {
    let cluster = arguments.nodes.find()?;
    let id = identity(&arguments.event)?;
    let decided = block_on(cluster.query(async |mut client| {
        let (item, proven) = client.event(id).await?;
        Ok((decided(&mut client, describe(&proven), &item).await?.of(&item), proven))
    }));
    let failure = match decided {
        Err(failure) if failure.exit == Exit::NotFound && arguments.brokers.are_known(&cluster) => failure,
        result => {
            let (mut answer, proven) = result?;
            if proven.verified.outcome == Code::PolicyDenied {
                answer = answer.field("because", denial(&arguments.brokers, &cluster, id));
            }
            return arguments.decryption.add_to(answer, &proven);
        }
    };
    let Some(dead_letter) = dlq::find_by_event(&arguments.brokers.find(&cluster)?, &INBOUND_DLQ_TOPICS, id)?
    else {
        if failure.refusal_code() == Some(Code::ApiPruned) {
            return Err(failure);
        }
        return Err(Failure::not_found(format!("no block and no dead letter contains event {id}")));
    };
    let answer = Answer::new(format!("event {id} was refused before it reached a block"))
        .json_field("event_id", id.to_string());
    Ok(dlq::describe(answer.field("dead letter", dead_letter.name.clone()), &dead_letter)
        .with_exit(Exit::Error))
}

/// Returns the message in the dead letter of a denied event. The proven outcome does not depend on a broker.
fn denial(brokers: &BrokerArgs, cluster: &Cluster, id: ItemId) -> String {
    match brokers.find(cluster).map(|connection| dlq::find_by_event(&connection, &[REJECTED_TOPIC], id)) {
        Ok(Ok(Some(dead_letter))) => format!("{} (from the broker, not proven)", dead_letter.note),
        _ => {
            "no broker has the dead letter; the event's page in `cybermesh console` shows its message".into()
        }
    }
}

/// Adds the content of an event, and its weight in the score of its subject.
async fn decided(client: &mut Client, answer: Answer, item: &pb::Item) -> Result<Answer, Failure> {
    let Some((event, details)) = item.event.as_ref().zip(item.details.as_ref()) else { return Ok(answer) };
    let producer = format!("{} ({})", item.producer_name(), event.producer);
    let answer =
        answer.field("type", &event.r#type).field("subject", subject(event)).field("producer", producer);
    let answer = with_content(answer, event, details);

    let is_final = item.outcome.as_ref().is_some_and(|outcome| outcome.is_final);
    let scored = Subject::parse(&event.entity_kind, &event.entity_value)
        .filter(|subject| is_final && subject.kind().has_score());
    let Some(scored) = scored else { return Ok(answer) };
    match client.ask(about(&scored, Some(&event.tenant))).await {
        Err(failure) if matches!(failure.exit, Exit::Access | Exit::NotFound) => Ok(answer),
        subject => Ok(with_weight(answer, &subject?, &event.id)),
    }
}

fn with_weight(answer: Answer, subject: &pb::Subject, id: &str) -> Answer {
    let answer = with_height(answer, subject.as_of.as_ref());
    let score = subject.scores.first().cloned().unwrap_or_default();
    let Some(found) = score.findings.iter().find(|finding| finding.event == id) else {
        return answer.field(
            "weighs",
            "nothing in its subject's score, which has each producer's strongest unrefuted finding",
        );
    };
    let left = format_bp(found.current_bp);
    answer.field("weighs", format!("{left} in its subject's score of {}", format_bp(score.score_bp)))
}

/// Returns the item's event or, for a redrive, the redriven event.
pub(crate) fn event_of(proven: &ProvenItem) -> Result<Option<SignedEvent>, Failure> {
    let Item::Event(bytes) = &proven.item else { return Ok(proven.redriven.clone()) };
    let event = SignedEvent::read(bytes.as_slice());
    event.map(Some).map_err(|refusal| Failure::refused("cannot decode the decided event", refusal))
}

pub(crate) async fn find(client: &mut Client, id: ItemId) -> Result<ProvenItem, Failure> {
    client.past_item(id).await?.ok_or_else(|| no_outcome(client, id))
}

fn no_outcome(client: &Client, id: ItemId) -> Failure {
    let note = format!("{} has no certified outcome for {id}", client.name());
    let refusal = Refusal::new(Code::ApiNotFound, note);
    cybermesh_client::ClientError::Refused { node: client.name().to_owned(), refusal }.into()
}

pub(crate) fn identity(text: &str) -> Result<ItemId, Failure> {
    if let Some(digest) = Digest::from_hex(text) {
        return Ok(ItemId(digest));
    }
    let bytes = files::read(Path::new(text), ITEM_BYTES_MAX).map_err(|failure| {
        failure.with_remedy("give all 64 hex digits of the id, or the file of the signed event")
    })?;
    let events = decode_events(&bytes)
        .map_err(|refusal| Failure::refused(format!("not an event: {text}"), refusal))?;
    let [event] = events.as_slice() else {
        let what = format!("{text} is a bundle of {} events", events.len());
        return Err(Failure::usage(
            what,
            format!("give the id of one event; `cybermesh event show {text}` lists them"),
        ));
    };
    Ok(event.id())
}

/// Adds the item's id to the JSON output as `item`, and for an event also as `event_id`.
pub(crate) fn with_id(answer: Answer, kind: ItemKind, id: ItemId) -> Answer {
    let answer = answer.json_field("item", id.to_string());
    if kind == ItemKind::Event { answer.json_field("event_id", id.to_string()) } else { answer }
}

fn is_applied(outcome: Outcome) -> bool {
    pb::Outcome::new(outcome.0.into()).applied
}

pub(crate) fn describe(proven: &ProvenItem) -> Answer {
    let verified = &proven.verified;
    let outcome = verified.outcome;
    let kind = if proven.redriven.is_some() { ItemKind::Event } else { verified.kind };
    let mut certificate = format!("the certificate of height {}", verified.certified_height);
    if let Assurance::RetiredKeys(epoch) = verified.assurance {
        certificate = format!("{certificate}, by keys of epoch {epoch}, which has ended");
    }
    let answer = Answer::new(format!("{} {} ended with {outcome}", kind.name(), proven.id));
    let mut answer = with_id(answer, kind, proven.id)
        .field("outcome", outcome.to_string())
        .field("meaning", outcome.meaning())
        .field_as("height", verified.height.to_string(), verified.height.get())
        .field_as("position", format!("{} in its block", verified.index), verified.index.get())
        .field_as("time", utc_from_ms(verified.time_us.ms()), verified.time_us.get())
        .field("proven by", certificate);
    if let (Some(_), Some(redrive)) = (&proven.redriven, verified.item) {
        answer = answer.field("redrive", redrive.to_string());
    }
    if is_applied(outcome) { answer } else { answer.field("do", outcome.remedy()).with_exit(Exit::Error) }
}
