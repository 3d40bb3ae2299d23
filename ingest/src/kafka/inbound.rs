//! Reads the `ai.*` topics and drives one [`PartitionState`] for each partition.
//!
//! The consumer executes the effects: it submits bundles through a [`SourceHandler`], writes dead letters and
//! pauses partitions. After a restart, reading resumes at the handler's positions. Expired
//! records and replaced logs are reported, and reading continues.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_proto::Digest;

use super::acls::log_missing_acl;
use super::anchors::Anchors;
use super::handler::{
    InboundError, InboundStats, Notification, SourceHandler, decided_events, look_up_bundles,
};
use super::reader::{Polled, Reader};
use super::{Connection, KafkaError, Sender, TopicPartition};
use crate::source::{
    Effect, Input, Limits, LogAnomaly, PartitionState, Position, Record, bundle_bytes, bundle_meta,
    dead_letter, dead_letter_ref, parse_dead_letter, resume_point,
};

/// The maximum number of records read in one poll, so that the node's notifications are handled regularly.
const POLL_RECORDS_MAX: usize = 512;
/// A poll also ends with the record that reaches 1 MiB, because a partition can pause only after the poll.
const POLL_BYTES: usize = 1024 * 1024;
/// The longest wait for the first record of a poll.
const POLL_TIMEOUT: Duration = Duration::from_millis(10);
/// The time in which a poll collects records that another node submits first, so that they share one lookup.
const COLLECT_TIMEOUT: Duration = Duration::from_millis(40);
/// The interval between checks for new partitions and replaced logs.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between retries of a failed broker request, and between commits of the group's offsets.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The suffix that turns a topic name into the name of its dead-letter topic.
const DLQ_SUFFIX: &str = ".dlq";

struct AssignedPartition {
    state: PartitionState,
    /// The stored position at which reading resumed, if any.
    resumed_after: Option<Position>,
    /// Whether the next record must equal the newest known record. A mismatch means that the log was
    /// replaced.
    verify_next: bool,
    /// Whether the client's offset may be invalid.
    lost_offset: bool,
    /// The offset that is read next.
    next: u64,
    /// All records below this offset are final.
    final_below: u64,
    /// The high watermark at the last refresh.
    end: u64,
}

/// A node's consumer of the source topics. The inbound thread calls [`Self::poll`] in a loop.
pub struct InboundConsumer {
    limits: Limits,
    topics: Vec<String>,
    reader: Reader,
    /// A client without partitions. The requests of `reader` would each wait behind a fetch.
    idle: Reader,
    /// Whether a log was replaced, so that `reader` needs [a new client](Reader::reconnect).
    is_reader_stale: bool,
    sources: BTreeMap<TopicPartition, AssignedPartition>,
    anchors: Anchors,
    /// Reads the dead letters that other nodes write.
    dlq_reader: Reader,
    dlq_sender: Sender,
    /// The source records of unacknowledged dead letters, by delivery ID.
    sent: BTreeMap<usize, (TopicPartition, u64)>,
    /// The source records of failed dead letters, which are retried after `RETRY_INTERVAL`.
    unwritten: Vec<(TopicPartition, u64)>,
    /// The positions that monitoring tools do not see yet. A commit for each event would overload the broker.
    uncommitted: BTreeMap<TopicPartition, u64>,
    last_retry: Option<Instant>,
    last_delivery_id: usize,
    /// The counts since the previous statistics. [`Self::take_stats`] adds the lag and the pending records.
    totals: InboundStats,
    last_refresh: Option<Instant>,
    /// Whether the last refresh lost a partition or found a topic without available partitions.
    partitions_missing: bool,
}

impl AssignedPartition {
    /// Returns the number of records that are not final.
    fn lag(&self) -> u64 {
        self.end.max(self.next).saturating_sub(self.final_below)
    }

    /// Returns the offset and hash of the newest known record.
    fn newest(&self) -> Option<Position> {
        self.state.newest().or(self.resumed_after)
    }
}

impl InboundConsumer {
    /// Creates a consumer of `topics`. The first poll assigns the partitions.
    pub fn new(
        connection: &Connection,
        group: &str,
        topics: &[&str],
        limits: Limits,
    ) -> Result<Self, KafkaError> {
        Ok(Self {
            limits,
            topics: topics.iter().map(|&topic| topic.to_owned()).collect(),
            // Aborted events count, because any writer could otherwise block a partition with an open transaction.
            reader: Reader::new(connection, group, false)?,
            idle: Reader::new(connection, group, false)?,
            is_reader_stale: false,
            sources: BTreeMap::new(),
            anchors: Anchors::new(connection, group)?,
            // Only committed dead letters count, because an open transaction may still abort.
            dlq_reader: Reader::new(connection, group, true)?,
            dlq_sender: Sender::new(connection)?,
            sent: BTreeMap::new(),
            unwritten: Vec::new(),
            uncommitted: BTreeMap::new(),
            last_retry: None,
            last_delivery_id: 0,
            totals: InboundStats::default(),
            last_refresh: None,
            partitions_missing: false,
        })
    }

    /// Returns the statistics, and restarts the counts. The lag uses the log ends of the last refresh.
    pub fn take_stats(&mut self) -> InboundStats {
        let mut stats = std::mem::take(&mut self.totals);
        for source in self.sources.values() {
            stats.lag = stats.lag.saturating_add(source.lag());
            stats.pending = stats.pending.saturating_add(source.next.saturating_sub(source.final_below));
        }
        stats
    }

    /// Returns each assigned partition with the offset below which all records are final, and with its lag.
    pub fn progress(&self) -> impl Iterator<Item = (&TopicPartition, u64, u64)> {
        self.sources.iter().map(|(tp, source)| (tp, source.final_below, source.lag()))
    }

    /// Handles the node's notifications.
    pub fn notify(&mut self, notifications: &[Notification], handler: &mut dyn SourceHandler) {
        let tps: Vec<_> = self.sources.keys().cloned().collect();
        for notification in notifications {
            match notification {
                Notification::Answered(tp) => self.step(tp, Input::Answered, handler),
                Notification::Refused(tp, offset, id, refusal) => {
                    self.step(tp, Input::Refused(*offset, *id, refusal.clone()), handler);
                }
                Notification::Broadcast(input) => {
                    tps.iter().for_each(|tp| self.step(tp, input.clone(), handler))
                }
            }
        }
    }

    /// Reads one batch of records, and looks up their outcomes together.
    pub fn poll(&mut self, handler: &mut dyn SourceHandler) -> Result<(), InboundError> {
        self.poll_dead_letter_deliveries(handler);
        if self.last_retry.is_none_or(|last_retry| last_retry.elapsed() >= RETRY_INTERVAL) {
            self.last_retry = Some(Instant::now());
            for (tp, offset) in std::mem::take(&mut self.unwritten) {
                self.step(&tp, Input::DeadLetterFailed(offset), handler);
            }
            for (tp, next) in std::mem::take(&mut self.uncommitted) {
                if let Err(error) = self.reader.commit_offset(&tp, next) {
                    tracing::warn!(event = "source", topic = tp.topic, partition = tp.partition, %error);
                }
            }
        }
        self.refresh_partitions(handler)?;
        while let Some((tp, anchor)) = self.anchors.next_replaced()? {
            self.rewind(&tp, anchor, handler);
        }
        if self.is_reader_stale {
            self.sources.values_mut().for_each(|source| source.lost_offset = true);
            self.reader.reconnect()?;
            self.idle.reconnect()?;
            self.is_reader_stale = false;
        }
        for _ in 0..POLL_RECORDS_MAX {
            let Polled::Record(tp, record) = self.dlq_reader.poll(Duration::ZERO)? else { break };
            let topic = tp.topic.strip_suffix(DLQ_SUFFIX).unwrap_or_default().to_owned();
            let Some(source_ref) = dead_letter_ref(&record) else { continue };
            // A dead letter that `dlq retry` would discard must not replace this node's own.
            if parse_dead_letter(record).is_none_or(|parsed| parsed.topic != topic) {
                continue;
            }
            let tp = TopicPartition { topic, partition: source_ref.partition };
            self.step(&tp, Input::DeadLetterSeen(source_ref.offset, source_ref.hash), handler);
        }
        let mut batch = Vec::new();
        // The client delivers no record twice, so the batch counts also if a later request has failed.
        let collected = self.collect(&mut batch, handler);
        let metas: Vec<_> = batch.iter().map(|(_, record)| bundle_meta(record)).collect();
        let mut answers = look_up_bundles(handler, &metas.iter().flatten().collect::<Vec<_>>())?.into_iter();
        for ((tp, record), meta) in batch.into_iter().zip(metas) {
            let decided = match &meta {
                Ok(meta) => decided_events(meta, &answers.next().unwrap_or_default()),
                Err(_) => Vec::new(),
            };
            let rank = handler.rank(tp.partition);
            self.step(&tp, Input::Read { record, meta, decided, rank }, handler);
        }
        Ok(collected?)
    }

    /// Reads records into the batch. After a record that this node submits at once, only prefetched records follow.
    fn collect(
        &mut self,
        batch: &mut Vec<(TopicPartition, Record)>,
        handler: &mut dyn SourceHandler,
    ) -> Result<(), KafkaError> {
        let (started, mut timeout, mut bytes) = (Instant::now(), POLL_TIMEOUT, 0_usize);
        for _ in 0..POLL_RECORDS_MAX {
            match self.reader.poll(timeout.saturating_sub(started.elapsed()))? {
                Polled::Record(tp, record) if self.is_new(&tp, &record, handler)? => {
                    let is_urgent = timeout.is_zero() || handler.rank(tp.partition) == 0;
                    timeout = if is_urgent { Duration::ZERO } else { COLLECT_TIMEOUT };
                    bytes = bytes.saturating_add(record.memory_size());
                    batch.push((tp, record));
                }
                Polled::Record(..) => {}
                Polled::OutOfRange | Polled::TopicDeleted => {
                    self.sources.values_mut().for_each(|source| source.lost_offset = true);
                }
                Polled::Empty => break,
            }
            if bytes >= POLL_BYTES {
                break;
            }
        }
        Ok(())
    }

    /// Moves a partition back to an anchor that its log lacks. The next refresh, or a restart, then finds the log replaced.
    fn rewind(&mut self, tp: &TopicPartition, anchor: Position, handler: &mut dyn SourceHandler) {
        // The records before the anchor may not be final, so reading must never resume there. No record has this hash.
        let position = Position { hash: Digest::ZERO, ..anchor };
        handler.on_position(tp, position);
        if let Some(source) = self.sources.get_mut(tp) {
            (source.state, source.resumed_after) = (PartitionState::new(self.limits), Some(position));
            source.lost_offset = true;
        }
        self.is_reader_stale = true;
    }

    fn poll_dead_letter_deliveries(&mut self, handler: &mut dyn SourceHandler) {
        let mut refused = BTreeMap::new();
        for (number, written) in self.dlq_sender.delivery_reports() {
            let Some((tp, offset)) = self.sent.remove(&number) else { continue };
            match written {
                Ok(()) => {
                    self.totals.dead_letters = self.totals.dead_letters.saturating_add(1);
                    self.step(&tp, Input::DeadLetterWritten(offset), handler);
                }
                Err(error) => {
                    refused.insert(tp.topic.clone(), error);
                    self.unwritten.push((tp, offset));
                }
            }
        }
        for (topic, error) in refused {
            tracing::warn!(event = "dead_letters_refused", topic, %error);
            log_missing_acl(&error, &format!("{topic}{DLQ_SUFFIX}"));
        }
    }

    /// Assigns new partitions, and reassigns partitions whose offset the client has lost.
    fn refresh_partitions(&mut self, handler: &mut dyn SourceHandler) -> Result<(), KafkaError> {
        let lost_offset = self.sources.values().any(|source| source.lost_offset);
        let is_recovering = lost_offset || self.partitions_missing;
        let pause = if is_recovering { RETRY_INTERVAL } else { REFRESH_INTERVAL };
        if self.last_refresh.is_some_and(|last_refresh| last_refresh.elapsed() < pause) {
            return Ok(());
        }
        // A failed refresh is not repeated immediately: each request to an unreachable broker delays
        // notifications for seconds.
        self.last_refresh = self.last_refresh.map(|_| Instant::now());
        self.partitions_missing = false;
        for topic in self.topics.clone() {
            // The request also renews the client's metadata, which a recovering reader needs.
            let partitions = if is_recovering { &self.reader } else { &self.idle }.partitions(&topic)?;
            self.unassign_missing(&topic, &partitions)?;
            for partition in partitions {
                let tp = TopicPartition { topic: topic.clone(), partition };
                let result = if self.sources.contains_key(&tp) {
                    self.refresh_partition(&tp, handler)
                } else {
                    self.start_partition(&tp, handler.position(&tp).as_ref(), handler)
                };
                // A failing partition must not block the others.
                if let Err(error) = result {
                    tracing::warn!(event = "source", topic, partition, %error);
                }
            }
            let dead_letters = format!("{topic}{DLQ_SUFFIX}");
            if self.last_refresh.is_none() {
                for partition in self.dlq_reader.partitions(&dead_letters)? {
                    let tp = TopicPartition { topic: dead_letters.clone(), partition };
                    // Skipping older dead letters is safe, because this node writes its own if necessary.
                    self.dlq_reader.assign(&tp, self.idle.watermarks(&tp)?.1)?;
                }
            }
        }
        self.last_refresh = Some(Instant::now());
        Ok(())
    }

    /// Unassigns partitions that no longer have a leader. A partition that returns is resumed as after a
    /// restart, because its log may have been replaced.
    fn unassign_missing(&mut self, topic: &str, served: &[u32]) -> Result<(), KafkaError> {
        let is_gone = |tp: &&TopicPartition| tp.topic == topic && !served.contains(&tp.partition);
        let gone: Vec<_> = self.sources.keys().filter(is_gone).cloned().collect();
        self.partitions_missing |= served.is_empty() || !gone.is_empty();
        for tp in gone {
            self.reader.unassign(&tp)?;
            self.sources.remove(&tp);
        }
        Ok(())
    }

    /// Updates a partition's high watermark, and checks its anchor or recovers a lost offset.
    ///
    /// The client does not report which partition lost its offset, so every partition is reassigned at its
    /// newest known record, if the log still contains that record.
    fn refresh_partition(
        &mut self,
        tp: &TopicPartition,
        handler: &mut dyn SourceHandler,
    ) -> Result<(), KafkaError> {
        let (low, high) = self.idle.watermarks(tp)?;
        let Some(source) = self.sources.get_mut(tp) else { return Ok(()) };
        source.end = high;
        if !source.lost_offset {
            if let Some(anchor) = self.anchors.check(tp, low..high, source.newest())? {
                self.rewind(tp, anchor, handler);
            }
            return Ok(());
        }
        let mut resume = resume_point(source.newest().as_ref(), low, high);
        if source.newest().is_none() && handler.position(tp).is_none() {
            handler.on_oldest(tp, low);
        } else if source.newest().is_none() && source.next < low {
            // The record of the position had expired before reading began.
            resume.anomaly = Some(LogAnomaly::Expired { from: source.next, to: low });
        }
        if resume.anomaly == Some(LogAnomaly::Replaced) {
            handler.on_anomaly(tp, LogAnomaly::Replaced);
            self.is_reader_stale = true;
            return self.start_partition(tp, None, handler);
        }
        self.reader.assign(tp, resume.offset)?;
        self.reader.pause(tp, source.state.is_paused())?;
        if let Some(anomaly) = resume.anomaly {
            handler.on_anomaly(tp, anomaly);
        }
        source.verify_next = resume.expected_hash.is_some();
        source.lost_offset = false;
        if source.final_below >= source.next {
            // Expired records are not pending.
            source.final_below = source.final_below.max(resume.offset);
        }
        source.next = resume.offset;
        Ok(())
    }

    fn start_partition(
        &mut self,
        tp: &TopicPartition,
        position: Option<&Position>,
        handler: &mut dyn SourceHandler,
    ) -> Result<(), KafkaError> {
        let (low, high) = self.idle.watermarks(tp)?;
        let resume = resume_point(position, low, high);
        if position.is_none() {
            handler.on_oldest(tp, low);
        }
        self.reader.assign(tp, resume.offset)?;
        self.reader.pause(tp, false)?;
        if let Some(anomaly) = resume.anomaly {
            handler.on_anomaly(tp, anomaly);
        }
        let is_replaced = resume.anomaly == Some(LogAnomaly::Replaced);
        self.is_reader_stale |= is_replaced;
        self.anchors.on_resume(tp, position.copied().filter(|_| !is_replaced));
        // Pending dead letters refer to offsets of the previous log.
        self.sent.retain(|_, (sent, _)| sent != tp);
        self.unwritten.retain(|(unwritten, _)| unwritten != tp);
        let verify_next = resume.expected_hash.is_some();
        let next = resume.offset;
        let source = AssignedPartition {
            state: PartitionState::new(self.limits),
            resumed_after: if verify_next { position.copied() } else { None },
            verify_next,
            lost_offset: false,
            next,
            // The record that is read again is final.
            final_below: next.saturating_add(verify_next.into()),
            end: high,
        };
        self.sources.insert(tp.clone(), source);
        Ok(())
    }

    /// Notes a record that the client has delivered, and returns whether the partition must handle it.
    fn is_new(
        &mut self,
        tp: &TopicPartition,
        record: &Record,
        handler: &mut dyn SourceHandler,
    ) -> Result<bool, KafkaError> {
        // Until the offset is recovered, records may come from a replaced log. The consumer reads them again
        // later.
        let Some(source) = self.sources.get_mut(tp) else { return Ok(false) };
        if source.lost_offset {
            return Ok(false);
        }
        source.next = record.offset.saturating_add(1);
        self.totals.read = self.totals.read.saturating_add(1);
        if std::mem::take(&mut source.verify_next) {
            if source.newest() == Some(Position::of(record)) {
                return Ok(false);
            }
            // If the next call fails, the flag makes a later refresh repeat the check.
            source.lost_offset = true;
            self.start_partition(tp, None, handler)?;
            handler.on_anomaly(tp, LogAnomaly::Replaced);
            self.is_reader_stale = true;
            return Ok(false);
        }
        self.anchors.on_read(tp, record);
        Ok(true)
    }

    fn step(&mut self, tp: &TopicPartition, input: Input, handler: &mut dyn SourceHandler) {
        let Some(source) = self.sources.get_mut(tp) else { return };
        let mut refused = Ok(());
        for effect in source.state.step(input) {
            let done = match effect {
                Effect::Submit(record, meta) => {
                    // Decoding succeeded when the record was read, so it succeeds again.
                    if let Ok(bundle) = bundle_bytes(&record) {
                        handler.submit(tp, record.offset, meta, bundle.into_owned());
                    }
                    Ok(())
                }
                Effect::DeadLetter(record, refusal) => {
                    self.last_delivery_id = self.last_delivery_id.wrapping_add(1);
                    let dead_letter = dead_letter(&tp.topic, tp.partition, &record, &refusal);
                    let topic = format!("{}{DLQ_SUFFIX}", tp.topic);
                    let sent = self.dlq_sender.send(&topic, &dead_letter, self.last_delivery_id);
                    if sent.is_ok() {
                        self.sent.insert(self.last_delivery_id, (tp.clone(), record.offset));
                    } else {
                        self.unwritten.push((tp.clone(), record.offset));
                    }
                    sent
                }
                Effect::Pause => self.reader.pause(tp, true),
                Effect::Resume => self.reader.pause(tp, false),
                Effect::Advanced(position) => {
                    handler.on_position(tp, position);
                    source.final_below = position.offset.get().saturating_add(1);
                    self.uncommitted.insert(tp.clone(), source.final_below);
                    Ok(())
                }
            };
            refused = refused.and(done);
        }
        if let Err(error) = refused {
            tracing::warn!(event = "source", topic = tp.topic, partition = tp.partition, %error);
        }
    }
}
