//! Reading all outbound topics for whoever judges their records, and knowing when a proof that has not come will not come.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::pb::control::v1::EventRecord;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::{Code, Digest, ItemId};
use cybermesh_verify::{CheckedRecord, LightClient, Partition, RecordVerifier, Topics};
use prost::Message as _;

use super::reader::{Polled, Reader};
use super::{Connection, KafkaError, TopicPartition};

/// 256 records are judged together; nobody waits for more of them.
const POLL_RECORDS_MAX: usize = 256;
/// 10 ms at most are waited for records in a turn; then what is there already is taken.
const POLL_TIMEOUT: Duration = Duration::from_millis(10);

/// A reader of every outbound partition.
pub(super) struct ControlReader {
    topics: Topics,
    reader: Reader,
    /// Sees the ends of logs as they are, whatever transactions are open.
    watermark_reader: Reader,
    start_offsets: BTreeMap<TopicPartition, u64>,
    /// Ends of commits and epochs that have to be read before what waits is settled.
    proof_horizon: Option<BTreeMap<Partition, u64>>,
    /// Too much waits in these.
    paused: BTreeSet<(Partition, TopicPartition)>,
    /// The client has lost its place in some partition, and reads no more of it.
    lost_offset: bool,
}

impl ControlReader {
    /// Begins each partition where `next` says, and at the beginning of its log where that says nothing.
    pub(super) fn new(
        connection: &Connection,
        group: &str,
        topics: &Topics,
        next: impl Fn(Partition) -> Option<u64>,
    ) -> Result<Self, KafkaError> {
        let reader = Reader::new(connection, group, true)?;
        let ends = Reader::new(connection, group, false)?;
        let mut start_offsets = BTreeMap::new();
        for partition in topics.partitions() {
            let tp = topic_partition(topics, partition);
            let (low, high) = ends.watermarks(&tp)?;
            // What lies outside the log is of another log.
            let next = next(partition).filter(|next| (low..=high).contains(next)).unwrap_or(low);
            reader.assign(&tp, next)?;
            start_offsets.insert(tp, next);
        }
        let topics = topics.clone();
        let paused = BTreeSet::new();
        Ok(Self {
            topics,
            reader,
            watermark_reader: ends,
            start_offsets,
            proof_horizon: None,
            paused,
            lost_offset: false,
        })
    }

    /// Hands in what has come.
    pub(super) fn poll_into(&mut self, records: &mut RecordVerifier) -> Result<(), KafkaError> {
        if self.lost_offset {
            self.reset_offsets()?;
            self.lost_offset = false;
        }
        let started = Instant::now();
        for _ in 0..POLL_RECORDS_MAX {
            let (tp, record) = match self.reader.poll(POLL_TIMEOUT.saturating_sub(started.elapsed()))? {
                Polled::Record(tp, record) => (tp, record),
                Polled::OutOfRange => {
                    self.lost_offset = true;
                    break;
                }
                // Somebody has to make it anew; the rest is followed.
                Polled::TopicDeleted => continue,
                Polled::Empty => break,
            };
            let Some(topic) = self.topics.index_of(&tp.topic) else { continue };
            let partition = Partition { topic, number: tp.partition };
            records.push(partition, record.offset, record.value.unwrap_or_default());
            if !records.has_capacity(partition) {
                self.reader.pause(&tp, true)?;
                self.paused.insert((partition, tp));
            }
        }
        Ok(())
    }

    /// Once these were judged: reads on where there is room again, and gives up what waits for a proof that would have been read by
    /// now. Whether there is something to be judged again.
    pub(super) fn expire_unproven(&mut self, records: &mut RecordVerifier) -> Result<bool, KafkaError> {
        for (partition, tp) in std::mem::take(&mut self.paused) {
            if records.has_capacity(partition) {
                self.reader.pause(&tp, false)?;
            } else {
                self.paused.insert((partition, tp));
            }
        }
        let commits = self.topics.commits();
        let epochs = self.topics.epochs();
        let Some(ends) = self.proof_horizon.take() else {
            if records.mark_pending() {
                self.proof_horizon = Some(self.high_watermarks([commits, epochs])?);
            }
            return Ok(false);
        };
        if self.has_read(&ends)? {
            records.expire_marked();
            return Ok(true);
        }
        let of_epochs = ends.iter().filter(|(part, _)| **part == epochs).map(|(part, end)| (*part, *end));
        let knows_epochs = self.has_read(&of_epochs.collect())?;
        if knows_epochs {
            records.expire_marked_commits();
        }
        // So many made-up ones stand there that their end is not read before those behind the first are asked about, too.
        let is_full = knows_epochs && !records.has_capacity(commits);
        if !is_full {
            self.proof_horizon = Some(ends);
        }
        Ok(false)
    }

    /// Reads every partition on from where it was, or from the beginning of its log where that lies outside.
    fn reset_offsets(&mut self) -> Result<(), KafkaError> {
        let positions = self.reader.positions()?;
        for partition in self.topics.partitions() {
            let tp = topic_partition(&self.topics, partition);
            let (low, high) = self.watermark_reader.watermarks(&tp)?;
            let next = positions.get(&tp).or_else(|| self.start_offsets.get(&tp)).copied();
            let next = next.filter(|next| (low..=high).contains(next)).unwrap_or(low);
            self.reader.assign(&tp, next)?;
            self.start_offsets.insert(tp, next);
        }
        Ok(())
    }

    /// Where these end now.
    pub(super) fn high_watermarks(
        &self,
        partitions: impl IntoIterator<Item = Partition>,
    ) -> Result<BTreeMap<Partition, u64>, KafkaError> {
        let end =
            |part| Ok((part, self.watermark_reader.watermarks(&topic_partition(&self.topics, part))?.1));
        partitions.into_iter().map(end).collect()
    }

    /// Whether everything below these ends was handed in.
    pub(super) fn has_read(&self, ends: &BTreeMap<Partition, u64>) -> Result<bool, KafkaError> {
        let positions = self.reader.positions()?;
        Ok(ends.iter().all(|(partition, end)| {
            let tp = topic_partition(&self.topics, *partition);
            let next = positions.get(&tp).or_else(|| self.start_offsets.get(&tp));
            next.is_some_and(|next| next >= end)
        }))
    }
}

fn topic_partition(topics: &Topics, partition: Partition) -> TopicPartition {
    TopicPartition { topic: topics.name(partition.topic).to_owned(), partition: partition.number }
}

/// Reads every outbound topic from its first record on, and forgets no height.
pub struct VerifyingConsumer {
    reader: ControlReader,
    records: RecordVerifier,
}

impl VerifyingConsumer {
    /// A consumer that has read nothing. `group` is shown by tools.
    pub fn new(
        connection: &Connection,
        group: &str,
        genesis: TrustedGenesis,
        topics: Topics,
    ) -> Result<Self, KafkaError> {
        let reader = ControlReader::new(connection, group, &topics, |_| None)?;
        let from: Vec<_> = topics.partitions().map(|part| (part, Some(0))).collect();
        Ok(Self { reader, records: RecordVerifier::new(topics, LightClient::new(genesis), from, usize::MAX) })
    }

    /// Reads for so long, and says what became of each record.
    pub fn read(
        &mut self,
        wait: Duration,
        signatures: &dyn SignatureCheck,
    ) -> Result<Vec<CheckedRecord>, KafkaError> {
        let started = Instant::now();
        let mut read = Vec::new();
        while started.elapsed() < wait {
            self.reader.poll_into(&mut self.records)?;
            read.extend(self.records.poll(signatures));
            if self.reader.expire_unproven(&mut self.records)? {
                read.extend(self.records.poll(signatures));
            }
        }
        Ok(read)
    }

    /// What was read, and by which rule.
    #[must_use]
    pub const fn records(&self) -> &RecordVerifier {
        &self.records
    }
}

/// Which event a record of `control.events.v1` tells of, and what that ended with.
#[must_use]
pub fn outcome(record: &[u8]) -> Option<(ItemId, Code)> {
    let leaf = record_from_bytes(record).ok()?.leaf?;
    let event = EventRecord::decode(leaf.value.as_slice()).ok()?;
    let code = u16::try_from(event.outcome).ok().and_then(Code::from_number)?;
    Some((Digest::from_slice(&event.event_id).map(ItemId)?, code))
}
