//! Writing: records of a term, each group in one transaction; and single records, dead letters above all.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::PoisonError;
use std::thread::park_timeout;
use std::time::Duration;

use rdkafka::ClientContext;
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer as _, ProducerContext};

use super::acls::log_missing_acl;
use super::{Connection, DELIVERY_POLL, KafkaError, await_deliveries, code};
use crate::relay::{OutboundRecord, PublishError};
use crate::source::Record;

/// 30 s to fence, to have everything acknowledged, to commit: half of what the broker gives a transaction.
const TIMEOUT: Duration = Duration::from_secs(30);

/// What became of what was sent, by the number it was sent with.
#[derive(Default)]
struct DeliveryReports(Mutex<Vec<(usize, Result<(), Error>)>>);

impl ClientContext for DeliveryReports {}

impl ProducerContext for DeliveryReports {
    type DeliveryOpaque = Box<usize>;

    fn delivery(&self, result: &DeliveryResult<'_>, number: Box<usize>) {
        let result = result.as_ref().map(drop).map_err(|(error, _)| error.clone());
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push((*number, result));
    }
}

impl DeliveryReports {
    fn take(&self) -> Vec<(usize, Result<(), Error>)> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The one who may write to `control.*` until somebody else is.
pub struct Writer {
    producer: BaseProducer<DeliveryReports>,
    transactions: bool,
}

impl Writer {
    /// Fences all others off: what they had open is aborted, and everything that stands, stands before this returns.
    pub fn fence(connection: &Connection, transactional_id: &str) -> Result<Self, PublishError> {
        let producer = producer(connection, Some(transactional_id)).map_err(|error| failure(&error))?;
        producer.init_transactions(TIMEOUT).map_err(|error| {
            tracing::warn!(event = "fence_failed", %error);
            log_missing_acl(code(&error), "", transactional_id);
            failure(&error)
        })?;
        Ok(Self { producer, transactions: true })
    }

    /// A writer that nobody can fence off, and that fences nobody.
    pub fn non_transactional(connection: &Connection) -> Result<Self, PublishError> {
        let producer = producer(connection, None).map_err(|error| failure(&error))?;
        Ok(Self { producer, transactions: false })
    }

    /// Writes these, all or nothing. After a failure the writer is to be dropped.
    pub fn publish(&self, records: &[(String, OutboundRecord)]) -> Result<(), PublishError> {
        let written = self.try_publish(records);
        written.map_err(|error| {
            let error = self.root_cause(error);
            tracing::warn!(event = "publish_failed", %error, records = records.len());
            let topics: BTreeSet<_> = records.iter().map(|(topic, _)| topic.as_str()).collect();
            log_missing_acl(code(&error), &Vec::from_iter(topics).join(", "), "");
            failure(&error)
        })
    }

    /// Whoever is stopped amid its records hears of each that it was dropped; why, the client says aside.
    fn root_cause(&self, error: Error) -> Error {
        if let Some((code, _)) = self.producer.client().fatal_error() {
            return Error::MessageProduction(code);
        }
        let dropped = error.rdkafka_error_code() == Some(RDKafkaErrorCode::PurgeQueue);
        // A transaction that it gave up answers for whatever is asked next.
        match self.producer.begin_transaction() {
            Err(why @ Error::Transaction(_)) if dropped => why,
            _ => error,
        }
    }

    fn try_publish(&self, records: &[(String, OutboundRecord)]) -> Result<(), Error> {
        tracing::debug!(event = "publisher", step = "produce", records = records.len());
        if self.transactions {
            self.producer.begin_transaction()?;
        }
        for (number, (topic, record)) in records.iter().enumerate() {
            let message = BaseRecord::with_opaque_to(topic, Box::new(number))
                .partition(record.partition.number.try_into().unwrap_or(i32::MAX))
                .payload(record.value.as_slice())
                .key(record.key.as_slice());
            send(&self.producer, message)?;
        }
        // All of it acknowledged first: a commit would wait a flat tenth of a second otherwise.
        await_deliveries(&self.producer, TIMEOUT);
        let acknowledged = self.producer.context().take();
        let count = acknowledged.len();
        acknowledged.into_iter().try_for_each(|(_, result)| result)?;
        if count < records.len() {
            return Err(Error::MessageProduction(RDKafkaErrorCode::MessageTimedOut));
        }
        tracing::debug!(event = "publisher", step = "commit");
        if self.transactions { self.producer.commit_transaction(TIMEOUT) } else { Ok(()) }
    }
}

fn producer(connection: &Connection, id: Option<&str>) -> Result<BaseProducer<DeliveryReports>, Error> {
    connection.producer(id).create_with_context(DeliveryReports::default())
}

/// Waits while the client's own queue is full.
fn send(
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

fn failure(error: &Error) -> PublishError {
    use RDKafkaErrorCode as Is;
    match code(error) {
        Some(Is::Fenced | Is::ProducerFenced | Is::InvalidProducerEpoch) => PublishError::Fenced,
        _ => PublishError::Other,
    }
}

/// Writes records one by one, as they come.
pub struct Sender {
    producer: BaseProducer<DeliveryReports>,
}

impl Sender {
    /// A sender to any topic.
    pub fn new(connection: &Connection) -> Result<Self, KafkaError> {
        Ok(Self { producer: producer(connection, None)? })
    }

    /// Sends a record; its number comes back from [`Self::delivery_reports`].
    pub fn send(&self, topic: &str, record: &Record, number: usize) -> Result<(), KafkaError> {
        let mut message = BaseRecord::with_opaque_to(topic, Box::new(number)).headers(headers(record));
        (message.key, message.payload) = (record.key.as_deref(), record.value.as_deref());
        Ok(send(&self.producer, message)?)
    }

    /// Records that stand now, and those that do not, with the broker's reason.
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
