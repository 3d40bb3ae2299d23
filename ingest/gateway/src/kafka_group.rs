//! The gateway's place in its consumer group: the assigned partitions, their offsets, and the transactions that move them.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use cybermesh_ingest::kafka::{
    Connection, Polled, REQUEST_TIMEOUT, RETRY_BACKOFF_MS, TopicPartition, await_deliveries, headers,
    is_out_of_range, kafka_offset, kafka_partition, record, text,
};
use cybermesh_ingest::source::Record;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext, ConsumerGroupMetadata};
use rdkafka::error::KafkaError as Error;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{ClientContext, Offset, TopicPartitionList};

use crate::{Batch, Checkpoint, Settings, Watermarks};

/// The delivery timeout of a batch, and the session timeout of a group member.
const TIMEOUT_MS: &str = "10000";
const TIMEOUT: Duration = Duration::from_secs(10);
/// The heartbeat interval, which bounds the time until a member learns of a rebalance.
const HEARTBEAT_MS: &str = "1000";
/// The transaction timeout. A gateway killed during a transaction blocks its successor for this long.
const TRANSACTION_MS: &str = "15000";

/// Stores the newest partition assignment until the gateway takes it.
#[derive(Default)]
struct RebalanceListener(Mutex<Option<Vec<TopicPartition>>>);

impl ClientContext for RebalanceListener {}

impl ConsumerContext for RebalanceListener {
    /// Assigns new partitions at their end offset. [`Group::read_only`] sets the real offsets before the next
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
pub(crate) type Committed = (u64, Option<Checkpoint>);

/// The result of one read.
pub(crate) enum Read {
    Records(Vec<(TopicPartition, Record)>),
    /// A rebalance has replaced all partitions by these.
    Assigned(Vec<TopicPartition>),
}

/// The two clients of one member.
pub(crate) struct Group {
    consumer: BaseConsumer<RebalanceListener>,
    producer: BaseProducer,
    /// The group metadata at the time of the assignment. The broker refuses commits once the metadata is stale.
    metadata: Option<ConsumerGroupMetadata>,
}

impl Group {
    /// Joins the group with this transactional ID.
    pub(crate) fn join(connection: &Connection, settings: &Settings, id: &str) -> Result<Self, Error> {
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
        Ok(Self { consumer, producer, metadata: None })
    }

    /// Reads the next batch. A rebalance discards the records read so far, because their partitions may have moved.
    pub(crate) fn read(&mut self) -> Result<Read, Error> {
        let mut batch = Batch::new();
        while let Some(wait) = batch.wait() {
            let polled = self.consumer.poll(wait).transpose();
            let rebalance = self.consumer.context().0.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some(tps) = rebalance {
                self.metadata = self.consumer.group_metadata();
                return Ok(Read::Assigned(tps));
            }
            match polled {
                Ok(Some(message)) => {
                    let Polled::Record(tp, record) = record(&message) else { continue };
                    batch.push(tp, record);
                }
                Ok(None) => break,
                Err(error) if is_fatal(&error) => return Err(error),
                // The client recovers from other errors automatically.
                Err(error) => tracing::warn!(event = "gateway_read", %error),
            }
        }
        Ok(Read::Records(batch.records))
    }

    /// Reads only these partitions from now on, each from its offset. The member keeps its other partitions.
    pub(crate) fn read_only<'t>(
        &self,
        offsets: impl Iterator<Item = (&'t TopicPartition, u64)>,
    ) -> Result<(), Error> {
        let mut list = TopicPartitionList::new();
        for (tp, offset) in offsets {
            list.add_partition_offset(&tp.topic, kafka_partition(tp.partition), kafka_offset(offset))?;
        }
        self.consumer.assign(&list)
    }

    pub(crate) fn partition_count(&self, topic: &str) -> Result<usize, Error> {
        let found = self.consumer.fetch_metadata(Some(topic), REQUEST_TIMEOUT)?;
        Ok(found.topics().iter().map(|topic| topic.partitions().len()).sum())
    }

    /// Fetches the group's offsets and checkpoints. A partition without an offset is omitted.
    pub(crate) fn committed<'t>(
        &self,
        tps: impl Iterator<Item = &'t TopicPartition>,
    ) -> Result<BTreeMap<TopicPartition, Committed>, Error> {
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

    pub(crate) fn watermarks(&self, tp: &TopicPartition) -> Result<Watermarks, Error> {
        let (low, high) =
            self.consumer.fetch_watermarks(&tp.topic, kafka_partition(tp.partition), REQUEST_TIMEOUT)?;
        Ok(Watermarks { low: low.try_into().unwrap_or(0), high: high.try_into().unwrap_or(0) })
    }

    /// Writes records and checkpoints in one transaction.
    pub(crate) fn transact(
        &self,
        records: &[(String, Record)],
        checkpoints: &BTreeMap<TopicPartition, Committed>,
    ) -> Result<(), Error> {
        self.producer.begin_transaction()?;
        let written = self.write(records, checkpoints);
        if written.is_err()
            && let Err(error) = self.producer.abort_transaction(TIMEOUT)
        {
            // The broker aborts the transaction after its timeout.
            tracing::warn!(event = "gateway_abort", %error);
        }
        written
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
        let member = self.metadata.as_ref().ok_or(no_member)?;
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
