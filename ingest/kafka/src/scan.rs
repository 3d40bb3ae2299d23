//! Reads and purges whole topics, for commands such as `cybermesh dlq`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};

use crate::reader::list_at;
use crate::source::Record;
use crate::{Connection, KafkaError, PartitionReader, Polled, REQUEST_TIMEOUT, TopicPartition};

/// The consumer group that monitoring tools show for these readers.
const GROUP: &str = "cybermesh-cli";
/// The poll timeout, and the interval between checks of the reader's progress.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// A reader seeks to a record that is over 10,000 offsets ahead, and reads its way to a nearer one.
const SEEK_DISTANCE: u64 = 10_000;

/// Calls `on_record` for every committed record now in `topics`, in order within each partition. A
/// missing topic counts as empty.
pub fn scan(
    connection: &Connection,
    topics: &[String],
    mut on_record: impl FnMut(&TopicPartition, Record),
) -> Result<(), KafkaError> {
    let reader = PartitionReader::new(connection, GROUP, true)?;
    let mut open = BTreeMap::new();
    for (tp, low, high) in watermarks(&reader, topics)? {
        if low < high {
            reader.assign(&tp, low)?;
            open.insert(tp, high);
        }
    }

    let mut last_record = Instant::now();
    let mut last_check = Instant::now();
    while !open.is_empty() {
        if let Polled::Record(tp, record) = reader.poll(POLL_TIMEOUT)?
            && let Some(end) = open.get(&tp).copied()
        {
            last_record = Instant::now();
            if record.offset.saturating_add(1) >= end {
                open.remove(&tp);
                reader.pause(&tp, true)?;
            }
            if record.offset < end {
                on_record(&tp, record);
            }
        }

        if last_check.elapsed() < POLL_TIMEOUT {
            continue;
        }
        last_check = Instant::now();
        // The last offsets may be transaction markers, which the client never delivers.
        let positions = reader.positions()?;
        open.retain(|tp, end| positions.get(tp).is_none_or(|next| next < end));
        if last_record.elapsed() > REQUEST_TIMEOUT {
            return Err(Error::MessageConsumption(RDKafkaErrorCode::OperationTimedOut).into());
        }
    }
    Ok(())
}

/// Returns the record at `offset`, if it exists.
pub fn read_at(
    connection: &Connection,
    tp: &TopicPartition,
    offset: u64,
) -> Result<Option<Record>, KafkaError> {
    let mut found = None;
    read_each(connection, tp, &[offset].into(), |record| {
        found = Some(record)
    })?;
    Ok(found)
}

/// Calls `on_record` for each of these offsets that has a committed record.
pub fn read_each(
    connection: &Connection,
    tp: &TopicPartition,
    offsets: &BTreeSet<u64>,
    mut on_record: impl FnMut(Record),
) -> Result<(), KafkaError> {
    let reader = PartitionReader::new(connection, GROUP, true)?;
    let (low, high) = reader.watermarks(tp)?;
    let mut wanted = offsets.range(low..high.max(low)).copied().peekable();

    let mut next = None;
    let mut last_record = Instant::now();
    while let Some(&offset) = wanted.peek() {
        if next.is_none_or(|next| offset.saturating_sub(next) > SEEK_DISTANCE) {
            reader.assign(tp, offset)?;
            next = Some(offset);
        }
        match reader.poll(POLL_TIMEOUT)? {
            Polled::Record(_, record) => {
                last_record = Instant::now();
                next = Some(record.offset.saturating_add(1));
                while wanted.next_if(|offset| *offset < record.offset).is_some() {}
                if wanted.next_if_eq(&record.offset).is_some() {
                    on_record(record);
                }
            }
            // The last offsets may be transaction markers, which the client never delivers.
            _ if last_record.elapsed() > REQUEST_TIMEOUT => break,
            _ => {}
        }
    }
    Ok(())
}

/// Deletes the records older than `before_ms`, and returns the number of deleted offsets.
pub async fn purge(
    connection: &Connection,
    topics: &[String],
    before_ms: u64,
) -> Result<u64, KafkaError> {
    let mut offsets = BTreeMap::new();
    let mut count = 0;
    {
        let reader = PartitionReader::new(connection, GROUP, true)?;
        for (tp, low, high) in watermarks(&reader, topics)? {
            let below = reader.offset_for_time(&tp, before_ms)?.min(high);
            if low < below {
                offsets.insert(tp, below);
                count = below.saturating_sub(low).saturating_add(count);
            }
        }
    }

    if count > 0 {
        let (admin, options) = connection.admin()?;
        let deleted = admin.delete_records(&list_at(&offsets)?, &options).await?;
        for entry in &deleted.elements() {
            entry.error()?;
        }
    }
    Ok(count)
}

fn watermarks(
    reader: &PartitionReader,
    topics: &[String],
) -> Result<Vec<(TopicPartition, u64, u64)>, KafkaError> {
    let mut found = Vec::new();
    for topic in topics {
        for partition in reader.partitions(topic)? {
            let tp = TopicPartition {
                topic: topic.clone(),
                partition,
            };
            let (low, high) = reader.watermarks(&tp)?;
            found.push((tp, low, high));
        }
    }
    Ok(found)
}
