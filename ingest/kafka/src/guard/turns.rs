//! Gives each partition with a backlog its share of the client's fetches. The module does no I/O.
//!
//! A broker fills a fetch response in the order of the request, and librdkafka keeps that order
//! once its queue has been full. The first partitions would thus take every response. A larger
//! response only moves the limit, and lets any writer take more of the reader's memory.
//!
//! A partition that gets up to [`LEAD_BYTES_MAX`] ahead of another one with a backlog therefore *rests*,
//! which keeps it out of the requests, until that one has caught up. Each broker sends its own
//! responses, so only partitions with the same leader are compared, and a slow broker slows no other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::TopicPartition;

/// The partitions with a backlog may lead by 8 MiB together, which is what the last one waits for.
/// Resting discards prefetched records, so each may still lead by twice its part of a response.
const ALL_LEADS_BYTES: usize = 8 * 1024 * 1024;
const LEAD_BYTES_MIN: usize = 256 * 1024;
const LEAD_BYTES_MAX: usize = 1024 * 1024;
/// The leads are compared after every 64 KiB, which a response has for any partition with a backlog.
const STEP_BYTES: usize = 64 * 1024;
/// Partitions rest for at most 500 ms of polling in which the others gain less than a step. Those
/// may have no leader, an open transaction or forged records.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// Such a partition then holds nobody back for 10 s, or until it delivers a record.
const EXCUSED_FOR: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Turn {
    /// The bytes by which the partition is ahead of the slowest one with a backlog.
    lead: usize,
    is_resting: bool,
    /// Whether other partitions are waiting for this one.
    is_awaited: bool,
    excused_at: Option<Instant>,
}

/// The broker that leads each partition.
pub(super) type Leaders = BTreeMap<TopicPartition, i32>;

/// The shares of the partitions of one reader.
#[derive(Default)]
pub(super) struct Turns {
    leaders: Leaders,
    by_leader: BTreeMap<Option<i32>, BrokerTurns>,
}

impl Turns {
    pub(super) fn is_resting(&self, tp: &TopicPartition) -> bool {
        let turns = self.by_leader.get(&self.leaders.get(tp).copied());
        turns.is_some_and(|turns| turns.is_resting(tp))
    }

    pub(super) fn has_resting(&self) -> bool {
        self.by_leader.values().any(BrokerTurns::has_resting)
    }

    /// Starts afresh if a leader has changed. Returns the partitions that no longer rest.
    pub(super) fn on_leaders(&mut self, leaders: Leaders) -> Vec<TopicPartition> {
        if leaders == self.leaders {
            return Vec::new();
        }
        self.leaders = leaders;
        let former = std::mem::take(&mut self.by_leader).into_values();
        let turns = former.flat_map(|turns| turns.partitions);
        let resting = turns.filter(|(_, turn)| turn.is_resting);
        resting.map(|(tp, _)| tp).collect()
    }

    /// Counts a delivered record. Returns whether it is time for [`Self::weigh`].
    pub(super) fn on_record(&mut self, tp: &TopicPartition, bytes: usize) -> bool {
        let leader = self.leaders.get(tp).copied();
        let turns = self.by_leader.entry(leader).or_default();
        turns.on_record(tp, bytes)
    }

    /// Counts the duration of a poll. The time between polls doesn't count, because a slow caller
    /// says nothing about the partitions.
    pub(super) fn on_poll(&mut self, took: Duration) {
        for turns in self.by_leader.values_mut() {
            turns.waited = turns.waited.saturating_add(took);
        }
    }

    /// Decides which partitions rest, and returns those for which that has changed. `backlogs` are
    /// the partitions that have unread records which the caller wants.
    pub(super) fn weigh(
        &mut self,
        now: Instant,
        backlogs: &BTreeSet<&TopicPartition>,
    ) -> Vec<TopicPartition> {
        let mut changed = Vec::new();
        for (leader, turns) in &mut self.by_leader {
            let mut own = backlogs.clone();
            own.retain(|tp| self.leaders.get(*tp) == leader.as_ref());
            changed.extend(turns.weigh(now, &own));
        }
        changed
    }
}

/// The shares of the partitions that one broker leads.
#[derive(Default)]
struct BrokerTurns {
    partitions: BTreeMap<TopicPartition, Turn>,
    /// The bytes since the last comparison.
    unweighed: usize,
    /// The time that the resting partitions have waited, and what the awaited ones have gained in it.
    waited: Duration,
    gained: usize,
}

impl BrokerTurns {
    fn is_resting(&self, tp: &TopicPartition) -> bool {
        self.partitions.get(tp).is_some_and(|turn| turn.is_resting)
    }

    fn has_resting(&self) -> bool {
        self.partitions.values().any(|turn| turn.is_resting)
    }

    fn on_record(&mut self, tp: &TopicPartition, bytes: usize) -> bool {
        let turn = self.partitions.entry(tp.clone()).or_default();
        turn.lead = turn.lead.saturating_add(bytes);
        turn.excused_at = None;

        if turn.is_awaited {
            self.gained = self.gained.saturating_add(bytes);
        }
        if self.gained >= STEP_BYTES {
            (self.waited, self.gained) = (Duration::ZERO, 0);
        }
        self.unweighed = self.unweighed.saturating_add(bytes);
        self.unweighed >= STEP_BYTES || self.waited >= WAIT_MAX
    }

    fn weigh(&mut self, now: Instant, backlogs: &BTreeSet<&TopicPartition>) -> Vec<TopicPartition> {
        for tp in backlogs {
            self.partitions.entry((*tp).clone()).or_default();
        }
        let has_waited_enough = self.waited >= WAIT_MAX;
        for turn in self.partitions.values_mut() {
            if has_waited_enough && turn.is_awaited {
                turn.excused_at = Some(now);
            }
            turn.excused_at
                .take_if(|at| now.duration_since(*at) >= EXCUSED_FOR);
        }

        let counts =
            |tp: &TopicPartition, turn: &Turn| backlogs.contains(tp) && turn.excused_at.is_none();
        let counting = self.partitions.iter().filter(|(tp, turn)| counts(tp, turn));
        let slowest = counting.map(|(_, turn)| turn.lead).min();
        let part = ALL_LEADS_BYTES.checked_div(backlogs.len());
        let lead_max = part.unwrap_or(0).clamp(LEAD_BYTES_MIN, LEAD_BYTES_MAX);

        let mut changed = Vec::new();
        for (tp, turn) in &mut self.partitions {
            // A partition without a backlog sinks to zero too, so it saves up no turns.
            turn.lead = turn.lead.saturating_sub(slowest.unwrap_or(usize::MAX));
            let rests = turn.lead >= lead_max || (turn.is_resting && turn.lead > 0);
            if rests != turn.is_resting {
                turn.is_resting = rests;
                changed.push(tp.clone());
            }
        }

        let has_resting = self.has_resting();
        for (tp, turn) in &mut self.partitions {
            turn.is_awaited = has_resting && !turn.is_resting && counts(tp, turn);
        }
        if has_waited_enough || !has_resting {
            (self.waited, self.gained) = (Duration::ZERO, 0);
        }
        self.unweighed = 0;
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1024;

    /// A reader of a broker that fills each response of 1 MiB in the order of the partitions.
    struct Reader {
        tps: Vec<TopicPartition>,
        turns: Turns,
        now: Instant,
        /// The unread bytes of each partition, and those that it has delivered.
        unread: Vec<usize>,
        read: Vec<usize>,
        /// The partitions that have unread records, but deliver none.
        stuck: BTreeSet<usize>,
    }

    impl Reader {
        fn new(unread: Vec<usize>) -> Self {
            let tp = |partition| TopicPartition {
                topic: "t".into(),
                partition,
            };
            Self {
                tps: (0..).take(unread.len()).map(tp).collect(),
                turns: Turns::default(),
                now: Instant::now(),
                read: vec![0; unread.len()],
                unread,
                stuck: BTreeSet::new(),
            }
        }

        fn weigh(&mut self) {
            let with_unread = self.tps.iter().zip(&self.unread);
            let backlogs = with_unread.filter(|(_, unread)| **unread > 0);
            self.turns
                .weigh(self.now, &backlogs.map(|(tp, _)| tp).collect());
        }

        /// Makes so many fetches of 10 ms each, with up to `batch` bytes for a partition.
        fn fetch(&mut self, fetches: usize, batch: usize) {
            for _ in 0..fetches {
                let mut room = 1024 * KIB;
                for index in 0..self.tps.len() {
                    let bytes = batch.min(self.unread[index]);
                    let is_fetched = !self.turns.is_resting(&self.tps[index]);
                    if is_fetched && room > 0 && bytes > 0 && !self.stuck.contains(&index) {
                        room = room.saturating_sub(bytes);
                        self.unread[index] -= bytes;
                        self.read[index] += bytes;
                        self.turns.on_record(&self.tps[index], bytes);
                    }
                }
                self.now += Duration::from_millis(10);
                self.turns.on_poll(Duration::from_millis(10));
                self.weigh();
            }
        }
    }

    #[test]
    fn backlogs_advance_together_whatever_their_number_and_batch_size() {
        for (partitions, batch) in [(16, 128 * KIB), (200, 128 * KIB), (16, 1000 * KIB)] {
            let mut reader = Reader::new(vec![100_000 * KIB; partitions]);
            reader.fetch(partitions * 10, batch);

            let slowest = *reader.read.iter().min().unwrap();
            let fastest = *reader.read.iter().max().unwrap();
            assert!(slowest >= 8000 * KIB, "{:?}", reader.read);
            assert!(fastest - slowest <= 2048 * KIB, "{:?}", reader.read);
        }
    }

    #[test]
    fn last_of_64_partitions_waits_for_at_most_16_responses() {
        let mut reader = Reader::new(vec![100_000 * KIB; 64]);
        reader.fetch(16, 128 * KIB);
        assert_eq!(reader.read, [256 * KIB; 64]);
    }

    #[test]
    fn only_backlog_never_rests() {
        let mut reader = Reader::new(vec![100_000 * KIB, 0, 0]);
        reader.fetch(100, 128 * KIB);
        assert_eq!(reader.read, [12_800 * KIB, 0, 0]);
    }

    #[test]
    fn partition_that_was_idle_has_saved_up_no_turns() {
        let mut reader = Reader::new(vec![0, 100_000 * KIB]);
        reader.fetch(50, 1024 * KIB);
        reader.unread[0] = 100_000 * KIB;
        reader.fetch(10, 1024 * KIB);
        assert_eq!(reader.read, [5 * 1024 * KIB, 55 * 1024 * KIB]);
    }

    #[test]
    fn stuck_partition_costs_half_a_second_in_ten_and_gets_its_share_when_it_recovers() {
        let mut reader = Reader::new(vec![10_000_000 * KIB; 2]);
        reader.stuck.insert(1);
        reader.fetch(1000, 1024 * KIB);
        assert_eq!(reader.read, [951 * 1024 * KIB, 0]);

        reader.stuck.clear();
        reader.fetch(200, 1024 * KIB);
        assert!(reader.read[1] >= 70 * 1024 * KIB, "{:?}", reader.read);
    }

    #[test]
    fn slow_broker_holds_back_no_partition_of_another() {
        let mut reader = Reader::new(vec![1_000_000 * KIB; 2]);
        let leaders = reader.tps.iter().cloned().zip(1..).collect();
        reader.turns.on_leaders(leaders);
        reader.stuck.insert(1);
        for _ in 0..10 {
            reader.fetch(40, 1024 * KIB);
            reader.turns.on_record(&reader.tps[1], 64 * KIB);
        }
        assert_eq!(reader.read[0], 400 * 1024 * KIB);
    }

    #[test]
    fn new_leader_wakes_the_resting_partitions() {
        let mut reader = Reader::new(vec![100_000 * KIB; 2]);
        reader.fetch(1, 1024 * KIB);
        assert!(reader.turns.on_leaders(Leaders::new()).is_empty());
        let moved = [(reader.tps[1].clone(), 2)].into();
        assert_eq!(reader.turns.on_leaders(moved), reader.tps[..1]);
        assert!(!reader.turns.has_resting());
    }

    #[test]
    fn trickle_holds_another_partition_back_for_half_a_second_at_a_time() {
        let mut reader = Reader::new(vec![100_000 * KIB; 2]);
        reader.stuck.insert(1);
        for _ in 0..52 {
            reader.fetch(10, 1024 * KIB);
            reader.turns.on_record(&reader.tps[1], 100);
        }
        assert!(reader.read[0] >= 10 * 1024 * KIB, "{:?}", reader.read);
    }
}
