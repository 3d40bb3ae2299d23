//! `cybermesh dlq retry`: writes refused records to their topics again, and redrives rejected events.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use clap::Args;
use cybermesh_client::redrive::{self, Candidate, Outcome};
use cybermesh_client::{ClientError, Cluster};
use cybermesh_kafka::dlq_entry::{DlqEntry, Source};
use cybermesh_kafka::source::Record;
use cybermesh_kafka::{KafkaError, Sender};
use cybermesh_keys::{KeyRole, KeySet};
use cybermesh_local::SERVICE_KEY;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Digest, ItemId};
use cybermesh_service::dead_file::DeadFile;
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;

use super::entry::{Filter, Queues};
use super::files::{FileOptions, KEPT, REQUESTED, Reason};
use super::migrate::Migrator;
use crate::shared::passphrase::PassphraseFile;

/// The Kafka header that counts the retries of a record.
const ATTEMPT_HEADER: &str = "cybermesh.attempt";
/// Maximum number of retries of a record, the same limit as for redrives.
const ATTEMPTS_MAX: u32 = 5;
/// The answer names at most 20 of the dead letters that are given up.
const NAMES_MAX: usize = 20;
/// The refusals that can pass by themselves.
const HEALING: [Code; 2] = [Code::QuotaExceeded, Code::EventWindowFull];
/// The pause between two looks at such events doubles from 1 s to 4 s.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// The outcome of an event that an earlier redrive has applied.
const NOT_NEEDED: &str = "not needed";
/// The outcome of an event whose redrive could not be built or sent.
const NOT_REDRIVEN: &str = "not redriven";
/// Time to wait for the broker's last acknowledgements.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between polls for the broker's acknowledgements.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const TRUNCATED: Reason = ("too large", "the dead letter contains only the start of the record");
const UNREADABLE: Reason = ("skipped", "the record contains no readable event and would fail again");
const UNSETTLED: Reason =
    ("still open", "the event has no outcome yet; run the command again, or raise --within");
const DECIDED: Reason = ("already decided", "a block has applied or rejected the event");

#[derive(Args)]
pub(crate) struct Retry {
    /// Names of dead letters, as `dlq list` prints them.
    #[arg(required_unless_present = "all")]
    dead_letters: Vec<String>,
    /// Retry all dead letters that match --topic and --code. Each record is retried from its newest dead
    /// letter. Records of the event topics that have no readable event are skipped.
    #[arg(long, conflicts_with = "dead_letters")]
    all: bool,
    /// Service key file that signs redrives. Events need a redrive if a block rejected them or their sequence
    /// number was skipped. The default is service.key beside endpoints.json.
    #[arg(long)]
    key: Option<PathBuf>,
    /// Redrive the events of older schema versions with their labels and payload in this version. The service key
    /// signs the new content.
    #[arg(long, value_name = "VERSION", requires = "transforms")]
    migrate_to: Option<u32>,
    /// File with the transforms for --migrate-to, such as the gateway's file.
    #[arg(long, value_name = "FILE", requires = "migrate_to")]
    transforms: Option<PathBuf>,
    /// Seconds for which --all keeps retrying, with backoff, the events that a quota, a full share of the mempool or
    /// their stream's window has refused. The command waits as long for the gateway.
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    within: u64,
    #[command(flatten)]
    files: FileOptions,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    filter: Filter,
}

pub(crate) fn retry(arguments: &Retry) -> Result<Answer, Failure> {
    let queues = arguments.filter.open()?;
    // The files are opened first, so that a bad one fails the command before any record is written.
    let of_cluster =
        queues.cluster().ok().map(|cluster| cluster.folder.join(SERVICE_KEY)).filter(|file| file.exists());
    let key = arguments.key.clone().or(of_cluster);
    let keys = key.map(|file| open_service_keys(&file, &arguments.passphrase)).transpose()?;
    let migrator = arguments.transforms.as_deref().map(Migrator::read).transpose()?;
    let within = Duration::from_secs(arguments.within);
    let mut retries =
        Retries { sender: queues.connection.as_ref().map(Sender::new).transpose()?, ..Retries::default() };
    if arguments.all {
        retry_all(&queues, &mut retries, within)?;
    }
    for name in &arguments.dead_letters {
        retries.take(queues.read_by_name(name)?);
    }
    let written = retries.written()?;
    let late = retries.sent.saturating_sub(written);
    let of_files = retries.retry_files(arguments, within)?;
    let mut answer = Answer::new(format!("records written again: {}", written.saturating_add(of_files)));
    if retries.left.contains_key(&KEPT) || retries.left.contains_key(&REQUESTED) {
        answer = answer.with_exit(Exit::Error);
    }
    let answer = match late {
        0 => answer,
        late => answer
            .with_exit(Exit::Error)
            .field("not confirmed", format!("{late}: the broker did not answer in time")),
    };
    let answer = match retries.given_up.len() {
        0 => answer,
        count => {
            retries.given_up.truncate(NAMES_MAX);
            let names = retries.given_up.join(" ");
            let why =
                format!("{count}: a header, which is not proven, counts {ATTEMPTS_MAX} retries in {names}");
            answer.with_exit(Exit::Error).field("given up", why)
        }
    };
    retries.redrive_skipped(&queues)?;
    let mut rejected = retries.rejected;
    if let Some((migrator, to)) = migrator.zip(arguments.migrate_to) {
        for candidate in &mut rejected {
            match migrator.migration(&candidate.event, to) {
                Ok(migration) => candidate.migration = migration,
                Err(why) => {
                    candidate.outcome = Outcome::Impossible(format!("cannot migrate the event: {why}"))
                }
            }
        }
    }
    let answer = match keys {
        _ if rejected.is_empty() => answer,
        Some(keys) => redrive_all(answer, queues.cluster()?, &keys, rejected)?,
        None => answer.with_exit(Exit::Error).field(
            "not retried",
            format!("{}: the sequence number is already used or skipped; pass --key with a service key to attempt a redrive", rejected.len()),
        ),
    };
    Ok(retries
        .left
        .iter()
        .fold(answer, |answer, ((name, why), count)| answer.field(name, format!("{count}: {why}"))))
}

/// Retries the open dead letters. An event whose code can heal is watched, and retried again from its next dead letter.
fn retry_all(queues: &Queues, retries: &mut Retries, within: Duration) -> Result<(), Failure> {
    let begun = Instant::now();
    let mut pause = PAUSE_MIN;
    let mut taken = BTreeSet::new();
    let mut watched = BTreeSet::new();
    let mut due = Duration::ZERO;
    loop {
        // A bridge refuses again at once, so the attempts are spread over the whole time.
        let is_due = begun.elapsed() >= due;
        if is_due {
            due = due.saturating_add(within.div_f64(ATTEMPTS_MAX.into()));
        }

        let is_first = taken.is_empty();
        let open = open_dead_letters(queues, |entry| {
            if is_first {
                retries.take(entry);
            }
        })?;
        if open.is_empty() {
            return Ok(());
        }
        let mut waiting = 0;
        queues.for_each(|entry| {
            let can_heal = HEALING.iter().any(|code| code.name() == entry.code) && !entry.needs_redrive();
            let healing = entry.ids().next().filter(|_| can_heal);
            if !open.contains(&entry.name) || !(is_first || healing.is_some_and(|id| watched.contains(&id))) {
                return;
            }
            watched.extend(healing);
            waiting = usize::from(healing.is_some()).saturating_add(waiting);
            if !is_due || !taken.insert(entry.name.clone()) {
                return;
            }
            if entry.events.is_empty() {
                retries.leave(UNREADABLE);
            } else {
                retries.take(entry);
            }
        })?;
        retries.written()?;
        if waiting == 0 {
            return Ok(());
        }
        if begun.elapsed().saturating_add(pause) > within {
            retries.left.insert(UNSETTLED, waiting);
            return Ok(());
        }
        park_timeout(pause);
        pause = pause.saturating_mul(2).min(PAUSE_MAX);
    }
}

/// Returns the names of the newest dead letter of each distinct refused record, unless all its events have outcomes.
/// The node's reply needs no proof, because a duplicate event is harmless. Each distinct rejected event, and each
/// dead letter of a file, goes to `take`, so that it is read only once.
fn open_dead_letters(queues: &Queues, mut take: impl FnMut(DlqEntry)) -> Result<BTreeSet<String>, Failure> {
    let mut names = BTreeSet::new();
    let mut rejected = BTreeSet::new();
    let mut by_attempts: BTreeMap<_, BTreeMap<u32, (String, Vec<ItemId>)>> = BTreeMap::new();
    queues.for_each(|entry| match &entry.source {
        Source::Rejected(_) => {
            if rejected.insert(likeness(&entry)) {
                take(entry);
            }
        }
        Source::Record { record, .. } => {
            let attempts = attempts(record);
            let events = entry.ids().collect();
            by_attempts.entry(likeness(&entry)).or_default().insert(attempts, (entry.name, events));
        }
        Source::File { .. } => take(entry),
    })?;
    // Each retry counts one up, so a count after a jump may be forged.
    let newest = Vec::from_iter(by_attempts.into_values().filter_map(|letters| {
        let follows = |last: &(u32, _), next: &(u32, _)| next.0.checked_sub(last.0) == Some(1);
        Some(letters.into_iter().reduce(|last, next| if follows(&last, &next) { next } else { last })?.1)
    }));
    let outcomes = queues.outcomes(newest.iter().flat_map(|(_, events)| events).copied())?;
    for (name, events) in newest {
        if events.is_empty() || events.iter().any(|event| is_open(outcomes.get(event))) {
            names.insert(name);
        }
    }
    Ok(names)
}

/// An event that ended with `event.seq_used` had no effect, and its sequence number may be in a closed gap.
fn is_open(outcome: Option<&cybermesh_proto::Outcome>) -> bool {
    outcome.is_none_or(|code| *code == Code::EventSeqUsed || !code.is_final())
}

/// Returns a key that is equal for dead letters whose retries are alike, so that a forged one displaces no other kind.
fn likeness(entry: &DlqEntry) -> (Digest, Option<String>, bool) {
    let is_truncated = matches!(entry.source, Source::Record { full_length: Some(_), .. });
    let code = entry.needs_redrive().then(|| entry.code.clone());
    (sha256(&[entry.queue.as_bytes(), entry.content()]), code, !entry.events.is_empty() && !is_truncated)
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
#[derive(Default)]
struct Retries {
    sender: Option<Sender>,
    sent: usize,
    written: usize,
    failed: Option<KafkaError>,
    /// Events that need a redrive.
    rejected: Vec<Candidate>,
    /// The events of bundles that were refused for their sequence numbers. Some may have taken effect.
    skipped: Vec<SignedEvent>,
    /// The names of the dead letters whose records have used all attempts.
    given_up: Vec<String>,
    /// The IDs of the dead letters to retry in each file.
    of_files: BTreeMap<PathBuf, BTreeSet<String>>,
    /// The numbers of the dead letters that stay, by reason.
    left: BTreeMap<Reason, usize>,
}

impl Retries {
    fn take(&mut self, entry: DlqEntry) {
        if entry.needs_redrive() && !entry.events.is_empty() {
            if matches!(entry.source, Source::Rejected(_)) {
                self.rejected
                    .extend(entry.events.into_iter().map(|event| Candidate::new(event, entry.code.clone())));
            } else {
                self.skipped.extend(entry.events);
            }
            return;
        }
        // Each retry lets one more burst pass a quota, so a large backlog needs many retries.
        let is_limited = entry.code != Code::QuotaExceeded.name();
        match entry.source {
            Source::Rejected(_) => self.leave(UNREADABLE),
            Source::File { path, id, .. } => self.of_files.entry(path).or_default().extend([id]),
            Source::Record { full_length: Some(_), .. } => self.leave(TRUNCATED),
            Source::Record { record, .. } if is_limited && attempts(&record) >= ATTEMPTS_MAX => {
                self.given_up.push(entry.name);
            }
            Source::Record { origin, mut record, .. } => {
                let next = attempts(&record).saturating_add(1);
                record.headers.retain(|(name, _)| name != ATTEMPT_HEADER);
                record.headers.push((ATTEMPT_HEADER.to_owned(), Some(next.to_string().into_bytes())));
                self.send(&origin.topic, &record);
            }
        }
    }

    /// Retries the dead letters of files, and returns the number of those that are done.
    fn retry_files(&mut self, arguments: &Retry, within: Duration) -> Result<usize, Failure> {
        let mut done = 0;
        for (path, ids) in std::mem::take(&mut self.of_files) {
            let left = arguments.files.retry(&DeadFile::new(path), &ids, &arguments.passphrase, within)?;
            done = ids.len().saturating_sub(left.len()).saturating_add(done);
            left.into_iter().for_each(|reason| self.leave(reason));
        }
        Ok(done)
    }

    /// Adds the skipped events that have had no effect to those that need a redrive.
    fn redrive_skipped(&mut self, queues: &Queues) -> Result<(), Failure> {
        let outcomes = queues.outcomes(self.skipped.iter().map(|event| event.id()))?;
        for event in std::mem::take(&mut self.skipped) {
            if is_open(outcomes.get(&event.id())) {
                self.rejected.push(Candidate::new(event, Code::EventSeqUsed.name().to_owned()));
            } else {
                self.leave(DECIDED);
            }
        }
        Ok(())
    }

    fn leave(&mut self, reason: Reason) {
        let count = self.left.entry(reason).or_default();
        *count = count.saturating_add(1);
    }

    fn send(&mut self, topic: &str, record: &Record) {
        let Some(sender) = &self.sender else { return };
        self.failed = self.failed.take().or(sender.send(topic, record, self.sent).err());
        self.sent = self.sent.saturating_add(1);
        self.poll_acks();
    }

    fn poll_acks(&mut self) {
        for (_, written) in self.sender.iter().flat_map(Sender::delivery_reports) {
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
    mut candidates: Vec<Candidate>,
) -> Result<Answer, Failure> {
    let mut counts: BTreeMap<_, u64> = BTreeMap::new();
    block_on(async {
        redrive::run(cluster, keys, &mut candidates).await?;
        let mut denials = BTreeMap::new();
        for candidate in &candidates {
            let event = &candidate.event;
            let sender = (event.producer(), &event.event().r#type);
            if matches!(candidate.outcome, Outcome::Decided(Code::RedriveRejected))
                && !denials.contains_key(&sender)
            {
                denials.insert(sender, redrive::denial(cluster, event).await.unwrap_or_default());
            }
            let count =
                counts.entry(explain(candidate, denials.get(&sender).copied().flatten())).or_default();
            *count = count.saturating_add(1);
        }
        Ok(())
    })?;
    let are_all_applied =
        counts.keys().all(|(outcome, _)| [Code::RedriveApplied.name(), NOT_NEEDED].contains(outcome));
    let answer = if are_all_applied { answer } else { answer.with_exit(Exit::Error) };
    let rows = counts.into_iter().map(|((code, why), count)| vec![code.to_owned(), count.to_string(), why]);
    Ok(answer.table("redrives", &["outcome", "events", "because"], rows.collect()))
}

/// Names and explains an outcome. The chain stores no reason for a rejected redrive, so the registry's denial or else the
/// first rejection serves as the likely cause.
fn explain(candidate: &Candidate, denial: Option<Code>) -> (&'static str, String) {
    let code = match &candidate.outcome {
        Outcome::Decided(code) => *code,
        Outcome::NotNeeded => return (NOT_NEEDED, "the event was already applied".into()),
        Outcome::Ready => return (NOT_REDRIVEN, "no node was asked".into()),
        Outcome::Impossible(why) => return (NOT_REDRIVEN, why.clone()),
        // The text of this error names the item, and would give each event a row.
        Outcome::Failed(ClientError::Undecided { .. }) => {
            return ("undecided", "no outcome came in time; the redrive may still be applied".into());
        }
        Outcome::Failed(error) => return (NOT_REDRIVEN, error.to_string()),
    };
    let first =
        Code::ALL.iter().find(|first| first.name() == candidate.code && **first != Code::EventSeqUsed);
    let why = match (code, denial, first, &candidate.migration) {
        (Code::RedriveRejected, Some(denial), ..) => format!("{denial}: {}", denial.meaning()),
        (Code::RedriveRejected, _, Some(first), _) => {
            format!("first rejected with {first}: {}", first.meaning())
        }
        (Code::RedriveApplied, .., Some(new)) => {
            format!("The event was migrated to version {}.", new.schema_version)
        }
        _ => code.meaning().to_owned(),
    };
    (code.name(), why)
}
