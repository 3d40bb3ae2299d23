//! A blocking Kafka consumer with manual partition assignment.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext, DefaultConsumerContext};
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode as Code};
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::topic_partition_list::{Offset, TopicPartitionListElem};

use crate::closing::Closing;
use crate::source::Record;
use crate::{Connection, KafkaError, REQUEST_TIMEOUT, TopicPartition, text};

/// The minimum interval between warnings. The client reports an unreachable broker many times a
/// second.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// The time of the last warning.
#[derive(Default)]
pub(crate) struct Warnings(Mutex<Option<Instant>>);

impl Warnings {
    /// Returns whether the caller may warn now, and counts that warning.
    pub(crate) fn is_due(&self) -> bool {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if last.is_some_and(|at| at.elapsed() < WARN_INTERVAL) {
            return false;
        }
        *last = Some(Instant::now());
        true
    }
}

/// The result of a poll.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Polled {
    /// The next record of a partition.
    Record(TopicPartition, Record),
    /// The offset of a partition is outside its log. The client does not report which partition is
    /// affected.
    OutOfRange,
    /// An assigned topic was deleted. A later topic of the same name has a different log.
    TopicDeleted,
    /// No record arrived in time.
    Empty,
}

/// A consumer that reads explicitly assigned partitions.
pub struct PartitionReader<C: ConsumerContext = DefaultConsumerContext> {
    pub(crate) consumer: Closing<C>,
    warnings: Warnings,
}

impl PartitionReader {
    /// Creates a reader without partitions. The client needs the name of a group, but does not join
    /// it.
    pub fn new(
        connection: &Connection,
        group: &str,
        committed_only: bool,
    ) -> Result<Self, KafkaError> {
        Ok(Self::of(
            connection.consumer(group, committed_only).create()?,
        ))
    }
}

impl<C: ConsumerContext> PartitionReader<C> {
    pub(crate) fn of(consumer: BaseConsumer<C>) -> Self
    where
        C: 'static,
    {
        Self {
            consumer: Closing::new(consumer),
            warnings: Warnings::default(),
        }
    }

    /// Returns the partitions of `topic` that currently have a leader.
    pub fn partitions(&self, topic: &str) -> Result<Vec<u32>, KafkaError> {
        let found = self.consumer.fetch_metadata(Some(topic), REQUEST_TIMEOUT)?;
        let named = found
            .topics()
            .iter()
            .filter(|entry| text::topic_name(entry) == Some(topic));
        let served = named
            .flat_map(|entry| entry.partitions())
            .filter(|entry| entry.leader() >= 0);
        Ok(served
            .filter_map(|entry| entry.id().try_into().ok())
            .collect())
    }

    /// Returns the partition's first retained offset and the offset after its last record.
    pub fn watermarks(&self, tp: &TopicPartition) -> Result<(u64, u64), KafkaError> {
        let fetch = || {
            self.consumer.fetch_watermarks(
                &tp.topic,
                kafka_partition(tp.partition),
                REQUEST_TIMEOUT,
            )
        };
        let (low, high) = match fetch() {
            // The client caches that a topic was missing or had no leader. Fetching the metadata
            // refreshes that cache.
            Err(Error::MetadataFetch(Code::UnknownPartition | Code::NotLeaderForPartition)) => {
                self.partitions(&tp.topic)?;
                fetch()?
            }
            ends => ends?,
        };
        Ok((low.try_into().unwrap_or(0), high.try_into().unwrap_or(0)))
    }

    /// Returns the first offset with a timestamp of at least `time_ms`, or the log's end if all
    /// records are older.
    pub(crate) fn offset_for_time(
        &self,
        tp: &TopicPartition,
        time_ms: u64,
    ) -> Result<u64, KafkaError> {
        let found = self
            .consumer
            .offsets_for_times(list_at([(tp, &time_ms)])?, REQUEST_TIMEOUT)?;
        let first = found
            .elements()
            .first()
            .and_then(|entry| entry.offset().to_raw()?.try_into().ok());
        first.map_or_else(|| Ok(self.watermarks(tp)?.1), Ok)
    }

    /// Works like [`Self::watermarks`], but does not wait for a partition without a leader.
    pub fn served_watermarks(&self, tp: &TopicPartition) -> Option<(u64, u64)> {
        if !self.partitions(&tp.topic).ok()?.contains(&tp.partition) {
            return None;
        }
        self.watermarks(tp).ok()
    }

    /// Returns the end of each partition whose leader answers.
    pub fn ends(&self, partitions: Vec<TopicPartition>) -> BTreeMap<TopicPartition, u64> {
        // The client keeps its errors until a poll.
        while self.consumer.poll(Duration::ZERO).is_some() {}
        partitions
            .into_iter()
            .filter_map(|tp| self.served_watermarks(&tp).map(|(_, end)| (tp, end)))
            .collect()
    }

    /// Starts reading a partition at `offset`, replacing any earlier assignment of the partition.
    pub fn assign(&self, tp: &TopicPartition, offset: u64) -> Result<(), KafkaError> {
        // The client also drops its leader information, which would be wrong for a recreated topic.
        if self
            .consumer
            .assignment()?
            .find_partition(&tp.topic, kafka_partition(tp.partition))
            .is_some()
        {
            self.consumer.incremental_unassign(&list([tp]))?;
        }
        Ok(self
            .consumer
            .incremental_assign(&list_at([(tp, &offset)])?)?)
    }

    /// Pauses or resumes fetching from a partition.
    pub fn pause(&self, tp: &TopicPartition, pause: bool) -> Result<(), KafkaError> {
        let list = list([tp]);
        Ok(if pause {
            self.consumer.pause(&list)
        } else {
            self.consumer.resume(&list)
        }?)
    }

    /// Waits for the next record. `wait` is rounded down to whole milliseconds.
    pub fn poll(&self, wait: Duration) -> Result<Polled, KafkaError> {
        let started = Instant::now();
        loop {
            match self
                .consumer
                .poll(truncate_to_ms(wait.saturating_sub(started.elapsed())))
            {
                None => return Ok(Polled::Empty),
                Some(Ok(message)) => return Ok(record(&message)),
                Some(Err(Error::MessageConsumption(
                    Code::AutoOffsetReset | Code::OffsetOutOfRange,
                ))) => {
                    return Ok(Polled::OutOfRange);
                }
                Some(Err(Error::MessageConsumption(
                    Code::UnknownTopicOrPartition | Code::UnknownTopic | Code::UnknownPartition,
                ))) => return Ok(Polled::TopicDeleted),
                Some(Err(error @ Error::MessageConsumptionFatal(_))) => return Err(error.into()),
                // The client reconnects automatically. After a long outage thousands of errors
                // precede the next record, so this loop drains them.
                Some(Err(error)) => self.warn(&error),
            }
        }
    }

    fn warn(&self, error: &Error) {
        if !self.warnings.is_due() {
            return;
        }

        let remedy = match error.rdkafka_error_code() {
            Some(Code::GroupAuthorizationFailed) => Some("grant this principal Read on its group"),
            Some(Code::TopicAuthorizationFailed) => Some("grant this principal Read on its topics"),
            _ => None,
        };
        tracing::warn!(event = "kafka_read", %error, remedy);
    }

    /// Returns the next offset of each partition, counting transaction markers as read. Partitions
    /// that have not been read yet are omitted.
    pub fn positions(&self) -> Result<BTreeMap<TopicPartition, u64>, KafkaError> {
        let with_offset = |entry: TopicPartitionListElem<'_>| {
            let offset = entry.offset().to_raw()?.try_into().ok()?;
            Some((text::partition_of(&entry)?, offset))
        };
        Ok(self
            .consumer
            .position()?
            .elements()
            .into_iter()
            .filter_map(with_offset)
            .collect())
    }
}

/// Rounds down to whole milliseconds, because the client would busy-wait for the remainder.
fn truncate_to_ms(wait: Duration) -> Duration {
    wait.saturating_sub(Duration::from_nanos(
        (wait.subsec_nanos() % 1_000_000).into(),
    ))
}

pub(crate) fn list<'a>(
    partitions: impl IntoIterator<Item = &'a TopicPartition>,
) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    for tp in partitions {
        list.add_partition(&tp.topic, kafka_partition(tp.partition));
    }
    list
}

pub(crate) fn list_at<'a>(
    offsets: impl IntoIterator<Item = (&'a TopicPartition, &'a u64)>,
) -> Result<TopicPartitionList, Error> {
    let mut list = TopicPartitionList::new();
    for (tp, offset) in offsets {
        list.add_partition_offset(
            &tp.topic,
            kafka_partition(tp.partition),
            kafka_offset(*offset),
        )?;
    }
    Ok(list)
}

/// Converts an offset to the client's type.
pub(crate) fn kafka_offset(offset: u64) -> Offset {
    Offset::Offset(offset.try_into().unwrap_or(i64::MAX))
}

/// Converts a partition number to the client's type.
pub(crate) fn kafka_partition(partition: u32) -> i32 {
    partition.try_into().unwrap_or(i32::MAX)
}

/// Copies a polled message.
pub(crate) fn record(message: &BorrowedMessage<'_>) -> Polled {
    let Some(topic) = text::topic_of(message) else {
        return Polled::Empty;
    };
    let tp = TopicPartition {
        topic,
        partition: message.partition().try_into().unwrap_or(0),
    };
    let record = Record {
        offset: message.offset().try_into().unwrap_or(0),
        key: message.key().map(<[u8]>::to_vec),
        value: message.payload().map(<[u8]>::to_vec),
        headers: text::headers(message),
        time_ms: message
            .timestamp()
            .to_millis()
            .and_then(|ms| ms.try_into().ok())
            .unwrap_or(0),
    };
    Polled::Record(tp, record)
}
