//! Reads all `control.*` topics and feeds their records to a [`RecordVerifier`].
//!
//! A record can arrive before its proof, which is in another partition. The record is refused as unproven
//! only after the commits and epochs topics have been read to their ends. A partition is paused while too
//! many of its records wait for a proof.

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

/// The maximum number of records that one poll passes to the verifier.
const POLL_RECORDS_MAX: usize = 256;
/// The longest wait of a [`VerifyingConsumer`] in one poll. After the timeout, the poll takes only prefetched records.
const POLL_TIMEOUT: Duration = Duration::from_millis(10);

/// A reader of every outbound partition.
pub(super) struct ControlReader {
    topics: Topics,
    reader: Reader,
    /// A `read_uncommitted` reader, which sees the true log ends even while transactions are open.
    watermark_reader: Reader,
    start_offsets: BTreeMap<TopicPartition, u64>,
    /// The offsets up to which commits and epochs must be read before waiting records count as unproven.
    proof_horizon: Option<BTreeMap<Partition, u64>>,
    /// The partitions in which too many records wait for a proof.
    paused: BTreeSet<(Partition, TopicPartition)>,
    /// Whether the client has stopped reading some partition because its offset is out of range.
    lost_offset: bool,
}

impl ControlReader {
    /// Starts each partition at the offset from `next`, or else at the time `since_ms`, or else at the start
    /// of its log. The epochs topic ignores the time, because each epoch change needs the previous one.
    pub(super) fn new(
        connection: &Connection,
        group: &str,
        topics: &Topics,
        next: impl Fn(Partition) -> Option<u64>,
        since_ms: Option<u64>,
    ) -> Result<Self, KafkaError> {
        let reader = Reader::new(connection, group, true)?;
        let ends = Reader::new(connection, group, false)?;
        let mut start_offsets = BTreeMap::new();
        for partition in topics.partitions() {
            let tp = topic_partition(topics, partition);
            let (low, high) = ends.watermarks(&tp)?;
            // An offset outside the log has expired or belongs to a replaced log.
            let next = match (next(partition).filter(|next| (low..=high).contains(next)), since_ms) {
                (Some(next), _) => next,
                (None, Some(ms)) if partition != topics.epochs() => ends.offset_for_time(&tp, ms)?.min(high),
                (None, _) => low,
            };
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

    /// Adds the records that arrive within `wait` to `records`. Returns whether more records may be ready.
    pub(super) fn poll_into(
        &mut self,
        records: &mut RecordVerifier,
        wait: Duration,
    ) -> Result<bool, KafkaError> {
        if self.lost_offset {
            self.reset_offsets()?;
            self.lost_offset = false;
        }
        let started = Instant::now();
        for _ in 0..POLL_RECORDS_MAX {
            let (tp, record) = match self.reader.poll(wait.saturating_sub(started.elapsed()))? {
                Polled::Record(tp, record) => (tp, record),
                Polled::OutOfRange => {
                    self.lost_offset = true;
                    return Ok(false);
                }
                // An operator has to recreate the topic. The other topics are still read.
                Polled::TopicDeleted => continue,
                Polled::Empty => return Ok(false),
            };
            let Some(topic) = self.topics.index_of(&tp.topic) else { continue };
            let partition = Partition { topic, number: tp.partition };
            records.push(partition, record.offset, record.value.unwrap_or_default());
            if !records.has_capacity(partition) {
                self.reader.pause(&tp, true)?;
                self.paused.insert((partition, tp));
            }
        }
        Ok(true)
    }

    /// Resumes partitions that have capacity again, and gives up on records whose proof should have arrived
    /// by now. Call this method after verifying. Returns `true` if the caller must verify again.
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
        // Forged commits records can fill the buffer, so that the horizon is never reached. Dropping the
        // horizon starts a new round, which also covers the forgeries that arrived since.
        let is_full = knows_epochs && !records.has_capacity(commits);
        if !is_full {
            self.proof_horizon = Some(ends);
        }
        Ok(false)
    }

    /// Reassigns every partition at its current offset, or at the log's start if that offset is out of range.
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

    /// Fetches the current end offsets of `partitions`.
    fn high_watermarks(
        &self,
        partitions: impl IntoIterator<Item = Partition>,
    ) -> Result<BTreeMap<Partition, u64>, KafkaError> {
        let end =
            |part| Ok((part, self.watermark_reader.watermarks(&topic_partition(&self.topics, part))?.1));
        partitions.into_iter().map(end).collect()
    }

    /// Returns whether all records below `ends` have been read.
    fn has_read(&self, ends: &BTreeMap<Partition, u64>) -> Result<bool, KafkaError> {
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

/// A consumer that trusts only the genesis. The consumer reads every outbound topic from its start and keeps
/// the roots of all heights.
pub struct VerifyingConsumer {
    reader: ControlReader,
    records: RecordVerifier,
}

impl VerifyingConsumer {
    /// Creates a consumer. `group` only identifies it in monitoring tools.
    pub fn new(
        connection: &Connection,
        group: &str,
        genesis: TrustedGenesis,
        topics: Topics,
    ) -> Result<Self, KafkaError> {
        let reader = ControlReader::new(connection, group, &topics, |_| None, None)?;
        let from: Vec<_> = topics.partitions().map(|part| (part, Some(0))).collect();
        Ok(Self { reader, records: RecordVerifier::new(topics, LightClient::new(genesis), from, usize::MAX) })
    }

    /// Reads for the duration `wait` and returns each record with its verification result.
    pub fn read(
        &mut self,
        wait: Duration,
        signatures: &dyn SignatureCheck,
    ) -> Result<Vec<CheckedRecord>, KafkaError> {
        let started = Instant::now();
        let mut read = Vec::new();
        while started.elapsed() < wait {
            self.reader.poll_into(&mut self.records, wait.min(POLL_TIMEOUT))?;
            read.extend(self.records.poll(signatures));
            if self.reader.expire_unproven(&mut self.records)? {
                read.extend(self.records.poll(signatures));
            }
        }
        Ok(read)
    }

    /// Returns the verifier's state.
    #[must_use]
    pub const fn records(&self) -> &RecordVerifier {
        &self.records
    }
}

/// Extracts the event ID and the outcome from a record of `control.events.v1`.
#[must_use]
pub fn outcome(record: &[u8]) -> Option<(ItemId, Code)> {
    let leaf = record_from_bytes(record).ok()?.leaf?;
    let event = EventRecord::decode(leaf.value.as_slice()).ok()?;
    let code = u16::try_from(event.outcome).ok().and_then(Code::from_number)?;
    Some((Digest::from_slice(&event.event_id).map(ItemId)?, code))
}
