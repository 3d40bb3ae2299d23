//! Drives the [`Follower`] and the [`Publisher`] against Kafka.
//!
//! Every node reads and verifies `control.*`. The term's publisher, or its substitute, also writes the records.
//! A poll waits neither for records nor for acknowledgements.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_proto::keys::SignatureCheck;
use cybermesh_verify::{CheckedRecord, Partition};

use super::acls::log_missing_acl;
use super::control::ControlReader;
use super::{Connection, KafkaError, PollError, Sender};
use crate::relay::{Checkpoint, Effect, Follower, Input, OutboundRecord, OutboxReader, Publisher, Term};

/// The broker answers a follower once it has 256 KiB, or after the usual fetch timeout. No consumer waits for
/// followers, and an answer for each height would cost the broker more than the writes.
const FETCH_BYTES_MIN: &str = "262144";
/// The pause between polls while records wait for an acknowledgement.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
/// A broker that has not answered within 100 ms is slow or away, so short pauses would only waste processor time.
const BUSY_TIME: Duration = Duration::from_millis(100);
/// The pause between other polls, a tenth of the interval between reports.
const IDLE_PAUSE: Duration = Duration::from_millis(25);

/// A node's follower and publisher. The outbound thread calls [`Self::poll`] in a loop.
pub struct Relay {
    connection: Connection,
    reader: ControlReader,
    follower: Follower,
    publisher: Publisher,
    /// Every node keeps a producer, so that a new term does not wait for a connection.
    sender: Option<Sender<Partition>>,
    /// Whether the last poll has read or sent records, so that more may be ready.
    is_active: bool,
    last_sent: Instant,
}

impl Relay {
    /// Creates a relay that resumes each partition after its checkpoint. A partition without a checkpoint
    /// starts at the time `since_ms`, or else at the start of its log.
    pub fn new(
        connection: Connection,
        group: &str,
        mut follower: Follower,
        checkpoints: &BTreeMap<Partition, Checkpoint>,
        since_ms: Option<u64>,
    ) -> Result<Self, KafkaError> {
        // A node can restart before its store has an epoch change that it has read. It then reads that change again.
        let seen = follower.last_seqs();
        let next = |part| {
            let reached = checkpoints.get(&part).filter(|mark| Some(&mark.seq.get()) <= seen.get(&part));
            reached.map(|mark| mark.offset.get().saturating_add(1))
        };
        let mut reading = connection.clone();
        reading.properties.insert("fetch.min.bytes".to_owned(), FETCH_BYTES_MIN.to_owned());
        let topics = follower.records().topics();
        let reader = ControlReader::new(&reading, group, topics, next, since_ms)?;
        let publisher = Publisher::new(topics);
        Ok(Self {
            connection,
            reader,
            follower,
            publisher,
            sender: None,
            is_active: false,
            last_sent: Instant::now(),
        })
    }

    /// Returns the follower.
    pub const fn follower(&mut self) -> &mut Follower {
        &mut self.follower
    }

    /// Returns the time until the next poll. The caller polls earlier if a new height is certified.
    #[must_use]
    pub fn pause(&self) -> Duration {
        if self.is_active {
            Duration::ZERO
        } else if self.publisher.is_waiting() && self.last_sent.elapsed() < BUSY_TIME {
            BUSY_PAUSE
        } else {
            IDLE_PAUSE
        }
    }

    /// Publishes if this node holds the term, and verifies one batch of records. Returns the records that an
    /// honest publisher would not have written.
    pub fn poll(
        &mut self,
        now_ms: u64,
        term: Term,
        outbox: &dyn OutboxReader,
        signatures: &dyn SignatureCheck,
    ) -> Result<Vec<CheckedRecord>, PollError> {
        self.is_active = false;
        if self.sender.is_none() {
            self.sender = Some(Sender::gapless(&self.connection)?);
        }
        let deliveries = self.deliveries();
        self.step(now_ms, deliveries, outbox)?;
        self.step(now_ms, Input::Tick { term, seen: self.follower.last_seqs() }, outbox)?;

        self.is_active |= self.reader.poll_into(self.follower.records(), Duration::ZERO)?;
        let mut suspicious = self.follower.verify(signatures, outbox)?;
        if self.reader.expire_unproven(self.follower.records())? {
            suspicious.extend(self.follower.verify(signatures, outbox)?);
        }
        Ok(suspicious)
    }

    fn step(&mut self, now_ms: u64, input: Input, outbox: &dyn OutboxReader) -> Result<(), PollError> {
        match self.publisher.step(now_ms, input, outbox)? {
            None => {}
            Some(Effect::Abandon) => self.sender = None,
            Some(Effect::Send(records)) => {
                self.is_active = true;
                self.last_sent = Instant::now();
                if !self.send(&records) {
                    return self.step(now_ms, Input::Failed, outbox);
                }
            }
        }
        Ok(())
    }

    /// Hands the records to the producer, and returns whether it took all of them.
    fn send(&mut self, records: &[OutboundRecord]) -> bool {
        let Some(sender) = &self.sender else { return false };
        let topics = self.follower.records().topics();
        let has_proof = records.iter().any(|record| record.partition == topics.commits());
        let step = if has_proof { "commits" } else { "records" };
        tracing::debug!(event = "publisher", step, records = records.len());
        for record in records {
            let topic = topics.name(record.partition.topic);
            if let Err(error) = sender.send_to(topic, record) {
                log_failure(topic, &error);
                return false;
            }
        }
        true
    }

    /// Collects the broker's answers since the last poll.
    fn deliveries(&mut self) -> Input {
        let mut acknowledged = Vec::new();
        for (partition, result) in self.sender.iter().flat_map(Sender::delivery_reports) {
            if let Err(error) = result {
                log_failure(self.follower.records().topics().name(partition.topic), &error);
                return Input::Failed;
            }
            acknowledged.push(partition);
        }
        Input::Acknowledged(acknowledged)
    }
}

fn log_failure(topic: &str, error: &KafkaError) {
    tracing::warn!(event = "publish_failed", topic, %error);
    log_missing_acl(error, topic);
}
