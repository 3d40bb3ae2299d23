//! A round through Kafka: sends bundles on schedule to `ai.anomalies.v1`, and times each event to its record on
//! `control.events.v1`.
//!
//! An event counts as certified when its first record arrives. It counts as decided at the time of its block, so that
//! figure depends on the validators' clocks.

use std::collections::BTreeMap;
use std::thread::park_timeout;
use std::time::{Duration, Instant};

use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, KafkaError, Polled, Reader, Sender, TopicPartition};
use cybermesh_proto::event::Bundle;
use cybermesh_proto::message::pb::control::v1::{ControlRecord, EventRecord};
use cybermesh_proto::{Digest, ItemId};
use cybermesh_service::Failure;
use cybermesh_service::time::now_us;
use prost::Message as _;

use super::Stats;
use super::schedule::ScheduledBundle;

const SOURCE_TOPIC: &str = "ai.anomalies.v1";
const EVENTS_TOPIC: &str = "control.events.v1";
/// The timeout of a poll. A record ends the reader's poll at once, so the timeout adds no latency.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// The clients and the bundles of a round that has not begun.
pub(super) struct BrokerRound {
    /// A request carries one partition, and a broker serves a connection's requests in turn. The producers would
    /// therefore wait for each other on a single connection.
    writers: Vec<Writer>,
    reader: Reader,
    scheduled_at: BTreeMap<ItemId, Duration>,
}

impl BrokerRound {
    /// Computes the ids of the events, and starts reading at the end of the topic.
    pub(super) fn prepare(
        connection: &Connection,
        schedules: Vec<Vec<ScheduledBundle>>,
    ) -> Result<Self, Failure> {
        let mut writers = Vec::new();
        let mut scheduled_at = BTreeMap::new();
        for schedule in schedules {
            let mut records = Vec::new();
            for scheduled in schedule {
                let bundle = Bundle::decode(scheduled.bytes.clone())
                    .map_err(|refusal| Failure::refused("the options give an invalid bundle", refusal))?;
                let ids = bundle.events().iter().map(|event| event.id());
                scheduled_at.extend(ids.zip(scheduled.events_at.iter().copied()));
                let key = Some(bundle.first().producer().0.as_bytes().to_vec());
                records
                    .push((scheduled.at, Record { key, value: Some(scheduled.bytes), ..Record::default() }));
            }
            writers.push(Writer { sender: Sender::for_load(connection, SOURCE_TOPIC)?, records });
        }

        let reader = Reader::new(connection, "cybermesh-cli", false)?;
        let partitions = reader.partitions(EVENTS_TOPIC)?;
        if partitions.is_empty() {
            let what = format!("the broker shows no topic {EVENTS_TOPIC}");
            return Err(Failure::unhealthy(
                what,
                "start a bridge, and check the ACLs of the Kafka principal",
            ));
        }

        // All ends come first, because a request would wait behind the fetch of an assigned partition.
        let mut ends = Vec::new();
        for partition in partitions {
            let partition = TopicPartition { topic: EVENTS_TOPIC.to_owned(), partition };
            ends.push((reader.watermarks(&partition)?.1, partition));
        }
        for (end, partition) in ends {
            reader.assign(&partition, end)?;
        }
        Ok(Self { writers, reader, scheduled_at })
    }

    /// Blocks until every event has a record, or until the schedule is over and no record has come for `timeout`. A
    /// backlog in the topic therefore ends with its round.
    pub(super) fn run(
        self,
        start: Instant,
        timeout: Duration,
        mut stats: Stats,
    ) -> Result<Stats, KafkaError> {
        let Self { writers, reader, mut scheduled_at } = self;
        let start_since_epoch = Duration::from_micros(now_us()) + start.duration_since(Instant::now());
        let mut until = scheduled_at.values().max().copied().unwrap_or_default() + timeout;
        stats.sent = scheduled_at.len() as u64;

        std::thread::scope(|scope| {
            let threads: Vec<_> =
                writers.iter().map(|writer| scope.spawn(move || writer.send(start))).collect();
            while !scheduled_at.is_empty() && start.elapsed() < until {
                if let Polled::Record(_, record) = reader.poll(POLL_TIMEOUT)?
                    && let Some((id, event)) = record.value.as_deref().and_then(decode)
                    && let Some(at) = scheduled_at.remove(&id)
                {
                    let now = start.elapsed();
                    let decided =
                        Duration::from_millis(event.decided_at_ms).saturating_sub(start_since_epoch);
                    stats.on_record(event.outcome, at, decided, now);
                    until = until.max(now + timeout);
                }
            }
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })?;

        if !scheduled_at.is_empty() {
            // A missing ACL must not look like a slow cluster.
            writers
                .iter()
                .flat_map(|writer| writer.sender.delivery_reports())
                .try_for_each(|(_, sent)| sent)?;
        }
        Ok(stats)
    }
}

/// One connection to the brokers, with its schedule.
struct Writer {
    sender: Sender,
    /// The time of each bundle, and its record with the producer's key id as the key.
    records: Vec<(Duration, Record)>,
}

impl Writer {
    fn send(&self, start: Instant) -> Result<(), KafkaError> {
        for (at, record) in &self.records {
            while let Some(wait) = (start + *at).checked_duration_since(Instant::now()) {
                park_timeout(wait);
            }
            self.sender.send(SOURCE_TOPIC, record, 0)?;
        }
        Ok(())
    }
}

fn decode(value: &[u8]) -> Option<(ItemId, EventRecord)> {
    let leaf = ControlRecord::decode(value).ok()?.leaf?;
    let event = EventRecord::decode(leaf.value.as_slice()).ok()?;
    Some((ItemId(Digest::from_slice(&event.event_id)?), event))
}
