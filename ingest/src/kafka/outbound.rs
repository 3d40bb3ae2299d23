//! Drives the [`Follower`] and the [`Publisher`] against Kafka.
//!
//! Every node reads and verifies `control.*`. The node that holds the publisher term also writes the records,
//! through a transactional [`Writer`]. After a failed write, the publisher fences and scans again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cybermesh_proto::keys::SignatureCheck;
use cybermesh_verify::{CheckedRecord, Partition};
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

use super::acls::log_missing_acl;
use super::control::ControlReader;
use super::producer::{DeliveryReports, await_deliveries, producer, send};
use super::{Connection, KafkaError, PollError, code};
use crate::relay::{
    Checkpoint, Effect, Follower, Input, OutboundRecord, OutboxReader, PublishError, Publisher, Term,
};

/// The time limit for a scan. An abandoned transaction times out within this period.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// A node's follower and publisher. The outbound thread calls [`Self::poll`] in a loop.
pub struct Relay {
    connection: Connection,
    transactional_id: String,
    reader: ControlReader,
    follower: Follower,
    publisher: Publisher,
    writer: Option<Writer>,
}

impl Relay {
    /// Creates a relay that resumes each partition after its checkpoint. A partition without a checkpoint
    /// starts at the time `since_ms`, or else at the start of its log.
    pub fn new(
        connection: Connection,
        transactional_id: &str,
        group: &str,
        mut follower: Follower,
        checkpoints: &BTreeMap<Partition, Checkpoint>,
        since_ms: Option<u64>,
    ) -> Result<Self, KafkaError> {
        let next = |part| checkpoints.get(&part).map(|mark| mark.offset.get().saturating_add(1));
        let reader = ControlReader::new(&connection, group, follower.records().topics(), next, since_ms)?;
        let publisher = Publisher::default();
        let transactional_id = transactional_id.to_owned();
        Ok(Self { connection, transactional_id, reader, follower, publisher, writer: None })
    }

    /// Returns the follower.
    pub const fn follower(&mut self) -> &mut Follower {
        &mut self.follower
    }

    /// Verifies one batch of records, and publishes if this node holds the term. Returns the records that an
    /// honest publisher would not have written.
    pub fn poll(
        &mut self,
        now_ms: u64,
        term: Term,
        outbox: &dyn OutboxReader,
        signatures: &dyn SignatureCheck,
    ) -> Result<Vec<CheckedRecord>, PollError> {
        let mut suspicious = self.follow(signatures)?;
        let mut input = Input::Term(term);
        while let Some(effect) = self.publisher.step(now_ms, input, outbox)? {
            input = match effect {
                Effect::Release => {
                    self.writer = None;
                    break;
                }
                Effect::Fence => {
                    tracing::debug!(event = "publisher", step = "fence", term = term.number);
                    // The old writer is dropped first, because two producers with the same ID would fence
                    // each other.
                    self.writer = None;
                    self.on_fence_result(Writer::fence(&self.connection, &self.transactional_id))
                }
                Effect::Scan => {
                    tracing::debug!(event = "publisher", step = "scan", term = term.number);
                    self.scan(signatures, &mut suspicious).unwrap_or_else(|error| {
                        tracing::warn!(event = "scan", %error);
                        Input::Failed(PublishError::Other)
                    })
                }
                Effect::Publish { records, transaction } => self.publish(records, transaction),
            };
        }
        Ok(suspicious)
    }

    fn on_fence_result(&mut self, writer: Result<Writer, PublishError>) -> Input {
        match writer {
            Ok(writer) => {
                self.writer = Some(writer);
                Input::FenceAcquired
            }
            Err(failure) => Input::Failed(failure),
        }
    }

    fn publish(&mut self, records: Vec<OutboundRecord>, transaction: bool) -> Input {
        if !transaction {
            match Writer::non_transactional(&self.connection) {
                Ok(writer) => self.writer = Some(writer),
                Err(failure) => return Input::Failed(failure),
            }
        }
        let topics = self.follower.records().topics().clone();
        let named = |record: OutboundRecord| (topics.name(record.partition.topic).to_owned(), record);
        let records: Vec<_> = records.into_iter().map(named).collect();
        let written =
            self.writer.as_ref().map_or(Err(PublishError::Other), |writer| writer.publish(&records));
        match written {
            Ok(()) => Input::Published,
            Err(failure) => {
                self.writer = None;
                Input::Failed(failure)
            }
        }
    }

    /// Reads and verifies one batch. Returns the suspicious records.
    fn follow(&mut self, signatures: &dyn SignatureCheck) -> Result<Vec<CheckedRecord>, KafkaError> {
        self.reader.poll_into(self.follower.records())?;
        let mut suspicious = self.follower.verify(signatures);
        if self.reader.expire_unproven(self.follower.records())? {
            suspicious.extend(self.follower.verify(signatures));
        }
        Ok(suspicious)
    }

    /// Reads all partitions to their current ends, to find the last valid sequence number of each.
    fn scan(
        &mut self,
        signatures: &dyn SignatureCheck,
        suspicious: &mut Vec<CheckedRecord>,
    ) -> Result<Input, KafkaError> {
        let partitions: Vec<_> = self.follower.records().topics().partitions().collect();
        let ends = self.reader.high_watermarks(partitions)?;
        let started = Instant::now();
        while started.elapsed() < SCAN_TIMEOUT {
            suspicious.extend(self.follow(signatures)?);
            if self.reader.has_read(&ends)? && !self.follower.records().has_pending_below(&ends) {
                return Ok(Input::Scanned(self.follower.last_seqs()));
            }
        }
        Ok(Input::Failed(PublishError::Other))
    }
}

/// The timeout for fencing, for delivery and for committing: half of the transaction timeout.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// A producer for `control.*`. A transactional writer works until another writer fences it.
pub struct Writer {
    producer: BaseProducer<DeliveryReports>,
    transactions: bool,
}

impl Writer {
    /// Creates a transactional writer and fences all other writers. When the call returns, their earlier
    /// transactions have been either completed or aborted.
    pub fn fence(connection: &Connection, transactional_id: &str) -> Result<Self, PublishError> {
        let producer = producer(connection, Some(transactional_id)).map_err(|error| failure(&error))?;
        producer.init_transactions(WRITE_TIMEOUT).map_err(|error| {
            tracing::warn!(event = "fence_failed", %error);
            log_missing_acl(code(&error), "", transactional_id);
            failure(&error)
        })?;
        Ok(Self { producer, transactions: true })
    }

    /// Creates a writer without transactions, which neither fences nor can be fenced.
    pub fn non_transactional(connection: &Connection) -> Result<Self, PublishError> {
        let producer = producer(connection, None).map_err(|error| failure(&error))?;
        Ok(Self { producer, transactions: false })
    }

    /// Writes the records, atomically if the writer is transactional. Drop the writer after an error.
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

    /// Finds the cause of a failed write. When a producer is fenced during a write, its delivery reports only
    /// say that the records were purged.
    fn root_cause(&self, error: Error) -> Error {
        if let Some((code, _)) = self.producer.client().fatal_error() {
            return Error::MessageProduction(code);
        }
        let dropped = error.rdkafka_error_code() == Some(RDKafkaErrorCode::PurgeQueue);
        // The next transactional call returns the error that aborted the transaction.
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
        // A commit with outstanding deliveries would wait a fixed 100 ms.
        await_deliveries(&self.producer, WRITE_TIMEOUT);
        let acknowledged = self.producer.context().take();
        let count = acknowledged.len();
        acknowledged.into_iter().try_for_each(|(_, result)| result)?;
        if count < records.len() {
            return Err(Error::MessageProduction(RDKafkaErrorCode::MessageTimedOut));
        }
        tracing::debug!(event = "publisher", step = "commit");
        if self.transactions { self.producer.commit_transaction(WRITE_TIMEOUT) } else { Ok(()) }
    }
}

fn failure(error: &Error) -> PublishError {
    use RDKafkaErrorCode as Is;
    match code(error) {
        Some(Is::Fenced | Is::ProducerFenced | Is::InvalidProducerEpoch) => PublishError::Fenced,
        _ => PublishError::Other,
    }
}
