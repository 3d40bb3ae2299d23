//! `cybermesh dlq retry`: records are written once more, rejected events tried by order.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_ingest::kafka::{KafkaError, Sender};
use cybermesh_ingest::source::Record;
use cybermesh_keys::{KeyRole, KeySet};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Digest, ItemId};
use futures::{StreamExt as _, stream};

use super::entry::{DlqEntry, Filter, Source, outcomes};
use super::redrive::Candidate;
use super::{inspect, redrive};
use crate::cli::failure::Failure;
use crate::cli::nodes::{Cluster, NodeArgs, block_on};
use crate::cli::output::Answer;
use crate::cli::passphrase::PassphraseFile;
use crate::client::send;

/// How often a record was tried again.
const ATTEMPT_HEADER: &str = "cybermesh.attempt";
/// 5 times; then it is given up, as rejected events are.
const ATTEMPTS_MAX: u32 = 5;
/// 32 orders under way.
const REDRIVES_MAX: usize = 32;
/// 60 s for an order to have its outcome, and for the broker to take what is left.
const TIMEOUT: Duration = Duration::from_secs(60);
/// 20 ms between two looks for the broker's acknowledgements.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Args)]
pub(in crate::cli) struct Retry {
    /// Names of letters, as `list` has them.
    #[arg(required_unless_present = "all")]
    dead_letters: Vec<String>,
    /// All that --topic and --code leave; of several letters about the same record, the newest. Records without a readable event are skipped.
    #[arg(long, conflicts_with = "letters")]
    all: bool,
    /// Key file of a service, for events that a block rejected or whose place was closed.
    #[arg(long)]
    key: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn retry(arguments: &Retry) -> Result<Answer, Failure> {
    let cluster = arguments.nodes.find()?;
    let filter = &arguments.filter;
    // Before anything is written.
    let keys =
        arguments.key.as_deref().map(|file| open_service_keys(file, &arguments.passphrase)).transpose()?;
    let mut retries = Retries::new(Sender::new(&filter.brokers.find(&cluster)?)?);
    if arguments.all {
        let newest = undecided(&cluster, newest(filter, &cluster)?)?;
        filter.for_each(&cluster, |entry| {
            if !newest.contains(&entry.name()) {
                return;
            }
            if entry.event.is_some() {
                retries.take(entry);
            } else {
                retries.unreadable = retries.unreadable.saturating_add(1);
            }
        })?;
    }
    for name in &arguments.dead_letters {
        retries.take(inspect::read_by_name(name, &filter.brokers, &cluster)?);
    }
    let written = retries.written()?;
    let rejected = std::mem::take(&mut retries.rejected);
    let answer = Answer::new(format!("records written again: {written}"));
    let answer = match keys {
        _ if rejected.is_empty() => answer,
        Some(keys) => redrive_all(answer, &cluster, &keys, rejected)?,
        None => answer.field(
            "left",
            format!("{} rejected or late events: they take --key of a service", rejected.len()),
        ),
    };
    let others = [
        ("too large", retries.truncated, "only their beginning is kept"),
        ("skipped", retries.unreadable, "they hold no readable event, and would fail again"),
        ("given up", retries.exhausted, "tried 5 times"),
    ];
    let others = others.into_iter().filter(|(_, count, _)| *count > 0);
    Ok(others.fold(answer, |answer, (name, count, why)| answer.field(name, format!("{count}: {why}"))))
}

/// A letter's name, and the event of a record that no block took.
type Newest = (String, Option<ItemId>);

/// The newest letters, one for each record or event.
fn newest(filter: &Filter, cluster: &Cluster) -> Result<Vec<Newest>, Failure> {
    let mut newest: BTreeMap<Digest, (u32, Newest)> = BTreeMap::new();
    filter.for_each(cluster, |entry| {
        let (content, attempts, event) = match &entry.source {
            Source::Record { record, .. } => {
                let event = entry.event.as_ref().map(SignedEvent::id);
                (record.value.as_deref().unwrap_or_default(), attempts(record), event)
            }
            Source::Rejected(original) => (original.as_slice(), 0, None),
        };
        let known = newest.entry(sha256(&[entry.topic_partition.topic.as_bytes(), content])).or_default();
        if known.0 <= attempts {
            *known = (attempts, (entry.name(), event));
        }
    })?;
    Ok(newest.into_values().map(|(_, one)| one).collect())
}

/// Leaves out letters whose event has an outcome by now. That is a node's word: written once more, a record does no harm.
fn undecided(cluster: &Cluster, dead_letters: Vec<Newest>) -> Result<BTreeSet<String>, Failure> {
    let outcomes = outcomes(cluster, dead_letters.iter().filter_map(|(_, event)| *event))?;
    // A late copy that a block passed over has had no effect: its place may be a closed one.
    let is_open = |event: ItemId| outcomes.get(&event).is_none_or(|code| *code == Code::EventSeqUsed);
    Ok(dead_letters
        .into_iter()
        .filter(|(_, event)| event.is_none_or(is_open))
        .map(|(name, _)| name)
        .collect())
}

/// How often a record was tried again.
fn attempts(record: &Record) -> u32 {
    let value = record
        .headers
        .iter()
        .find(|(name, _)| name == ATTEMPT_HEADER)
        .and_then(|(_, value)| value.as_deref());
    value.and_then(|value| std::str::from_utf8(value).ok()?.parse().ok()).unwrap_or(0)
}

/// Letters on their way.
struct Retries {
    sender: Sender,
    sent: usize,
    written: usize,
    failed: Option<KafkaError>,
    /// Events that take an order.
    rejected: Vec<Candidate>,
    /// Letters without an event.
    unreadable: u32,
    /// Not kept whole.
    truncated: u32,
    /// Tried often enough.
    exhausted: u32,
}

impl Retries {
    const fn new(sender: Sender) -> Self {
        Self {
            sender,
            sent: 0,
            written: 0,
            failed: None,
            rejected: Vec::new(),
            unreadable: 0,
            truncated: 0,
            exhausted: 0,
        }
    }

    fn take(&mut self, entry: DlqEntry) {
        let needs_redrive =
            matches!(entry.source, Source::Rejected(_)) || entry.code == Code::EventSeqUsed.name();
        if needs_redrive && let Some(event) = entry.event {
            self.rejected.push(Candidate { event, code: entry.code, gap: None });
            return;
        }
        match entry.source {
            Source::Rejected(_) => self.unreadable = self.unreadable.saturating_add(1),
            Source::Record { full_length: Some(_), .. } => self.truncated = self.truncated.saturating_add(1),
            Source::Record { record, .. } if attempts(&record) >= ATTEMPTS_MAX => {
                self.exhausted = self.exhausted.saturating_add(1)
            }
            Source::Record { origin, mut record, .. } => {
                let next = attempts(&record).saturating_add(1);
                record.headers.retain(|(name, _)| name != ATTEMPT_HEADER);
                record.headers.push((ATTEMPT_HEADER.to_owned(), Some(next.to_string().into_bytes())));
                let sent = self.sender.send(&origin.topic, &record, self.sent);
                self.sent = self.sent.saturating_add(1);
                self.failed = self.failed.take().or(sent.err());
                self.poll_acks();
            }
        }
    }

    fn poll_acks(&mut self) {
        for (_, written) in self.sender.delivery_reports() {
            self.written = self.written.saturating_add(written.is_ok().into());
            self.failed = self.failed.take().or(written.err());
        }
    }

    /// Waits until all of them stand, and says how many.
    fn written(&mut self) -> Result<usize, Failure> {
        let begun = Instant::now();
        while self.written < self.sent && self.failed.is_none() && begun.elapsed() < TIMEOUT {
            park_timeout(POLL_INTERVAL);
            self.poll_acks();
        }
        self.failed.take().map_or(Ok(self.written), |error| Err(error.into()))
    }
}

fn open_service_keys(file: &Path, passphrase: &PassphraseFile) -> Result<KeySet, Failure> {
    let keys = passphrase.open(file)?;
    if keys.role() == KeyRole::Service {
        return Ok(keys);
    }
    let what = format!("{} holds {} keys", file.display(), keys.role().as_str());
    Err(Failure::usage(what, "take those of a service that administrators have registered"))
}

/// Orders each event to be tried again, and counts what came of it.
fn redrive_all(
    answer: Answer,
    cluster: &Cluster,
    keys: &KeySet,
    mut events: Vec<Candidate>,
) -> Result<Answer, Failure> {
    let outcomes = block_on(async {
        redrive::find_gaps(&mut cluster.client().await?, &mut events).await?;
        let one = async |candidate: Candidate| {
            let item = redrive::build(&mut cluster.client().await?, keys, &candidate).await?;
            let Some(item) = item else {
                return Ok(("needless", "it was applied already, or tried 5 times".to_owned()));
            };
            let sent = send(&cluster.channels, &cluster.nodes, cluster.chain, &item, TIMEOUT).await?;
            let outcome = sent.proven.verdict.outcome;
            if outcome == Code::RedriveRejected
                && let Ok(Some(code)) = redrive::denial(cluster, &candidate.event).await
            {
                return Ok((outcome.name(), format!("{code}: {}", code.meaning())));
            }
            Ok::<_, Failure>((outcome.name(), reason(outcome, &candidate)))
        };
        Ok(stream::iter(events).map(one).buffer_unordered(REDRIVES_MAX).collect::<Vec<_>>().await)
    })?;
    let mut counts: BTreeMap<_, u64> = BTreeMap::new();
    for outcome in outcomes {
        // A letter that cannot be ordered hides no other: any client of the broker may have written it.
        let count = counts.entry(outcome.unwrap_or_else(|why| ("not ordered", why.to_string()))).or_default();
        *count = count.saturating_add(1);
    }
    let rows = counts.into_iter().map(|((code, why), count)| vec![code.to_owned(), count.to_string(), why]);
    Ok(answer.table("orders", &["outcome", "events", "because"], rows.collect()))
}

/// The chain keeps no reason for a rejected redrive. If the key is in order, the first rejection names the likely one.
fn reason(outcome: Code, candidate: &Candidate) -> String {
    match Code::ALL.iter().find(|code| code.name() == candidate.code) {
        Some(first) if outcome == Code::RedriveRejected && candidate.gap.is_none() => {
            format!("first rejected with {first}: {}", first.meaning())
        }
        _ => outcome.meaning().to_owned(),
    }
}
