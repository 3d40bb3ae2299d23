//! Writes refused records to their topics again, and redrives rejected events.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use crate::dlq::redrive::{self, Candidate, RedriveResult};
use cybermesh_client::Cluster;
use cybermesh_kafka::dlq_entry::{DlqEntry, Original};
use cybermesh_kafka::source::Record;
use cybermesh_kafka::{KafkaError, Sender};
use cybermesh_keys::KeySet;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Code, Digest, ItemId};
use cybermesh_service::{Exit, Failure};
use cybermesh_stores::dead_file::{DeadFile, LetterStage};

use super::attempts::{ATTEMPTS_MAX, attempts_of, with_next_attempt};
use super::files::{FileRetry, KEPT, REQUESTED, Reason};
use super::queues::Queues;
use super::unsigned::{Copies, EXPIRED, GONE};

/// The pause between two looks at the events of a full window doubles from 1 s to 4 s.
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

const TRUNCATED: Reason = (
    "too large",
    "the dead letter contains only the start of the record",
);
const UNREADABLE: Reason = (
    "skipped",
    "the record contains no readable event and would fail again",
);
const UNSETTLED: Reason = (
    "still open",
    "the event has no outcome yet; run the command again, or raise --within",
);
const LATE: Reason = ("not confirmed", "the broker did not answer in time");
const NO_KEY: Reason = (
    "not retried",
    "the sequence number is already used or skipped; pass --key with a service key to attempt a redrive",
);
const DECIDED: Reason = (
    "already decided",
    "a block has applied or rejected the event",
);

/// Returns the names of the newest dead letter of each distinct refused record, unless all its
/// events have outcomes. Each distinct rejected event, and each unsigned record, goes to
/// `take`, so that it is read only once.
fn open_dead_letters(
    queues: &Queues,
    mut take: impl FnMut(DlqEntry),
) -> Result<BTreeSet<String>, Failure> {
    let mut rejected = BTreeSet::new();
    let mut by_attempts: BTreeMap<_, BTreeMap<u32, (String, Vec<ItemId>)>> = BTreeMap::new();
    queues.for_each(|entry| match &entry.original {
        Original::Rejected(_) => {
            if rejected.insert(likeness(&entry)) {
                take(entry);
            }
        }
        Original::Record { .. } if !entry.is_unsigned() => {
            let attempts = attempts(&entry);
            let events = entry.ids().collect();
            by_attempts
                .entry(likeness(&entry))
                .or_default()
                .insert(attempts, (entry.name, events));
        }
        Original::Record { .. } | Original::File { .. } => take(entry),
    })?;

    // Each retry counts one up, so a count after a jump may be forged.
    let mut newest = by_attempts
        .into_values()
        .filter_map(|letters| {
            let follows = |last: &(u32, _), next: &(u32, _)| next.0.checked_sub(last.0) == Some(1);
            Some(
                letters
                    .into_iter()
                    .reduce(|last, next| if follows(&last, &next) { next } else { last })?
                    .1,
            )
        })
        .collect::<Vec<_>>();

    let outcomes = queues.outcomes(newest.iter().flat_map(|(_, events)| events).copied())?;
    newest.retain(|(_, events)| {
        events.is_empty() || events.iter().any(|id| is_open(outcomes.get(id)))
    });
    Ok(newest.into_iter().map(|(name, _)| name).collect())
}

/// An event that ended with `event.seq_used` had no effect, and its sequence number may be in a
/// closed gap.
fn is_open(outcome: Option<&cybermesh_proto::Outcome>) -> bool {
    outcome.is_none_or(|code| *code == Code::EventSeqUsed || !code.is_final())
}

/// Returns a key that is equal for dead letters whose retries are alike, so that a forged one
/// displaces no other kind.
fn likeness(entry: &DlqEntry) -> (Digest, Option<String>, bool) {
    let is_truncated = matches!(
        entry.original,
        Original::Record {
            full_length: Some(_),
            ..
        }
    );
    let code = entry.needs_redrive().then(|| entry.code.clone());
    (
        sha256(&[entry.queue.as_bytes(), entry.content()]),
        code,
        !entry.events.is_empty() && !is_truncated,
    )
}

/// Returns the number of earlier retries of a record.
fn attempts(entry: &DlqEntry) -> u32 {
    match &entry.original {
        Original::Record { record, .. } => attempts_of(record),
        _ => 0,
    }
}

/// Returns whether a record has used all its retries.
pub fn is_expired(entry: &DlqEntry) -> bool {
    attempts(entry) >= ATTEMPTS_MAX
}

/// Returns whether a retry waits for its gateway, or has failed and may be repeated.
pub fn is_retrying(entry: &DlqEntry) -> bool {
    matches!(
        entry.original,
        Original::File {
            stage: Some(LetterStage::Requested),
            ..
        }
    ) || (attempts(entry) > 0 && !is_expired(entry))
}

/// The progress of one `dlq retry` command.
#[derive(Default)]
pub struct Retries {
    sender: Option<Sender>,
    sent: usize,
    written: usize,
    failed: Option<KafkaError>,
    /// Events that need a redrive.
    pub rejected: Vec<Candidate>,
    /// The events of bundles that were refused for their sequence numbers. Some may have taken
    /// effect.
    skipped: Vec<SignedEvent>,
    /// The names of the dead letters whose records have used all attempts.
    pub given_up: Vec<String>,
    /// The records of gateways' topics.
    copies: Copies,
    /// The IDs of the dead letters to retry in each file.
    of_files: BTreeMap<PathBuf, BTreeSet<String>>,
    /// The numbers of the dead letters that stay, by reason.
    pub left: BTreeMap<Reason, usize>,
    /// The numbers of the redriven events, by the name and the explanation of their outcome.
    pub redrives: BTreeMap<(&'static str, String), u64>,
}

impl Retries {
    /// Connects to the brokers, if a topic is selected.
    pub fn new(queues: &Queues) -> Result<Self, Failure> {
        Ok(Self {
            sender: queues.connection.as_ref().map(Sender::new).transpose()?,
            ..Self::default()
        })
    }

    /// Retries the open dead letters. An event whose code can heal is watched, and retried again
    /// from its next dead letter.
    pub fn take_all(&mut self, queues: &Queues, within: Duration) -> Result<(), Failure> {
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
                    self.take(entry);
                }
            })?;
            if open.is_empty() {
                return Ok(());
            }

            let mut waiting = 0;
            queues.for_each(|entry| {
                let can_heal = entry.code == Code::EventWindowFull.name() && !entry.needs_redrive();
                let healing = entry.ids().next().filter(|_| can_heal);
                if !open.contains(&entry.name)
                    || !(is_first || healing.is_some_and(|id| watched.contains(&id)))
                {
                    return;
                }

                watched.extend(healing);
                waiting = usize::from(healing.is_some()).saturating_add(waiting);
                if !is_due || !taken.insert(entry.name.clone()) {
                    return;
                }
                if entry.events.is_empty() {
                    self.leave(UNREADABLE);
                } else {
                    self.take(entry);
                }
            })?;
            self.written()?;

            if waiting == 0 {
                return Ok(());
            }
            if begun.elapsed().saturating_add(pause) > within {
                self.left.insert(UNSETTLED, waiting);
                return Ok(());
            }
            park_timeout(pause);
            pause = pause.saturating_mul(2).min(PAUSE_MAX);
        }
    }

    /// Begins the retry of one dead letter.
    pub fn take(&mut self, entry: DlqEntry) {
        if entry.needs_redrive() && !entry.events.is_empty() {
            if matches!(entry.original, Original::Rejected(_)) {
                self.rejected.extend(
                    entry
                        .events
                        .into_iter()
                        .map(|event| Candidate::new(event, entry.code.clone())),
                );
            } else {
                self.skipped.extend(entry.events);
            }
            return;
        }

        let is_unsigned = entry.is_unsigned();
        match entry.original {
            Original::Rejected(_) => self.leave(UNREADABLE),
            Original::File { path, id, .. } => self.of_files.entry(path).or_default().extend([id]),
            Original::Record { origin, record, .. } if is_unsigned => {
                self.copies.add(origin, record)
            }
            Original::Record {
                full_length: Some(_),
                ..
            } => self.leave(TRUNCATED),
            Original::Record { .. } if is_expired(&entry) => self.given_up.push(entry.name),
            Original::Record { origin, record, .. } => {
                self.send(&origin.topic, &with_next_attempt(record));
            }
        }
    }

    /// Waits for the broker, retries the dead letters of files, and returns the number of records
    /// written again.
    pub fn finish(&mut self, queues: &Queues, files: &FileRetry<'_>) -> Result<usize, Failure> {
        let mut done = self.written()?;
        for _ in done..self.sent {
            self.leave(LATE);
        }

        if let Some(connection) = &queues.connection {
            let (written, left) = std::mem::take(&mut self.copies).write(connection)?;
            done = done.saturating_add(written);
            for reason in left {
                self.leave(reason);
            }
        }

        for (path, ids) in std::mem::take(&mut self.of_files) {
            let left = files.retry(&DeadFile::new(path), &ids)?;
            done = ids.len().saturating_sub(left.len()).saturating_add(done);
            for reason in left {
                self.leave(reason);
            }
        }

        // A skipped event needs a redrive only if it has had no effect.
        let outcomes = queues.outcomes(self.skipped.iter().map(|event| event.id()))?;
        for event in std::mem::take(&mut self.skipped) {
            if is_open(outcomes.get(&event.id())) {
                self.rejected
                    .push(Candidate::new(event, Code::EventSeqUsed.name().to_owned()));
            } else {
                self.leave(DECIDED);
            }
        }
        Ok(done)
    }

    /// Redrives the rejected events with a service key, and counts the outcomes.
    pub async fn redrive(
        &mut self,
        cluster: &Cluster,
        keys: Option<&KeySet>,
    ) -> Result<(), Failure> {
        let Some(keys) = keys else {
            self.left.insert(NO_KEY, self.rejected.len());
            return Ok(());
        };
        redrive::run(cluster, keys, &mut self.rejected).await?;

        let mut denials = BTreeMap::new();
        for candidate in &self.rejected {
            let event = &candidate.event;
            let sender = (event.producer(), &event.event().r#type);
            let is_rejected = matches!(
                candidate.outcome,
                RedriveResult::Decided(Code::RedriveRejected)
            );
            if is_rejected && !denials.contains_key(&sender) {
                denials.insert(
                    sender,
                    redrive::denial(cluster, event).await.unwrap_or_default(),
                );
            }

            let outcome = explain(candidate, denials.get(&sender).copied().flatten());
            let count = self.redrives.entry(outcome).or_default();
            *count = count.saturating_add(1);
        }
        Ok(())
    }

    /// Returns whether a dead letter that could have had an effect is still without one.
    pub fn has_failed(&self) -> bool {
        let applied = [Code::RedriveApplied.name(), NOT_NEEDED];
        !self.given_up.is_empty()
            || [KEPT, REQUESTED, LATE, NO_KEY, GONE, EXPIRED]
                .iter()
                .any(|reason| self.left.contains_key(reason))
            || self
                .redrives
                .keys()
                .any(|(outcome, _)| !applied.contains(outcome))
    }

    fn leave(&mut self, reason: Reason) {
        let count = self.left.entry(reason).or_default();
        *count = count.saturating_add(1);
    }

    fn send(&mut self, topic: &str, record: &Record) {
        let Some(sender) = &self.sender else { return };
        self.failed = self
            .failed
            .take()
            .or(sender.send(topic, record, self.sent).err());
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
        self.failed
            .take()
            .map_or(Ok(self.written), |error| Err(error.into()))
    }
}

/// Names and explains an outcome. The chain stores no reason for a rejected redrive, so the
/// registry's denial or else the first rejection serves as the likely cause.
fn explain(candidate: &Candidate, denial: Option<Code>) -> (&'static str, String) {
    let code = match &candidate.outcome {
        RedriveResult::Decided(code) => *code,
        RedriveResult::NotNeeded => return (NOT_NEEDED, "the event was already applied".into()),
        RedriveResult::Ready => return (NOT_REDRIVEN, "no node was asked".into()),
        RedriveResult::Impossible(why) => return (NOT_REDRIVEN, why.clone()),
        // The text of this error names the item, and would give each event a row.
        RedriveResult::Failed(failure) if failure.exit == Exit::OutcomeUnknown => {
            return (
                "undecided",
                "no outcome came in time; the redrive may still be applied".into(),
            );
        }
        RedriveResult::Failed(error) => return (NOT_REDRIVEN, error.to_string()),
    };

    let first = Code::ALL
        .iter()
        .find(|first| first.name() == candidate.code && **first != Code::EventSeqUsed);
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

#[cfg(test)]
mod tests {
    use super::super::attempts::ATTEMPT_HEADER;
    use cybermesh_kafka::TopicPartition;
    use cybermesh_kafka::source::dead_letter;
    use cybermesh_proto::Refusal;

    use super::*;

    #[test]
    fn record_is_retrying_until_its_attempts_expire() {
        let status = |attempts: &str, code| {
            let headers = vec![(ATTEMPT_HEADER.into(), Some(attempts.as_bytes().to_vec()))];
            let record = Record {
                headers,
                value: Some(vec![1]),
                ..Record::default()
            };
            let letter = dead_letter("ai.anomalies.v1", 0, &record, &Refusal::new(code, "test"));
            let place = TopicPartition {
                topic: "ai.anomalies.v1.dlq".into(),
                partition: 0,
            };
            let entry = DlqEntry::read(&place, letter).unwrap();
            [is_retrying(&entry), is_expired(&entry)]
        };
        assert_eq!(status("0", Code::EventDatedAhead), [false, false]);
        assert_eq!(status("4", Code::EventDatedAhead), [true, false]);
        assert_eq!(status("5", Code::EventDatedAhead), [false, true]);
    }
}
