//! Reads and filters dead letters from Kafka. The content of a dead letter is not proven.

use std::collections::BTreeMap;

use clap::Args;
use cybermesh_ingest::kafka::{Connection, KafkaError, TopicPartition, scan};
use cybermesh_ingest::source::{Record, parse_dead_letter, signed_event};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::pb::control::v1::DeadLetter;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::{Code, ItemId};
use futures::{StreamExt as _, stream};
use prost::Message as _;

use crate::api::pb;
use crate::cli::failure::Failure;
use crate::cli::nodes::{BrokerArgs, Cluster, block_on};

/// The dead-letter topics for records that were refused before they reached a block.
pub(super) const INBOUND_DLQ_TOPICS: [&str; 3] =
    ["ai.anomalies.v1.dlq", "ai.evidence.v1.dlq", "ai.policy.v1.dlq"];
/// The dead-letter topic for events that a block rejected.
const REJECTED_TOPIC: &str = "control.dlq.v1";
/// Maximum number of concurrent requests to a node.
const REQUESTS_MAX: usize = 32;

/// A dead letter.
pub(in crate::cli) struct DlqEntry {
    /// The partition that contains the dead letter.
    pub(in crate::cli) topic_partition: TopicPartition,
    /// The offset within that partition.
    pub(in crate::cli) offset: u64,
    /// The time of the refusal, in Unix milliseconds.
    pub(in crate::cli) time_ms: u64,
    /// The name of the error code.
    pub(in crate::cli) code: String,
    /// The human-readable reason.
    pub(in crate::cli) note: String,
    /// The event, if the original bytes decode.
    pub(in crate::cli) event: Option<SignedEvent>,
    /// The refused record or rejected event.
    pub(in crate::cli) source: Source,
}

/// The original input behind a dead letter.
pub(in crate::cli) enum Source {
    /// A record that was refused before it reached a block.
    Record {
        /// The partition that the record came from.
        origin: TopicPartition,
        /// The original record, possibly truncated.
        record: Record,
        /// The original length in bytes, if the record is truncated.
        full_length: Option<u64>,
    },
    /// The original bytes of an event that a block rejected.
    Rejected(Vec<u8>),
}

/// Options that select dead letters.
#[derive(Args)]
pub(super) struct Filter {
    /// Select by topic (repeatable): an inbound topic such as `ai.anomalies.v1`, or `control.dlq.v1` for
    /// events that a block rejected.
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<String>,
    /// Select by error code (repeatable).
    #[arg(long, value_name = "CODE")]
    code: Vec<String>,
    #[command(flatten)]
    pub(super) brokers: BrokerArgs,
}

impl Filter {
    /// Calls `take` for every matching dead letter.
    pub(super) fn for_each(&self, cluster: &Cluster, mut take: impl FnMut(DlqEntry)) -> Result<(), Failure> {
        let connection = self.brokers.find(cluster)?;
        let all = INBOUND_DLQ_TOPICS.into_iter().chain([REJECTED_TOPIC]);
        let wanted = |topic: &str| {
            let named = |name: &String| name == topic || topic.strip_suffix(".dlq") == Some(name);
            self.topic.is_empty() || self.topic.iter().any(named)
        };
        let topics: Vec<_> = all.filter(|topic| wanted(topic)).map(str::to_owned).collect();
        if topics.is_empty() {
            return Err(Failure::usage(
                "--topic matches no topic with dead letters",
                "use a topic such as ai.anomalies.v1 or control.dlq.v1",
            ));
        }
        scan(&connection, &topics, |topic_partition, record| {
            if let Some(entry) = DlqEntry::read(topic_partition, record)
                && (self.code.is_empty() || self.code.contains(&entry.code))
            {
                take(entry);
            }
        })?;
        Ok(())
    }
}

impl DlqEntry {
    /// Parses a record as a dead letter. The function returns `None` for any other record.
    pub(super) fn read(topic_partition: &TopicPartition, record: Record) -> Option<Self> {
        let topic_partition = topic_partition.clone();
        let offset = record.offset;
        let time_ms = record.time_ms;
        if topic_partition.topic != REJECTED_TOPIC {
            let dead_letter = parse_dead_letter(record)?;
            // A forged dead letter must not redirect a retry to another topic.
            if topic_partition.topic.strip_suffix(".dlq") != Some(dead_letter.topic.as_str()) {
                return None;
            }
            let event =
                signed_event(&dead_letter.record).ok().and_then(|bytes| SignedEvent::decode(&bytes).ok());
            let origin = TopicPartition { topic: dead_letter.topic, partition: dead_letter.partition };
            let source =
                Source::Record { origin, record: dead_letter.record, full_length: dead_letter.original_len };
            return Some(Self {
                topic_partition,
                offset,
                time_ms,
                code: dead_letter.code,
                note: dead_letter.note,
                event,
                source,
            });
        }
        let leaf = record_from_bytes(&record.value?).ok()?.leaf?;
        let dead_letter = DeadLetter::decode(leaf.value.as_slice()).ok()?;
        let code = u16::try_from(dead_letter.outcome).ok().and_then(Code::from_number)?;
        let event = SignedEvent::decode(&dead_letter.original).ok();
        let (code, note) = (code.name().to_owned(), code.meaning().to_owned());
        let time_ms = dead_letter.decided_at_ms;
        let source = Source::Rejected(dead_letter.original);
        Some(Self { topic_partition, offset, time_ms, code, note, event, source })
    }

    /// Returns the name that commands use: `topic/partition@offset`.
    pub(in crate::cli) fn name(&self) -> String {
        format!("{}/{}@{}", self.topic_partition.topic, self.topic_partition.partition, self.offset)
    }
}

/// Returns the newest dead letter on the inbound dead-letter topics that contains the event `id`.
pub(in crate::cli) fn find_by_event(
    connection: &Connection,
    id: ItemId,
) -> Result<Option<DlqEntry>, KafkaError> {
    let mut newest: Option<DlqEntry> = None;
    scan(connection, &INBOUND_DLQ_TOPICS.map(str::to_owned), |topic_partition, record| {
        let entry = DlqEntry::read(topic_partition, record)
            .filter(|entry| entry.event.as_ref().is_some_and(|event| event.id() == id));
        if let Some(entry) = entry
            && newest.as_ref().is_none_or(|newest| newest.time_ms <= entry.time_ms)
        {
            newest = Some(entry);
        }
    })?;
    Ok(newest)
}

/// Asks a node for the outcomes of `events`, without proofs.
pub(super) fn outcomes(
    cluster: &Cluster,
    events: impl Iterator<Item = ItemId>,
) -> Result<BTreeMap<ItemId, Code>, Failure> {
    block_on(async {
        let node = cluster.client().await?.raw().clone();
        let fetch = async |event: ItemId| {
            let request = pb::ItemRequest { id: event.0.as_bytes().to_vec(), ..pb::ItemRequest::default() };
            let ended = node.clone().item(request).await.ok()?.into_inner().decided?;
            Some((event, Code::from_number(ended.outcome.try_into().ok()?)?))
        };
        Ok(stream::iter(events)
            .map(fetch)
            .buffer_unordered(REQUESTS_MAX)
            .filter_map(async |outcome| outcome)
            .collect()
            .await)
    })
}
