//! The gateway's consume-transform-produce loop.
//!
//! A gateway reads as a member of a consumer group. Each batch of events, dead letters, offsets and
//! checkpoints is written in one transaction, so a crashed gateway's successor resumes at the last commit.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use cybermesh_proto::Kid;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext, ConsumerGroupMetadata};
use rdkafka::error::KafkaError as Error;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{ClientContext, Offset, TopicPartitionList};

use super::producer::{await_deliveries, headers};
use super::reader::{Polled, is_out_of_range, kafka_offset, kafka_partition, list, record};
use super::{Connection, KafkaError, REQUEST_TIMEOUT, TopicPartition, text};
use crate::gateway::{
    Checkpoint, Origin, STREAMS_MAX, Settings, Stream, TRANSACTION_RECORDS_MAX, Watermarks, resume_point,
};
use crate::source::{Record, dead_letter};

/// A batch ends when no record arrives for this long.
const POLL_TIMEOUT: Duration = Duration::from_millis(20);
/// The size at which a batch ends. The last record may exceed the limit.
const BATCH_BYTES: usize = 8 * 1024 * 1024;
/// The delivery timeout of a batch, and the session timeout of a group member.
const TIMEOUT_MS: &str = "10000";
const TIMEOUT: Duration = Duration::from_secs(10);
/// The heartbeat interval, which bounds the time until a member learns of a rebalance.
const HEARTBEAT_MS: &str = "1000";
/// The transaction timeout. A gateway killed during a transaction blocks its successor for this long.
const TRANSACTION_MS: &str = "15000";

/// Signs the gateway's events and looks up its streams on the chain.
pub trait GatewaySigner {
    /// Returns the ID of the signing key.
    fn producer(&self) -> Kid;

    /// Signs an encoded event and returns the encoded signed event.
    fn sign(&mut self, event: Vec<u8>) -> Result<Vec<u8>, String>;

    /// Returns the highest sequence number that the chain has seen in `stream`, or 0 for a new stream.
    fn highest_seq(&mut self, stream: u32) -> Result<u64, String>;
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
    #[error("the sources have {0} partitions, and a key has {STREAMS_MAX} streams")]
    TooManyPartitions(usize),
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

/// One gateway instance, which is a member of the consumer group.
pub struct Gateway<'a> {
    settings: &'a Settings,
    consumer: BaseConsumer<RebalanceListener>,
    producer: BaseProducer,
    /// The streams of the currently assigned partitions.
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
            .set("session.timeout.ms", TIMEOUT_MS)
            .set("heartbeat.interval.ms", HEARTBEAT_MS);
        let consumer: BaseConsumer<RebalanceListener> =
            consumer.create_with_context(RebalanceListener::default())?;
        let topics: Vec<_> = settings.sources.iter().map(|source| source.topic.as_str()).collect();
        consumer.subscribe(&topics)?;
        Ok(Self { settings, consumer, producer, streams: BTreeMap::new(), member: None })
    }

    /// Processes one batch. An error consumes the gateway, and the next instance rereads the batch.
    pub fn poll(mut self, signer: &mut dyn GatewaySigner) -> Result<Self, GatewayError> {
        let batch = self.read_batch(signer)?;
        if batch.is_empty() {
            return Ok(self);
        }
        let mut records = Vec::with_capacity(batch.len());
        let mut checkpoints = BTreeMap::new();
        let mut dead_letters = Vec::new();
        for (tp, record) in batch {
            let Some(source) = self.settings.source(&tp.topic) else { continue };
            let Some(stream) = self.streams.get_mut(&tp) else { continue };
            records.push(match stream.next_event(&record, &source.mapping) {
                Ok(event) => {
                    let value = Some(signer.sign(event).map_err(GatewayError::Signer)?);
                    let key = Some(stream.record_key().into_bytes());
                    (source.to.clone(), Record { key, value, ..Record::default() })
                }
                Err(refusal) => {
                    let dead_letter = dead_letter(&tp.topic, tp.partition, &record, &refusal);
                    dead_letters.push((tp.clone(), record.offset, refusal));
                    (source.dead_letter_topic(), dead_letter)
                }
            });
            checkpoints.insert(tp, (record.offset.saturating_add(1), stream.checkpoint().clone()));
        }
        self.transact(&records, &checkpoints)?;
        if let Some((tp, offset, refusal)) = dead_letters.first() {
            let topic = &tp.topic;
            let partition = tp.partition;
            let dead_letters = dead_letters.len();
            tracing::warn!(event = "gateway_dead_letters", dead_letters, topic, partition, offset, first = %refusal);
        }
        tracing::debug!(event = "gateway_sent", events = records.len().saturating_sub(dead_letters.len()));
        Ok(self)
    }

    /// Reads the next batch. A rebalance discards the records read so far, because their partitions may have
    /// moved.
    fn read_batch(
        &mut self,
        signer: &mut dyn GatewaySigner,
    ) -> Result<Vec<(TopicPartition, Record)>, GatewayError> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while (batch.len() as u64) < TRANSACTION_RECORDS_MAX && bytes < BATCH_BYTES {
            let polled = self.consumer.poll(POLL_TIMEOUT).transpose();
            let rebalance = self.consumer.context().0.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some(tps) = rebalance {
                batch = Vec::new();
                bytes = 0;
                self.resume(&tps, signer)?;
                continue;
            }
            match polled {
                Ok(Some(message)) => {
                    let Polled::Record(tp, record) = record(&message) else { continue };
                    bytes = record.memory_size().saturating_add(bytes);
                    batch.push((tp, record));
                }
                Ok(None) => break,
                Err(error) if is_fatal(&error) => return Err(error.into()),
                // The client recovers from other errors automatically.
                Err(error) => tracing::warn!(event = "gateway_read", %error),
            }
        }
        Ok(batch)
    }

    /// Computes the resume point of each assigned partition, and commits it before any event is sent.
    fn resume(&mut self, tps: &[TopicPartition], signer: &mut dyn GatewaySigner) -> Result<(), GatewayError> {
        self.streams.clear();
        self.member = self.consumer.group_metadata();
        if tps.is_empty() {
            return Ok(());
        }
        self.check_partition_count()?;
        let mut list = TopicPartitionList::new();
        let mut checkpoints = BTreeMap::new();
        for tp in tps {
            let Some(source) = self.settings.source(&tp.topic) else { continue };
            let number = source.stream(tp.partition).ok_or(GatewayError::TooManyPartitions(tps.len()))?;
            let origin = Origin { producer: signer.producer(), mapping: source.mapping.fingerprint() };
            let highest_seq = || signer.highest_seq(number).map_err(GatewayError::Signer);
            let resume =
                resume_point(self.committed(tp)?, self.watermarks(tp)?, source.begin, &origin, highest_seq)?;
            let topic = tp.topic.as_str();
            let partition = tp.partition;
            let offset = resume.offset;
            let seq = resume.next_seq;
            tracing::info!(event = "gateway_resume", topic, partition, offset, stream = number, seq);
            list.add_partition_offset(topic, kafka_partition(partition), kafka_offset(offset))?;
            let stream = Stream::new(number, origin, seq);
            if !resume.is_committed {
                checkpoints.insert(tp.clone(), (offset, stream.checkpoint().clone()));
            }
            self.streams.insert(tp.clone(), stream);
        }
        if !checkpoints.is_empty() {
            self.transact(&[], &checkpoints)?;
        }
        Ok(self.consumer.assign(&list)?)
    }

    /// Fails if the source topics have more partitions than a key has streams.
    fn check_partition_count(&self) -> Result<(), GatewayError> {
        // Each Redis or HTTP source takes one stream, like a partition.
        let mut count = self.settings.direct.len();
        for source in &self.settings.sources {
            let found = self.consumer.fetch_metadata(Some(&source.topic), REQUEST_TIMEOUT)?;
            let partitions = found.topics().iter().map(|topic| topic.partitions().len());
            count = partitions.fold(count, usize::saturating_add);
        }
        let fits = u32::try_from(count).is_ok_and(|count| count <= STREAMS_MAX);
        if fits { Ok(()) } else { Err(GatewayError::TooManyPartitions(count)) }
    }

    /// Fetches the group's committed offset and checkpoint for a partition.
    fn committed(&self, tp: &TopicPartition) -> Result<Option<(u64, Option<Checkpoint>)>, GatewayError> {
        let committed = self.consumer.committed_offsets(list(tp), REQUEST_TIMEOUT)?;
        let Some(entry) = committed.elements().into_iter().next() else { return Ok(None) };
        entry.error()?;
        let Offset::Offset(offset) = entry.offset() else { return Ok(None) };
        let checkpoint = || text::metadata_of(&entry).and_then(Checkpoint::parse);
        Ok(u64::try_from(offset).ok().map(|offset| (offset, checkpoint())))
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
        checkpoints: &BTreeMap<TopicPartition, (u64, Checkpoint)>,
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
        checkpoints: &BTreeMap<TopicPartition, (u64, Checkpoint)>,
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
        for (tp, (next, mark)) in checkpoints {
            let mut entry = list.add_partition(&tp.topic, kafka_partition(tp.partition));
            entry.set_offset(kafka_offset(*next))?;
            entry.set_metadata(mark.to_string());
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
