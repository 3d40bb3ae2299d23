//! A [`Sender`] of records without transactions, and a wait for outstanding deliveries.

use std::sync::{Mutex, PoisonError};
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use cybermesh_service::traces::TRACEPARENT;
use cybermesh_verify::Partition;
use rdkafka::ClientContext;
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};
use rdkafka::message::{Header, Message as _, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer as _, ProducerContext};

use super::connection::cluster_id;
use super::reader::kafka_partition;
use super::{Connection, KafkaError, REQUEST_TIMEOUT, TopicPartition};
use crate::relay::OutboundRecord;
use crate::source::Record;

/// The time after which a topic counts as missing. The time is below the delivery timeout, so that the error names the
/// cause.
const MISSING_TOPIC_MS: &str = "5000";

/// The tag under which a record was sent, and its offset if the broker has told it.
type Report<T> = (T, Result<Option<u64>, KafkaError>);

/// Collects the delivery result of each record.
struct DeliveryReports<T>(Mutex<Vec<Report<T>>>);

impl<T: Send> ClientContext for DeliveryReports<T> {}

impl<T: Send + Sync> ProducerContext for DeliveryReports<T> {
    type DeliveryOpaque = Box<T>;

    fn delivery(&self, result: &DeliveryResult<'_>, tag: Box<T>) {
        let result = match result {
            Ok(message) => Ok(message.offset().try_into().ok()),
            Err((error, _)) => Err(error.clone().into()),
        };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push((*tag, result));
    }
}

/// An idempotent producer. The caller tags each record with a `T`, which the delivery report repeats.
pub struct Sender<T: Send + Sync = usize> {
    producer: BaseProducer<DeliveryReports<T>>,
}

impl Sender {
    /// Creates a sender that can write to any topic.
    pub fn new(connection: &Connection) -> Result<Self, KafkaError> {
        let reports = DeliveryReports(Mutex::default());
        Ok(Self { producer: connection.producer(None).create_with_context(reports)? })
    }

    /// Creates a sender for [`Self::deliver`], after a probe that tells why the brokers cannot be used. The sender
    /// reports a failed record within seconds.
    pub fn connect(connection: &Connection) -> Result<Self, KafkaError> {
        cluster_id(connection)?;
        let mut config = connection.producer(None);
        config.set("delivery.timeout.ms", REQUEST_TIMEOUT.as_millis().to_string());
        config.set("topic.metadata.propagation.max.ms", MISSING_TOPIC_MS);
        Ok(Self { producer: config.create_with_context(DeliveryReports(Mutex::default()))? })
    }

    /// Writes each record to its topic, waits for the broker, and returns one result for each record. Drop the sender
    /// after a timeout, because a late report would be mistaken for a report of the next call.
    pub fn deliver(&self, records: &[(String, Record)]) -> Vec<Result<(), KafkaError>> {
        let timed_out = KafkaError::from(Error::MessageProduction(RDKafkaErrorCode::MessageTimedOut));
        let mut results = Vec::new();
        for (number, (topic, record)) in records.iter().enumerate() {
            results.push(self.send(topic, record, number).and(Err(timed_out.clone())));
        }
        await_deliveries(&self.producer, REQUEST_TIMEOUT.saturating_mul(2));
        for (number, report) in self.delivery_reports() {
            if let Some(result) = results.get_mut(number) {
                *result = report;
            }
        }
        results
    }

    /// Sends a record. [`Self::delivery_reports`] later returns `number` with the result.
    pub fn send(&self, topic: &str, record: &Record, number: usize) -> Result<(), KafkaError> {
        let mut message = BaseRecord::with_opaque_to(topic, Box::new(number)).headers(headers(record));
        message.key = record.key.as_deref();
        message.payload = record.value.as_deref();
        self.enqueue(message)
    }

    /// Writes each value to its partition, in order, and waits for the broker.
    pub fn write_all(&self, values: &[(TopicPartition, Vec<u8>)]) -> Result<(), KafkaError> {
        for (tp, value) in values {
            let message = BaseRecord::with_opaque_to(&tp.topic, Box::new(0));
            self.enqueue(message.partition(kafka_partition(tp.partition)).payload(value.as_slice()))?;
        }
        await_deliveries(&self.producer, REQUEST_TIMEOUT);
        let reports = self.delivery_reports();
        if reports.len() < values.len() {
            return Err(Error::MessageProduction(RDKafkaErrorCode::MessageTimedOut).into());
        }
        reports.into_iter().try_for_each(|(_, result)| result)
    }
}

impl Sender<Partition> {
    /// Creates a sender that never skips a record. The sender retries without a time limit, and refuses all
    /// records after a permanent failure.
    pub(super) fn gapless(connection: &Connection) -> Result<Self, KafkaError> {
        let mut config = connection.producer(None);
        config.set("enable.gapless.guarantee", "true").set("delivery.timeout.ms", "0");
        // The records of a height come at once, and two writes in series precede a consumer's read.
        config.set("linger.ms", "0");
        Ok(Self { producer: config.create_with_context(DeliveryReports(Mutex::default()))? })
    }

    /// Sends a record to its partition of `topic`.
    pub(super) fn send_to(&self, topic: &str, record: &OutboundRecord) -> Result<(), KafkaError> {
        let OutboundRecord { partition, key, value, traceparent, .. } = record;
        let name = format!("cybermesh.control.v1.{}", cybermesh_proto::commits::type_of(topic));
        let mut headers = OwnedHeaders::new().insert(Header { key: "type", value: Some(&name) });
        if traceparent.is_some() {
            headers = headers.insert(Header { key: TRACEPARENT, value: traceparent.as_ref() });
        }
        let message = BaseRecord::with_opaque_to(topic, Box::new(*partition)).headers(headers);
        self.enqueue(message.partition(kafka_partition(partition.number)).key(&key[..]).payload(&value[..]))
    }
}

impl<T: Send + Sync> Sender<T> {
    /// Returns the delivery results that have arrived since the last call.
    pub fn delivery_reports(&self) -> Vec<(T, Result<(), KafkaError>)> {
        self.delivery_offsets().into_iter().map(|(tag, result)| (tag, result.map(drop))).collect()
    }

    /// Returns the same results as [`Self::delivery_reports`], with the offsets.
    pub(super) fn delivery_offsets(&self) -> Vec<Report<T>> {
        // A poll handles one event, which may be a log line or an error. The count includes the queued events.
        let mut open = self.producer.in_flight_count();
        while open > 0 {
            self.producer.poll(Duration::ZERO);
            let left = self.producer.in_flight_count();
            if left >= open {
                break;
            }
            open = left;
        }
        std::mem::take(&mut *self.producer.context().0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Enqueues a message. Blocks while the client's queue is full.
    fn enqueue(&self, mut message: BaseRecord<'_, [u8], [u8], Box<T>>) -> Result<(), KafkaError> {
        loop {
            match self.producer.send(message) {
                Ok(()) => return Ok(()),
                Err((Error::MessageProduction(RDKafkaErrorCode::QueueFull), again)) => {
                    message = again;
                    self.producer.poll(Duration::ZERO);
                    park_timeout(DELIVERY_POLL);
                }
                Err((error, _)) => {
                    // A fatal error, such as a missing ACL, hides its cause.
                    let cause = self.producer.client().fatal_error();
                    return Err(cause.map_or(error, |(code, _)| Error::MessageProduction(code)).into());
                }
            }
        }
    }
}

/// Returns the headers of a record in the client's form.
pub fn headers(record: &Record) -> OwnedHeaders {
    let headers = record.headers.iter();
    headers.fold(OwnedHeaders::new(), |all, (key, value)| all.insert(Header { key, value: value.as_ref() }))
}

/// The interval between polls for delivery reports.
const DELIVERY_POLL: Duration = Duration::from_millis(1);

/// Waits until every sent record has a delivery report, or until `timeout` has passed.
pub fn await_deliveries<C: ProducerContext>(producer: &BaseProducer<C>, timeout: Duration) {
    let started = Instant::now();
    let mut open = producer.in_flight_count();
    while open > 0 && started.elapsed() < timeout {
        producer.poll(Duration::ZERO);
        let left = producer.in_flight_count();
        if left == open {
            park_timeout(DELIVERY_POLL);
        }
        open = left;
    }
}
