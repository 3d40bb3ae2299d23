//! A round through Kafka: sends bundles to `ai.anomalies.v1`, or plain JSON to a gateway's topic,
//! and times each event to its record on `control.events.v1`.
//!
//! An event counts as certified when its first record arrives. It counts as decided at the time of
//! its block, so that figure depends on the validators' clocks.

use std::collections::BTreeMap;
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, KafkaError, PartitionReader, Polled, Sender, TopicPartition};
use cybermesh_proto::event::Bundle;
use cybermesh_proto::message::pb::control::v1::{ControlRecord, EventRecord};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Digest, ItemId};
use cybermesh_service::Failure;
use cybermesh_service::time::{now_ms, now_us};
use prost::Message as _;
use serde_json::json;

use super::Stats;
use super::schedule::{Load, ScheduledBundle};

const SOURCE_TOPIC: &str = "ai.anomalies.v1";
const EVENTS_TOPIC: &str = "control.events.v1";
/// The timeout of a poll. A record ends the reader's poll at once, so the timeout adds no latency.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// The numbers of JSON events follow the clock, at 100 for each ms, so that the subjects of a later
/// round are new.
const NUMBERS_PER_MS: u64 = 100;

/// The name by which the round recognizes the record of an event.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    Id(ItemId),
    /// A gateway numbers its events itself, so their IDs are not known beforehand.
    Title(String),
}

/// The clients and the records of a round that has not begun.
pub(super) struct BrokerRound {
    /// A request carries one partition, and a broker serves a connection's requests in turn. The
    /// producers would therefore wait for each other on a single connection.
    writers: Vec<Writer>,
    reader: PartitionReader,
    scheduled_at: BTreeMap<Name, Duration>,
}

impl BrokerRound {
    /// Prepares a round of signed bundles.
    pub(super) fn of_bundles(
        connection: &Connection,
        schedules: Vec<Vec<ScheduledBundle>>,
    ) -> Result<Self, Failure> {
        let mut writers = Vec::new();
        let mut scheduled_at = BTreeMap::new();
        for schedule in schedules {
            let mut records = Vec::new();
            for scheduled in schedule {
                let bundle = Bundle::decode(scheduled.bytes.clone()).map_err(|refusal| {
                    Failure::failed_check("the options give an invalid bundle", refusal)
                })?;
                let ids = bundle.events().iter().map(|event| Name::Id(event.id()));
                scheduled_at.extend(ids.zip(scheduled.events_at.iter().copied()));
                let key = Some(bundle.first().producer().0.as_bytes().to_vec());
                records.push((
                    scheduled.at,
                    Record {
                        key,
                        value: Some(scheduled.bytes),
                        ..Record::default()
                    },
                ));
            }
            writers.push(Writer::new(connection, SOURCE_TOPIC, records)?);
        }
        Self::new(connection, writers, scheduled_at)
    }

    /// Prepares a round of plain JSON records, which `detectors` connections send in turn.
    pub(super) fn of_json(
        connection: &Connection,
        topic: &str,
        detectors: usize,
        load: Load,
    ) -> Result<Self, Failure> {
        let count = load.events(detectors as u64)?;
        let start_ms = now_ms();
        let mut writers = Vec::new();
        let mut scheduled_at = BTreeMap::new();
        for detector in 0..detectors as u64 {
            let mut records = Vec::new();
            for nth in (detector..count).step_by(detectors) {
                let (at, event) =
                    load.arrival(start_ms, start_ms.wrapping_mul(NUMBERS_PER_MS), nth);
                let title = format!("bench {start_ms}-{nth}");
                records.push((
                    at,
                    Record {
                        // Without keys, the client would write a whole burst to one partition.
                        key: load.backlog.map(|_| nth.to_be_bytes().to_vec()),
                        value: Some(as_json(&event, &title)),
                        ..Record::default()
                    },
                ));
                scheduled_at.insert(Name::Title(title), at);
            }
            writers.push(Writer::new(connection, topic, records)?);
        }
        Self::new(connection, writers, scheduled_at)
    }

    /// Starts reading at the end of the topic.
    fn new(
        connection: &Connection,
        writers: Vec<Writer>,
        scheduled_at: BTreeMap<Name, Duration>,
    ) -> Result<Self, Failure> {
        let reader = PartitionReader::new(connection, "cybermesh-cli", false)?;
        let partitions = reader.partitions(EVENTS_TOPIC)?;
        if partitions.is_empty() {
            let what = format!("the broker shows no topic {EVENTS_TOPIC}");
            return Err(Failure::unhealthy(
                what,
                "start a bridge, and check the ACLs of the Kafka principal",
            ));
        }

        // All ends come first, because a request would wait behind the fetch of an assigned
        // partition.
        let mut ends = Vec::new();
        for partition in partitions {
            let partition = TopicPartition {
                topic: EVENTS_TOPIC.to_owned(),
                partition,
            };
            ends.push((reader.watermarks(&partition)?.1, partition));
        }
        for (end, partition) in ends {
            reader.assign(&partition, end)?;
        }
        Ok(Self {
            writers,
            reader,
            scheduled_at,
        })
    }

    /// Blocks until every event has a record, or until the schedule is over and no record has come
    /// for `timeout`. A backlog in the topic therefore ends with its round.
    pub(super) fn run(
        self,
        start: Instant,
        timeout: Duration,
        mut stats: Stats,
    ) -> Result<Stats, KafkaError> {
        let Self {
            writers,
            reader,
            mut scheduled_at,
        } = self;
        let start_since_epoch =
            Duration::from_micros(now_us()) + start.duration_since(Instant::now());
        let mut until = scheduled_at.values().max().copied().unwrap_or_default() + timeout;
        stats.sent = scheduled_at.len() as u64;
        let by_title = matches!(scheduled_at.first_key_value(), Some((Name::Title(_), _)));

        std::thread::scope(|scope| {
            let threads: Vec<_> = writers
                .iter()
                .map(|writer| scope.spawn(move || writer.send(start)))
                .collect();
            while !scheduled_at.is_empty() && start.elapsed() < until {
                if let Polled::Record(_, record) = reader.poll(POLL_TIMEOUT)?
                    && let Some((name, event)) = record
                        .value
                        .as_deref()
                        .and_then(|value| decode(value, by_title))
                    && let Some(at) = scheduled_at.remove(&name)
                {
                    let now = start.elapsed();
                    let decided = Duration::from_millis(event.decided_at_ms)
                        .saturating_sub(start_since_epoch);
                    stats.on_record(event.outcome, at, decided, now);
                    until = until.max(now + timeout);
                }
            }
            for thread in threads {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            Ok::<(), KafkaError>(())
        })?;

        if !scheduled_at.is_empty() {
            // A missing ACL must not look like a slow cluster.
            for writer in &writers {
                for (_, sent) in writer.sender.delivery_reports() {
                    sent?;
                }
            }
        }
        Ok(stats)
    }
}

/// One connection to the brokers, with its schedule.
struct Writer {
    sender: Sender,
    topic: String,
    /// The time of each record. The key of a bundle's record is its producer's key id.
    records: Vec<(Duration, Record)>,
}

impl Writer {
    fn new(
        connection: &Connection,
        topic: &str,
        records: Vec<(Duration, Record)>,
    ) -> Result<Self, KafkaError> {
        Ok(Self {
            sender: Sender::for_load(connection, topic)?,
            topic: topic.to_owned(),
            records,
        })
    }

    fn send(&self, start: Instant) -> Result<(), KafkaError> {
        for (at, record) in &self.records {
            while let Some(wait) = (start + *at).checked_duration_since(Instant::now()) {
                park_timeout(wait);
            }
            self.sender.send(&self.topic, record, 0)?;
        }
        Ok(())
    }
}

/// Returns the record that a detector would write for the gateway of compose.
fn as_json(event: &Event, title: &str) -> Vec<u8> {
    let record = json!({
        "type": event.r#type,
        "entity_kind": event.entity_kind,
        "entity_value": event.entity_value,
        "severity_id": event.severity_id,
        "confidence_bp": event.confidence_bp,
        "created_at_ms": event.created_at_ms,
        "title": title,
        "payload": {"log": String::from_utf8_lossy(&event.payload)},
    });
    record.to_string().into_bytes()
}

fn decode(value: &[u8], by_title: bool) -> Option<(Name, EventRecord)> {
    let leaf = ControlRecord::decode(value).ok()?.leaf?;
    let record = EventRecord::decode(leaf.value.as_slice()).ok()?;
    let name = if by_title {
        Name::Title(Event::decode(leaf.event).ok()?.title)
    } else {
        Name::Id(ItemId(Digest::from_slice(&record.event_id)?))
    };
    Some((name, record))
}
