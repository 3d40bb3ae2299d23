//! Reads all `control.*` topics for a [`RecordVerifier`]. No method waits for a request to a broker.
//!
//! **Proofs.** A record can arrive before its proof, which is in another partition. The record is refused as unproven
//! only after the commits and epochs topics have been read to their ends. A partition is paused while too many of its
//! records wait for a proof.
//!
//! **Changed logs.** The reader continues after expired records. A topic counts as recreated if one of its logs ends
//! before the reader's offset, or has lost its [anchor](super::anchors). The reader then begins that topic again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cybermesh_verify::{Partition, RecordVerifier, Topics};

use super::anchors::Anchors;
use super::logs::{LogFinder, Logs};
use super::reader::{Polled, Reader};
use super::{Connection, KafkaError, TopicPartition};
use crate::relay::{End, Resume};
use crate::source::Position;

/// One read returns at most 256 records, and ends after 4 MiB, so that the caller soon writes again.
const READ_RECORDS_MAX: usize = 256;
const READ_BYTES: usize = 4 * 1024 * 1024;
/// The interval between checks of the anchors.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between attempts to assign a partition.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The reader's place in one partition.
struct Cursor {
    tp: TopicPartition,
    next: Resume,
    /// Whether the caller knows the offset at which reading began.
    is_opened: bool,
    is_assigned: bool,
    is_paused: bool,
    /// The first record since the last check, which becomes the next anchor.
    successor: Option<Position>,
    /// The offset at the last check, if the log had further records then.
    behind_at: Option<u64>,
}

impl Cursor {
    const fn new(tp: TopicPartition, next: Resume) -> Self {
        Self {
            tp,
            next,
            is_opened: false,
            is_assigned: false,
            is_paused: false,
            successor: None,
            behind_at: None,
        }
    }

    const fn offset(&self) -> u64 {
        match self.next {
            Resume::Offset(offset) => offset,
            Resume::Since(_) => 0,
        }
    }
}

/// The changes of the logs that [`ControlReader::maintain`] has found.
#[derive(Default)]
pub(super) struct Changes {
    /// The partitions in which reading has begun, or has passed expired records, each with its offset.
    pub(super) opened: Vec<(Partition, u64)>,
    /// The indexes of the recreated topics.
    pub(super) recreated: BTreeSet<u16>,
}

/// The wait for the proofs of the marked records.
#[derive(Clone, Copy)]
enum Round {
    Idle,
    /// The records were marked at this time.
    Marked(Instant),
    /// The proofs, if they exist, are below these offsets.
    Reading {
        commits: u64,
        epochs: u64,
    },
}

/// A reader of every outbound partition.
pub(super) struct ControlReader {
    topics: Topics,
    reader: Reader,
    /// Whether the client has stopped reading some partition. The client does not tell which.
    is_stuck: bool,
    cursors: BTreeMap<Partition, Cursor>,
    anchors: Anchors,
    last_check: Instant,
    finder: LogFinder,
    /// The time of the open question to the finder, and the offsets at that time.
    question: Option<(Instant, Vec<u64>)>,
    /// The last answer, with the time of its question.
    answer: Option<(Instant, Logs)>,
    round: Round,
}

impl ControlReader {
    /// Creates a reader. `begin` returns the first place to read in a partition, and its saved anchor.
    pub(super) fn new(
        connection: &Connection,
        group: &str,
        topics: &Topics,
        begin: impl Fn(Partition) -> (Resume, Option<Position>),
    ) -> Result<Self, KafkaError> {
        let mut anchors = Anchors::new(connection, group)?;
        let mut cursors = BTreeMap::new();
        for partition in topics.partitions() {
            let tp = TopicPartition {
                topic: topics.name(partition.topic).to_owned(),
                partition: partition.number,
            };
            let (next, anchor) = begin(partition);
            // The embedded broker cannot search by time.
            let next = if connection.embedded && matches!(next, Resume::Since(_)) {
                Resume::Offset(0)
            } else {
                next
            };
            anchors.on_resume(&tp, anchor);
            cursors.insert(partition, Cursor::new(tp, next));
        }
        Ok(Self {
            topics: topics.clone(),
            reader: Reader::new(connection, group, true)?,
            is_stuck: false,
            finder: LogFinder::new(
                connection,
                group,
                cursors.values().map(|cursor| cursor.tp.clone()).collect(),
            )?,
            cursors,
            anchors,
            last_check: Instant::now(),
            question: None,
            answer: None,
            round: Round::Idle,
        })
    }

    /// Returns the record by which the next reader can recognise the log of a partition.
    pub(super) fn anchor(&self, partition: Partition) -> Option<Position> {
        self.anchors.get(&self.cursors.get(&partition)?.tp)
    }

    /// Returns the time of the question that waits for the brokers, if any.
    pub(super) fn asked_at(&self) -> Option<Instant> {
        self.question.as_ref().map(|(asked, _)| *asked)
    }

    /// Returns the records that arrive within `wait`, each with its offset.
    pub(super) fn read(&mut self, wait: Duration) -> Result<Vec<(Partition, u64, Vec<u8>)>, KafkaError> {
        let (started, mut read, mut bytes) = (Instant::now(), Vec::new(), 0_usize);
        while read.len() < READ_RECORDS_MAX && bytes < READ_BYTES {
            let (tp, record) = match self.reader.poll(wait.saturating_sub(started.elapsed())) {
                Ok(Polled::Record(tp, record)) => (tp, record),
                Ok(Polled::Empty) => break,
                Err(error) if read.is_empty() => {
                    self.is_stuck = true;
                    return Err(error);
                }
                Ok(Polled::OutOfRange | Polled::TopicDeleted) | Err(_) => {
                    self.is_stuck = true;
                    break;
                }
            };
            let Some(topic) = self.topics.index_of(&tp.topic) else { break };
            let partition = Partition { topic, number: tp.partition };
            // An unassigned partition delivers only the rest of a replaced log.
            let Some(cursor) = self.cursors.get_mut(&partition).filter(|cursor| cursor.is_assigned) else {
                break;
            };
            cursor.next = Resume::Offset(record.offset.saturating_add(1));
            if cursor.successor.is_none() {
                cursor.successor = Some(Position::of(&record));
                self.anchors.on_read(&tp, &record);
            }
            bytes = bytes.saturating_add(record.value.as_ref().map_or(0, Vec::len));
            read.push((partition, record.offset, record.value.unwrap_or_default()));
        }
        Ok(read)
    }

    /// Assigns partitions, and looks for changed logs. Call this method before each read.
    pub(super) fn maintain(&mut self) -> Result<Changes, KafkaError> {
        let mut changes = Changes::default();
        while let Some((tp, _)) = self.anchors.next_replaced()? {
            changes.recreated.extend(self.topics.index_of(&tp.topic));
        }
        if let Some(logs) = self.finder.answer()
            && let Some((asked, offsets)) = self.question.take()
        {
            // Later offsets say nothing, because the logs have grown since the question.
            for ((partition, cursor), offset) in self.cursors.iter().zip(offsets) {
                if logs.get(&cursor.tp).is_some_and(|log| log.end < offset) {
                    changes.recreated.insert(partition.topic);
                }
            }
            if !logs.is_empty()
                && let Err(error) = self.assign(&logs, &mut changes)
            {
                tracing::warn!(event = "kafka_read", %error);
                self.is_stuck = true;
            }
            self.answer = Some((asked, logs));
        }
        changes.recreated.iter().for_each(|topic| self.begin_again(*topic));
        let is_due = self.is_stuck
            || self.last_check.elapsed() >= CHECK_INTERVAL
            || self.cursors.values().any(|cursor| !cursor.is_assigned);
        if is_due && self.answer.as_ref().is_none_or(|(asked, _)| asked.elapsed() >= RETRY_INTERVAL) {
            // A failure must not lose the changes, and the next call asks again.
            self.ask().unwrap_or_else(|error| tracing::warn!(event = "kafka_read", %error));
        }
        Ok(changes)
    }

    /// Replaces a stuck client, assigns the partitions that the client does not read, and checks the anchors.
    fn assign(&mut self, logs: &Logs, changes: &mut Changes) -> Result<(), KafkaError> {
        // A partition that returns may have another log.
        self.is_stuck |=
            self.cursors.values().any(|cursor| cursor.is_assigned && !logs.contains_key(&cursor.tp));
        if self.is_stuck {
            self.reader.reconnect()?;
            self.is_stuck = false;
            for cursor in self.cursors.values_mut() {
                (cursor.is_assigned, cursor.is_paused, cursor.behind_at) = (false, false, None);
            }
        }
        let is_check_due = self.last_check.elapsed() >= CHECK_INTERVAL;
        if is_check_due {
            self.last_check = Instant::now();
        }
        for (partition, cursor) in &mut self.cursors {
            let Some(log) = logs.get(&cursor.tp) else { continue };
            if changes.recreated.contains(&partition.topic) || (cursor.is_assigned && !is_check_due) {
                continue;
            }
            let known = log.start..log.end.max(cursor.offset());
            if self.anchors.check(&cursor.tp, known, cursor.successor.take())?.is_some() {
                changes.recreated.insert(partition.topic);
            } else if cursor.is_assigned {
                // A client that knows the leader epoch of a deleted topic stalls without an error.
                self.is_stuck |= cursor.behind_at == Some(cursor.offset());
                cursor.behind_at = (cursor.offset() < log.end).then_some(cursor.offset());
            } else {
                let offset = match cursor.next {
                    Resume::Offset(offset) => offset.max(log.start),
                    Resume::Since(_) => log.since,
                };
                self.reader.assign(&cursor.tp, offset)?;
                if !cursor.is_opened || offset > cursor.offset() {
                    changes.opened.push((*partition, offset));
                }
                (cursor.next, cursor.is_opened, cursor.is_assigned) = (Resume::Offset(offset), true, true);
            }
        }
        Ok(())
    }

    /// Forgets the logs of a recreated topic. The client may know its old leader epochs, so it is replaced.
    fn begin_again(&mut self, topic: u16) {
        tracing::warn!(event = "topic_recreated", topic = self.topics.name(topic));
        for (_, cursor) in self.cursors.iter_mut().filter(|(partition, _)| partition.topic == topic) {
            self.anchors.on_resume(&cursor.tp, None);
            *cursor = Cursor::new(cursor.tp.clone(), Resume::Offset(0));
        }
        if let Some((_, offsets)) = &mut self.question {
            offsets.clear();
        }
        (self.is_stuck, self.round) = (true, Round::Idle);
    }

    /// Asks for the logs, unless a question is open.
    fn ask(&mut self) -> Result<(), KafkaError> {
        if self.question.is_some() {
            return Ok(());
        }
        self.pass_markers()?;
        let time = |cursor: &Cursor| match cursor.next {
            Resume::Since(time_ms) => Some((cursor.tp.clone(), time_ms)),
            Resume::Offset(_) => None,
        };
        let asked = Instant::now();
        self.finder.ask(self.cursors.values().filter_map(time).collect())?;
        self.question = Some((asked, self.cursors.values().map(Cursor::offset).collect()));
        Ok(())
    }

    /// Moves the cursors past the transaction markers and aborted records that the client has skipped.
    fn pass_markers(&mut self) -> Result<(), KafkaError> {
        let positions = self.reader.positions()?;
        for cursor in self.cursors.values_mut().filter(|cursor| cursor.is_assigned) {
            if let Some(position) = positions.get(&cursor.tp) {
                cursor.next = Resume::Offset(cursor.offset().max(*position));
            }
        }
        Ok(())
    }

    /// Returns ends that the brokers have told at `time` or later. Until they arrive, the method asks for them.
    pub(super) fn ends_since(
        &mut self,
        time: Instant,
    ) -> Result<Option<BTreeMap<Partition, End>>, KafkaError> {
        if self.answer.as_ref().is_none_or(|(asked, _)| *asked < time) {
            self.ask()?;
            return Ok(None);
        }
        self.pass_markers()?;
        let end = |(partition, cursor): (&Partition, &Cursor)| {
            let log = self.answer.as_ref()?.1.get(&cursor.tp).filter(|_| cursor.is_assigned)?;
            Some((*partition, End { high: log.end, read: cursor.offset() }))
        };
        Ok(Some(self.cursors.iter().filter_map(end).collect()))
    }

    /// Pauses the partitions whose buffers are full, and gives up on records whose proof was not written `wait` after
    /// they were read. Call this method after verifying. Returns `true` if the caller must verify again.
    pub(super) fn expire_unproven(
        &mut self,
        records: &mut RecordVerifier,
        wait: Duration,
    ) -> Result<bool, KafkaError> {
        for (partition, cursor) in self.cursors.iter_mut().filter(|(_, cursor)| cursor.is_assigned) {
            if cursor.is_paused == records.has_capacity(*partition) {
                self.reader.pause(&cursor.tp, !cursor.is_paused)?;
                cursor.is_paused = !cursor.is_paused;
            }
        }
        if !records.has_pending() {
            self.round = Round::Idle;
            return Ok(false);
        }
        match self.round {
            Round::Idle => {
                records.mark_pending();
                self.round = Round::Marked(Instant::now());
            }
            Round::Marked(marked) if marked.elapsed() >= wait => {
                if let Some(ends) = self.ends_since(marked.checked_add(wait).unwrap_or(marked))? {
                    self.round = match (ends.get(&self.topics.commits()), ends.get(&self.topics.epochs())) {
                        (Some(commits), Some(epochs)) => {
                            Round::Reading { commits: commits.high, epochs: epochs.high }
                        }
                        _ => Round::Idle,
                    };
                }
            }
            Round::Marked(_) => {}
            Round::Reading { commits, epochs } => return self.finish_round(records, commits, epochs),
        }
        Ok(false)
    }

    /// Expires the marked records if the commits and epochs topics are read up to these offsets.
    fn finish_round(
        &mut self,
        records: &mut RecordVerifier,
        commits: u64,
        epochs: u64,
    ) -> Result<bool, KafkaError> {
        self.pass_markers()?;
        let has_read =
            |partition, end| self.cursors.get(&partition).is_some_and(|cursor| cursor.offset() >= end);
        if !has_read(self.topics.epochs(), epochs) {
            return Ok(false);
        }
        if has_read(self.topics.commits(), commits) {
            records.expire_marked();
            self.round = Round::Idle;
            return Ok(true);
        }
        records.expire_marked_commits();
        // Forged commits records can fill the buffer, so that the end is never reached. A new round also covers the
        // forgeries that arrived since.
        if !records.has_capacity(self.topics.commits()) {
            self.round = Round::Idle;
        }
        Ok(false)
    }
}
