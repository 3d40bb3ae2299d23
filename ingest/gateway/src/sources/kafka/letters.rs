//! Writes the dead letters of a Kafka source to `TOPIC.dlq`, in the format of the bridges.
//!
//! The gateway never creates that topic. While it is missing or refuses a write, the letters go to
//! the source's file, so that bad records never stop their source. All functions block.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use cybermesh_kafka::source::{Record, dead_letter};
use cybermesh_kafka::{Connection, KafkaError, Sender, TopicPartition, missing_topics};
use cybermesh_service::process::lock;

use crate::Source;
use crate::window::WindowItem;

/// After a failure, the letters go to the file for 30 s, because each attempt can block for 10 s.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The dead-letter topic of one source, which its partitions share.
pub(super) struct LetterTopic {
    connection: Connection,
    name: String,
    /// Whether the source encrypts, so that no letter may contain a part of its record.
    is_secret: bool,
    writer: Mutex<Writer>,
}

#[derive(Default)]
struct Writer {
    sender: Option<Sender>,
    failed_at: Option<Instant>,
}

impl LetterTopic {
    pub(super) fn new(connection: &Connection, source: &Source) -> Self {
        Self {
            connection: connection.clone(),
            name: format!("{}.dlq", source.topic),
            is_secret: source.mapping.reader().is_some(),
            writer: Mutex::default(),
        }
    }

    /// Writes the letters of refused records, and returns the records that still need one.
    pub(super) fn write<'a>(
        &self,
        tp: &TopicPartition,
        items: Vec<&'a WindowItem>,
    ) -> Vec<&'a WindowItem> {
        // A retry from the topic sends the whole record again, and finds it by its offset. That
        // suits neither a record with decided events nor a forged one.
        let (whole, mut left): (Vec<_>, Vec<_>) = items
            .into_iter()
            .partition(|item| item.decided.is_empty() && !item.is_partial);
        if whole.is_empty() {
            return left;
        }

        let mut writer = lock(&self.writer);
        let Some(sender) = self.sender(&mut writer) else {
            left.extend(whole);
            return left;
        };
        let letters: Vec<_> = whole
            .iter()
            .filter_map(|item| self.letter(tp, item))
            .collect();

        let mut written = Vec::new();
        let mut failure = None;
        for (item, result) in whole.into_iter().zip(sender.deliver(&letters)) {
            match result {
                Ok(()) => written.push(item),
                Err(error) => {
                    left.push(item);
                    failure = failure.or(Some(error).filter(|error| !error.refuses_record()));
                }
            }
        }

        if let Some(error) = failure {
            self.give_up(&mut writer, Some(error));
        }
        if let Some(first) = written.first() {
            tracing::warn!(
                event = "gateway_dead_letters",
                dead_letters = written.len(),
                source = tp.topic.as_str(),
                place = format!("{}:{}:{}", tp.topic, tp.partition, first.record.offset),
                first = first.refusal.as_ref().map(|refusal| &*refusal.note),
                topic = self.name.as_str()
            );
        }
        left
    }

    fn letter(&self, tp: &TopicPartition, item: &WindowItem) -> Option<(String, Record)> {
        let position = Record {
            offset: item.record.offset,
            ..Record::default()
        };
        let record = if self.is_secret {
            &position
        } else {
            &item.record
        };
        let letter = dead_letter(&tp.topic, tp.partition, record, item.refusal.as_ref()?);
        Some((self.name.clone(), letter))
    }

    fn sender<'a>(&self, writer: &'a mut Writer) -> Option<&'a Sender> {
        let may_try = writer
            .failed_at
            .is_none_or(|at| at.elapsed() >= RETRY_AFTER);
        if writer.sender.is_none() && may_try {
            match self.connect() {
                Ok(Some(sender)) => writer.sender = Some(sender),
                other => self.give_up(writer, other.err()),
            }
        }
        writer.sender.as_ref()
    }

    /// Returns `None` if the topic is missing. A write could make the broker create it.
    fn connect(&self) -> Result<Option<Sender>, KafkaError> {
        if missing_topics(&self.connection, [self.name.as_str()])?.is_empty() {
            Sender::connect(&self.connection).map(Some)
        } else {
            Ok(None)
        }
    }

    fn give_up(&self, writer: &mut Writer, error: Option<KafkaError>) {
        *writer = Writer {
            sender: None,
            failed_at: Some(Instant::now()),
        };
        if let Some(error) = error {
            let remedy =
                "the dead letters go to the source's file; check the ACL Write on the topic";
            tracing::warn!(event = "dead_letter_failed", topic = self.name.as_str(), %error, remedy);
        }
    }
}
