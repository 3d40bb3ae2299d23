//! The gateway's consume-transform-produce loop.
//!
//! A gateway reads as a member of a consumer group. Each batch of events, dead letters, offsets and
//! checkpoints is written in one transaction, so a crashed gateway's successor resumes at the last commit.
//!
//! If a partition has no checkpoint, the gateway reads nothing until the chain has decided the stream's waiting events.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use cybermesh_client::{DenyRules, UnsignedEvent};
use cybermesh_ingest::kafka::{
    Connection, KafkaError, Polled, REQUEST_TIMEOUT, RETRY_BACKOFF_MS, TopicPartition, await_deliveries,
    headers, is_out_of_range, kafka_offset, kafka_partition, record, text,
};
use cybermesh_ingest::source::{Record, dead_letter};
use cybermesh_proto::Kid;
use cybermesh_service::time::now_us;
use cybermesh_service::traces;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext, ConsumerGroupMetadata};
use rdkafka::error::KafkaError as Error;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{ClientContext, Offset, TopicPartitionList};

use crate::encryption::{BatchKeys, names};
use crate::{
    BacklogWatch, Batch, Checkpoint, Origin, STREAMS_MAX, Settings, Source, StartAt, Stream, StreamProgress,
    TRANSACTION_RECORDS_MAX, Watermarks, resume_point,
};

/// The interval at which a waiting gateway asks the chain again, and an idle gateway checks its offsets.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delivery timeout of a batch, and the session timeout of a group member.
const TIMEOUT_MS: &str = "10000";
const TIMEOUT: Duration = Duration::from_secs(10);
/// The heartbeat interval, which bounds the time until a member learns of a rebalance.
const HEARTBEAT_MS: &str = "1000";
/// The transaction timeout. A gateway killed during a transaction blocks its successor for this long.
const TRANSACTION_MS: &str = "15000";

/// Signs the events of each source with its key, and looks that key up on the chain.
pub trait GatewaySigner {
    /// Returns the ID of the signing key, and the newest known `deny` rules for it.
    fn producer(&self, source: &Source) -> Result<(Kid, Arc<DenyRules>), String>;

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
    /// A source waits for its reader's key or for the store of persons, and has logged that.
    #[error("a source waits for its keys")]
    NotReady,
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

/// Stores the newest partition assignment until the gateway takes it.
#[derive(Default)]
struct RebalanceListener(Mutex<Option<Vec<TopicPartition>>>);

impl ClientContext for RebalanceListener {}

impl ConsumerContext for RebalanceListener {
    /// Assigns new partitions at their end offset. [`Gateway::resume`] sets the real offsets before the next
    /// record is read.
    fn rebalance(
        &self,
        consumer: &BaseConsumer<Self>,
        rebalance: RDKafkaRespErr,
        list: &mut TopicPartitionList,
    ) {
        let mut tps = Vec::new();
        let done = if rebalance == RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS {
            tps.extend(list.elements().iter().filter_map(text::partition_of));
            list.set_all_offsets(Offset::End).and_then(|()| consumer.assign(list))
        } else {
            consumer.unassign()
        };
        if let Err(error) = done {
            tracing::warn!(event = "gateway_rebalance", %error);
        }
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(tps);
    }
}

/// A committed offset, and the checkpoint in its metadata.
type Committed = (u64, Option<Checkpoint>);

/// An assigned partition that the gateway does not read yet.
struct Assigned {
    tp: TopicPartition,
    committed: Option<Committed>,
    /// The ends of the log at the assignment, so that a new source skips no record that arrives during the wait.
    log: Watermarks,
    backlog: BacklogWatch,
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
    consumer: BaseConsumer<RebalanceListener>,
    producer: BaseProducer,
    /// Whether the broker stores the offsets of a transaction. The embedded broker does not.
    stores_offsets: bool,
    /// The assigned partitions, until all of them have a resume point.
    waiting: Vec<Assigned>,
    /// The time of the last question to the chain, or of the last check of the offsets.
    last_check: Option<Instant>,
    /// The streams of the assigned partitions, after the wait.
    streams: BTreeMap<TopicPartition, Stream>,
    /// The group metadata at the time of the assignment. The broker refuses commits once the metadata is
    /// stale.
    member: Option<ConsumerGroupMetadata>,
}

impl<'a> Gateway<'a> {
    /// Joins the group. `id` is the transactional ID and must be unique.
    pub fn new(connection: &Connection, settings: &'a Settings, id: &str) -> Result<Self, GatewayError> {
        let mut producer = connection.producer(Some(id));
        producer.set("transaction.timeout.ms", TRANSACTION_MS).set("delivery.timeout.ms", TIMEOUT_MS);
        let producer: BaseProducer = producer.create()?;
        producer.init_transactions(TIMEOUT)?;
        // With `read_committed`, fetching the group's offsets waits for the open transactions of other
        // members.
        let mut consumer = connection.consumer(&settings.group, true);
        consumer
            .set("partition.assignment.strategy", "range")
            .set("retry.backoff.ms", RETRY_BACKOFF_MS)
            .set("session.timeout.ms", TIMEOUT_MS)
            .set("heartbeat.interval.ms", HEARTBEAT_MS);
        let consumer: BaseConsumer<RebalanceListener> =
            consumer.create_with_context(RebalanceListener::default())?;
        let topics: Vec<_> = settings.sources.iter().map(|source| source.topic.as_str()).collect();
        consumer.subscribe(&topics)?;
        Ok(Self {
            settings,
            consumer,
            producer,
            stores_offsets: !connection.embedded,
            waiting: Vec::new(),
            last_check: None,
            streams: BTreeMap::new(),
            member: None,
        })
    }

    /// Processes one batch. An error consumes the gateway, and the next instance rereads the batch.
    pub fn poll(mut self, signer: &mut dyn GatewaySigner) -> Result<Self, GatewayError> {
        let batch = self.read_batch()?;
        let is_check_due = self.last_check.is_none_or(|last| last.elapsed() >= CHECK_INTERVAL);
        if !self.waiting.is_empty() {
            // The batch was read from the end of the log, and is read again after the wait.
            if is_check_due {
                self.resume(signer)?;
            }
            return Ok(self);
        }
        if batch.is_empty() {
            if is_check_due {
                self.check_offsets()?;
            }
            return Ok(self);
        }
        self.check_offsets()?;
        self.process(batch, signer)?;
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
        let mut mapped = Vec::new();
        for (tp, record) in batch {
            let Some(source) = self.settings.source(&tp.topic) else { continue };
            mapped.push((source, source.mapping.events(&record), tp, record));
        }
        let mut keys = BTreeMap::new();
        for source in &self.settings.sources {
            let records = mapped.iter().filter(|(of, ..)| of.topic == source.topic);
            if records.clone().next().is_some() {
                let names = names(records.flat_map(|(_, events, ..)| events.iter().flatten()));
                keys.insert(&source.topic, signer.keys(source, &names).ok_or(GatewayError::NotReady)?);
            }
        }
        for (source, events, tp, mut record) in mapped {
            let keys = keys.get(&source.topic).ok_or(GatewayError::NotReady)?;
            let Some(stream) = self.streams.get_mut(&tp) else { continue };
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
        self.commit(draft, signer)?;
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
            let Some((source, stream)) = self.settings.source(&tp.topic).zip(self.streams.get(&tp)) else {
                continue;
            };
            for bundle in signer.sign(source, events).map_err(GatewayError::Signer)? {
                let key = Some(stream.record_key().into_bytes());
                records.push((source.to.clone(), Record { key, value: Some(bundle), ..Record::default() }));
            }
        }
        self.transact(&records, &draft.checkpoints)
    }

    /// Reads the next batch. A rebalance discards the records read so far, because their partitions may have
    /// moved.
    fn read_batch(&mut self) -> Result<Vec<(TopicPartition, Record)>, GatewayError> {
        let mut batch = Batch::new();
        while let Some(wait) = batch.wait() {
            let polled = self.consumer.poll(wait).transpose();
            let rebalance = self.consumer.context().0.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some(tps) = rebalance {
                self.on_assigned(tps)?;
                return Ok(Vec::new());
            }
            match polled {
                Ok(Some(message)) => {
                    let Polled::Record(tp, record) = record(&message) else { continue };
                    batch.push(tp, record);
                }
                Ok(None) => break,
                Err(error) if is_fatal(&error) => return Err(error.into()),
                // The client recovers from other errors automatically.
                Err(error) => tracing::warn!(event = "gateway_read", %error),
            }
        }
        Ok(batch.records)
    }

    /// Gives up the previous partitions, and looks up the offsets of the new ones.
    fn on_assigned(&mut self, tps: Vec<TopicPartition>) -> Result<(), GatewayError> {
        self.streams.clear();
        self.waiting.clear();
        self.last_check = None;
        self.member = self.consumer.group_metadata();
        if tps.is_empty() {
            return Ok(());
        }
        self.check_partition_count()?;
        let mut offsets = self.committed(tps.iter())?;
        for tp in tps {
            let committed = offsets.remove(&tp);
            let log = self.watermarks(&tp)?;
            self.waiting.push(Assigned { tp, committed, log, backlog: BacklogWatch::default() });
        }
        Ok(())
    }

    /// Starts reading if each assigned partition has a resume point, and commits these before any event is sent.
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
        self.last_check = Some(Instant::now());
        if ready.len() < count {
            if is_first_attempt {
                let note = "a stream waits for its keys, or has no checkpoint and waits until its events are decided";
                tracing::info!(event = "gateway_waiting", note);
                // A restart or a rebalance during the wait must not move the start of a new source.
                if !starts.is_empty() {
                    self.transact(&[], &starts)?;
                }
            }
            return Ok(());
        }
        self.waiting.clear();
        let mut list = TopicPartitionList::new();
        let mut checkpoints = BTreeMap::new();
        for (tp, number, origin, resume) in ready {
            let topic = tp.topic.as_str();
            let partition = tp.partition;
            let offset = resume.offset;
            let seq = resume.next_seq;
            tracing::info!(event = "gateway_resume", topic, partition, offset, stream = number, seq);
            list.add_partition_offset(topic, kafka_partition(partition), kafka_offset(offset))?;
            let stream = Stream::new(number, origin, seq);
            if !resume.is_committed {
                checkpoints.insert(tp.clone(), (offset, Some(stream.checkpoint().clone())));
            }
            self.streams.insert(tp, stream);
        }
        if !checkpoints.is_empty() {
            self.transact(&[], &checkpoints)?;
        }
        Ok(self.consumer.assign(&list)?)
    }

    /// Fails if a source topic was recreated. The client may continue at its old offset without an error, but Kafka
    /// deletes a group's offsets with their topic.
    fn check_offsets(&mut self) -> Result<(), GatewayError> {
        self.last_check = Some(Instant::now());
        if !self.stores_offsets || self.streams.is_empty() {
            return Ok(());
        }
        let committed = self.committed(self.streams.keys())?;
        match self.streams.keys().find(|tp| !committed.contains_key(tp)) {
            Some(tp) => Err(GatewayError::OffsetLost(tp.topic.clone())),
            None => Ok(()),
        }
    }

    /// Fails if the source topics have more partitions than a key has streams.
    fn check_partition_count(&self) -> Result<(), GatewayError> {
        let mut keys: Vec<_> = self.settings.single_stream_keys().map(|key| (key, 1)).collect();
        for source in &self.settings.sources {
            let found = self.consumer.fetch_metadata(Some(&source.topic), REQUEST_TIMEOUT)?;
            keys.extend(found.topics().iter().map(|topic| (&source.key, topic.partitions().len())));
        }
        let streams_of = |key| keys.iter().filter(|(other, _)| *other == key).map(|(_, count)| count).sum();
        let count: usize = keys.iter().map(|(key, _)| streams_of(*key)).max().unwrap_or(0);
        if count <= STREAMS_MAX as usize { Ok(()) } else { Err(GatewayError::TooManyPartitions(count)) }
    }

    /// Fetches the group's offsets and checkpoints. A partition without an offset is omitted.
    fn committed<'t>(
        &self,
        tps: impl Iterator<Item = &'t TopicPartition>,
    ) -> Result<BTreeMap<TopicPartition, Committed>, GatewayError> {
        let mut list = TopicPartitionList::new();
        for tp in tps {
            list.add_partition(&tp.topic, kafka_partition(tp.partition));
        }
        let mut committed = BTreeMap::new();
        let answer = self.consumer.committed_offsets(list, REQUEST_TIMEOUT)?;
        for entry in answer.elements() {
            entry.error()?;
            if let Some(tp) = text::partition_of(&entry)
                && let Offset::Offset(offset) = entry.offset()
                && let Ok(offset) = u64::try_from(offset)
            {
                committed.insert(tp, (offset, text::metadata_of(&entry).and_then(Checkpoint::parse)));
            }
        }
        Ok(committed)
    }

    fn watermarks(&self, tp: &TopicPartition) -> Result<Watermarks, GatewayError> {
        let (low, high) =
            self.consumer.fetch_watermarks(&tp.topic, kafka_partition(tp.partition), REQUEST_TIMEOUT)?;
        Ok(Watermarks { low: low.try_into().unwrap_or(0), high: high.try_into().unwrap_or(0) })
    }

    /// Writes records and checkpoints in one transaction.
    fn transact(
        &self,
        records: &[(String, Record)],
        checkpoints: &BTreeMap<TopicPartition, Committed>,
    ) -> Result<(), GatewayError> {
        self.producer.begin_transaction()?;
        let written = self.write(records, checkpoints);
        if written.is_err()
            && let Err(error) = self.producer.abort_transaction(TIMEOUT)
        {
            // The broker aborts the transaction after its timeout.
            tracing::warn!(event = "gateway_abort", %error);
        }
        Ok(written?)
    }

    fn write(
        &self,
        records: &[(String, Record)],
        checkpoints: &BTreeMap<TopicPartition, Committed>,
    ) -> Result<(), Error> {
        for (topic, record) in records {
            let mut message = BaseRecord::<[u8], [u8]>::to(topic).headers(headers(record));
            message.key = record.key.as_deref();
            message.payload = record.value.as_deref();
            self.producer.send(message).map_err(|(error, _)| error)?;
        }
        // A commit with outstanding deliveries would wait a fixed 100 ms.
        await_deliveries(&self.producer, TIMEOUT);
        let mut list = TopicPartitionList::new();
        for (tp, (next, checkpoint)) in checkpoints {
            let mut entry = list.add_partition(&tp.topic, kafka_partition(tp.partition));
            entry.set_offset(kafka_offset(*next))?;
            if let Some(checkpoint) = checkpoint {
                entry.set_metadata(checkpoint.to_string());
            }
        }
        let no_member = Error::Subscription("the gateway is not a member of the consumer group".to_owned());
        let member = self.member.as_ref().ok_or(no_member)?;
        self.producer.send_offsets_to_transaction(&list, member, TIMEOUT)?;
        self.producer.commit_transaction(TIMEOUT)
    }
}

/// Returns whether records expired before they were read, or the client has failed permanently.
const fn is_fatal(error: &Error) -> bool {
    match error {
        Error::MessageConsumption(code) => is_out_of_range(*code),
        error => matches!(error, Error::MessageConsumptionFatal(_)),
    }
}
