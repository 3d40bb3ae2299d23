//! The gateway as a member of its consumer group. Each assigned partition has a thread, and waits
//! for no other partition.
//!
//! Only the polling thread commits, and it stops all partitions at each rebalance. The broker would
//! otherwise accept a late commit for a partition that has moved.

mod gathering;
mod letters;
mod numbers;
mod partition;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_kafka::{
    Connection, Group, Guard, Guarded, KafkaError, Polled, Rebalance, TopicPartition,
    review_compression,
};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::now_ms;
use futures::FutureExt as _;

use self::gathering::Gathering;
use self::letters::LetterTopic;
use self::partition::{Assignment, Mailbox, follow};
use crate::cursor::Location;
use crate::delivery::{Delivery, Running, spawn};
use crate::tally::Tally;
use crate::window::WindowItem;
use crate::{STREAMS_MAX, Settings, Source};

/// The member waits 10 ms for a record, which is the longest delay of a commit.
const POLL_WAIT: Duration = Duration::from_millis(10);
/// One poll ends at 2 MiB, and so does the queue of a partition. A larger backlog waits in Kafka.
const QUEUE_BYTES: usize = 2 * 1024 * 1024;
/// The queues of many partitions divide 16 MiB among them.
const ALL_QUEUES_BYTES: usize = 16 * 1024 * 1024;
/// A stopping member waits 5 s for its events, which is half of the time that Docker allows.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// An idle member checks its offsets once a second.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Records are handed on only within 250 ms of a check, which is too short to replace a topic and
/// fill it beyond the old offset.
const RECORDS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A member without a partition of a topic asks every 30 s whether the topic exists. The question
/// blocks the member.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// A new member waits 10 s for its group before it asks for the first time.
const FIRST_PROBE: Duration = Duration::from_secs(10);

/// An error that ends a [`Member`]. A new member resumes at the last commit.
#[derive(Debug, thiserror::Error)]
pub enum GatewayError {
    /// The broker is unreachable or refused a request.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// The position in a partition is outside its log.
    #[error("records have expired before the gateway read them, or a source topic was replaced")]
    OutOfRange,
    /// The group has lost the offset of an assigned partition, so the client's position may belong
    /// to another log.
    #[error(
        "the group has lost its offset in {0}, which was probably deleted; the gateway starts the topic anew"
    )]
    OffsetLost(String),
    /// A source topic may have compressed batches, whose size nothing limits.
    #[error(
        "{0}; alternatively, if you trust all writers of the topic, give its source `trust_writers = true`"
    )]
    Compression(String),
    /// A new member would not help.
    #[error("{0}")]
    Fatal(Failure),
}

/// Returns the delivery for one stream of a source.
type OpenStream<'a> = Box<dyn Fn(&Source, u32) -> Result<Delivery, Failure> + 'a>;

/// An assigned partition.
struct Partition {
    thread: Running,
    mailbox: Arc<Mailbox>,
    /// The offset of the next record to fetch, once the thread has committed its start.
    next_offset: Option<u64>,
    /// The offset after the last record at the time of the assignment.
    backlog_end: u64,
}

/// A member of the consumer group.
pub struct Member<'a> {
    connection: Connection,
    settings: &'a Settings,
    open: OpenStream<'a>,
    partitions: BTreeMap<TopicPartition, Partition>,
    /// The partitions that the client is assigned to.
    fetched: Vec<TopicPartition>,
    gathering: Gathering,
    checked_at: Instant,
    probed_at: Instant,
    probe_pause: Duration,
    /// Whether the group has admitted this member, with or without partitions.
    is_assigned: bool,
    /// Whether the group has given all partitions to other members.
    is_standby: bool,
    group: Group,
    guard: Guard,
}

/// Fails if a writer of one of the chosen topics could exhaust the gateway's memory.
fn check_compression(
    connection: &Connection,
    settings: &Settings,
    is_chosen: impl Fn(&str) -> bool,
) -> Result<(), GatewayError> {
    let mut topics = Vec::new();
    for source in &settings.sources {
        if !source.trusts_writers && is_chosen(&source.topic) {
            topics.push(source.topic.as_str());
        }
    }
    let review = async { Ok(review_compression(connection, &topics).await) };
    match block_on(review).map_err(GatewayError::Fatal)?? {
        Some(problem) => Err(GatewayError::Compression(problem)),
        None => Ok(()),
    }
}

impl<'a> Member<'a> {
    /// Checks the topics that exist, without joining the group. Each futile join would take their
    /// partitions from all other members.
    pub(crate) fn check_topics(
        connection: &Connection,
        settings: &Settings,
    ) -> Result<(), GatewayError> {
        let missing = cybermesh_kafka::missing_topics(connection, settings.topics())?;
        check_compression(connection, settings, |topic| !missing.contains(&topic))
    }

    /// Joins the group. `open` returns the delivery for one stream of a source.
    pub fn join(
        connection: &Connection,
        settings: &'a Settings,
        open: impl Fn(&Source, u32) -> Result<Delivery, Failure> + 'a,
    ) -> Result<Self, GatewayError> {
        Ok(Self {
            connection: connection.clone(),
            settings,
            open: Box::new(open),
            partitions: BTreeMap::new(),
            fetched: Vec::new(),
            gathering: Gathering::new(Instant::now()),
            checked_at: Instant::now(),
            probed_at: Instant::now(),
            probe_pause: FIRST_PROBE,
            is_assigned: false,
            is_standby: false,
            group: Group::join(connection, &settings.group, &settings.topics(), true)?,
            guard: Guard::new(connection, &settings.group, true),
        })
    }

    /// Returns whether the member has partitions, and has committed the start of each.
    pub fn is_reading(&self) -> bool {
        !self.partitions.is_empty()
            && self
                .partitions
                .values()
                .all(|partition| partition.next_offset.is_some())
    }

    /// Returns whether the member reads, or could take over from the others at once.
    pub fn is_ready(&self) -> bool {
        self.is_standby || self.is_reading()
    }

    /// Hands new records to the partitions, and makes their commits. An error consumes the member.
    pub fn poll(mut self) -> Result<Self, GatewayError> {
        // A partition that waits for its turn must not also wait for the others to gather.
        if let Some(pause) = self.gathering.pause(Instant::now())
            && !self.guard.has_resting()
        {
            std::thread::park_timeout(pause);
        }
        let records = self.read()?;
        let mut commits = BTreeMap::new();
        for (tp, partition) in &mut self.partitions {
            if let Some(Err(failure)) = partition.thread.as_mut().now_or_never() {
                return Err(GatewayError::Fatal(failure));
            }
            commits.extend(
                partition
                    .mailbox
                    .lock()
                    .commit
                    .take()
                    .map(|commit| (tp.clone(), commit)),
            );
        }
        let interval = if records.is_empty() {
            CHECK_INTERVAL
        } else {
            RECORDS_CHECK_INTERVAL
        };
        if !commits.is_empty() || self.checked_at.elapsed() >= interval {
            self.check_offsets()?;
            self.note_progress();
        }

        for (tp, mut item) in records {
            let Some(Partition {
                mailbox,
                next_offset,
                ..
            }) = self.partitions.get_mut(&tp)
            else {
                continue;
            };
            let Some(next_offset) = next_offset else {
                continue;
            };
            // A forged record can claim an earlier offset.
            *next_offset = item.record.offset.saturating_add(1).max(*next_offset);
            item.position = Location(0, *next_offset);
            let mut mail = mailbox.lock();
            mail.bytes = mail.bytes.saturating_add(item.record.memory_size());
            mail.records.push(item);
            mailbox.arrived.notify_one();
        }

        // A request with several partitions would hide the refusal of one.
        for (tp, commit) in commits {
            let Some(partition) = self.partitions.get_mut(&tp) else {
                continue;
            };
            partition.next_offset.get_or_insert(commit.offset);
            self.group.commit(&BTreeMap::from([(tp, commit)]))?;
            partition.mailbox.committed.notify_one();
        }
        self.fetch_partitions_with_room()?;
        Ok(self)
    }

    /// Finishes the batches in flight, and leaves the group. An owner with another mapping would
    /// send their records again.
    pub fn leave(mut self) -> Result<(), GatewayError> {
        let began = Instant::now();
        while began.elapsed() < LEAVE_TIMEOUT {
            let mut is_sending = false;
            for partition in self.partitions.values() {
                let mut mail = partition.mailbox.lock();
                mail.is_leaving = true;
                is_sending |= mail.is_sending;
            }
            if !is_sending {
                return self.part();
            }
            self = self.poll()?;
        }

        let note = "events are still in flight; start once more before you change a mapping, or they may count twice";
        tracing::warn!(event = "gateway_unfinished", note);
        Ok(())
    }

    /// Tells the next owners that no number is in doubt. No thread may send any more.
    fn part(mut self) -> Result<(), GatewayError> {
        self.check_offsets()?;
        let mut commits = BTreeMap::new();
        for (tp, partition) in &self.partitions {
            if let Some(commit) = partition.mailbox.lock().parting.take() {
                commits.insert(tp.clone(), commit);
            }
        }
        // A refused commit does no harm, so one request is enough.
        Ok(self.group.commit(&commits)?)
    }

    /// Returns the records that have arrived. A rebalance discards them, because their partitions
    /// may have moved.
    fn read(&mut self) -> Result<Vec<(TopicPartition, WindowItem)>, GatewayError> {
        let mut records = Vec::new();
        let mut bytes = 0_usize;
        let mut sizes = BTreeMap::<TopicPartition, usize>::new();
        while bytes < QUEUE_BYTES {
            let guarded = self.guard.poll(
                &self.group,
                if records.is_empty() {
                    POLL_WAIT
                } else {
                    Duration::ZERO
                },
            )?;
            if let Some(rebalance) = self.group.take_rebalance() {
                self.on_rebalance(rebalance)?;
                return Ok(Vec::new());
            }
            let (tp, item) = match guarded {
                Guarded::Polled(Polled::Record(tp, record)) => {
                    (tp, WindowItem::new(Location::default(), record))
                }
                Guarded::Skipped(tp, record, refusal) => {
                    self.note_skip(&tp, record.offset, &refusal.note);
                    let item = WindowItem::new(Location::default(), record);
                    let item = WindowItem {
                        mapped: Some(Err(refusal)),
                        is_partial: true,
                        arrived_ms: now_ms(),
                        ..item
                    };
                    // A skip is slow, so a long row of them must not keep the other records and the
                    // commits waiting.
                    records.push((tp, item));
                    break;
                }
                Guarded::Polled(Polled::OutOfRange) => return Err(GatewayError::OutOfRange),
                Guarded::Polled(Polled::TopicDeleted) => {
                    let topics = self.settings.topics().join(", ");
                    tracing::warn!(
                        event = "gateway_read",
                        error = "a source topic does not exist",
                        topics
                    );
                    continue;
                }
                Guarded::Polled(Polled::Empty) => break,
            };
            let size = item.record.memory_size();
            bytes = bytes.saturating_add(size);
            let own = sizes.entry(tp.clone()).or_default();
            *own = own.saturating_add(size);
            if self.is_full(&tp, *own) {
                self.guard.pause(&self.group, &tp, true)?;
            }
            records.push((tp, item));
        }

        let largest = sizes.into_values().max().unwrap_or(0);
        self.gathering
            .on_read(Instant::now(), records.len(), largest);
        Ok(records)
    }

    /// Returns whether a partition's queue is full with so many more bytes.
    fn is_full(&self, tp: &TopicPartition, more: usize) -> bool {
        let share = ALL_QUEUES_BYTES.checked_div(self.partitions.len());
        let bytes_max = share.unwrap_or(0).min(QUEUE_BYTES);
        self.partitions.get(tp).is_some_and(|partition| {
            partition.mailbox.lock().bytes.saturating_add(more) >= bytes_max
        })
    }

    fn note_skip(&self, tp: &TopicPartition, offset: u64, cause: &str) {
        tracing::warn!(event = "record_skipped", partition = %tp, offset, cause);
        for source in self
            .settings
            .sources
            .iter()
            .filter(|source| source.topic == tp.topic)
        {
            source.mapping.tally().skip_record();
        }
    }

    fn fetch_partitions_with_room(&mut self) -> Result<(), KafkaError> {
        let mut offsets = BTreeMap::new();
        for (tp, partition) in &self.partitions {
            if let Some(offset) = partition.next_offset {
                offsets.insert(tp.clone(), offset);
            }
        }
        // A new assignment drops the prefetched records of all partitions, so a full one only pauses.
        if offsets.keys().ne(&self.fetched) {
            self.guard.read_from(&self.group, &offsets)?;
            self.fetched = offsets.into_keys().collect();
        }
        for tp in &self.fetched {
            let is_full = self.is_full(tp, 0);
            self.guard.pause(&self.group, tp, is_full)?;
        }
        Ok(())
    }

    fn on_rebalance(&mut self, rebalance: Rebalance) -> Result<(), GatewayError> {
        self.partitions.clear();
        self.fetched.clear();
        self.guard.clear();
        self.is_standby = false;
        self.is_assigned = false;
        for source in &self.settings.sources {
            source.mapping.tally().note_idle();
        }
        let Rebalance::Assigned(tps) = rebalance else {
            return Ok(());
        };

        self.check_partition_count()?;
        self.check_assignment(&tps)?;
        // A member also gets no partition if its topics do not exist.
        for topic in self.settings.topics() {
            self.is_standby |= tps.is_empty() && !self.group.partitions(topic)?.is_empty();
        }

        let mut offsets = self.group.committed(&tps)?;
        let mut letter_topics = BTreeMap::new();
        for tp in tps {
            let source = self
                .settings
                .sources
                .iter()
                .find(|source| source.topic == tp.topic);
            let Some(source) = source else { continue };
            let stream = source
                .stream(tp.partition)
                .ok_or_else(too_many_partitions)?;
            let (low, high) = self.group.watermarks(&tp)?;
            let committed = offsets.remove(&tp);
            let letters = letter_topics
                .entry(&source.topic)
                .or_insert_with(|| Arc::new(LetterTopic::new(&self.connection, source)));
            let assignment = Assignment {
                letters: Arc::clone(letters),
                tp: tp.clone(),
                stream,
                begin: source.begin,
                committed,
                log: low..=high,
            };

            let delivery = (self.open)(source, stream).map_err(GatewayError::Fatal)?;
            let mailbox = Arc::new(Mailbox::default());
            let shared = Arc::clone(&mailbox);
            let thread = spawn("kafka_partition", move || {
                follow(assignment, delivery, shared)
            })
            .map_err(GatewayError::Fatal)?;
            self.partitions.insert(
                tp,
                Partition {
                    thread,
                    mailbox,
                    next_offset: None,
                    backlog_end: high,
                },
            );
        }
        self.is_assigned = true;
        self.probe_pause = Duration::ZERO;
        Ok(())
    }

    /// Fails if a source topic was recreated. The client may continue at its old offset without an
    /// error, but Kafka deletes a group's offsets with their topic.
    fn check_offsets(&mut self) -> Result<(), GatewayError> {
        self.checked_at = Instant::now();
        let committed = self.group.committed(self.partitions.keys())?;
        for (tp, partition) in &self.partitions {
            if partition.next_offset.is_some() && !committed.contains_key(tp) {
                return Err(GatewayError::OffsetLost(tp.topic.clone()));
            }
        }
        Ok(())
    }

    /// Publishes the progress of each source whose topic the broker serves. A standby member has no
    /// unread record.
    fn note_progress(&mut self) {
        let may_probe = self.probed_at.elapsed() >= self.probe_pause;
        let mut broker_error = None;
        for Source { topic, mapping, .. } in &self.settings.sources {
            let own = self.partitions.iter().filter(|(tp, _)| tp.topic == *topic);
            // A partition at which the client is stuck has no unfinished record, but an end that it
            // does not reach.
            let oldest_ms = own.clone().map(|(tp, own)| {
                let times_ms = [own.mailbox.lock().oldest_ms, self.guard.behind_since_ms(tp)];
                times_ms.into_iter().flatten().min().unwrap_or(u64::MAX)
            });
            if let Some(oldest_ms) = oldest_ms.min() {
                mapping.tally().finish_until(oldest_ms.min(now_ms()));
                let has_no_backlog =
                    |(_, own): (_, &Partition)| own.next_offset >= Some(own.backlog_end);
                if oldest_ms == u64::MAX && own.clone().all(has_no_backlog) {
                    mapping.tally().note_caught_up();
                }
            } else if may_probe {
                // An unreachable broker takes 10 s for each question.
                let found = broker_error.map_or_else(|| self.group.partitions(topic), Err);
                broker_error = found.clone().err();
                self.note_probe(topic, mapping.tally(), found);
            }
        }
        if may_probe {
            self.probed_at = Instant::now();
            self.probe_pause = PROBE_INTERVAL;
        }
    }

    /// Publishes whether this member could take over a topic of which it has no partition.
    fn note_probe(&self, topic: &str, tally: &Tally, found: Result<Vec<u32>, KafkaError>) {
        match found {
            Err(error) => tally.note_error(format!("no Kafka broker answers: {error}")),
            Ok(partitions) if partitions.is_empty() => tally.note_error(format!(
                "the topic {topic} does not exist, or the gateway lacks the ACL Read on it"
            )),
            Ok(_) if self.is_assigned => {
                tally.finish_until(now_ms().saturating_add(PROBE_INTERVAL.as_millis() as u64));
            }
            Ok(_) => tally.note_error(format!(
                "the consumer group {} does not admit the gateway; check the ACL Read on the group",
                self.settings.group
            )),
        }
    }

    /// Each assignment is checked before its first fetch, because a topic may be created after the
    /// gateway's start.
    fn check_assignment(&self, tps: &[TopicPartition]) -> Result<(), GatewayError> {
        check_compression(&self.connection, self.settings, |topic| {
            tps.iter().any(|tp| tp.topic == topic)
        })
    }

    /// Fails if the source topics have more partitions than a key has streams.
    fn check_partition_count(&self) -> Result<(), GatewayError> {
        let mut keys: Vec<_> = self
            .settings
            .single_stream_keys()
            .map(|key| (key, 1))
            .collect();
        for source in &self.settings.sources {
            keys.push((&source.key, self.group.partitions(&source.topic)?.len()));
        }
        let streams_of = |key| {
            keys.iter()
                .filter(|(other, _)| *other == key)
                .map(|(_, count)| count)
                .sum()
        };
        let count: usize = keys
            .iter()
            .map(|(key, _)| streams_of(*key))
            .max()
            .unwrap_or(0);
        if count <= STREAMS_MAX as usize {
            Ok(())
        } else {
            Err(too_many_partitions())
        }
    }
}

fn too_many_partitions() -> GatewayError {
    let what =
        format!("the sources of one key have more partitions than its {STREAMS_MAX} streams");
    GatewayError::Fatal(Failure::usage(what, "give some sources another `key`"))
}
