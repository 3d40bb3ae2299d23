//! Whole topics at once, for people who look into them and tidy them up.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rdkafka::TopicPartitionList;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use rdkafka::error::{KafkaError as Error, RDKafkaErrorCode};
use rdkafka::topic_partition_list::Offset;

use super::{ANSWER, Connection, KafkaError, Place, Polled, Reader};
use crate::source::Record;

/// What tools see of such a reader.
const GROUP: &str = "cybermesh-cli";
/// 100 ms for the next record; then the positions are looked at.
const WAIT: Duration = Duration::from_millis(100);

/// Hands out every record that these topics have now, in the order of each partition. A topic that is not there has none.
pub fn scan(
    connection: &Connection,
    topics: &[String],
    mut take: impl FnMut(&Place, Record),
) -> Result<(), KafkaError> {
    let reader = Reader::new(connection, GROUP, true)?;
    let mut open = BTreeMap::new();
    for (place, low, high) in ends(&reader, topics)? {
        if low < high {
            reader.read(&place, low)?;
            open.insert(place, high);
        }
    }
    let (mut heard, mut looked) = (Instant::now(), Instant::now());
    while !open.is_empty() {
        if let Polled::Record(place, record) = reader.poll(WAIT)?
            && let Some(end) = open.get(&place).copied()
        {
            heard = Instant::now();
            if record.offset.saturating_add(1) >= end {
                open.remove(&place);
                reader.pause(&place, true)?;
            }
            if record.offset < end {
                take(&place, record);
            }
        }
        if looked.elapsed() < WAIT {
            continue;
        }
        looked = Instant::now();
        // The last offsets may be marks of transactions, which nobody is given.
        let positions = reader.positions()?;
        open.retain(|place, end| positions.get(place).is_none_or(|next| next < end));
        if heard.elapsed() > ANSWER {
            return Err(Error::MessageConsumption(RDKafkaErrorCode::OperationTimedOut).into());
        }
    }
    Ok(())
}

/// The record at an offset, if it is there.
pub fn read_at(connection: &Connection, place: &Place, offset: u64) -> Result<Option<Record>, KafkaError> {
    let reader = Reader::new(connection, GROUP, true)?;
    let (low, high) = reader.ends(place)?;
    if !(low..high).contains(&offset) {
        return Ok(None);
    }
    reader.read(place, offset)?;
    let begun = Instant::now();
    while begun.elapsed() < ANSWER {
        if let Polled::Record(_, record) = reader.poll(WAIT)? {
            return Ok(Some(record).filter(|record| record.offset == offset));
        }
    }
    Ok(None)
}

/// Deletes the records of these topics that are older than a moment, and gives how many offsets that were.
pub async fn purge(connection: &Connection, topics: &[String], before_ms: u64) -> Result<u64, KafkaError> {
    let (mut list, mut count) = (TopicPartitionList::new(), 0);
    {
        let reader = Reader::new(connection, GROUP, true)?;
        for (place, low, high) in ends(&reader, topics)? {
            let below = reader.since(&place, before_ms)?.min(high);
            if low < below {
                let offset = Offset::Offset(below.try_into().unwrap_or(i64::MAX));
                let partition = place.partition.try_into().unwrap_or(i32::MAX);
                list.add_partition_offset(&place.topic, partition, offset)?;
                count = below.saturating_sub(low).saturating_add(count);
            }
        }
    }
    if count > 0 {
        let admin: AdminClient<DefaultClientContext> = connection.client().create()?;
        let options = AdminOptions::new().request_timeout(Some(ANSWER)).operation_timeout(Some(ANSWER));
        let deleted = admin.delete_records(&list, &options).await?;
        deleted.elements().iter().try_for_each(|one| one.error())?;
    }
    Ok(count)
}

fn ends(reader: &Reader, topics: &[String]) -> Result<Vec<(Place, u64, u64)>, KafkaError> {
    let mut found = Vec::new();
    for topic in topics {
        for partition in reader.partitions(topic)? {
            let place = Place { topic: topic.clone(), partition };
            let (low, high) = reader.ends(&place)?;
            found.push((place, low, high));
        }
    }
    Ok(found)
}
