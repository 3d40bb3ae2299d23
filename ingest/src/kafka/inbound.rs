//! The thread that reads `ai.*`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_proto::{ItemId, Refusal};

use super::acls::log_missing_acl;
use super::reader::{Polled, Reader};
use super::{Connection, KafkaError, PollError, Sender, TopicPartition};
use crate::relay::StoreReadError;
use crate::source::{
    Effect, EventMeta, Input, Limits, LogAnomaly, PartitionState, Position, Record, dead_letter,
    dead_letter_ref, event_meta, resume_point, signed_event,
};

/// 512 records in a round; then the news of the node are heard again.
const POLL_RECORDS_MAX: usize = 512;
/// 10 ms at most are waited for records in a round; then what is there already is taken.
const POLL_TIMEOUT: Duration = Duration::from_millis(10);
/// 30 s between two looks for new partitions.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// 1 s between two tries at what a broker refuses.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// What is added to the name of a topic for that of its dead letters.
const DLQ_SUFFIX: &str = ".dlq";

/// What the sources hear of the node.
#[derive(Clone, Debug)]
pub enum Notification {
    /// The gate has answered about some event of this partition.
    Answered(TopicPartition),
    /// This very record was refused.
    Refused(TopicPartition, u64, ItemId, Refusal),
    /// Something that may concern any partition.
    Broadcast(Input),
}

/// What the sources need of the node.
pub trait SourceHandler {
    /// Hands the event of a record in; one [`Notification::Answered`] follows. What becomes of it comes back as [`Input::Decided`],
    /// [`Input::Left`] or [`Notification::Refused`], also if it became of it before.
    fn submit(&mut self, tp: &TopicPartition, offset: u64, id: ItemId, event: Vec<u8>);

    /// Whether an event is decided by a certified block, or as good as that.
    fn is_decided(&mut self, meta: &EventMeta) -> Result<bool, StoreReadError>;

    /// How many nodes come before this one in a partition now.
    fn rank(&self, partition: u32) -> usize;

    /// A partition is done up to here: to be written with the next block.
    fn on_position(&mut self, tp: &TopicPartition, position: Position);

    /// Something that a person should know.
    fn on_anomaly(&mut self, tp: &TopicPartition, anomaly: LogAnomaly);
}

struct AssignedPartition {
    state: PartitionState,
    /// The record that it began behind, if any.
    resumed_after: Option<Position>,
    /// That record, or the newest one since, is to come once more: another one in its place means another log.
    verify_next: bool,
    /// The client may have lost its place.
    lost_offset: bool,
    /// The offset that is read next.
    next: u64,
    /// Everything below is final.
    final_below: u64,
    /// The end of its log, when that was looked at.
    end: u64,
}

/// How the sources stand.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct InboundStats {
    /// Records that are not final for this node, of all partitions.
    pub lag: u64,
    /// Those of them that were read.
    pub pending: u64,
    /// Records read since the start.
    pub read: u64,
    /// Letters written by this one.
    pub dead_letters: u64,
}

/// The sources of one node. Whoever owns the thread calls [`Self::poll`] until it ends.
pub struct InboundConsumer {
    limits: Limits,
    topics: Vec<String>,
    reader: Reader,
    sources: BTreeMap<TopicPartition, AssignedPartition>,
    /// Reads the letters of others.
    dlq_reader: Reader,
    dlq_sender: Sender,
    /// Letters that were sent, by number.
    sent: BTreeMap<usize, (TopicPartition, u64)>,
    /// Letters that do not stand; tried again after a while.
    unwritten: Vec<(TopicPartition, u64)>,
    last_retry: Option<Instant>,
    last_delivery_id: usize,
    /// Records that came, and letters that stand.
    read: u64,
    written: u64,
    last_refresh: Option<Instant>,
    /// Something has no partition that is served.
    partitions_missing: bool,
}

impl AssignedPartition {
    /// The newest record that is known.
    fn newest(&self) -> Option<Position> {
        self.state.newest().or(self.resumed_after)
    }
}

impl InboundConsumer {
    /// Sources of some topics, read by nobody yet.
    pub fn new(
        connection: &Connection,
        group: &str,
        topics: &[&str],
        limits: Limits,
    ) -> Result<Self, KafkaError> {
        Ok(Self {
            limits,
            topics: topics.iter().map(|&topic| topic.to_owned()).collect(),
            reader: Reader::new(connection, group, false)?,
            sources: BTreeMap::new(),
            // A letter in a transaction that is aborted later would be none.
            dlq_reader: Reader::new(connection, group, true)?,
            dlq_sender: Sender::new(connection)?,
            sent: BTreeMap::new(),
            unwritten: Vec::new(),
            last_retry: None,
            last_delivery_id: 0,
            read: 0,
            written: 0,
            last_refresh: None,
            partitions_missing: false,
        })
    }

    /// How it stands; the ends of logs are looked at now and then.
    #[must_use]
    pub fn stats(&self) -> InboundStats {
        let mut stats =
            InboundStats { read: self.read, dead_letters: self.written, ..InboundStats::default() };
        for source in self.sources.values() {
            let lag = source.end.max(source.next).saturating_sub(source.final_below);
            stats.lag = stats.lag.saturating_add(lag);
            stats.pending = stats.pending.saturating_add(source.next.saturating_sub(source.final_below));
        }
        stats
    }

    /// Goes on for a moment. `positions` are those of the state: asked for when a partition is begun.
    pub fn poll(
        &mut self,
        notifications: &[Notification],
        positions: &dyn Fn(&TopicPartition) -> Result<Option<Position>, StoreReadError>,
        handler: &mut dyn SourceHandler,
    ) -> Result<(), PollError> {
        // First, and without a way to fail: news do not come twice.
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
        self.poll_dead_letter_deliveries(handler);
        self.refresh_partitions(positions, handler)?;
        for _ in 0..POLL_RECORDS_MAX {
            let Polled::Record(tp, record) = self.dlq_reader.poll(Duration::ZERO)? else { break };
            let topic = tp.topic.strip_suffix(DLQ_SUFFIX).unwrap_or_default().to_owned();
            let Some(about) = dead_letter_ref(&record) else { continue };
            let tp = TopicPartition { topic, partition: about.partition };
            self.step(&tp, Input::DeadLetterSeen(about.offset, about.hash), handler);
        }
        let started = Instant::now();
        for _ in 0..POLL_RECORDS_MAX {
            match self.reader.poll(POLL_TIMEOUT.saturating_sub(started.elapsed()))? {
                Polled::Record(tp, record) => self.read(&tp, record, handler)?,
                Polled::OutOfRange | Polled::TopicDeleted => {
                    self.sources.values_mut().for_each(|source| source.lost_offset = true);
                }
                Polled::Empty => break,
            }
        }
        Ok(())
    }

    fn poll_dead_letter_deliveries(&mut self, handler: &mut dyn SourceHandler) {
        let mut refused = BTreeMap::new();
        for (number, written) in self.dlq_sender.delivery_reports() {
            let Some((tp, offset)) = self.sent.remove(&number) else { continue };
            match written {
                Ok(()) => {
                    self.written = self.written.saturating_add(1);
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
            log_missing_acl(error.code(), &format!("{topic}{DLQ_SUFFIX}"), "");
        }
        if self.last_retry.is_none_or(|last_retry| last_retry.elapsed() >= RETRY_INTERVAL) {
            self.last_retry = Some(Instant::now());
            for (tp, offset) in std::mem::take(&mut self.unwritten) {
                self.step(&tp, Input::DeadLetterFailed(offset), handler);
            }
        }
    }

    /// Looks for partitions that are not read yet, and for those that the client has lost.
    fn refresh_partitions(
        &mut self,
        positions: &dyn Fn(&TopicPartition) -> Result<Option<Position>, StoreReadError>,
        handler: &mut dyn SourceHandler,
    ) -> Result<(), PollError> {
        let lost_offset = self.sources.values().any(|source| source.lost_offset);
        let pause = if lost_offset || self.partitions_missing { RETRY_INTERVAL } else { REFRESH_INTERVAL };
        if self.last_refresh.is_some_and(|last_refresh| last_refresh.elapsed() < pause) {
            return Ok(());
        }
        // A broker that is away is not asked again at once: each question takes seconds, in which no news are heard.
        self.last_refresh = self.last_refresh.map(|_| Instant::now());
        self.partitions_missing = false;
        for topic in self.topics.clone() {
            let partitions = self.reader.partitions(&topic)?;
            self.unassign_missing(&topic, &partitions)?;
            for partition in partitions {
                let tp = TopicPartition { topic: topic.clone(), partition };
                let result = if self.sources.contains_key(&tp) {
                    self.refresh_partition(&tp, handler)
                } else {
                    self.start_partition(&tp, positions(&tp)?.as_ref(), handler)
                };
                // One partition that does not answer holds up no other.
                if let Err(error) = result {
                    tracing::warn!(event = "source", topic, partition, %error);
                }
            }
            let dead_letters = format!("{topic}{DLQ_SUFFIX}");
            if self.last_refresh.is_none() {
                for partition in self.dlq_reader.partitions(&dead_letters)? {
                    let tp = TopicPartition { topic: dead_letters.clone(), partition };
                    // Older ones are not missed: this node writes its own where it has to.
                    self.dlq_reader.assign(&tp, self.reader.watermarks(&tp)?.1)?;
                }
            }
        }
        self.last_refresh = Some(Instant::now());
        Ok(())
    }

    /// Lets go of partitions that nobody serves any more. Should they come back, they are begun as after a start: it may be another log.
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

    /// Where a partition ends now. After the client has lost its place in one, it does not say in which: each is read on behind the
    /// newest record that is known, if that is still there.
    fn refresh_partition(
        &mut self,
        tp: &TopicPartition,
        handler: &mut dyn SourceHandler,
    ) -> Result<(), KafkaError> {
        let (low, high) = self.reader.watermarks(tp)?;
        let Some(source) = self.sources.get_mut(tp) else { return Ok(()) };
        source.end = high;
        if !source.lost_offset {
            return Ok(());
        }
        let resume = resume_point(source.newest().as_ref(), low, high);
        if resume_point.anomaly == Some(LogAnomaly::Replaced) {
            handler.on_anomaly(tp, LogAnomaly::Replaced);
            return self.start_partition(tp, None, handler);
        }
        self.reader.assign(tp, resume_point.offset)?;
        self.reader.pause(tp, source.state.is_paused())?;
        resume_point.anomaly.into_iter().for_each(|anomaly| handler.on_anomaly(tp, anomaly));
        source.verify_next = resume_point.expected_hash.is_some();
        source.lost_offset = false;
        source.next = resume_point.offset;
        Ok(())
    }

    fn start_partition(
        &mut self,
        tp: &TopicPartition,
        position: Option<&Position>,
        handler: &mut dyn SourceHandler,
    ) -> Result<(), KafkaError> {
        let (low, high) = self.reader.watermarks(tp)?;
        let resume = resume_point(position, low, high);
        self.reader.assign(tp, resume_point.offset)?;
        self.reader.pause(tp, false)?;
        resume_point.anomaly.into_iter().for_each(|anomaly| handler.on_anomaly(tp, anomaly));
        // What was said of another log's records says nothing of these.
        self.sent.retain(|_, (sent, _)| sent != tp);
        self.unwritten.retain(|(unwritten, _)| unwritten != tp);
        let verify_next = resume_point.expected_hash.is_some();
        let next = resume_point.offset;
        let source = AssignedPartition {
            state: PartitionState::new(self.limits),
            resumed_after: if verify_next { position.copied() } else { None },
            verify_next,
            lost_offset: false,
            next,
            final_below: next,
            end: high,
        };
        self.sources.insert(tp.clone(), source);
        Ok(())
    }

    fn read(
        &mut self,
        tp: &TopicPartition,
        record: Record,
        handler: &mut dyn SourceHandler,
    ) -> Result<(), PollError> {
        // What comes before the place is found again may be of another log, and comes once more.
        let Some(source) = self.sources.get_mut(tp).filter(|source| !source.lost_offset) else {
            return Ok(());
        };
        source.next = record.offset.saturating_add(1);
        self.read = self.read.saturating_add(1);
        if std::mem::take(&mut source.verify_next) {
            let newest = source.newest();
            if newest.is_some_and(|known| (record.offset, record.hash()) == (known.offset.get(), known.hash))
            {
                return Ok(());
            }
            // Should the broker not answer now, it is found out again.
            source.lost_offset = true;
            self.start_partition(tp, None, handler)?;
            handler.on_anomaly(tp, LogAnomaly::Replaced);
            return Ok(());
        }
        let meta = event_meta(&record);
        let decided = event_meta.as_ref().map_or(Ok(false), |meta| handler.is_decided(event_meta))?;
        let rank = handler.rank(tp.partition);
        self.step(tp, Input::Read { record, event_meta, decided, rank }, handler);
        Ok(())
    }

    fn step(&mut self, tp: &TopicPartition, input: Input, handler: &mut dyn SourceHandler) {
        let Some(source) = self.sources.get_mut(tp) else { return };
        let mut unwritten = Vec::new();
        let mut refused = Ok(());
        for effect in source.state.step(input) {
            let done = match effect {
                Effect::Submit(record) => {
                    // What could be read once can be read again.
                    if let (Ok(meta), Ok(event)) = (event_meta(&record), signed_event(&record)) {
                        handler.submit(tp, record.offset, event_meta.id, event.into_owned());
                    }
                    Ok(())
                }
                Effect::DeadLetter(record, refusal) => {
                    self.last_delivery_id = self.last_delivery_id.wrapping_add(1);
                    let dead_letter = dead_letter(&tp.topic, tp.partition, &record, &refusal);
                    let sent = self.dlq_sender.send(
                        &format!("{}{DLQ_SUFFIX}", tp.topic),
                        &dead_letter,
                        self.last_delivery_id,
                    );
                    if sent.is_ok() {
                        self.sent.insert(self.last_delivery_id, (tp.clone(), record.offset));
                    } else {
                        unwritten.push(record.offset);
                    }
                    sent
                }
                Effect::Pause => self.reader.pause(tp, true),
                Effect::Resume => self.reader.pause(tp, false),
                Effect::Advanced(position) => {
                    handler.on_position(tp, position);
                    source.final_below = position.offset.get().saturating_add(1);
                    self.reader.commit_offset(tp, source.final_below)
                }
            };
            refused = refused.and(done);
        }
        if let Err(error) = refused {
            tracing::warn!(event = "source", topic = tp.topic, partition = tp.partition, %error);
        }
        self.unwritten.extend(unwritten.into_iter().map(|offset| (tp.clone(), offset)));
    }
}
