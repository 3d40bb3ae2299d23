//! Reads single records again, with clients beside that of the member.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode as Code};
use rdkafka::{ClientConfig, ClientContext, Statistics};

use super::turns::Leaders;
use crate::reader::{PartitionReader, kafka_partition, list_at, record};
use crate::source::Record;
use crate::{Connection, KafkaError, Polled, REQUEST_TIMEOUT, TopicPartition, text};

/// A question to a broker holds up the other partitions, so it may take only 2 s.
const QUICK_TIMEOUT: Duration = Duration::from_secs(2);
/// An offset counts as unreadable after three reads, each with a new client.
const FRESH_READS: usize = 3;
/// A read has failed when the client could not parse two answers. Any record of the first has then
/// been delivered.
const UNPARSED_MIN: u64 = 2;
/// A fresh client reports its counters every 20 ms.
const STATISTICS_MS: u64 = 20;
/// These properties make the client fetch one batch, and never keep the next read waiting.
const ONE_BATCH: [(&str, &str); 5] = [
    ("max.partition.fetch.bytes", "1024"),
    ("queued.min.messages", "1"),
    ("fetch.wait.max.ms", "1"),
    ("fetch.error.backoff.ms", "10"),
    ("enable.partition.eof", "true"),
];

/// The result of a read from an offset.
pub(super) enum Found {
    /// The first record.
    Record(Record),
    /// The partition has no further record.
    End,
    /// The offset is outside the log.
    OutOfRange,
    /// The broker sends data, but the client finds no record in it.
    Unreadable,
    /// No answer came in time, which proves nothing.
    Silence,
}

/// The number of answers that a client could not parse to their end.
#[derive(Default)]
struct Unparsed(AtomicU64);

impl ClientContext for Unparsed {
    fn stats(&self, statistics: Statistics) {
        self.0.store(
            statistics
                .brokers
                .values()
                .map(|broker| broker.rxpartial)
                .sum(),
            Ordering::Relaxed,
        );
    }
}

impl ConsumerContext for Unparsed {}

/// The clients for second reads.
pub(super) struct Prober {
    config: ClientConfig,
    /// This client stays, because a transactional producer leaves a gap after each transaction.
    kept: Option<PartitionReader<Unparsed>>,
    /// This client asks for ends. It reads uncommitted data, so that an open transaction hides no
    /// backlog.
    ends: Option<PartitionReader<Unparsed>>,
}

impl Prober {
    pub(super) fn new(connection: &Connection, group: &str, committed_only: bool) -> Self {
        let mut config = connection.consumer(group, committed_only);
        for (property, value) in ONE_BATCH {
            config.set(property, value);
        }
        // These clients join no group. A short limit that suits the member would contradict their
        // default session.
        config.remove("max.poll.interval.ms");
        Self {
            config,
            kept: None,
            ends: None,
        }
    }

    /// Returns the first offset of a partition and its end, unless its leader is silent.
    pub(super) fn watermarks(&mut self, tp: &TopicPartition) -> Option<(u64, u64)> {
        let reader = match self.ends.take() {
            Some(reader) => reader,
            None => {
                let mut config = self.config.clone();
                config.set("isolation.level", "read_uncommitted");
                PartitionReader::of(config.create_with_context(Unparsed::default()).ok()?)
            }
        };
        // The client keeps its errors until a poll.
        while reader.consumer.poll(Duration::ZERO).is_some() {}
        // After a failure, a new client also learns of a new leader or a recreated topic.
        let (low, high) = reader
            .consumer
            .fetch_watermarks(&tp.topic, kafka_partition(tp.partition), QUICK_TIMEOUT)
            .ok()?;
        self.ends = Some(reader);
        Some((low.try_into().ok()?, high.try_into().ok()?))
    }

    /// Returns the leaders of the partitions of these topics, if the last request for an end was
    /// answered and this one is too.
    pub(super) fn leaders(&self, topics: BTreeSet<&str>) -> Option<Leaders> {
        let consumer = &self.ends.as_ref()?.consumer;
        let mut leaders = Leaders::new();
        for topic in topics {
            let metadata = consumer.fetch_metadata(Some(topic), QUICK_TIMEOUT).ok()?;
            let mut entries = metadata.topics().iter();
            let entry = entries.find(|entry| text::topic_name(entry) == Some(topic))?;
            for partition in entry.partitions() {
                let tp = TopicPartition {
                    topic: topic.to_owned(),
                    partition: partition.id().try_into().ok()?,
                };
                leaders.insert(tp, partition.leader());
            }
        }
        Some(leaders)
    }

    /// Reads the first record from an offset on.
    pub(super) fn first_from(
        &mut self,
        tp: &TopicPartition,
        offset: u64,
    ) -> Result<Found, KafkaError> {
        let found = read(&self.kept()?.consumer, tp, offset, QUICK_TIMEOUT)?;
        if !matches!(found, Found::Record(_)) {
            // An error of this read could still reach the next one.
            self.kept = None;
        }
        if matches!(found, Found::Silence) {
            self.read_afresh(tp, offset, REQUEST_TIMEOUT)
        } else {
            Ok(found)
        }
    }

    /// Returns whether the broker sends data for an offset again and again, but no record comes.
    pub(super) fn is_unreadable(
        &self,
        tp: &TopicPartition,
        offset: u64,
    ) -> Result<bool, KafkaError> {
        for _ in 0..FRESH_READS {
            if !matches!(
                self.read_afresh(tp, offset, QUICK_TIMEOUT)?,
                Found::Unreadable
            ) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether a new client gets a record from an offset on.
    pub(super) fn is_readable(&self, tp: &TopicPartition, offset: u64) -> Result<bool, KafkaError> {
        let found = self.read_afresh(tp, offset, QUICK_TIMEOUT)?;
        Ok(matches!(found, Found::Record(_)))
    }

    /// Only a new client's counters belong to one read alone.
    fn read_afresh(
        &self,
        tp: &TopicPartition,
        offset: u64,
        timeout: Duration,
    ) -> Result<Found, KafkaError> {
        let mut config = self.config.clone();
        config.set("statistics.interval.ms", STATISTICS_MS.to_string());
        let reader = PartitionReader::of(config.create_with_context(Unparsed::default())?);
        read(&reader.consumer, tp, offset, timeout)
    }

    fn kept(&mut self) -> Result<&PartitionReader<Unparsed>, KafkaError> {
        let reader = match self.kept.take() {
            Some(reader) => reader,
            None => PartitionReader::of(self.config.create_with_context(Unparsed::default())?),
        };
        Ok(self.kept.insert(reader))
    }
}

fn read(
    consumer: &BaseConsumer<Unparsed>,
    tp: &TopicPartition,
    offset: u64,
    timeout: Duration,
) -> Result<Found, KafkaError> {
    consumer.assign(&list_at([(tp, &offset)])?)?;
    let began = Instant::now();
    let found = loop {
        let has_failed = consumer.context().0.load(Ordering::Relaxed) >= UNPARSED_MIN;
        match consumer
            .poll(Duration::from_millis(STATISTICS_MS))
            .map(|polled| polled.map(|message| record(&message)))
        {
            Some(Ok(Polled::Record(_, record))) => break Found::Record(record),
            Some(Err(Error::PartitionEOF(_))) => break Found::End,
            Some(Err(Error::MessageConsumption(
                Code::AutoOffsetReset | Code::OffsetOutOfRange,
            ))) => {
                break Found::OutOfRange;
            }
            None if has_failed => break Found::Unreadable,
            _ if began.elapsed() >= timeout => break Found::Silence,
            _ => {}
        }
    };
    consumer.unassign()?;
    Ok(found)
}
