//! Delivery tracking for producers, and a [`Sender`] for single records such as dead letters.

use std::sync::{Mutex, PoisonError};
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use rdkafka::ClientContext;
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer as _, ProducerContext};

use super::{Connection, KafkaError};
use crate::source::Record;

/// Collects the delivery result of each record, with the number under which it was sent.
#[derive(Default)]
pub(super) struct DeliveryReports(Mutex<Vec<(usize, Result<(), Error>)>>);

impl ClientContext for DeliveryReports {}

impl ProducerContext for DeliveryReports {
    type DeliveryOpaque = Box<usize>;

    fn delivery(&self, result: &DeliveryResult<'_>, number: Box<usize>) {
        let result = result.as_ref().map(drop).map_err(|(error, _)| error.clone());
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push((*number, result));
    }
}

impl DeliveryReports {
    pub(super) fn take(&self) -> Vec<(usize, Result<(), Error>)> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

pub(super) fn producer(
    connection: &Connection,
    id: Option<&str>,
) -> Result<BaseProducer<DeliveryReports>, Error> {
    connection.producer(id).create_with_context(DeliveryReports::default())
}

/// Enqueues a message. Blocks while the client's queue is full.
pub(super) fn send(
    producer: &BaseProducer<DeliveryReports>,
    mut message: BaseRecord<'_, [u8], [u8], Box<usize>>,
) -> Result<(), Error> {
    loop {
        match producer.send(message) {
            Ok(()) => return Ok(()),
            Err((Error::MessageProduction(RDKafkaErrorCode::QueueFull), again)) => {
                message = again;
                producer.poll(Duration::ZERO);
                park_timeout(DELIVERY_POLL);
            }
            Err((error, _)) => return Err(error),
        }
    }
}

/// A non-transactional producer of individual records.
pub struct Sender {
    producer: BaseProducer<DeliveryReports>,
}

impl Sender {
    /// Creates a sender that can write to any topic.
    pub fn new(connection: &Connection) -> Result<Self, KafkaError> {
        Ok(Self { producer: producer(connection, None)? })
    }

    /// Sends a record. [`Self::delivery_reports`] later returns `number` with the result.
    pub fn send(&self, topic: &str, record: &Record, number: usize) -> Result<(), KafkaError> {
        let mut message = BaseRecord::with_opaque_to(topic, Box::new(number)).headers(headers(record));
        message.key = record.key.as_deref();
        message.payload = record.value.as_deref();
        Ok(send(&self.producer, message)?)
    }

    /// Returns the delivery results that have arrived since the last call.
    pub fn delivery_reports(&self) -> Vec<(usize, Result<(), KafkaError>)> {
        let mut all = Vec::new();
        loop {
            self.producer.poll(Duration::ZERO);
            let acknowledged = self.producer.context().take();
            if acknowledged.is_empty() {
                return all;
            }
            let acknowledged = acknowledged.into_iter();
            all.extend(acknowledged.map(|(number, result)| (number, result.map_err(KafkaError::from))));
        }
    }
}

pub(super) fn headers(record: &Record) -> OwnedHeaders {
    let headers = record.headers.iter();
    headers.fold(OwnedHeaders::new(), |all, (key, value)| all.insert(Header { key, value: value.as_ref() }))
}

/// The interval between polls for delivery reports.
const DELIVERY_POLL: Duration = Duration::from_millis(1);

/// Waits until every sent record has a delivery report, or until `timeout` has passed.
pub(super) fn await_deliveries<C: ProducerContext>(producer: &BaseProducer<C>, timeout: Duration) {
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
