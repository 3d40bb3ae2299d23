//! The gateway's consume-transform-produce loop.
//!
//! A gateway reads as a member of a consumer group. Each batch of events, dead letters, offsets and
//! checkpoints is written in one transaction, so a crashed gateway's successor resumes at the last commit.
//!
//! A partition without a checkpoint waits until the chain has decided its stream's waiting events, and a source waits while
//! it lacks its keys. The other partitions go on meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_client::{DenyClauses, UnsignedEvent};
use cybermesh_ingest::kafka::{Connection, KafkaError, TopicPartition};
use cybermesh_ingest::source::{Record, dead_letter};
use cybermesh_proto::Kid;
use cybermesh_service::time::now_us;
use cybermesh_service::traces;
use rdkafka::error::KafkaError as Error;

use crate::encryption::{BatchKeys, names};
use crate::kafka_group::{Committed, Group, Read};
use crate::{
    BacklogWatch, Origin, STREAMS_MAX, Settings, Source, StartAt, Stream, StreamProgress,
    TRANSACTION_RECORDS_MAX, Watermarks, resume_point,
};

/// The interval at which a waiting gateway asks the chain again, and an idle gateway checks its offsets.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A source without keys waits 9 times as long as its last attempt took, so a silent store of persons costs the other
/// sources a tenth of their time.
const PAUSE_FACTOR: u32 = 9;

/// Signs the events of each source with its key, and looks that key up on the chain.
pub trait GatewaySigner {
    /// Returns the ID of the signing key, and the newest known `deny` rules for it.
    fn producer(&self, source: &Source) -> Result<(Kid, Arc<DenyClauses>), String>;

    /// Returns the keys for a batch with these persons, or `None` if the source has to wait for them.
    fn keys(&self, source: &Source, names: &[String]) -> Option<BatchKeys>;

    /// Signs consecutive events of one stream, and returns their encoded bundles.
    fn sign(&mut self, source: &Source, events: Vec<UnsignedEvent>) -> Result<Vec<Vec<u8>>, String>;

    /// Asks a node for the highest sequence number that the chain has seen in `stream`.
    fn progress(&mut self, source: &Source, stream: u32) -> Result<StreamProgress, String>;
}

/// An error that ends a [`Gateway`]. A new instance resumes at the last commit.
#[derive(Clone, Debug, thiserror::Error)]
pub enum GatewayError {
    /// The broker is unreachable or refused a request.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// The signer could not sign or could not query the chain.
    #[error("{0}")]
    Signer(String),
    /// The source topics have more partitions than a key has streams. A restart does not help.
    #[error("the sources of one key have {0} partitions, and a key has {STREAMS_MAX} streams")]
    TooManyPartitions(usize),
    /// The group has lost the offset of an assigned partition, so the client's position may belong to another log.
    #[error(
        "the group has lost its offset in {0}, which was probably deleted; the gateway starts the topic anew"
    )]
    OffsetLost(String),
}

impl From<Error> for GatewayError {
    fn from(error: Error) -> Self {
        Self::Kafka(error.into())
    }
}

/// An assigned partition that the gateway does not read yet.
struct Assigned {
    tp: TopicPartition,
    committed: Option<Committed>,
    /// The ends of the log at the assignment, so that a new source skips no record that arrives during the wait.
    log: Watermarks,
    backlog: BacklogWatch,
}

/// A source that has found no keys for a batch.
struct Stalled {
    /// The persons of that batch.
    names: Vec<String>,
    since: Instant,
    pause: Duration,
}

/// The content of the next transaction.
#[derive(Default)]
struct Draft {
    /// The events of each partition.
    events: BTreeMap<TopicPartition, Vec<UnsignedEvent>>,
    /// The dead letters, each with its topic.
    dead_letters: Vec<(String, Record)>,
    checkpoints: BTreeMap<TopicPartition, Committed>,
}

/// One gateway instance, which is a member of the consumer group.
pub struct Gateway<'a> {
    settings: &'a Settings,
    group: Group,
    /// Whether the broker stores the offsets of a transaction. The embedded broker does not.
    stores_offsets: bool,
    /// The assigned partitions without a resume point.
    waiting: Vec<Assigned>,
    /// The time of the last question to the chain, or of the last check of the offsets.
    last_check: Option<Instant>,
    /// The stream and the next offset of each other assigned partition.
    streams: BTreeMap<TopicPartition, (Stream, u64)>,
    /// The sources whose partitions are not read, by topic.
    stalled: BTreeMap<String, Stalled>,
}

impl<'a> Gateway<'a> {
    /// Joins the group. `id` is the transactional ID and must be unique.
    pub fn new(connection: &Connection, settings: &'a Settings, id: &str) -> Result<Self, GatewayError> {
        Ok(Self {
            settings,
            group: Group::join(connection, settings, id)?,
            stores_offsets: !connection.embedded,
            waiting: Vec::new(),
            last_check: None,
            streams: BTreeMap::new(),
            stalled: BTreeMap::new(),
        })
    }

    /// Returns whether the gateway has partitions, and reads all of them.
    pub(crate) fn is_reading(&self) -> bool {
        !self.streams.is_empty() && self.waiting.is_empty() && self.stalled.is_empty()
    }

    /// Processes one batch. An error consumes the gateway, and the next instance rereads the batch.
    pub fn poll(mut self, signer: &mut dyn GatewaySigner) -> Result<Self, GatewayError> {
        let mut batch = Vec::new();
        match self.group.read()? {
            Read::Records(records) => batch = records,
            Read::Assigned(tps) => self.on_assigned(tps)?,
        }
        // A waiting partition is at the end of its log at first, and is read again after the wait.
        batch.retain(|(tp, _)| self.streams.contains_key(tp));
        let is_check_due = self.last_check.is_none_or(|last| last.elapsed() >= CHECK_INTERVAL);
        if is_check_due || !batch.is_empty() {
            self.check_offsets()?;
            self.process(batch, signer)?;
        }
        if is_check_due {
            self.resume(signer)?;
            self.retry_stalled(signer)?;
            self.last_check = Some(Instant::now());
        }
        Ok(self)
    }

    /// Writes the events and dead letters of a batch, in as few transactions as the bound on numbers allows.
    fn process(
        &mut self,
        batch: Vec<(TopicPartition, Record)>,
        signer: &mut dyn GatewaySigner,
    ) -> Result<(), GatewayError> {
        let mut draft = Draft::default();
        let mut dead_letters = Vec::new();
        let (start_us, mut spans) = (now_us(), Vec::new());
        let (settings, mut mapped) = (self.settings, Vec::new());
        for (tp, record) in batch {
            let Some(source) = settings.source(&tp.topic) else { continue };
            mapped.push((source, source.mapping.events(&record), tp, record));
        }
        let (mut keys, mut is_any_stalled) = (BTreeMap::new(), false);
        for source in &settings.sources {
            let records = mapped.iter().filter(|(of, ..)| of.topic == source.topic);
            if records.clone().next().is_some() {
                let names = names(records.flat_map(|(_, events, ..)| events.iter().flatten()));
                match self.keys_or_stall(source, names, signer) {
                    Some(found) => drop(keys.insert(&source.topic, found)),
                    None => is_any_stalled = true,
                }
            }
        }
        for (source, events, tp, mut record) in mapped {
            let Some(keys) = keys.get(&source.topic) else { continue };
            let Some((stream, next_offset)) = self.streams.get_mut(&tp) else { continue };
            *next_offset = record.offset.saturating_add(1);
            let (producer, rules) = signer.producer(source).map_err(GatewayError::Signer)?;
            let has_new_rules = stream.adopt(Origin::of_partition(producer, &source.mapping, &rules, keys));
            if has_new_rules {
                draft.checkpoints.insert(tp.clone(), (record.offset, Some(stream.checkpoint().clone())));
            }
            let (events, refusal) = stream.next_events(events, &source.mapping, &rules, keys);
            let checkpoint = stream.checkpoint().clone();
            let count = draft.events.values().map(Vec::len).fold(events.len(), usize::saturating_add);
            if has_new_rules || count as u64 > TRANSACTION_RECORDS_MAX {
                self.commit(std::mem::take(&mut draft), signer)?;
            }
            spans.extend(
                events.iter().filter_map(|event| traces::gateway_span(&event.bytes, &source.topic, start_us)),
            );
            draft.events.entry(tp.clone()).or_default().extend(events);
            if let Some(refusal) = refusal {
                if source.mapping.reader().is_some() {
                    record = Record { offset: record.offset, ..Record::default() };
                }
                let letter = dead_letter(&tp.topic, tp.partition, &record, &refusal);
                draft.dead_letters.push((source.dead_letter_topic(), letter));
                dead_letters.push((tp.clone(), record.offset, refusal));
            }
            draft.checkpoints.insert(tp, (record.offset.saturating_add(1), Some(checkpoint)));
        }
        if !draft.checkpoints.is_empty() {
            self.commit(draft, signer)?;
        }
        if is_any_stalled {
            self.assign()?;
        }
        spans.into_iter().for_each(|span| traces::end(span, now_us()));
        if let Some((tp, offset, refusal)) = dead_letters.first() {
            let topic = &tp.topic;
            let partition = tp.partition;
            let dead_letters = dead_letters.len();
            tracing::warn!(event = "gateway_dead_letters", dead_letters, topic, partition, offset, first = %refusal);
        }
        Ok(())
    }

    /// Signs the events of each partition in bundles, and writes the transaction.
    fn commit(&self, draft: Draft, signer: &mut dyn GatewaySigner) -> Result<(), GatewayError> {
        let mut records = draft.dead_letters;
        for (tp, events) in draft.events {
            let Some((source, (stream, _))) = self.settings.source(&tp.topic).zip(self.streams.get(&tp))
            else {
                continue;
            };
            for bundle in signer.sign(source, events).map_err(GatewayError::Signer)? {
                let key = Some(stream.record_key().into_bytes());
                records.push((source.to.clone(), Record { key, value: Some(bundle), ..Record::default() }));
            }
        }
        Ok(self.group.transact(&records, &draft.checkpoints)?)
    }

    /// Returns the keys for these persons, or else notes that the source waits.
    fn keys_or_stall(
        &mut self,
        source: &Source,
        names: Vec<String>,
        signer: &dyn GatewaySigner,
    ) -> Option<BatchKeys> {
        let began = Instant::now();
        let keys = signer.keys(source, &names);
        if keys.is_none() {
            let pause = began.elapsed().saturating_mul(PAUSE_FACTOR);
            self.stalled.insert(source.topic.clone(), Stalled { names, since: Instant::now(), pause });
        }
        keys
    }

    /// Continues the stalled sources whose keys have returned.
    fn retry_stalled(&mut self, signer: &dyn GatewaySigner) -> Result<(), GatewayError> {
        let (settings, count) = (self.settings, self.stalled.len());
        let due = self.stalled.extract_if(.., |_, stalled| stalled.since.elapsed() >= stalled.pause);
        for (topic, stalled) in Vec::from_iter(due) {
            if let Some(source) = settings.source(&topic) {
                self.keys_or_stall(source, stalled.names, signer);
            }
        }
        if self.stalled.len() < count { self.assign() } else { Ok(()) }
    }

    /// Reads the partitions that wait for nothing, each after its last processed record.
    fn assign(&self) -> Result<(), GatewayError> {
        let running = self.streams.iter().filter(|(tp, _)| !self.stalled.contains_key(&tp.topic));
        Ok(self.group.read_only(running.map(|(tp, (_, offset))| (tp, *offset)))?)
    }

    /// Gives up the previous partitions, and looks up the offsets of the new ones.
    fn on_assigned(&mut self, tps: Vec<TopicPartition>) -> Result<(), GatewayError> {
        self.streams.clear();
        self.waiting.clear();
        self.last_check = None;
        self.stalled.clear();
        if tps.is_empty() {
            return Ok(());
        }
        self.check_partition_count()?;
        let mut offsets = self.group.committed(tps.iter())?;
        for tp in tps {
            let committed = offsets.remove(&tp);
            let log = self.group.watermarks(&tp)?;
            self.waiting.push(Assigned { tp, committed, log, backlog: BacklogWatch::default() });
        }
        Ok(())
    }

    /// Starts reading the waiting partitions that have a resume point, and commits these before any event is sent.
    fn resume(&mut self, signer: &mut dyn GatewaySigner) -> Result<(), GatewayError> {
        let count = self.waiting.len();
        let is_first_attempt = self.last_check.is_none();
        let mut ready = Vec::new();
        let mut starts = BTreeMap::new();
        for Assigned { tp, committed, log, backlog } in &mut self.waiting {
            let Some(source) = self.settings.source(&tp.topic) else { continue };
            let number = source.stream(tp.partition).ok_or(GatewayError::TooManyPartitions(count))?;
            let (producer, rules) = signer.producer(source).map_err(GatewayError::Signer)?;
            // Only the keys can confirm a checkpoint. The first commit fixes a new source's start, and must not wait.
            let no_keys = || (!matches!(committed, Some((_, Some(_))))).then(BatchKeys::default);
            let Some(keys) = signer.keys(source, &[]).or_else(no_keys) else { continue };
            let origin = Origin::of_partition(producer, &source.mapping, &rules, &keys);
            let highest_seq = || {
                let progress = signer.progress(source, number)?;
                if progress.highest_seq == 0 && committed.is_none() && source.begin == StartAt::Newest {
                    starts.insert(tp.clone(), (log.high, None));
                }
                Ok(backlog.observe(progress))
            };
            let resume = resume_point(committed.clone(), *log, source.begin, &origin, highest_seq);
            if let Some(resume) = resume.map_err(GatewayError::Signer)? {
                ready.push((tp.clone(), number, origin, resume));
            }
        }
        if ready.len() < count && is_first_attempt {
            let note =
                "a stream waits for its keys, or has no checkpoint and waits until its events are decided";
            tracing::info!(event = "gateway_waiting", note);
            // A restart or a rebalance during the wait must not move the start of a new source.
            if !starts.is_empty() {
                self.group.transact(&[], &starts)?;
            }
        }
        if ready.is_empty() {
            return Ok(());
        }
        let mut checkpoints = BTreeMap::new();
        for (tp, number, origin, resume) in ready {
            let topic = tp.topic.as_str();
            let partition = tp.partition;
            let offset = resume.offset;
            let seq = resume.next_seq;
            tracing::info!(event = "gateway_resume", topic, partition, offset, stream = number, seq);
            let stream = Stream::new(number, origin, seq);
            if !resume.is_committed {
                checkpoints.insert(tp.clone(), (offset, Some(stream.checkpoint().clone())));
            }
            self.waiting.retain(|assigned| assigned.tp != tp);
            self.streams.insert(tp, (stream, offset));
        }
        if !checkpoints.is_empty() {
            self.group.transact(&[], &checkpoints)?;
        }
        self.assign()
    }

    /// Fails if a source topic was recreated. The client may continue at its old offset without an error, but Kafka
    /// deletes a group's offsets with their topic.
    fn check_offsets(&self) -> Result<(), GatewayError> {
        if !self.stores_offsets || self.streams.is_empty() {
            return Ok(());
        }
        let committed = self.group.committed(self.streams.keys())?;
        match self.streams.keys().find(|tp| !committed.contains_key(tp)) {
            Some(tp) => Err(GatewayError::OffsetLost(tp.topic.clone())),
            None => Ok(()),
        }
    }

    /// Fails if the source topics have more partitions than a key has streams.
    fn check_partition_count(&self) -> Result<(), GatewayError> {
        let mut keys: Vec<_> = self.settings.single_stream_keys().map(|key| (key, 1)).collect();
        for source in &self.settings.sources {
            keys.push((&source.key, self.group.partition_count(&source.topic)?));
        }
        let streams_of = |key| keys.iter().filter(|(other, _)| *other == key).map(|(_, count)| count).sum();
        let count: usize = keys.iter().map(|(key, _)| streams_of(*key)).max().unwrap_or(0);
        if count <= STREAMS_MAX as usize { Ok(()) } else { Err(GatewayError::TooManyPartitions(count)) }
    }
}
