//! The thread that counts the dead letters on Kafka by code, as `cybermesh dlq stats` does.
//!
//! The thread reads each partition once and then follows it, so all nodes reach the same counts. A partition whose
//! oldest records were deleted is counted again. The requests also show whether the brokers answer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_ingest::kafka::{KafkaError, Polled, Reader, TopicPartition};
use cybermesh_ingest::relay::StoreReadError;
use cybermesh_ingest::source::Record;
use cybermesh_proto::Code;

use super::Bus;
use super::dlq_entry::{DlqEntry, INBOUND_DLQ_TOPICS, REJECTED_TOPIC, Source};
use crate::health::DeadLetterCount;

/// The thread asks for the partitions and their ends every 10 s.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The thread publishes its counts, and notices a stop, every 250 ms.
const POLL_PERIOD: Duration = Duration::from_millis(250);

/// The dead letters of one partition.
#[derive(Default)]
struct Tally {
    /// The first offset of the log when the count began.
    low: u64,
    /// The end of the log at the last refresh.
    high: u64,
    by_code: BTreeMap<Code, DeadLetterCount>,
}

struct Counter {
    reader: Reader,
    tallies: BTreeMap<TopicPartition, Tally>,
    last_refresh: Option<Instant>,
}

/// Counts until the node stops.
pub(super) fn run(bus: Bus) -> Result<(), StoreReadError> {
    // A client that has failed is replaced, because the failure may be permanent.
    while let Some(reader) = bus.retry(|| Reader::new(&bus.connection, &bus.group, true)) {
        let mut counter = Counter { reader, tallies: BTreeMap::new(), last_refresh: None };
        while !bus.is_stopped() {
            let refreshed = counter.refresh();
            bus.monitor.update_kafka(|kafka| {
                kafka.is_reachable = refreshed.is_ok();
                kafka.dead_letters_complete &= refreshed.is_ok();
            });
            // The other threads of the bus log an unreachable broker.
            if refreshed.is_err() {
                bus.wait();
            } else if let Err(error) = counter.read(&bus) {
                bus.back_off(&error);
                break;
            }
        }
    }
    Ok(())
}

impl Counter {
    /// Assigns the partitions that are new, pruned or replaced, at their first offset.
    fn refresh(&mut self) -> Result<(), KafkaError> {
        if self.last_refresh.is_some_and(|last_refresh| last_refresh.elapsed() < REFRESH_INTERVAL) {
            return Ok(());
        }
        for topic in INBOUND_DLQ_TOPICS.into_iter().chain([REJECTED_TOPIC]) {
            for partition in self.reader.partitions(topic)? {
                let tp = TopicPartition { topic: topic.to_owned(), partition };
                let (low, high) = self.reader.watermarks(&tp)?;
                match self.tallies.get_mut(&tp) {
                    Some(tally) if tally.low == low && tally.high <= high => tally.high = high,
                    _ => {
                        self.reader.assign(&tp, low)?;
                        self.tallies.insert(tp, Tally { low, high, by_code: BTreeMap::new() });
                    }
                }
            }
        }
        self.last_refresh = Some(Instant::now());
        Ok(())
    }

    /// Reads for one period, and publishes the counts.
    fn read(&mut self, bus: &Bus) -> Result<(), KafkaError> {
        let started = Instant::now();
        while let Some(wait) = POLL_PERIOD.checked_sub(started.elapsed()) {
            match self.reader.poll(wait)? {
                Polled::Record(tp, record) => {
                    if let (Some(tally), Some((code, one))) =
                        (self.tallies.get_mut(&tp), classify(&tp, record))
                    {
                        tally.by_code.entry(code).or_default().include(one);
                    }
                }
                // The client does not name the partition, so the next refresh assigns all partitions again.
                Polled::OutOfRange | Polled::TopicDeleted => self.tallies.clear(),
                Polled::Empty => break,
            }
        }
        let positions = self.reader.positions()?;
        let has_topic = |topic: &str| self.tallies.keys().any(|tp| tp.topic == topic);
        let mut is_complete = INBOUND_DLQ_TOPICS.into_iter().chain([REJECTED_TOPIC]).all(has_topic);
        let mut counts = BTreeMap::<Code, DeadLetterCount>::new();
        for (tp, tally) in &self.tallies {
            is_complete &= positions.get(tp).copied().unwrap_or(tally.low) >= tally.high;
            for (code, found) in &tally.by_code {
                counts.entry(*code).or_default().include(*found);
            }
        }
        bus.monitor
            .update_kafka(|kafka| (kafka.dead_letters, kafka.dead_letters_complete) = (counts, is_complete));
        Ok(())
    }
}

/// Returns the code of a dead letter, and the way in which `dlq retry --all` treats it.
fn classify(tp: &TopicPartition, record: Record) -> Option<(Code, DeadLetterCount)> {
    let entry = DlqEntry::read(tp, record)?;
    let code = *Code::ALL.iter().find(|code| code.name() == entry.code)?;
    let is_truncated = matches!(entry.source, Source::Record { full_length: Some(_), .. });
    let can_retry = entry.event.is_some() && !is_truncated;
    Some((code, DeadLetterCount { count: 1, can_retry, needs_key: can_retry && entry.needs_redrive() }))
}
