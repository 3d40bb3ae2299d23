//! Drives the [`Relay`] against Kafka.
//!
//! Every bridge reads and verifies `control.*`, and the leader also writes the records. A poll waits for no broker.
//! After a recreated topic, the driver starts over with a new relay and new clients.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use cybermesh_proto::keys::SignatureCheck;
use cybermesh_verify::{Partition, Topics};

use super::acls::log_missing_acl;
use super::control::ControlReader;
use super::reader::drop_elsewhere;
use super::{Connection, KafkaError, Sender};
use crate::relay::{
    Delivery, Effect, Input, OutboundRecord, OutboxReader, Position, Relay, Standing, Start, StoreReadError,
};
use crate::source;

/// The broker answers a bridge once it has 256 KiB, or after the usual fetch timeout. No consumer waits for the
/// read-back, and an answer for each height would cost the broker more than the writes.
const FETCH_BYTES_MIN: &str = "262144";
/// The pause between polls while records wait for an acknowledgement, or the relay for the ends of the logs.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
/// A broker that has not answered within 100 ms is slow or away, so short pauses would only waste processor time.
const BUSY_TIME: Duration = Duration::from_millis(100);
/// The pause between other polls, a quarter of the longest interval between the relay's ticks.
const IDLE_PAUSE: Duration = Duration::from_millis(25);

/// An error from one poll.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PollError {
    /// A client has failed. The caller can poll again.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// The node's records cannot be read.
    #[error(transparent)]
    Store(#[from] StoreReadError),
}

/// Everything that the next driver needs to resume a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bookmark {
    /// The relay's position.
    pub position: Position,
    /// An earlier record of the log, by which a driver notices that the topic was recreated.
    pub anchor: Option<source::Position>,
}

/// The counters of a driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RelayCounts {
    /// The records that the broker has acknowledged.
    pub written: u64,
    /// The times that the bridge has begun to lead.
    pub takeovers: u64,
    /// The records that were passed without being read back.
    pub passed: u64,
}

/// A bridge's relay with its Kafka clients. The outbound thread calls [`Self::poll`] in a loop.
pub struct RelayDriver {
    connection: Connection,
    group: String,
    topics: Topics,
    signatures: &'static dyn SignatureCheck,
    /// The start of the next relay, which is due once it names a recreated partition.
    start: Start,
    relay: Relay,
    reader: ControlReader,
    /// Every bridge keeps a producer, so that a takeover does not wait for a connection.
    sender: Option<Sender<Partition>>,
    /// The time at which the relay asked for the ends, until it has them.
    ends_wanted: Option<Instant>,
    /// Whether the last poll has read or sent records, so that more may be ready.
    is_active: bool,
    last_sent: Instant,
    counts: RelayCounts,
}

impl RelayDriver {
    /// Creates a driver. `anchors` belong to the saved positions of `start`.
    pub fn new(
        (connection, group): (&Connection, &str),
        start: Start,
        anchors: &BTreeMap<Partition, source::Position>,
        now_ms: u64,
        outbox: &dyn OutboxReader,
        signatures: &'static dyn SignatureCheck,
    ) -> Result<Self, PollError> {
        let topics = Topics::new(&start.genesis);
        let relay = Relay::new(start.clone(), now_ms, outbox, signatures)?;
        let mut reading = connection.clone();
        reading.properties.insert("fetch.min.bytes".to_owned(), FETCH_BYTES_MIN.to_owned());
        let begin = |partition| (relay.resume(partition), anchors.get(&partition).copied());
        Ok(Self {
            reader: ControlReader::new(&reading, group, &topics, begin)?,
            connection: connection.clone(),
            group: group.to_owned(),
            topics,
            signatures,
            start: Start { recreated: BTreeSet::new(), ..start },
            relay,
            sender: None,
            ends_wanted: None,
            is_active: false,
            last_sent: Instant::now(),
            counts: RelayCounts::default(),
        })
    }

    /// Returns the relay.
    #[must_use]
    pub const fn relay(&self) -> &Relay {
        &self.relay
    }

    /// Returns the bookmark of each partition.
    #[must_use]
    pub fn bookmarks(&self) -> BTreeMap<Partition, Bookmark> {
        let positions = self.relay.positions().into_iter();
        positions
            .map(|(partition, position)| {
                (partition, Bookmark { position, anchor: self.reader.anchor(partition) })
            })
            .collect()
    }

    /// Returns the counts since the last call.
    pub fn take_counts(&mut self) -> RelayCounts {
        std::mem::take(&mut self.counts)
    }

    /// Returns the time until the next poll. The caller polls earlier if a new height is certified.
    #[must_use]
    pub fn pause(&self) -> Duration {
        let is_recent = |time: Instant| time.elapsed() < BUSY_TIME;
        if self.is_active {
            Duration::ZERO
        } else if (self.relay.is_waiting() && is_recent(self.last_sent))
            || self.reader.asked_at().is_some_and(is_recent)
        {
            BUSY_PAUSE
        } else {
            IDLE_PAUSE
        }
    }

    /// Writes the records that are due, and verifies one batch of records. `now_ms` is the wall clock.
    pub fn poll(
        &mut self,
        now_ms: u64,
        standing: &Standing,
        outbox: &dyn OutboxReader,
    ) -> Result<(), PollError> {
        self.is_active = false;
        if self.sender.is_none() {
            self.sender = Some(Sender::gapless(&self.connection)?);
        }
        if self.start.standing != *standing {
            self.start.standing.clone_from(standing);
            self.step(now_ms, Input::Certified(standing.clone()), outbox)?;
        }
        let changes = self.reader.maintain()?;
        if !changes.recreated.is_empty() {
            let recreated =
                self.topics.partitions().filter(|partition| changes.recreated.contains(&partition.topic));
            self.start.recreated.extend(recreated);
        }
        if !self.start.recreated.is_empty() {
            return self.start_over(now_ms, outbox);
        }
        for (partition, offset) in changes.opened {
            self.step(now_ms, Input::Opened(partition, offset), outbox)?;
        }
        let deliveries = self.deliveries();
        if !deliveries.is_empty() {
            self.step(now_ms, Input::Delivered(deliveries), outbox)?;
        }
        // Consumers wait for the leader's records, so the leader sends before it verifies.
        let leads = self.relay.leads();
        if leads {
            self.step(now_ms, Input::Tick, outbox)?;
        }
        if self.read(now_ms, outbox)? || !leads {
            self.step(now_ms, Input::Tick, outbox)?;
        }
        self.is_active |= self.reader.expire_unproven(self.relay.records(), Duration::ZERO)?;
        Ok(())
    }

    /// Passes the fetched records and the ends to the relay, and returns whether there were any.
    fn read(&mut self, now_ms: u64, outbox: &dyn OutboxReader) -> Result<bool, PollError> {
        let records = self.reader.read(Duration::ZERO)?;
        let has_records = !records.is_empty();
        self.is_active |= has_records;
        for (partition, offset, value) in records {
            self.step(now_ms, Input::Read(partition, offset, value), outbox)?;
        }
        let Some(wanted) = self.ends_wanted else { return Ok(has_records) };
        let Some(ends) = self.reader.ends_since(wanted)? else { return Ok(has_records) };
        self.ends_wanted = None;
        self.step(now_ms, Input::Ends(ends), outbox)?;
        Ok(true)
    }

    /// Replaces the relay and the clients, because both know the old logs of a recreated topic.
    fn start_over(&mut self, now_ms: u64, outbox: &dyn OutboxReader) -> Result<(), PollError> {
        let start = Start { saved: self.relay.positions(), ..self.start.clone() };
        let anchor = |partition| Some((partition, self.reader.anchor(partition)?));
        let anchors = self.topics.partitions().filter_map(anchor).collect();
        let next =
            Self::new((&self.connection, &self.group), start, &anchors, now_ms, outbox, self.signatures)?;
        let next = Self { counts: self.counts, ..next };
        let old = std::mem::replace(self, next);
        drop_elsewhere((old.reader, old.sender));
        Ok(())
    }

    fn step(&mut self, now_ms: u64, input: Input, outbox: &dyn OutboxReader) -> Result<(), StoreReadError> {
        let mut effects = VecDeque::from(self.relay.step(now_ms, input, outbox, self.signatures)?);
        while let Some(effect) = effects.pop_front() {
            match effect {
                Effect::Send(records) => {
                    if let Err(partition) = self.send(&records) {
                        effects.retain(|effect| !matches!(effect, Effect::Send(_)));
                        let failed = Input::Delivered(vec![(partition, Delivery::Failed)]);
                        effects.extend(self.relay.step(now_ms, failed, outbox, self.signatures)?);
                    }
                }
                Effect::Abandon => self.sender.take().into_iter().for_each(drop_elsewhere),
                Effect::AskEnds => {
                    self.ends_wanted = Some(Instant::now());
                    self.is_active = true;
                }
                Effect::TookOver(reason) => {
                    self.counts.takeovers = self.counts.takeovers.saturating_add(1);
                    tracing::info!(event = "bridge_leads", ?reason);
                }
                Effect::Yielded => tracing::info!(event = "bridge_yields"),
                Effect::Passed { partition, after, until, loss } => {
                    self.counts.passed = self.counts.passed.saturating_add(until.saturating_sub(after));
                    let (topic, partition) = (self.topics.name(partition.topic), partition.number);
                    tracing::error!(event = "records_passed", topic, partition, after, until, ?loss);
                }
                Effect::Suspicious(read) => {
                    let (topic, partition) = (self.topics.name(read.partition.topic), read.partition.number);
                    tracing::warn!(event = "suspicious_record", topic, partition, offset = read.offset, problem = ?read.status);
                }
            }
        }
        Ok(())
    }

    /// Hands the records to the producer, or returns the partition of the first record that it does not take.
    fn send(&mut self, records: &[OutboundRecord]) -> Result<(), Partition> {
        (self.is_active, self.last_sent) = (true, Instant::now());
        let has_proof = records.iter().any(|record| record.partition == self.topics.commits());
        let step = if has_proof { "commits" } else { "records" };
        tracing::debug!(event = "write", step, records = records.len());
        for record in records {
            if let Err(error) = self.send_one(record) {
                log_failure(self.topics.name(record.partition.topic), &error);
                return Err(record.partition);
            }
        }
        Ok(())
    }

    fn send_one(&mut self, record: &OutboundRecord) -> Result<(), KafkaError> {
        let sender = match &mut self.sender {
            Some(sender) => sender,
            abandoned => abandoned.insert(Sender::gapless(&self.connection)?),
        };
        sender.send_to(self.topics.name(record.partition.topic), record)
    }

    /// Collects the broker's answers since the last poll, up to the first failure.
    fn deliveries(&mut self) -> Vec<(Partition, Delivery)> {
        let mut deliveries = Vec::new();
        for (partition, result) in self.sender.iter().flat_map(Sender::delivery_offsets) {
            match result {
                Ok(offset) => {
                    self.counts.written = self.counts.written.saturating_add(1);
                    deliveries.push((partition, Delivery::Stored(offset)));
                }
                Err(error) => {
                    log_failure(self.topics.name(partition.topic), &error);
                    deliveries.push((partition, Delivery::Failed));
                    break;
                }
            }
        }
        deliveries
    }
}

fn log_failure(topic: &str, error: &KafkaError) {
    tracing::warn!(event = "publish_failed", topic, %error);
    log_missing_acl(error, topic);
}
