//! Whose turn a record is, and the clock by which the next one takes over.

use cybermesh_proto::{Epoch, Height, TimeUs};

/// 1,024 heights: half a minute under load, some hours at rest. Everything of a partition goes through one node for so
/// long, which keeps its order.
const ROTATION_HEIGHTS: u64 = 1024;
/// 1 s: a block adds no more to the clock, however long nothing was decided before it.
const BLOCK_MS_MAX: u64 = 1000;

/// How many others come before this node in a partition: 0 for the one whose turn it is. `place` is this node's, of `n`.
#[must_use]
pub fn rank(partition: u32, epoch: Epoch, decided: Height, validator: usize, n: usize) -> usize {
    let turns = u64::from(partition)
        .saturating_add(epoch.get() % (1 << 32))
        .saturating_add(decided.get() / ROTATION_HEIGHTS);
    let first = usize::try_from(turns.checked_rem(n as u64).unwrap_or(0)).unwrap_or(0);
    validator.saturating_add(n).saturating_sub(first).checked_rem(n).unwrap_or(0)
}

/// 3 s of real time count at most for blocks that come at once.
const UNCOUNTED_MS_MAX: u64 = 3000;

/// Time in which an event could have been decided: that between blocks which had room for more, as far as it really passed. A node that
/// catches up sees hours in a moment, and does not know yet what the others know.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TakeoverClock {
    last: Option<TimeUs>,
    /// Real time of the last block, and what has passed without being counted.
    now_ms: u64,
    uncounted_ms: u64,
    ms: u64,
}

impl TakeoverClock {
    /// Counts a block that was decided at `time` and heard of at `now_ms`, by any clock that only goes on; gives the time in ms.
    pub fn on_block(&mut self, time: TimeUs, had_capacity: bool, now_ms: u64) -> u64 {
        let last = self.last.replace(time).unwrap_or(time);
        let since = now_ms.saturating_sub(std::mem::replace(&mut self.now_ms, now_ms));
        self.uncounted_ms = self.uncounted_ms.saturating_add(since).min(UNCOUNTED_MS_MAX);
        if had_capacity {
            // Blocks a µs apart are dated ahead of all clocks, which were set back: only real time says how long they took.
            let apart =
                if time == last.next() { BLOCK_MS_MAX } else { time.get().saturating_sub(last.get()) / 1000 };
            let more = apart.min(BLOCK_MS_MAX).min(self.uncounted_ms);
            self.ms = self.ms.saturating_add(more);
            self.uncounted_ms = self.uncounted_ms.saturating_sub(more);
        }
        self.ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_up_counts_only_elapsed_real_time() {
        let mut takeover = TakeoverClock::default();
        let mut time = 0;
        let mut block = |step_ms: u64, now_ms| {
            time += step_ms * 1000;
            takeover.on_block(TimeUs::new(time), true, now_ms)
        };
        assert_eq!((0..10).map(|number| block(500, number * 500)).last(), Some(4500), "as they are decided");
        let before = block(500, 5000);
        let caught_up = (0..3600).map(|number| block(1000, 5000 + number / 4)).last().unwrap();
        assert!(caught_up - before <= UNCOUNTED_MS_MAX + 900, "{caught_up}");
    }

    #[test]
    fn clock_advances_while_blocks_are_dated_ahead() {
        let mut takeover = TakeoverClock::default();
        let times =
            (0..5).map(|number| takeover.on_block(TimeUs::new(3_600_000_000 + number), true, number * 500));
        assert_eq!(times.last(), Some(2000));
    }
}
