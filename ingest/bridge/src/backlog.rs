//! The pure bookkeeping of the inbound path: which records are open, which go to the nodes next,
//! and how far the offsets may move.
//!
//! Records finish in any order, and a finished record takes no memory. A waiting record therefore
//! holds back only its partition's offset, until the open records reach the partition's limit of
//! bytes.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use cybermesh_client::{AdaptiveWindow, WindowLimits};
use cybermesh_kafka::TopicPartition;

/// A partition pauses at 8 MiB of open records, and resumes at half of that.
const PARTITION_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Many partitions share 128 MiB.
const BYTES_MAX: usize = 128 * 1024 * 1024;
/// The window limits the weight at the nodes. It always has room for a full bundle, and at most for
/// 20,000 events/s with answers in 800 ms.
const WINDOW: WindowLimits = WindowLimits {
    min: 256,
    start: 2048,
    max: 16_384,
    growth_divisor: 8,
};

/// The partition and the offset of a record.
pub(crate) type RecordPosition = (TopicPartition, u64);

/// The open records of the assigned partitions. `T` is a record that waits for the nodes.
pub(crate) struct Backlog<T> {
    partitions: BTreeMap<TopicPartition, Partition<T>>,
    bytes_max: usize,
    /// The partition that had the last turn.
    turn: Option<TopicPartition>,
    window: AdaptiveWindow,
}

struct Partition<T> {
    /// The offset after the newest record.
    end: u64,
    open: BTreeMap<u64, OpenOffset>,
    /// The size of all open records.
    bytes: usize,
    is_full: bool,
    /// The open records that wait for the window, each with its weight.
    queued: BTreeMap<u64, (T, usize)>,
}

/// The records at one offset. Only a forgery gives an offset more than one.
#[derive(Default)]
struct OpenOffset {
    unfinished: usize,
    bytes: usize,
}

impl<T> Backlog<T> {
    /// Begins each partition at its offset.
    pub(crate) fn new(starts: impl Iterator<Item = RecordPosition>) -> Self {
        let empty = |end| Partition {
            end,
            open: BTreeMap::new(),
            bytes: 0,
            is_full: false,
            queued: BTreeMap::new(),
        };
        let partitions: BTreeMap<_, _> = starts.map(|(tp, offset)| (tp, empty(offset))).collect();
        let bytes_max = BYTES_MAX
            .checked_div(partitions.len())
            .unwrap_or(BYTES_MAX)
            .min(PARTITION_BYTES_MAX);
        Self {
            partitions,
            bytes_max,
            turn: None,
            window: AdaptiveWindow::new(WINDOW),
        }
    }

    /// Opens a record. Returns `false` for a record that is open already, or belongs to another
    /// member.
    pub(crate) fn open(&mut self, position: &RecordPosition, bytes: usize) -> bool {
        let (tp, offset) = position;
        let Some(partition) = self.partitions.get_mut(tp) else {
            return false;
        };
        partition.end = offset.saturating_add(1);
        if partition.open.contains_key(offset) {
            return false;
        }
        self.open_beside(position, bytes);
        true
    }

    /// Opens a record even if others are open at its offset. The offset and the bytes of all stay
    /// open until each has finished.
    pub(crate) fn open_beside(&mut self, position: &RecordPosition, bytes: usize) {
        if let Some(partition) = self.partitions.get_mut(&position.0) {
            partition.end = position.1.saturating_add(1);
        }
        self.reopen(position, bytes);
    }

    /// Opens a record that the partition's reader has passed. The offset moves back until the
    /// record has finished.
    pub(crate) fn reopen(&mut self, (tp, offset): &RecordPosition, bytes: usize) {
        let Some(partition) = self.partitions.get_mut(tp) else {
            return;
        };
        let open = partition.open.entry(*offset).or_default();
        open.unfinished = open.unfinished.saturating_add(1);
        open.bytes = open.bytes.saturating_add(bytes);

        partition.bytes = partition.bytes.saturating_add(bytes);
        partition.is_full |= partition.bytes >= self.bytes_max;
    }

    /// Notes that no further record comes below a position.
    pub(crate) fn reach(&mut self, (tp, offset): &RecordPosition) {
        if let Some(partition) = self.partitions.get_mut(tp) {
            partition.end = partition.end.max(*offset);
        }
    }

    /// Lets an open record wait for its turn, ahead of the later records of its partition.
    pub(crate) fn queue(&mut self, (tp, offset): &RecordPosition, record: T, weight: usize) {
        if let Some(partition) = self.partitions.get_mut(tp) {
            partition.queued.insert(*offset, (record, weight));
        }
    }

    /// Returns the next record for the nodes, if the window has room. The partitions take turns.
    pub(crate) fn take(&mut self) -> Option<T> {
        if !self.window.has_room() {
            return None;
        }

        let later = self
            .partitions
            .range((self.turn.as_ref().map_or(Unbounded, Excluded), Unbounded));
        let (tp, _) = later
            .chain(&self.partitions)
            .find(|(_, partition)| !partition.queued.is_empty())?;
        let tp = self.turn.insert(tp.clone());

        let (_, (record, weight)) = self.partitions.get_mut(tp)?.queued.pop_first()?;
        self.window.on_sent(weight);
        Some(record)
    }

    /// Frees a record's room in the window. Late answers shrink the window, because the nodes have
    /// more than they can decide.
    pub(crate) fn answered(&mut self, weight: usize, is_late: bool) {
        self.window.on_answer(weight, is_late);
    }

    /// Closes a record whose events have used their numbers, or whose dead letter is stored.
    pub(crate) fn finish(&mut self, (tp, offset): &RecordPosition) {
        let Some(partition) = self.partitions.get_mut(tp) else {
            return;
        };
        let Some(open) = partition.open.get_mut(offset) else {
            return;
        };
        open.unfinished = open.unfinished.saturating_sub(1);
        if open.unfinished == 0 {
            partition.bytes = partition.bytes.saturating_sub(open.bytes);
            partition.open.remove(offset);
            partition.is_full &= partition.bytes > self.bytes_max / 2;
        }
    }

    /// Returns the offset of the first record that is not finished.
    pub(crate) fn offset(&self, tp: &TopicPartition) -> Option<u64> {
        let Partition { open, end, .. } = self.partitions.get(tp)?;
        open.keys().take(1).chain([end]).min().copied()
    }

    /// Returns whether a partition must pause.
    pub(crate) fn is_full(&self, tp: &TopicPartition) -> bool {
        self.partitions
            .get(tp)
            .is_some_and(|partition| partition.is_full)
    }
}

#[cfg(test)]
mod tests {
    use rand_chacha::ChaCha8Rng;
    use rand_core::{Rng as _, SeedableRng as _};

    use super::*;

    fn tp(partition: u32) -> TopicPartition {
        TopicPartition {
            topic: "ai.anomalies.v1".into(),
            partition,
        }
    }

    fn backlog(partitions: u32) -> Backlog<RecordPosition> {
        Backlog::new((0..partitions).map(|partition| (tp(partition), 0)))
    }

    fn queue(backlog: &mut Backlog<RecordPosition>, position: RecordPosition, weight: usize) {
        backlog.queue(&position.clone(), position, weight);
    }

    #[test]
    fn offset_and_pause_follow_the_open_records_in_any_order_of_answers() {
        let mut random = ChaCha8Rng::seed_from_u64(cybermesh_support::seed());
        let mut below = |limit: usize| random.next_u32() as usize % limit;
        let mut backlog = backlog(3);
        let mut open = BTreeMap::new();
        let mut sent = Vec::new();
        let mut ends = [0_u64; 3];
        let mut paused = [false; 3];
        let mut resumes = 0;

        for _ in 0..20_000 {
            let chosen = below(3);
            let next = (tp(chosen as u32), ends[chosen]);
            match below(8) {
                0..=3 if !paused[chosen] => {
                    let bytes = below(1024 * 1024);
                    assert!(backlog.open(&next, bytes) && !backlog.open(&next, bytes));
                    open.insert(next.clone(), bytes);
                    queue(&mut backlog, next, 200);
                    ends[chosen] += 1;
                }
                4 => {
                    ends[chosen] += 1;
                    backlog.reach(&(next.0.clone(), ends[chosen]));
                    backlog.reach(&next);
                }
                action @ 5.. if !sent.is_empty() => {
                    let position = sent.swap_remove(below(sent.len()));
                    backlog.answered(200, below(5) == 0);
                    if action == 5 {
                        queue(&mut backlog, position, 200);
                    } else {
                        backlog.finish(&position);
                        open.remove(&position)
                            .expect("a finished record was sent again");
                    }
                }
                _ => {}
            }
            sent.extend(std::iter::from_fn(|| backlog.take()));
            assert_eq!(sent.is_empty(), open.is_empty(), "the window is stuck");

            for ((tp, end), is_paused) in (0..).map(tp).zip(ends).zip(&mut paused) {
                let mut own = open.range((tp.clone(), 0)..(tp.clone(), u64::MAX));
                let bytes: usize = own.clone().map(|(_, bytes)| bytes).sum();
                assert_eq!(
                    backlog.offset(&tp),
                    Some(own.next().map_or(end, |(position, _)| position.1))
                );

                let is_full =
                    bytes >= PARTITION_BYTES_MAX || (*is_paused && bytes > PARTITION_BYTES_MAX / 2);
                assert_eq!(backlog.is_full(&tp), is_full);
                resumes += u32::from(*is_paused && !is_full);
                *is_paused = is_full;
            }
        }
        assert!(resumes > 10);
    }

    #[test]
    fn partitions_take_turns_and_a_retry_precedes_later_records() {
        let mut backlog = backlog(3);
        for (partition, offset) in [(0, 5), (0, 6), (2, 8), (2, 9), (0, 1)] {
            queue(&mut backlog, (tp(partition), offset), 1);
        }

        let offsets = std::iter::from_fn(|| backlog.take()).map(|(_, offset)| offset);
        assert_eq!(offsets.collect::<Vec<_>>(), [1, 8, 5, 9, 6]);
    }

    #[test]
    fn window_shrinks_with_late_answers_and_grows_only_under_load() {
        for (waiting, is_late, expected) in
            [(200, true, 256), (200, false, 16_384), (1, false, 2048)]
        {
            let mut backlog = backlog(1);
            let mut round = |waiting| {
                for offset in 0..waiting {
                    queue(&mut backlog, (tp(0), offset), 128);
                }
                let sent = std::iter::from_fn(|| backlog.take()).count();
                for _ in 0..sent {
                    backlog.answered(128, is_late);
                }
                sent * 128
            };

            for _ in 0..100 {
                round(waiting);
            }
            assert_eq!(round(200), expected);
        }
    }

    #[test]
    fn many_partitions_share_the_memory_and_a_foreign_one_gets_none() {
        let mut backlog = backlog(128);
        assert!(backlog.open(&(tp(0), 0), BYTES_MAX / 128) && backlog.is_full(&tp(0)));
        assert!(!backlog.open(&(tp(128), 0), 1));
    }
}
