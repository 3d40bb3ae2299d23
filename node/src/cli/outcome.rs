//! `cybermesh event send|why`, `cybermesh receipt`: what became of an event, with its proof.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::rows::{Space, decode, keys};
use cybermesh_executor::score::{Record, Standing as Said, decayed};
use cybermesh_executor::subject::Subject;
use cybermesh_proto::agree::{Item, ItemKind};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::limits::ITEM_BYTES_MAX;
use cybermesh_proto::{Class, Code, Digest, ItemId, Refusal};
use cybermesh_verify::Standing;

use super::dlq::{self, Brokers};
use super::failure::{Exit, Failure};
use super::files;
use super::nodes::{Cluster, Nodes, as_of, wait};
use super::output::{Answer, utc_from_ms};
use crate::client::{Client, ProvenItem, Sent, send};

/// A year of waiting at most: a deadline must fit the clock.
const WITHIN_S_MAX: u64 = 365 * 86_400;
/// After 10 s without an outcome the command tells a terminal that it is still waiting.
const NOTICE_AFTER: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(super) struct Send {
    /// The signed event; `-` is standard input.
    event: PathBuf,
    /// How long to go on trying, in seconds.
    #[arg(long, default_value_t = 60)]
    within: u64,
    /// Keep the receipt in this file.
    #[arg(long)]
    receipt: Option<PathBuf>,
    #[command(flatten)]
    nodes: Nodes,
}

#[derive(Args)]
pub(super) struct Why {
    /// The identity of the event (64 hex digits), or a file that holds it.
    event: String,
    #[command(flatten)]
    brokers: Brokers,
    #[command(flatten)]
    nodes: Nodes,
}

#[derive(Args)]
pub(super) struct Receipt {
    /// The identity of the event or transaction (64 hex digits), or a file that holds an event.
    item: String,
    /// Where the receipt goes.
    #[arg(long)]
    out: PathBuf,
    #[command(flatten)]
    nodes: Nodes,
}

/// `cybermesh event send`
pub(super) fn send_event(arguments: &Send) -> Result<Answer, Failure> {
    let bytes = files::read(&arguments.event, ITEM_BYTES_MAX)?;
    if bytes.starts_with(b"{") {
        let what = format!("{} is JSON, not a signed event", arguments.event.display());
        return Err(Failure::usage(what, "sign it with `cybermesh event sign`, and send the file of --out"));
    }
    hand_in(&arguments.nodes, ItemKind::Event, bytes, arguments.within, arguments.receipt.as_deref())
}

/// Sends an item until it has an outcome, and says which.
pub(super) fn hand_in(
    nodes: &Nodes,
    kind: ItemKind,
    bytes: Vec<u8>,
    within_s: u64,
    receipt: Option<&Path>,
) -> Result<Answer, Failure> {
    let cluster = nodes.find()?;
    let Sent { proven, node, attempts } = wait(deliver(&cluster, kind, bytes, within_s))?;
    let answer = facts(&proven).fact("node", node).fact_as("attempts", attempts.to_string(), attempts);
    let Some(path) = receipt else { return Ok(answer) };
    files::create(path, &proven.receipt)?;
    Ok(answer.fact("receipt", path.display().to_string()))
}

/// Sends an item until it has an outcome.
pub(super) async fn deliver(
    cluster: &Cluster,
    kind: ItemKind,
    bytes: Vec<u8>,
    within_s: u64,
) -> Result<Sent, Failure> {
    let refused = |refusal| Failure::refused("not sent", refusal);
    let too_large = || Refusal::new(Code::WireTooLarge, "more than an item can hold");
    let item = kind.item(bytes).ok_or_else(too_large).map_err(refused)?;
    item.identity().map_err(refused)?;
    let within = Duration::from_secs(within_s.min(WITHIN_S_MAX));
    let mut sending = Box::pin(send(&cluster.channels, &cluster.nodes, cluster.chain, &item, within));
    if let Ok(sent) = tokio::time::timeout(NOTICE_AFTER, &mut sending).await {
        return Ok(sent?);
    }
    if std::io::stderr().is_terminal() {
        eprintln!("no outcome yet; trying for {within_s} s in all. `cybermesh status` shows the nodes.");
        eprintln!("Ctrl-C does not withdraw the request: it can still take effect later.");
    }
    Ok(sending.await?)
}

/// `cybermesh receipt`
pub(super) fn receipt(arguments: &Receipt) -> Result<Answer, Failure> {
    let (cluster, id) = (arguments.nodes.find()?, identity(&arguments.item)?);
    let proven = wait(async { find(&mut cluster.client().await?, id).await })?;
    files::create(&arguments.out, &proven.receipt)?;
    if arguments.out == Path::new("-") {
        return Ok(Answer::silent());
    }
    let bytes = proven.receipt.len();
    let check = format!("cybermesh verify receipt {} --genesis {}", arguments.out.display(), cluster.chain);
    Ok(facts(&proven)
        .fact("receipt", arguments.out.display().to_string())
        .fact_as("bytes", bytes.to_string(), bytes)
        .fact("check it by", check))
}

/// `cybermesh event why`
pub(super) fn why(arguments: &Why) -> Result<Answer, Failure> {
    let (cluster, id) = (arguments.nodes.find()?, identity(&arguments.event)?);
    let decided = wait(async {
        let mut client = cluster.client().await?;
        match client.item(id, 0).await? {
            Some(proven) => decided(&mut client, proven, id).await.map(Some),
            None if arguments.brokers.are_known(&cluster) => Ok(None),
            None => Err(nowhere(&client, id)),
        }
    })?;
    if let Some(answer) = decided {
        return Ok(answer);
    }
    let letter = dlq::about(&arguments.brokers.find(&cluster)?, id)?;
    let letter = letter
        .ok_or_else(|| Failure::not_found(format!("neither a block nor a dead letter tells of {id}")))?;
    let answer = Answer::new(format!("event {id} was taken by no block")).field("event_id", id.to_string());
    Ok(dlq::facts(answer.fact("letter", letter.name()), &letter).failing(Exit::Error))
}

/// What a block made of an event, and what it weighs.
async fn decided(client: &mut Client, proven: ProvenItem, id: ItemId) -> Result<Answer, Failure> {
    let answer = facts(&proven);
    let Some(event) = event_of(&proven)? else { return Ok(answer) };
    let event = event.event();
    let answer = answer
        .fact("type", event.r#type.clone())
        .fact("subject", format!("{} {}", event.entity_kind, event.entity_value))
        .fact("producer", Digest::from_slice(&event.producer).map(|kid| kid.to_string()).unwrap_or_default());
    match Subject::read(&event.entity_kind, &event.entity_value).filter(|one| one.kind().has_score()) {
        Some(subject) if proven.verdict.outcome.class() == Class::Final => {
            weight(client, answer, &subject, id).await
        }
        _ => Ok(answer),
    }
}

/// The event that an item is or has redriven.
pub(super) fn event_of(proven: &ProvenItem) -> Result<Option<SignedEvent>, Failure> {
    let Item::Event(bytes) = &proven.item else { return Ok(proven.redriven.clone()) };
    let event = SignedEvent::decode(bytes.as_slice());
    event.map(Some).map_err(|refusal| Failure::refused("the decided event is not understood", refusal))
}

/// What the event adds to the score of its subject now.
async fn weight(
    client: &mut Client,
    answer: Answer,
    subject: &Subject,
    id: ItemId,
) -> Result<Answer, Failure> {
    let score = score(client, subject, 0).await?;
    let Some(found) = score.record.contributions.iter().find(|one| one.event == id) else {
        return Ok(answer.fact("weighs", "nothing in its subject's score").fact("as of", score.as_of));
    };
    let left = decayed(found.weight, score.now_ms.saturating_sub(found.at_ms), score.numbers.half_life_ms);
    let left = if found.verdict.refutes() { "nothing".to_owned() } else { points(left) };
    let said = match found.verdict {
        Said::None => "no analyst has judged it",
        Said::Confirmed => "an analyst confirmed it",
        Said::Refuted => "an analyst refuted it",
        Said::FalsePositive => "an analyst called it a false positive",
    };
    Ok(answer
        .fact("weighs", format!("{left} in its subject's score of {}", points(score.points())))
        .fact("verdict", said)
        .fact("as of", score.as_of))
}

/// The score of a subject with what it rests on, proven.
pub(super) struct Score {
    pub(super) record: Record,
    pub(super) numbers: Parameters,
    pub(super) now_ms: u64,
    pub(super) as_of: String,
}

impl Score {
    /// The score when the block was made.
    pub(super) fn points(&self) -> u16 {
        self.record.score(self.now_ms, self.numbers.half_life_ms)
    }
}

/// After a height; 0 is the newest certified one.
pub(super) async fn score(client: &mut Client, subject: &Subject, height: u64) -> Result<Score, Failure> {
    let stated = client.row(keys::subject(subject), height).await?;
    let (height, now_ms) = (stated.decision.height.get(), stated.decision.time_us.get() / 1000);
    let numbers = client.row(keys::single(Space::Parameters), height).await?;
    let record = match &stated.proof.value {
        Some(value) => decode(stated.proof.key.as_slice(), value.as_slice()),
        None => Ok(Record::default()),
    };
    let numbers =
        numbers.proof.value.map_or_else(|| Ok(Parameters::default()), |value| decode(&[], value.as_slice()));
    let unknown = |error: cybermesh_executor::view::ViewError| {
        Failure::refused("a row of a later version", Refusal::new(Code::WireVersion, error.to_string()))
    };
    let (record, numbers) = (record.map_err(unknown)?, numbers.map_err(unknown)?);
    Ok(Score { record, numbers, now_ms, as_of: as_of(&stated.decision) })
}

/// Basis points as a part of one.
pub(super) fn points(basis_points: u16) -> String {
    format!("{}.{:04}", basis_points / 10_000, basis_points % 10_000)
}

pub(super) async fn find(client: &mut Client, id: ItemId) -> Result<ProvenItem, Failure> {
    client.item(id, 0).await?.ok_or_else(|| nowhere(client, id))
}

fn nowhere(client: &Client, id: ItemId) -> Failure {
    let note = format!("{} knows of no certified outcome of {id}", client.name());
    let refusal = Refusal::new(Code::ApiNotFound, note);
    crate::client::AskError::Refused { node: client.name().to_owned(), refusal }.into()
}

pub(super) fn identity(text: &str) -> Result<ItemId, Failure> {
    if let Some(digest) = Digest::from_hex(text) {
        return Ok(ItemId(digest));
    }
    let bytes = files::read(Path::new(text), ITEM_BYTES_MAX).map_err(|failure| {
        failure.advising("give all 64 hex digits of the id, or the file of the signed event")
    })?;
    let event = SignedEvent::decode(&bytes);
    event
        .map(|event| event.id())
        .map_err(|refusal| Failure::refused(format!("not an event: {text}"), refusal))
}

/// Gives programs the identity of an item; that of an event is also its `event_id`.
pub(super) fn with_id(answer: Answer, kind: ItemKind, id: ItemId) -> Answer {
    let answer = answer.field("item", id.to_string());
    if kind == ItemKind::Event { answer.field("event_id", id.to_string()) } else { answer }
}

/// A verdict in a table.
pub(super) const fn verdict_word(verdict: Said) -> &'static str {
    match verdict {
        Said::None => "none",
        Said::Confirmed => "confirmed",
        Said::Refuted => "refuted",
        Said::FalsePositive => "false positive",
    }
}

pub(super) fn facts(proven: &ProvenItem) -> Answer {
    let verdict = &proven.verdict;
    let (outcome, redriven) = (verdict.outcome, proven.redriven.as_ref().map(SignedEvent::id));
    let (kind, item) = match redriven {
        Some(event) => (ItemKind::Event, event),
        None => (verdict.kind, verdict.item),
    };
    let good = matches!(
        outcome,
        Code::EventApplied | Code::EventAppliedLate | Code::GovernanceApplied | Code::RedriveApplied
    );
    let ground = match verdict.standing {
        Standing::Verified => format!("the certificate of height {}", verdict.certified_height),
        Standing::RetiredKeys(epoch) => {
            format!(
                "the certificate of height {}, by keys of epoch {epoch}, which has ended",
                verdict.certified_height
            )
        }
    };
    let answer = Answer::new(format!("{} {item} ended with {outcome}", kind.name()));
    let answer = with_id(answer, kind, item)
        .fact("outcome", outcome.name())
        .fact("meaning", outcome.meaning())
        .fact_as("height", verdict.height.to_string(), verdict.height.get())
        .fact_as("place", format!("{} in its block", verdict.index), verdict.index.get())
        .fact_as("time", utc_from_ms(verdict.time_us.get() / 1000), verdict.time_us.get())
        .fact("proven by", ground);
    let answer = if redriven.is_some() { answer.fact("redrive", verdict.item.to_string()) } else { answer };
    if good { answer } else { answer.fact("do", outcome.remedy()).failing(Exit::Error) }
}
