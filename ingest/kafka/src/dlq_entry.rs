//! Gives the dead letters of topics and files one form, for `cybermesh dlq`. The content is not
//! proven.

use std::path::{Path, PathBuf};

use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::pb::control::v1::DeadLetter;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::{Code, ItemId, Outcome};
use cybermesh_stores::dead_file;
use prost::Message as _;

use crate::TopicPartition;
use crate::source::{Record, decode_bundle, parse_dead_letter};

/// The dead-letter topics for records that were refused before they reached a block.
pub const INBOUND_DLQ_TOPICS: [&str; 3] = [
    "ai.anomalies.v1.dlq",
    "ai.evidence.v1.dlq",
    "ai.policy.v1.dlq",
];
/// The dead-letter topics of the usual JSON topics, which a gateway writes.
pub const JSON_DLQ_TOPICS: [&str; 3] = [
    "ai.anomalies.json.dlq",
    "ai.evidence.json.dlq",
    "ai.policy.json.dlq",
];
/// The dead-letter topic for events that a block rejected.
pub const REJECTED_TOPIC: &str = "control.dlq.v1";

/// Returns whether a gateway writes this dead-letter topic. Its records are unsigned, so nothing
/// but their place identifies them.
#[must_use]
pub fn is_gateway_topic(topic: &str) -> bool {
    topic.ends_with(".dlq") && !INBOUND_DLQ_TOPICS.contains(&topic)
}

/// A dead letter.
pub struct DlqEntry {
    /// The name of the topic or file that contains the dead letter.
    pub queue: String,
    /// The name that commands use: `TOPIC/PARTITION@OFFSET` or `FILE/ID`.
    pub name: String,
    /// The time of the refusal, in Unix milliseconds.
    pub time_ms: u64,
    /// The name of the error code.
    pub code: String,
    /// The human-readable reason.
    pub note: String,
    /// The events of a refused bundle, or the rejected event. The list is empty if the original
    /// bytes do not decode.
    pub events: Vec<SignedEvent>,
    /// The refused record or rejected event.
    pub original: Original,
}

/// The original input behind a dead letter.
pub enum Original {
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
    /// A record in the file of a gateway or a forwarder.
    File {
        /// The file.
        path: PathBuf,
        /// The ID within the file.
        id: String,
        /// The record's place in its source, or its destination in a sink.
        place: String,
        /// The step that a gateway's dead letter has reached.
        stage: Option<dead_file::LetterStage>,
        /// The record, or its start.
        content: Vec<u8>,
    },
}

impl DlqEntry {
    /// Parses a record as a dead letter. The function returns `None` for any other record.
    pub fn read(topic_partition: &TopicPartition, record: Record) -> Option<Self> {
        let queue = topic_partition.topic.clone();
        let name = format!("{queue}/{}@{}", topic_partition.partition, record.offset);
        let time_ms = record.time_ms;
        if topic_partition.topic != REJECTED_TOPIC {
            let dead_letter = parse_dead_letter(record)?;
            // A forged dead letter must not redirect a retry to another topic.
            if topic_partition.topic.strip_suffix(".dlq") != Some(dead_letter.topic.as_str()) {
                return None;
            }

            let events = match decode_bundle(&dead_letter.record) {
                Ok(bundle) if !is_gateway_topic(&queue) => bundle.events().to_vec(),
                _ => Vec::new(),
            };
            let origin = TopicPartition {
                topic: dead_letter.topic,
                partition: dead_letter.partition,
            };
            let original = Original::Record {
                origin,
                record: dead_letter.record,
                full_length: dead_letter.original_len,
            };
            return Some(Self {
                queue,
                name,
                time_ms,
                code: dead_letter.code,
                note: dead_letter.note,
                events,
                original,
            });
        }

        let leaf = record_from_bytes(&record.value?).ok()?.leaf?;
        let dead_letter = DeadLetter::decode(leaf.value.as_slice()).ok()?;
        let code = Outcome(dead_letter.outcome.try_into().ok()?);
        let events = Vec::from_iter(SignedEvent::read(&dead_letter.original).ok());
        let note = if dead_letter.message.is_empty() {
            code.meaning().to_owned()
        } else {
            dead_letter.message
        };
        let code = code.to_string();
        let time_ms = dead_letter.decided_at_ms;
        let original = Original::Rejected(dead_letter.original);
        Some(Self {
            queue,
            name,
            time_ms,
            code,
            note,
            events,
            original,
        })
    }

    /// Converts a dead letter of a file.
    pub fn of_file(path: &Path, letter: dead_file::DeadLetter) -> Self {
        let queue = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let name = format!("{queue}/{}", letter.id);
        let content = letter.content();
        let stage = letter.stage();
        let original = Original::File {
            path: path.to_owned(),
            id: letter.id,
            place: letter.place,
            stage,
            content,
        };
        Self {
            queue,
            name,
            time_ms: letter.time_ms,
            code: letter.code,
            note: letter.reason,
            events: Vec::new(),
            original,
        }
    }

    /// Returns whether the original is the record of a gateway's source, and not a bundle.
    pub fn is_unsigned(&self) -> bool {
        matches!(self.original, Original::File { .. }) || is_gateway_topic(&self.queue)
    }

    /// Returns whether the sequence numbers are used or skipped, so that only redrives can apply
    /// the events.
    pub fn needs_redrive(&self) -> bool {
        matches!(self.original, Original::Rejected(_)) || self.code == Code::EventSeqUsed.name()
    }

    /// Returns the IDs of the events.
    pub fn ids(&self) -> impl Iterator<Item = ItemId> {
        self.events.iter().map(|event| event.id())
    }

    /// Returns the original bytes.
    pub fn content(&self) -> &[u8] {
        match &self.original {
            Original::Record { record, .. } => record.value.as_deref().unwrap_or_default(),
            Original::Rejected(content) | Original::File { content, .. } => content,
        }
    }
}
