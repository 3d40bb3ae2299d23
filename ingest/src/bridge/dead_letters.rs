//! The thread that counts the dead letters on Kafka by code, as `cybermesh dlq stats` does.
//!
//! The thread reads each partition once and then follows it, so all bridges reach the same counts. A partition whose
//! oldest records were deleted is counted again. The requests also show whether the brokers answer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_api::pb::DeadLetterTally;
use cybermesh_proto::Code;

use super::link::{Link, RETRY_INTERVAL};
use crate::dlq_entry::{DlqEntry, INBOUND_DLQ_TOPICS, REJECTED_TOPIC, Source};
use crate::kafka::{KafkaError, Polled, Reader, TopicPartition};
use crate::source::Record;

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
    by_code: BTreeMap<u32, DeadLetterTally>,
}

struct Counter {
    reader: Reader,
    tallies: BTreeMap<TopicPartition, Tally>,
    last_refresh: Option<Instant>,
}

/// Counts until the bridge stops.
pub(super) fn run(link: &Link) {
    // A client that has failed is replaced, because the failure may be permanent.
    while let Some(reader) = link.retry(|| Reader::new(&link.connection, &link.group, true)) {
        let mut counter = Counter { reader, tallies: BTreeMap::new(), last_refresh: None };
        while !link.is_stopped() {
            let refreshed = counter.refresh();
            link.report(|report| {
                report.is_reachable = refreshed.is_ok();
                report.dead_letters_complete &= refreshed.is_ok();
            });
            // The other threads log an unreachable broker.
            if refreshed.is_err() {
                link.wait(RETRY_INTERVAL);
            } else if let Err(error) = counter.read(link) {
                link.back_off(&error);
                break;
            }
        }
    }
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
    fn read(&mut self, link: &Link) -> Result<(), KafkaError> {
        let started = Instant::now();
        while let Some(wait) = POLL_PERIOD.checked_sub(started.elapsed()) {
            match self.reader.poll(wait)? {
                Polled::Record(tp, record) => {
                    if let (Some(tally), Some(found)) = (self.tallies.get_mut(&tp), classify(&tp, record)) {
                        include(&mut tally.by_code, found);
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
        let mut counts = BTreeMap::new();
        for (tp, tally) in &self.tallies {
            is_complete &= positions.get(tp).copied().unwrap_or(tally.low) >= tally.high;
            tally.by_code.values().for_each(|found| include(&mut counts, *found));
        }
        link.report(|report| {
            report.dead_letters = counts.into_values().collect();
            report.dead_letters_complete = is_complete;
        });
        Ok(())
    }
}

fn include(counts: &mut BTreeMap<u32, DeadLetterTally>, more: DeadLetterTally) {
    let tally = counts.entry(more.code).or_insert(DeadLetterTally { count: 0, ..more });
    tally.count = tally.count.saturating_add(more.count);
    tally.can_retry |= more.can_retry;
    tally.needs_key |= more.needs_key;
}

/// Returns the code of a dead letter, and the way in which `dlq retry --all` treats it.
fn classify(tp: &TopicPartition, record: Record) -> Option<DeadLetterTally> {
    let entry = DlqEntry::read(tp, record)?;
    let code = *Code::ALL.iter().find(|code| code.name() == entry.code)?;
    let is_truncated = matches!(entry.source, Source::Record { full_length: Some(_), .. });
    let can_retry = !entry.events.is_empty() && !is_truncated;
    let needs_key = can_retry && entry.needs_redrive();
    Some(DeadLetterTally { code: code.number().into(), count: 1, can_retry, needs_key })
}
