//! Retries the dead letters that a gateway has written to Kafka.
//!
//! The gateway signs whatever its topic has, and more people may write a dead-letter topic than its
//! source. A retry therefore copies the original record, and takes only its place from the letter.
//!
//! An unsigned record has no sequence number, so a second copy would count as a second finding.
//! Each retry leaves a marker in the dead-letter topic, which hides the letters of that place.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_kafka::dlq_entry::{DlqEntry, Original, is_gateway_topic};
use cybermesh_kafka::source::Record;
use cybermesh_kafka::{Connection, KafkaError, Sender, TopicPartition, read_each, scan};

use super::attempts::{ATTEMPTS_MAX, attempts_of, with_next_attempt};
use super::files::Reason;

/// The header of a marker, whose value is the place of the retried record.
const RETRIED_HEADER: &str = "cybermesh.retried";
/// Markers follow every 256 copies. A command that is killed in between repeats at most these.
const BATCH_RECORDS: usize = 256;

pub(super) const GONE: Reason = (
    "original gone",
    "the record has expired from its topic, or the topic has another record in its place",
);
pub(super) const EXPIRED: Reason = ("given up", "the record has been refused after 5 retries");
const RETRIED: Reason = (
    "already retried",
    "an earlier command has written the record again",
);

fn place(origin: &TopicPartition, offset: u64) -> String {
    format!("{origin}@{offset}")
}

/// Returns the place of a gateway's record, or `None` for any other dead letter.
pub(super) fn place_of(entry: &DlqEntry) -> Option<String> {
    match &entry.original {
        Original::Record { origin, record, .. } if entry.is_unsigned() => {
            Some(place(origin, record.offset))
        }
        _ => None,
    }
}

/// Returns the places whose records have been retried.
pub(super) fn retried(
    connection: &Connection,
    topics: &[String],
) -> Result<BTreeSet<String>, KafkaError> {
    let mut topics = topics.to_vec();
    topics.retain(|topic| is_gateway_topic(topic));
    let mut places = BTreeSet::new();
    if topics.is_empty() {
        return Ok(places);
    }
    scan(connection, &topics, |tp, record| {
        // A letter repeats the headers of its record, but always has further ones.
        if let [(name, Some(value))] = record.headers.as_slice()
            && name == RETRIED_HEADER
            && let Ok(place) = str::from_utf8(value)
            && place.split_once('/').map(|(topic, _)| topic) == tp.topic.strip_suffix(".dlq")
        {
            places.insert(place.to_owned());
        }
    })?;
    Ok(places)
}

/// The records to copy. Each has the start of its value, as far as its letter knows that.
#[derive(Default)]
pub(super) struct Copies(BTreeMap<TopicPartition, BTreeMap<u64, Vec<u8>>>);

impl Copies {
    pub(super) fn add(&mut self, origin: TopicPartition, record: Record) {
        let mut start = record.value.unwrap_or_default();
        start.truncate(1024);
        start.shrink_to_fit();
        self.0
            .entry(origin)
            .or_default()
            .insert(record.offset, start);
    }

    /// Writes the records again. Returns their number, and a reason for each of the others.
    pub(super) fn write(self, connection: &Connection) -> Result<(usize, Vec<Reason>), KafkaError> {
        let (mut written, mut left) = (0_usize, Vec::new());
        if self.0.is_empty() {
            return Ok((written, left));
        }
        let topics: BTreeSet<_> = self
            .0
            .keys()
            .map(|tp| format!("{}.dlq", tp.topic))
            .collect();
        let retried = retried(connection, &Vec::from_iter(topics))?;
        let sender = Sender::connect(connection)?;

        for (origin, mut starts) in self.0 {
            let before = starts.len();
            starts.retain(|offset, _| !retried.contains(&place(&origin, *offset)));
            left.extend(std::iter::repeat_n(
                RETRIED,
                before.saturating_sub(starts.len()),
            ));

            let offsets: Vec<_> = starts.keys().copied().collect();
            for batch in offsets.chunks(BATCH_RECORDS) {
                let mut copies = Vec::new();
                read_each(
                    connection,
                    &origin,
                    &batch.iter().copied().collect(),
                    |record| {
                        let value = record.value.as_deref().unwrap_or_default();
                        match starts.remove(&record.offset) {
                            Some(start) if !value.starts_with(&start) => left.push(GONE),
                            _ if attempts_of(&record) >= ATTEMPTS_MAX => left.push(EXPIRED),
                            _ => copies.push((origin.topic.clone(), with_next_attempt(record))),
                        }
                    },
                )?;
                deliver(&sender, &origin, &copies)?;
                written = written.saturating_add(copies.len());
            }
            left.extend(std::iter::repeat_n(GONE, starts.len()));
        }
        Ok((written, left))
    }
}

/// Writes the copies, and then a marker for each that the broker has stored.
fn deliver(
    sender: &Sender,
    origin: &TopicPartition,
    copies: &[(String, Record)],
) -> Result<(), KafkaError> {
    let results = sender.deliver(copies);
    let mut markers = Vec::new();
    for ((_, copy), _) in copies
        .iter()
        .zip(&results)
        .filter(|(_, result)| result.is_ok())
    {
        let marker = Record {
            headers: vec![(
                RETRIED_HEADER.into(),
                Some(place(origin, copy.offset).into()),
            )],
            ..Record::default()
        };
        markers.push((format!("{}.dlq", origin.topic), marker));
    }
    let marked = sender.deliver(&markers);
    results.into_iter().chain(marked).collect()
}
