//! Parses the records of the dead-letter topics, for `cybermesh dlq` and the node's counts. The content is not proven.

use cybermesh_ingest::kafka::TopicPartition;
use cybermesh_ingest::source::{Record, parse_dead_letter, signed_event};
use cybermesh_proto::Code;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::pb::control::v1::DeadLetter;
use cybermesh_proto::message::record_from_bytes;
use prost::Message as _;

/// The dead-letter topics for records that were refused before they reached a block.
pub const INBOUND_DLQ_TOPICS: [&str; 3] = ["ai.anomalies.v1.dlq", "ai.evidence.v1.dlq", "ai.policy.v1.dlq"];
/// The dead-letter topic for events that a block rejected.
pub const REJECTED_TOPIC: &str = "control.dlq.v1";

/// A dead letter.
pub struct DlqEntry {
    /// The partition that contains the dead letter.
    pub topic_partition: TopicPartition,
    /// The offset within that partition.
    pub offset: u64,
    /// The time of the refusal, in Unix milliseconds.
    pub time_ms: u64,
    /// The name of the error code.
    pub code: String,
    /// The human-readable reason.
    pub note: String,
    /// The event, if the original bytes decode.
    pub event: Option<SignedEvent>,
    /// The refused record or rejected event.
    pub source: Source,
}

/// The original input behind a dead letter.
pub enum Source {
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

impl DlqEntry {
    /// Parses a record as a dead letter. The function returns `None` for any other record.
    pub fn read(topic_partition: &TopicPartition, record: Record) -> Option<Self> {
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
        let note =
            if dead_letter.message.is_empty() { code.meaning().to_owned() } else { dead_letter.message };
        let code = code.name().to_owned();
        let time_ms = dead_letter.decided_at_ms;
        let source = Source::Rejected(dead_letter.original);
        Some(Self { topic_partition, offset, time_ms, code, note, event, source })
    }

    /// Returns whether the event's sequence number is used or skipped, so that only a redrive can apply it.
    pub fn needs_redrive(&self) -> bool {
        matches!(self.source, Source::Rejected(_)) || self.code == Code::EventSeqUsed.name()
    }

    /// Returns the name that commands use: `topic/partition@offset`.
    pub fn name(&self) -> String {
        format!("{}/{}@{}", self.topic_partition.topic, self.topic_partition.partition, self.offset)
    }
}
