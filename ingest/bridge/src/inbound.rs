//! Hands the bundles of `ai.*` to the nodes.
//!
//! | answer | the record |
//! |---|---|
//! | all its events have used their numbers | is done |
//! | a number is older than the marks | is done, counted and logged |
//! | the cluster is busy, or the producer's share is full | is tried again, while later records go on |
//! | a quota is used up | stays in Kafka, and is read again with the later records of its key |
//! | a conflict, a closed number, or any other refusal | is done once its dead letter is stored |
//!
//! `ai.policy.v1` also carries the motions of administrators. They go to the nodes one at a time,
//! because a later motion may depend on an earlier one. A flood of forged motions thus also takes
//! nothing from the events of other topics.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_client::{Backoff, Delivery, Number, PATIENCE};
use cybermesh_kafka::source::{Record, dead_letter, shortened};
use cybermesh_kafka::{Connection, KafkaError, PartitionReader, Sender, TopicPartition};
use cybermesh_model::chain::SOURCES;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::event_type::is_reserved;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::process::blocking;
use futures::StreamExt;
use futures::future::{LocalBoxFuture, join_all};
use futures::stream::FuturesUnordered;
use tokio::sync::watch;

use crate::backlog::{Backlog, RecordPosition};
use crate::content::{Content, Motion};
use crate::context::{Bridge, Interruption, pause};
use crate::member::{Member, MemberEvent, Progress};
use crate::metrics::Direction;
use crate::reread::{Found, Rereader};
use crate::throttled::{KeyTag, Round, RoundEnd, Throttled};

/// The bridge measures its lag, and logs old events, every 2 s. It tries a failed dead letter again
/// as often.
const INTERVAL: Duration = Duration::from_secs(2);
/// One write has at most 1,024 dead letters, which fit into the queue of the Kafka client.
const LETTERS_MAX: usize = 1024;

/// Reads as a member of the inbound group.
pub(crate) async fn run(bridge: &Bridge<'_>) -> Result<Infallible, Interruption> {
    let ends = Arc::new(PartitionReader::new(
        &bridge.settings.connection,
        &bridge.group(Direction::In),
        false,
    )?);
    let mut member = Member::join(bridge, Direction::In, &SOURCES)?;
    let mut work = Assignment::new(bridge, &ends, watch::Sender::default());

    loop {
        tokio::select! {
            event = member.next() => match event? {
                MemberEvent::Assigned(progress) => work = Assignment::new(bridge, &ends, progress.unwrap_or_default()),
                MemberEvent::Record(tp, record) => work.on_record(tp, record),
                MemberEvent::Skipped(tp, record, refusal) => work.on_skipped(tp, &record, &refusal),
                MemberEvent::Reached(positions) => {
                    for position in positions {
                        work.on_reached(&position);
                    }
                }
            },
            Some(step) = work.running.next() => work.on_step(step?),
        }
        work.submit();
        work.submit_motion();
        work.begin_round();
        work.write_letters();
    }
}

/// A record on its way to the nodes.
struct Job {
    position: RecordPosition,
    record: Record,
    bundle: Arc<Bundle>,
    backoff: Backoff,
}

impl Job {
    fn new(tp: TopicPartition, record: Record, bundle: Arc<Bundle>) -> Self {
        Self {
            position: (tp, record.offset),
            record,
            bundle,
            backoff: Backoff::default(),
        }
    }

    fn key(&self) -> KeyTag {
        KeyTag::of(self.bundle.seal().producer())
    }

    /// Commands expire, and no quota refuses a lift, so they get an attempt ahead of their key's backlog.
    fn has_command(&self) -> bool {
        let mut events = self.bundle.events().iter();
        events.any(|signed| is_reserved(&signed.event().r#type))
    }

    /// Each event counts as 1, and so does each KiB.
    fn weight(&self) -> usize {
        self.bundle
            .events()
            .len()
            .max(self.bundle.received().len() / 1024)
    }
}

/// A dead letter that is not stored yet.
struct Letter {
    position: RecordPosition,
    code: Code,
    record: Record,
}

impl Letter {
    fn new(position: RecordPosition, record: &Record, refusal: &Refusal) -> Self {
        let record = dead_letter(&position.0.topic, position.0.partition, record, refusal);
        Self {
            position,
            code: refusal.code,
            record,
        }
    }
}

/// The end of a wait.
enum Step {
    Answered {
        job: Job,
        delivery: Delivery<Vec<Number>>,
        is_late: bool,
    },
    JobDue(Job),
    Reread(Box<Rereader>, Round, Result<Found, KafkaError>),
    /// The answers for a round's records, in their order, and the offset that the search reached.
    RoundAnswered(Round, Vec<(Job, Delivery<Vec<Number>>)>, u64),
    MotionEnded(RecordPosition, Record, Result<(), Refusal>),
    Written(LetterWriter, Vec<(Letter, Result<(), KafkaError>)>),
    LettersDue(Vec<Letter>),
    Measured {
        all: usize,
        own: BTreeMap<TopicPartition, u64>,
    },
}

/// The work on one assignment of partitions. The next owner reads the open records again.
struct Assignment<'a> {
    bridge: &'a Bridge<'a>,
    ends: &'a Arc<PartitionReader>,
    progress: watch::Sender<Progress>,
    backlog: Backlog<Job>,
    /// The motions that wait for their turn. The backlog bounds their bytes.
    motions: VecDeque<(RecordPosition, Record, Box<Motion>)>,
    is_motion_in_flight: bool,
    throttled: Throttled,
    /// The reader is away while it reads.
    rereader: Option<Box<Rereader>>,
    is_in_round: bool,
    letters: Vec<Letter>,
    /// The writer is away while it writes.
    writer: Option<LetterWriter>,
    /// The newest record with an old event that the log does not have yet.
    old: Option<RecordPosition>,
    running: FuturesUnordered<LocalBoxFuture<'a, Result<Step, Failure>>>,
}

impl<'a> Assignment<'a> {
    fn new(
        bridge: &'a Bridge<'a>,
        ends: &'a Arc<PartitionReader>,
        progress: watch::Sender<Progress>,
    ) -> Self {
        let backlog = Backlog::new(
            progress
                .borrow()
                .places
                .iter()
                .map(|(tp, place)| (tp.clone(), place.offset)),
        );
        let writer = Some(LetterWriter {
            connection: bridge.settings.connection.clone(),
            sender: None,
        });
        let running = FuturesUnordered::new();

        let mut throttled = Throttled::default();
        for (tp, place) in &progress.borrow().places {
            throttled.restore((tp.clone(), place.offset), &place.metadata, Instant::now());
        }
        let rereader = Some(Box::new(Rereader::new(
            bridge.settings.connection.clone(),
            bridge.group(Direction::In),
            bridge.cluster.chain,
        )));

        let assignment = Self {
            bridge,
            ends,
            progress,
            backlog,
            motions: VecDeque::new(),
            is_motion_in_flight: false,
            throttled,
            rereader,
            is_in_round: false,
            letters: Vec::new(),
            writer,
            old: None,
            running,
        };
        assignment.measure(Duration::ZERO);
        assignment
    }

    fn on_record(&mut self, tp: TopicPartition, record: Record) {
        let position = (tp, record.offset);
        match Content::of(&position.0.topic, &record, self.bridge.cluster.chain) {
            Ok(Content::Motion(motion)) => {
                if self.backlog.open(&position, record.memory_size()) {
                    self.motions.push_back((position.clone(), record, motion));
                }
            }
            Ok(Content::Bundle(bundle)) => {
                if self.backlog.open(&position, record.memory_size()) {
                    let job = Job::new(position.0.clone(), record, bundle);
                    if self.throttled.passes_over(&position.0, job.key()) && !job.has_command() {
                        self.leave_in_kafka(job);
                    } else {
                        self.queue(job);
                    }
                }
            }
            Err(refusal) => {
                let letter = Letter::new(position.clone(), &record, &refusal);
                if self.backlog.open(&position, letter.record.memory_size()) {
                    self.letters.push(letter);
                }
            }
        }

        self.publish(&position.0);
    }

    fn on_skipped(&mut self, tp: TopicPartition, record: &Record, refusal: &Refusal) {
        self.bridge.metrics.values.skipped.inc();
        tracing::warn!(event = "record_skipped", partition = %tp, offset = record.offset, cause = %refusal.note);

        let position = (tp, record.offset);
        let letter = Letter::new(position.clone(), record, refusal);
        // The letter is due even if another record has claimed the same offset, and is still open.
        self.backlog
            .open_beside(&position, letter.record.memory_size());
        self.letters.push(letter);
        self.publish(&position.0);
    }

    fn on_reached(&mut self, position: &RecordPosition) {
        self.backlog.reach(position);
        self.publish(&position.0);
    }

    fn on_step(&mut self, step: Step) {
        match step {
            Step::Answered {
                job,
                delivery,
                is_late,
            } => {
                self.backlog.answered(job.weight(), is_late);
                self.on_delivery(job, delivery);
            }
            Step::JobDue(job) => self.queue(job),
            Step::Reread(rereader, round, found) => {
                self.rereader = Some(rereader);
                self.on_reread(round, found);
            }
            Step::RoundAnswered(round, answers, reached) => {
                self.on_round_answered(&round, answers, reached)
            }
            Step::MotionEnded(position, record, result) => {
                self.is_motion_in_flight = false;
                match result {
                    Ok(()) => self.finish(&position),
                    Err(refusal) => self.letters.push(Letter::new(position, &record, &refusal)),
                }
            }
            Step::Written(writer, results) => {
                self.writer = Some(writer);
                self.on_written(results);
            }
            Step::LettersDue(letters) => self.letters.extend(letters),
            Step::Measured { all, own } => {
                self.bridge
                    .metrics
                    .values
                    .source_partitions
                    .set(all.try_into().unwrap_or(i64::MAX));
                self.report(&own);
                self.measure(INTERVAL);
            }
        }
    }

    fn on_delivery(&mut self, job: Job, delivery: Delivery<Vec<Number>>) {
        match delivery {
            Delivery::Decided(numbers) => self.on_used(job, &numbers),
            Delivery::Refused(refusal) if refusal.code == Code::QuotaExceeded => {
                if !self.throttled.passes_over(&job.position.0, job.key()) {
                    let (partition, offset) = &job.position;
                    let key = job.bundle.seal().producer();
                    tracing::warn!(event = "key_throttled", %key, %partition, offset, cause = %refusal.note);
                }
                self.leave_in_kafka(job);
            }
            Delivery::Refused(refusal) => {
                self.letters
                    .push(Letter::new(job.position, &job.record, &refusal))
            }
            Delivery::Busy => self.retry_later(job),
        }
    }

    fn retry_later(&self, mut job: Job) {
        self.running.push(Box::pin(async move {
            job.backoff.wait().await;
            Ok(Step::JobDue(job))
        }));
    }

    /// Hands an open record over to the rounds of its key.
    fn leave_in_kafka(&mut self, job: Job) {
        if self.throttled.add(&job.position, job.key(), Instant::now()) {
            self.finish(&job.position);
        } else {
            self.retry_later(job);
        }
    }

    /// Begins a round if one is due. The member reports its position every second, which brings
    /// the loop here.
    fn begin_round(&mut self) {
        if self.is_in_round {
            return;
        }
        // A round can add dead letters, which a full partition has no memory for.
        let may_read = |tp: &TopicPartition| !self.backlog.is_full(tp);
        if let Some(round) = self.throttled.begin_round(Instant::now(), may_read)
            && let Some(mut rereader) = self.rereader.take()
        {
            self.is_in_round = true;
            self.running.push(Box::pin(blocking(move || {
                let found = rereader.read(&round);
                Step::Reread(rereader, round, found)
            })));
        }
    }

    fn on_reread(&mut self, round: Round, found: Result<Found, KafkaError>) {
        let found = match found {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!(event = "kafka_read", partition = %round.tp, %error);
                let end = RoundEnd {
                    reached: round.from,
                    done: 0,
                    wait: Some(INTERVAL),
                };
                return self.end_round(&round, end);
            }
        };
        if found.has_lost_records {
            let note = format!(
                "{} no longer has offset {}, from which a key over its quota has waited",
                round.tp, round.from
            );
            self.bridge.metrics.reset("expired", &note);
        }

        let cluster = &self.bridge.cluster;
        self.running.push(Box::pin(async move {
            let submissions = found.records.into_iter().map(|(record, bundle)| {
                let job = Job::new(round.tp.clone(), record, bundle);
                async move {
                    let partition = job.position.0.partition;
                    let delivery = cluster.submit_from_partition(partition, &job.bundle).await;
                    (job, delivery)
                }
            });
            let answers = join_all(submissions).await;
            Ok(Step::RoundAnswered(round, answers, found.reached))
        }));
    }

    /// Handles the answers up to the first record that must wait. The next round repeats the rest.
    fn on_round_answered(
        &mut self,
        round: &Round,
        answers: Vec<(Job, Delivery<Vec<Number>>)>,
        reached: u64,
    ) {
        let mut end = RoundEnd {
            reached,
            done: 0,
            wait: None,
        };
        for (job, delivery) in answers {
            end.wait = match &delivery {
                Delivery::Busy => Some(Duration::ZERO),
                Delivery::Refused(refusal) if refusal.code == Code::QuotaExceeded => {
                    Some(Duration::from_millis(refusal.retry_after_ms.unwrap_or(0)))
                }
                Delivery::Decided(_) | Delivery::Refused(_) => None,
            };
            if end.wait.is_some() {
                end.reached = job.position.1;
                break;
            }

            // If the record needs a dead letter, it holds the partition's offset until that is stored.
            self.backlog.reopen(&job.position, job.record.memory_size());
            self.on_delivery(job, delivery);
            end.done = end.done.saturating_add(1);
        }
        self.end_round(round, end);
    }

    fn end_round(&mut self, round: &Round, end: RoundEnd) {
        self.is_in_round = false;
        self.throttled.end_round(round, end, Instant::now());
        self.publish(&round.tp);
    }

    fn on_used(&mut self, job: Job, numbers: &[Number]) {
        let mut conflict = None;
        for (signed, number) in job.bundle.events().iter().zip(numbers) {
            match number {
                Number::Own { .. } => self.bridge.metrics.values.events.inc(),
                Number::Old => {
                    self.bridge.metrics.values.old_events.inc();
                    self.old = Some(job.position.clone());
                }
                Number::Taken | Number::Unused => conflict = conflict.or(Some(signed.event())),
            }
        }

        let Some(event) = conflict else {
            return self.finish(&job.position);
        };
        let note = format!(
            "another event has used seq {} of stream {}; sign this event again with an unused seq",
            event.seq, event.stream
        );
        self.letters.push(Letter::new(
            job.position,
            &job.record,
            &Refusal::new(Code::EventSeqUsed, note),
        ));
    }

    fn on_written(&mut self, results: Vec<(Letter, Result<(), KafkaError>)>) {
        let mut failed = Vec::new();
        for (letter, result) in results {
            let topic = letter.position.0.topic.as_str();
            if let Err(error) = result {
                if failed.is_empty() {
                    let remedy = format!(
                        "check that {topic}.dlq exists, and that this bridge may write to it"
                    );
                    tracing::error!(event = "dead_letter_failed", %error, remedy);
                }
                failed.push(letter);
            } else {
                self.bridge
                    .metrics
                    .values
                    .dead_letters
                    .with_label_values(&[topic, letter.code.name()])
                    .inc();
                self.finish(&letter.position);
            }
        }

        if !failed.is_empty() {
            self.running.push(Box::pin(async move {
                pause(INTERVAL).await;
                Ok(Step::LettersDue(failed))
            }));
        }
    }

    fn queue(&mut self, job: Job) {
        let weight = job.weight();
        self.backlog.queue(&job.position.clone(), job, weight);
    }

    fn submit(&mut self) {
        let cluster = &self.bridge.cluster;
        while let Some(job) = self.backlog.take() {
            self.running.push(Box::pin(async move {
                let began = Instant::now();
                let delivery = cluster
                    .submit_from_partition(job.position.0.partition, &job.bundle)
                    .await;
                Ok(Step::Answered {
                    job,
                    delivery,
                    is_late: began.elapsed() > PATIENCE,
                })
            }));
        }
    }

    fn submit_motion(&mut self) {
        if !self.is_motion_in_flight
            && let Some((position, record, motion)) = self.motions.pop_front()
        {
            self.is_motion_in_flight = true;
            let cluster = &self.bridge.cluster;
            self.running.push(Box::pin(async move {
                Ok(Step::MotionEnded(
                    position,
                    record,
                    cluster
                        .submit_motion(motion.signed.id(), &motion.bytes)
                        .await,
                ))
            }));
        }
    }

    fn write_letters(&mut self) {
        if let Some(writer) = self.writer.take_if(|_| !self.letters.is_empty()) {
            let letters = self
                .letters
                .drain(..self.letters.len().min(LETTERS_MAX))
                .collect();
            self.running
                .push(Box::pin(blocking(move || writer.write(letters))));
        }
    }

    fn finish(&mut self, position: &RecordPosition) {
        self.backlog.finish(position);
        self.publish(&position.0);
    }

    fn publish(&self, tp: &TopicPartition) {
        self.progress.send_modify(|Progress { places, paused }| {
            if let Some((place, offset)) = places.get_mut(tp).zip(self.backlog.offset(tp)) {
                place.offset = offset;
                place.metadata = self.throttled.stored(tp);
            }
            if self.backlog.is_full(tp) {
                paused.insert(tp.clone());
            } else {
                paused.remove(tp);
            }
        });
    }

    fn measure(&self, after: Duration) {
        let ends = Arc::clone(self.ends);
        let partitions: Vec<_> = self.progress.borrow().places.keys().cloned().collect();
        let measure = move || {
            // Only this count reveals a partition that the group has given to a stranger, or to
            // nobody.
            let all = SOURCES
                .iter()
                .filter_map(|topic| ends.partitions(topic).ok())
                .flatten();
            Step::Measured {
                all: all.count(),
                own: ends.ends(partitions),
            }
        };

        self.running.push(Box::pin(async move {
            pause(after).await;
            blocking(measure).await
        }));
    }

    fn report(&mut self, ends: &BTreeMap<TopicPartition, u64>) {
        let metrics = &self.bridge.metrics.values;
        for (tp, end) in ends {
            let Some(offset) = self.backlog.offset(tp) else {
                continue;
            };
            let offset = self
                .throttled
                .oldest(tp)
                .map_or(offset, |oldest| oldest.min(offset));
            let labels = [&tp.topic, &tp.partition.to_string()];
            metrics
                .offset
                .with_label_values(&labels)
                .set(offset.cast_signed());
            metrics
                .lag
                .with_label_values(&labels)
                .set(end.saturating_sub(offset).cast_signed());
        }

        if let Some((tp, offset)) = self.old.take() {
            let note = "these numbers were used too long ago to compare, so the bridge takes the events as repeats";
            tracing::warn!(event = "old_events", total = metrics.old_events.get(), partition = %tp, offset, note);
        }
    }
}

/// Writes dead letters. The writer connects when it is first used, and again after an error.
struct LetterWriter {
    connection: Connection,
    sender: Option<Sender>,
}

impl LetterWriter {
    fn write(mut self, letters: Vec<Letter>) -> Step {
        let results = match self
            .sender
            .take()
            .map_or_else(|| Sender::connect(&self.connection), Ok)
        {
            Ok(sender) => deliver(self.sender.insert(sender), &letters),
            Err(error) => vec![Err(error); letters.len()],
        };

        if results.iter().any(Result::is_err) {
            self.sender = None;
        }
        Step::Written(self, letters.into_iter().zip(results).collect())
    }
}

/// A topic may have a lower limit than its source, and refuses a whole batch. Such letters go
/// alone, and then truncated.
fn deliver(sender: &Sender, letters: &[Letter]) -> Vec<Result<(), KafkaError>> {
    let addressed = |letter: &Letter| {
        (
            format!("{}.dlq", letter.position.0.topic),
            letter.record.clone(),
        )
    };
    let records: Vec<_> = letters.iter().map(addressed).collect();
    let mut results = sender.deliver(&records);

    for ((topic, record), result) in records.iter().zip(&mut results) {
        for form in [std::convert::identity, shortened] {
            if result.as_ref().is_err_and(KafkaError::refuses_record) {
                *result = sender
                    .deliver(&[(topic.clone(), form(record.clone()))])
                    .into_iter()
                    .collect();
            }
        }
    }
    results
}

#[cfg(test)]
mod tests;
