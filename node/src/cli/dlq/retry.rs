//! `cybermesh dlq retry`: writes refused records to their topics again, and redrives rejected events.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_client::redrive::{self, Candidate};
use cybermesh_client::{Cluster, send};
use cybermesh_ingest::kafka::{KafkaError, Sender};
use cybermesh_ingest::source::Record;
use cybermesh_keys::{KeyRole, KeySet};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Digest, ItemId};
use cybermesh_server::bus::dlq_entry::{DlqEntry, Source};
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};
use futures::{StreamExt as _, stream};

use super::entry::{Filter, outcomes};
use super::show;
use crate::cli::nodes::NodeArgs;
use crate::cli::output::Answer;
use crate::cli::passphrase::PassphraseFile;

/// The Kafka header that counts the retries of a record.
const ATTEMPT_HEADER: &str = "cybermesh.attempt";
/// Maximum number of retries of a record, the same limit as for redrives.
const ATTEMPTS_MAX: u32 = 5;
/// Maximum number of concurrent redrives.
const REDRIVES_MAX: usize = 32;
/// The outcome of an event that an earlier redrive has applied.
const NOT_NEEDED: &str = "not needed";
/// The outcome of an event whose redrive could not be built or sent.
const NOT_REDRIVEN: &str = "not redriven";
/// Time to wait for the outcome of a redrive, and for the broker's last acknowledgements.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between polls for the broker's acknowledgements.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Args)]
pub(in crate::cli) struct Retry {
    /// Names of dead letters, as `dlq list` prints them.
    #[arg(required_unless_present = "all")]
    dead_letters: Vec<String>,
    /// Retry all dead letters that match --topic and --code. Each record is retried once, from its newest
    /// dead letter. Records without a readable event are skipped.
    #[arg(long, conflicts_with = "dead_letters")]
    all: bool,
    /// Service key file that signs redrives. Events need a redrive if a block rejected them or their sequence
    /// number was skipped.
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
    // The key is opened first, so that a bad key fails the command before any record is written.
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
        retries.take(show::read_by_name(name, &filter.brokers, &cluster)?);
    }
    let written = retries.written()?;
    let rejected = std::mem::take(&mut retries.rejected);
    let answer = Answer::new(format!("records written again: {written}"));
    let answer = match retries.sent.saturating_sub(written) {
        0 => answer,
        late => answer
            .with_exit(Exit::Error)
            .field("not confirmed", format!("{late}: the broker did not answer in time")),
    };
    let answer = match keys {
        _ if rejected.is_empty() => answer,
        Some(keys) => redrive_all(answer, &cluster, &keys, rejected)?,
        None => answer.with_exit(Exit::Error).field(
            "not retried",
            format!("{}: the sequence number is already used or skipped; pass --key with a service key to attempt a redrive", rejected.len()),
        ),
    };
    let others = [
        ("too large", retries.truncated, "the dead letter contains only the start of the record"),
        ("skipped", retries.unreadable, "the record contains no readable event and would fail again"),
        ("given up", retries.exhausted, "the record was already retried 5 times"),
    ];
    let others = others.into_iter().filter(|(_, count, _)| *count > 0);
    Ok(others.fold(answer, |answer, (name, count, why)| answer.field(name, format!("{count}: {why}"))))
}

/// The name of a dead letter and, for a refused record, the id of its event.
type Newest = (String, Option<ItemId>);

/// Returns the newest dead letter for each distinct record or event.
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
    Ok(newest.into_values().map(|(_, entry)| entry).collect())
}

/// Omits dead letters whose event has an outcome by now. The node's reply needs no proof, because a duplicate
/// record is harmless.
fn undecided(cluster: &Cluster, dead_letters: Vec<Newest>) -> Result<BTreeSet<String>, Failure> {
    let outcomes = outcomes(cluster, dead_letters.iter().filter_map(|(_, event)| *event))?;
    // An event that ended with `event.seq_used` had no effect, and its sequence number may be in a closed
    // gap.
    let is_open = |event: ItemId| outcomes.get(&event).is_none_or(|code| *code == Code::EventSeqUsed);
    Ok(dead_letters
        .into_iter()
        .filter(|(_, event)| event.is_none_or(is_open))
        .map(|(name, _)| name)
        .collect())
}

/// Returns the number of earlier retries of a record.
fn attempts(record: &Record) -> u32 {
    let value = record
        .headers
        .iter()
        .find(|(name, _)| name == ATTEMPT_HEADER)
        .and_then(|(_, value)| value.as_deref());
    value.and_then(|value| std::str::from_utf8(value).ok()?.parse().ok()).unwrap_or(0)
}

/// The progress of one `dlq retry` command.
struct Retries {
    sender: Sender,
    sent: usize,
    written: usize,
    failed: Option<KafkaError>,
    /// Events that need a redrive.
    rejected: Vec<Candidate>,
    /// Number of dead letters without a readable event.
    unreadable: u32,
    /// Number of truncated records.
    truncated: u32,
    /// Number of records that have no retries left.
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
        if entry.needs_redrive()
            && let Some(event) = entry.event
        {
            self.rejected.push(Candidate { event, code: entry.code, gap: None });
            return;
        }
        // Each retry lets one more burst pass a quota, so a large backlog needs many retries.
        let is_limited = entry.code != Code::QuotaExceeded.name();
        match entry.source {
            Source::Rejected(_) => self.unreadable = self.unreadable.saturating_add(1),
            Source::Record { full_length: Some(_), .. } => self.truncated = self.truncated.saturating_add(1),
            Source::Record { record, .. } if is_limited && attempts(&record) >= ATTEMPTS_MAX => {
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

    /// Waits for the broker's acknowledgements, and returns the number of written records.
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
    let what = format!("{} contains {} keys", file.display(), keys.role().as_str());
    Err(Failure::usage(what, "use the key file of a registered service"))
}

/// Redrives each event, and adds a table that counts the outcomes. The command fails unless every event is applied.
fn redrive_all(
    answer: Answer,
    cluster: &Cluster,
    keys: &KeySet,
    mut events: Vec<Candidate>,
) -> Result<Answer, Failure> {
    let outcomes = block_on(async {
        let search = redrive::find_gaps(&mut cluster.client().await?, &mut events).await;
        let redrive_one = async |candidate: Candidate| {
            if let Err(failure) = &search
                && candidate.needs_gap()
            {
                return Ok((
                    NOT_REDRIVEN,
                    format!("cannot search the audit log for a closed gap: {failure}"),
                ));
            }
            let item =
                cluster.query(async |mut client| redrive::build(&mut client, keys, &candidate).await).await?;
            let Some(item) = item else {
                return Ok((NOT_NEEDED, "the event was already applied".to_owned()));
            };
            let sent = send(&cluster.channels, &cluster.nodes, cluster.chain, &item, TIMEOUT).await?;
            let outcome = sent.proven.verified.outcome;
            if outcome == Code::RedriveRejected
                && let Ok(Some(code)) = redrive::denial(cluster, &candidate.event).await
            {
                return Ok((outcome.name(), format!("{code}: {}", code.meaning())));
            }
            Ok::<_, Failure>((outcome.name(), reason(outcome, &candidate)))
        };
        Ok(stream::iter(events).map(redrive_one).buffer_unordered(REDRIVES_MAX).collect::<Vec<_>>().await)
    })?;
    let mut counts: BTreeMap<_, u64> = BTreeMap::new();
    for outcome in outcomes {
        // One failed redrive must not stop the others: any client of the broker can write a dead letter.
        let count = counts.entry(outcome.unwrap_or_else(|why| (NOT_REDRIVEN, why.to_string()))).or_default();
        *count = count.saturating_add(1);
    }
    let applied = [Code::RedriveApplied.name(), Code::RedriveRepeated.name(), NOT_NEEDED];
    let are_all_applied = counts.keys().all(|(outcome, _)| applied.contains(outcome));
    let answer = if are_all_applied { answer } else { answer.with_exit(Exit::Error) };
    let rows = counts.into_iter().map(|((code, why), count)| vec![code.to_owned(), count.to_string(), why]);
    Ok(answer.table("redrives", &["outcome", "events", "because"], rows.collect()))
}

/// Explains an outcome. The chain stores no reason for a rejected redrive, so the first rejection serves as
/// the likely cause.
fn reason(outcome: Code, candidate: &Candidate) -> String {
    match Code::ALL.iter().find(|code| code.name() == candidate.code) {
        Some(first) if outcome == Code::RedriveRejected && candidate.gap.is_none() => {
            format!("first rejected with {first}: {}", first.meaning())
        }
        _ => outcome.meaning().to_owned(),
    }
}
