//! Reads the partitions of a group without believing the offsets that records claim.
//!
//! Apache Kafka stores an uncompressed batch as it came, so any writer can give a record a false
//! offset, or bytes that the client cannot parse. The client would then jump over the records of
//! others, or stop for good.
//!
//! **Promises.** A record that follows a gap is delivered only if a second read finds it at its
//! offset. The guard skips an offset only after a read has shown that no readable record stands
//! there, and never because of a timeout. A skip is reported, so that the caller can write a dead
//! letter. A poll fails if the client stays before a record that a new client can read.
//! Partitions with a backlog [take turns](turns), so none waits for the others to run empty.
//!
//! **Limits.** The client hides the headers of batches, so a writer who shifts the offsets within a
//! batch of its own can still hide as many of the following records (ADR 0079). Each skipped offset
//! takes a part of a second.

mod probe;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cybermesh_proto::{Code, Refusal};
use cybermesh_service::time::now_ms;

use self::probe::{Found, Prober};
use self::turns::Turns;
use crate::source::Record;
use crate::{Connection, Group, KafkaError, Polled, TopicPartition};

/// The guard compares each partition with its end every 2 s.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// A question to a silent leader is slow, so it is repeated only after 30 s.
const SILENT_INTERVAL: Duration = Duration::from_secs(30);
/// A partition may stand still before a readable record for 15 s, which outlasts a new leader's
/// election.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// While a partition has a backlog, the guard looks up the leaders every 10 s.
const LEADERS_INTERVAL: Duration = Duration::from_secs(10);
/// No records flow during a look. The guard then reads for 4 times as long, so that no partition
/// can starve the others.
const READS_PER_LOOK: u32 = 4;

/// The result of a guarded poll.
#[derive(Debug)]
pub enum Guarded {
    /// The result of the client, which the guard has no reason to doubt.
    Polled(Polled),
    /// The record is forged or unreadable. The partition goes on after its offset, which an earlier
    /// record may share.
    Skipped(TopicPartition, Record, Refusal),
}

/// The progress of reading one partition.
struct PartitionState {
    /// The offset of the next record.
    next: u64,
    /// After a gap, a batch can claim offsets beyond the partition's end. This is then the newest
    /// known end.
    end_after_gap: Option<u64>,
    /// The client's position before it was sent here. The client forgets that position only a
    /// moment later.
    former_position: Option<u64>,
    /// Whether the caller has paused the partition.
    is_paused: bool,
    /// The time of the next look at the end, and `next` as the last look found it.
    look_at: Instant,
    next_at_look: Option<u64>,
    /// An end that the reader has not reached, and the time at which a look found it, in ms.
    behind: Option<(u64, u64)>,
    /// The time since which each look has found the reader at one offset before the end.
    stalled_since: Option<Instant>,
}

impl PartitionState {
    fn at(next: u64) -> Self {
        let look_at = Instant::now();
        Self {
            next,
            end_after_gap: None,
            former_position: None,
            is_paused: false,
            look_at,
            next_at_look: None,
            behind: None,
            stalled_since: None,
        }
    }

    fn is_behind(&self) -> bool {
        self.behind.is_some_and(|(end, _)| self.next < end)
    }
}

fn after(time: Duration) -> Instant {
    let now = Instant::now();
    now.checked_add(time).unwrap_or(now)
}

/// Stands between a member of a group and its records.
pub struct Guard {
    prober: Prober,
    partitions: BTreeMap<TopicPartition, PartitionState>,
    turns: Turns,
    /// The earliest time at which the guard looks up the leaders again.
    leaders_at: Instant,
    /// The earliest time of the next look at any partition.
    look_at: Instant,
    /// The time at which the client must start again, because it may have given up a partition.
    restart_at: Option<Instant>,
}

impl Guard {
    /// Creates a guard without partitions. `group` and `committed_only` are those of the member.
    #[must_use]
    pub fn new(connection: &Connection, group: &str, committed_only: bool) -> Self {
        Self {
            prober: Prober::new(connection, group, committed_only),
            partitions: BTreeMap::new(),
            turns: Turns::default(),
            leaders_at: Instant::now(),
            look_at: Instant::now(),
            restart_at: None,
        }
    }

    /// Works like [`Group::read_from`].
    pub fn read_from(
        &mut self,
        group: &Group,
        offsets: &BTreeMap<TopicPartition, u64>,
    ) -> Result<(), KafkaError> {
        self.partitions
            .retain(|tp, state| offsets.get(tp) == Some(&state.next));
        for (tp, offset) in offsets {
            self.partitions
                .entry(tp.clone())
                .or_insert_with(|| PartitionState::at(*offset))
                .is_paused = false;
        }
        (self.turns, self.leaders_at) = (Turns::default(), Instant::now());
        self.restart(group)
    }

    /// Forgets all partitions, after a rebalance.
    pub fn clear(&mut self) {
        self.partitions.clear();
        (self.turns, self.leaders_at) = (Turns::default(), Instant::now());
        self.restart_at = None;
    }

    /// Works like [`Group::pause`]. A call that changes nothing costs nothing.
    pub fn pause(
        &mut self,
        group: &Group,
        tp: &TopicPartition,
        pause: bool,
    ) -> Result<(), KafkaError> {
        match self.partitions.get_mut(tp) {
            Some(state) if state.is_paused != pause => state.is_paused = pause,
            _ => return Ok(()),
        }
        self.update_fetching(group, tp)
    }

    /// Returns whether some partitions are waiting for others to get their share of a backlog.
    #[must_use]
    pub fn has_resting(&self) -> bool {
        self.turns.has_resting()
    }

    /// Tells the client whether to fetch a partition.
    fn update_fetching(&mut self, group: &Group, tp: &TopicPartition) -> Result<(), KafkaError> {
        let Some(state) = self.partitions.get_mut(tp) else {
            return Ok(());
        };
        state.next_at_look = None;
        if state.is_paused || self.turns.is_resting(tp) {
            return group.pause(tp, true);
        }

        // The client resumes after its last record, which may have claimed an earlier offset.
        let position = group.positions()?.remove(tp);
        if position.is_some_and(|position| position < state.next) {
            return self.restart(group);
        }
        group.pause(tp, false)
    }

    /// Returns the offset of each partition below which no further record comes.
    #[must_use]
    pub fn positions(&self) -> BTreeMap<TopicPartition, u64> {
        self.partitions
            .iter()
            .map(|(tp, state)| (tp.clone(), state.next))
            .collect()
    }

    /// Returns the time in ms since which a partition is known to have records that the guard has
    /// not delivered.
    #[must_use]
    pub fn behind_since_ms(&self, tp: &TopicPartition) -> Option<u64> {
        let state = self.partitions.get(tp)?;
        let (end, since_ms) = state.behind?;
        (state.next < end).then_some(since_ms)
    }

    /// Works like [`Group::poll`]. The call takes longer if it must read again.
    pub fn poll(&mut self, group: &Group, wait: Duration) -> Result<Guarded, KafkaError> {
        let began = Instant::now();
        let guarded = self.read(group, wait)?;
        self.turns.on_poll(began.elapsed());

        let is_due = match &guarded {
            Guarded::Polled(Polled::Record(tp, record)) => {
                self.turns.on_record(tp, record.memory_size())
            }
            _ => true,
        };
        if is_due && !group.has_rebalance() {
            self.take_turns(group)?;
        }
        Ok(guarded)
    }

    fn take_turns(&mut self, group: &Group) -> Result<(), KafkaError> {
        let wanted = self.partitions.iter().filter(|(_, state)| !state.is_paused);
        // A busy reader needs seconds to look at the ends of many new partitions.
        let behind = wanted.filter(|(_, state)| state.behind.is_none() || state.is_behind());
        let backlogs: BTreeSet<_> = behind.map(|(tp, _)| tp).collect();

        let mut changed = Vec::new();
        if !backlogs.is_empty() && self.leaders_at <= Instant::now() {
            let topics = self.partitions.keys().map(|tp| tp.topic.as_str());
            if let Some(leaders) = self.prober.leaders(topics.collect()) {
                changed = self.turns.on_leaders(leaders);
            }
            self.leaders_at = after(LEADERS_INTERVAL);
        }
        changed.extend(self.turns.weigh(Instant::now(), &backlogs));

        for tp in changed {
            self.update_fetching(group, &tp)?;
        }
        Ok(())
    }

    fn read(&mut self, group: &Group, wait: Duration) -> Result<Guarded, KafkaError> {
        if self.restart_at.is_some_and(|at| at <= Instant::now()) {
            self.restart(group)?;
        }
        if let Some(skipped) = self.look_at_an_end(group)? {
            return Ok(skipped);
        }
        match group.poll(wait)? {
            polled if group.has_rebalance() => Ok(Guarded::Polled(polled)),
            Polled::Record(tp, record) => self.on_record(group, tp, record),
            Polled::OutOfRange => Ok(Guarded::Polled(self.on_out_of_range())),
            polled => Ok(Guarded::Polled(polled)),
        }
    }

    fn on_record(
        &mut self,
        group: &Group,
        tp: TopicPartition,
        record: Record,
    ) -> Result<Guarded, KafkaError> {
        let Some(state) = self.partitions.get_mut(&tp) else {
            return Ok(Guarded::Polled(Polled::Empty));
        };
        let next = state.next;
        if record.offset < next {
            let note = format!(
                "another record has claimed the offset {} before; one of the two is forged",
                record.offset
            );
            return Ok(Guarded::Skipped(
                tp,
                record,
                Refusal::new(Code::SourceForged, note),
            ));
        }

        // The markers of transactions, aborted records and compaction leave true gaps.
        if record.offset > next {
            match self.prober.first_from(&tp, record.offset)? {
                Found::Record(same) if same == record => {
                    state.end_after_gap.get_or_insert(0);
                }
                Found::Silence => return self.read_again(group),
                _ => return self.on_false_offset(group, tp, record, next),
            }
        }

        // A position beyond the end would look like that of a recreated topic, which is read from
        // its oldest record.
        if state.end_after_gap.is_some_and(|end| record.offset >= end) {
            let Some((_, end)) = self.prober.watermarks(&tp) else {
                return self.read_again(group);
            };
            state.end_after_gap = Some(end);
            if record.offset >= end {
                let note = format!(
                    "a record claims the offset {}, which is beyond the partition's end",
                    record.offset
                );
                return self.skip(
                    group,
                    tp,
                    Record {
                        offset: next.saturating_sub(1),
                        ..record
                    },
                    note,
                );
            }
        }

        state.next = record.offset.saturating_add(1);
        state.former_position = None;
        Ok(Guarded::Polled(Polled::Record(tp, record)))
    }

    /// Handles the first record from `next` on, which does not stand at the offset that it claims.
    /// It stands at `next`, unless a read from the following offset finds it too.
    fn on_false_offset(
        &mut self,
        group: &Group,
        tp: TopicPartition,
        record: Record,
        next: u64,
    ) -> Result<Guarded, KafkaError> {
        let following = next.saturating_add(1);
        match self.prober.first_from(&tp, following)? {
            Found::Silence | Found::OutOfRange => self.read_again(group),
            Found::Record(same) if same == record => {
                self.move_to(&tp, following);
                self.read_again(group)
            }
            Found::Record(_) | Found::End | Found::Unreadable => {
                let note = format!(
                    "the record at offset {next} claims the offset {}",
                    record.offset
                );
                self.skip(
                    group,
                    tp,
                    Record {
                        offset: next,
                        ..record
                    },
                    note,
                )
            }
        }
    }

    /// The client fetches ahead, so a false offset can lead it beyond the end while the guard's own
    /// offsets are valid.
    fn on_out_of_range(&mut self) -> Polled {
        for (tp, state) in &self.partitions {
            // A partition without a leader must not stop the others.
            let Some((low, high)) = self.prober.watermarks(tp) else {
                continue;
            };
            if !(low..=high).contains(&state.next) {
                return Polled::OutOfRange;
            }
        }

        // This error outlasts a restart, and records do not. An immediate restart could thus drop
        // the forged record again and again, each time because of the error of the previous read.
        self.restart_at.get_or_insert_with(|| after(LOOK_INTERVAL));
        Polled::Empty
    }

    /// Compares one partition with its end, if its turn has come, and skips a record at which the
    /// client is stuck.
    fn look_at_an_end(&mut self, group: &Group) -> Result<Option<Guarded>, KafkaError> {
        let now = Instant::now();
        if now < self.look_at {
            return Ok(None);
        }
        let due = self
            .partitions
            .iter_mut()
            .filter(|(_, state)| state.look_at <= now);
        let Some((tp, state)) = due.min_by_key(|(_, state)| state.look_at) else {
            return Ok(None);
        };

        // The client's position also passes the markers at the end of a partition.
        let position = group
            .positions()?
            .remove(tp)
            .filter(|position| Some(*position) != state.former_position);
        state.next = state.next.max(position.unwrap_or(0));
        let is_fetched = !state.is_paused && !self.turns.is_resting(tp);
        let has_stood_still =
            state.next_at_look.replace(state.next) == Some(state.next) && is_fetched;
        let was_behind = state.is_behind();
        let end = self.prober.watermarks(tp).map(|(_, end)| end);
        if !was_behind {
            state.behind = end.map(|end| (end, now_ms()));
        }

        let is_stalled = has_stood_still && was_behind && end.is_some();
        let is_stuck = is_stalled && self.prober.is_unreadable(tp, state.next)?;
        if is_stalled {
            // A client that has missed the deletion of a topic can stop for good, without an error.
            let since = state.stalled_since.get_or_insert(now);
            if since.elapsed() >= STALL_TIMEOUT && self.prober.is_readable(tp, state.next)? {
                return Err(KafkaError::Stalled(tp.clone(), state.next));
            }
        } else {
            state.stalled_since = None;
        }

        state.look_at = after(if end.is_some() {
            LOOK_INTERVAL
        } else {
            SILENT_INTERVAL
        });
        self.look_at =
            after(
                now.elapsed()
                    .saturating_mul(if is_stuck { 1 } else { READS_PER_LOOK }),
            );
        if !is_stuck {
            return Ok(None);
        }
        let (tp, offset) = (tp.clone(), state.next);
        let note = format!(
            "the broker has sent data for offset {offset} three times, but no readable record"
        );
        self.skip(
            group,
            tp,
            Record {
                offset,
                ..Record::default()
            },
            note,
        )
        .map(Some)
    }

    fn skip(
        &mut self,
        group: &Group,
        tp: TopicPartition,
        record: Record,
        note: String,
    ) -> Result<Guarded, KafkaError> {
        self.move_to(&tp, record.offset.saturating_add(1));
        self.restart(group)?;
        Ok(Guarded::Skipped(
            tp,
            record,
            Refusal::new(Code::SourceForged, note),
        ))
    }

    fn move_to(&mut self, tp: &TopicPartition, next: u64) {
        if let Some(state) = self.partitions.get_mut(tp) {
            // The rest of the same batch may be unreadable too, so the next look comes at once.
            *state = PartitionState {
                is_paused: state.is_paused,
                behind: state.behind,
                end_after_gap: state.end_after_gap,
                next_at_look: Some(next),
                ..PartitionState::at(next)
            };
        }
    }

    fn read_again(&mut self, group: &Group) -> Result<Guarded, KafkaError> {
        self.restart(group)?;
        Ok(Guarded::Polled(Polled::Empty))
    }

    /// Makes the client drop what it has fetched, and continue at the guard's own offsets.
    fn restart(&mut self, group: &Group) -> Result<(), KafkaError> {
        self.restart_at = None;
        let mut former = group.positions()?;
        group.read_from(&self.positions())?;
        for (tp, state) in &mut self.partitions {
            state.former_position = former.remove(tp).or(state.former_position);
            if state.is_paused || self.turns.is_resting(tp) {
                group.pause(tp, true)?;
            }
        }
        Ok(())
    }
}
