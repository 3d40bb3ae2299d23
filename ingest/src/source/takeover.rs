//! The order in which bridges submit a partition's events, and the clock that times a takeover.

use cybermesh_proto::{Epoch, Height, TimeUs};

/// The number of heights for which one bridge submits all events of a partition, which preserves their order.
/// The period is about half a minute under load and several hours when idle.
const ROTATION_HEIGHTS: u64 = 1024;
/// The most time that one block adds to the clock, even after a long stall.
const BLOCK_MS_MAX: u64 = 1000;
/// The most time that one tick of an idle chain adds to the clock, twice the interval between ticks.
const TICK_MS_MAX: u64 = 500;

/// Returns the rank of the validator with index `validator`, out of `n`, for a partition. Rank 0 submits
/// immediately, and each further rank waits one more takeover delay.
#[must_use]
pub fn rank(partition: u32, epoch: Epoch, decided: Height, validator: usize, n: usize) -> usize {
    let turns = u64::from(partition)
        .saturating_add(epoch.get() % (1 << 32))
        .saturating_add(decided.get() / ROTATION_HEIGHTS);
    let first = usize::try_from(turns.checked_rem(n as u64).unwrap_or(0)).unwrap_or(0);
    validator.saturating_add(n).saturating_sub(first).checked_rem(n).unwrap_or(0)
}

/// The most real time that a burst of blocks can add to the clock.
const UNCOUNTED_MS_MAX: u64 = 3000;

/// Measures the time in which an event could have been decided.
///
/// The clock counts only intervals that end in a block with spare capacity or in a tick of an idle chain, and never
/// runs ahead of real time. Otherwise a node that catches up on hours of blocks would resubmit events that are already
/// decided.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TakeoverClock {
    last: Option<TimeUs>,
    /// The local time at which the last block or tick arrived.
    now_ms: u64,
    /// Real time that has elapsed but has not been counted yet.
    uncounted_ms: u64,
    ms: u64,
}

impl TakeoverClock {
    /// Counts a block dated `time` that arrived at the monotonic time `now_ms`. Returns the clock's value in
    /// ms.
    pub fn on_block(&mut self, time: TimeUs, had_capacity: bool, now_ms: u64) -> u64 {
        let last = self.last.replace(time).unwrap_or(time);
        let since = now_ms.saturating_sub(std::mem::replace(&mut self.now_ms, now_ms));
        self.uncounted_ms = self.uncounted_ms.saturating_add(since).min(UNCOUNTED_MS_MAX);
        if had_capacity {
            // Blocks are 1 µs apart after all clocks were set back. Only real time then shows how long they
            // took.
            let apart =
                if time == last.next() { BLOCK_MS_MAX } else { time.get().saturating_sub(last.get()) / 1000 };
            let more = apart.min(BLOCK_MS_MAX).min(self.uncounted_ms);
            self.ms = self.ms.saturating_add(more);
            self.uncounted_ms = self.uncounted_ms.saturating_sub(more);
        }
        self.ms
    }

    /// Counts a tick of an idle chain that arrived at the monotonic time `now_ms`. Returns the clock's value in ms.
    pub fn on_idle(&mut self, now_ms: u64) -> u64 {
        let since = now_ms.saturating_sub(std::mem::replace(&mut self.now_ms, now_ms));
        // The node has caught up, so no later block may count the time before this tick.
        self.uncounted_ms = 0;
        self.ms = self.ms.saturating_add(since.min(TICK_MS_MAX));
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
        assert_eq!(
            (0..10).map(|number| block(500, number * 500)).last(),
            Some(4500),
            "live blocks count in full"
        );
        let before = block(500, 5000);
        let caught_up = (0..3600).map(|number| block(1000, 5000 + number / 4)).last().unwrap();
        assert!(caught_up - before <= UNCOUNTED_MS_MAX + 900, "{caught_up}");
    }

    #[test]
    fn idle_chain_counts_real_time_once_but_not_a_stall() {
        let mut takeover = TakeoverClock::default();
        takeover.on_block(TimeUs::new(0), true, 0);
        assert_eq!((1..=8).map(|tick| takeover.on_idle(tick * 250)).last(), Some(2000));
        takeover.on_block(TimeUs::new(1), false, 60_000);
        assert_eq!(takeover.on_idle(120_000), 2000 + TICK_MS_MAX, "the chain has stalled for two minutes");
        let after_block = takeover.on_block(TimeUs::new(120_100_000), true, 120_100);
        assert_eq!(after_block, 2000 + TICK_MS_MAX + 100, "the block counts only the time since the tick");
    }

    #[test]
    fn clock_advances_while_blocks_are_dated_ahead() {
        let mut takeover = TakeoverClock::default();
        let times =
            (0..5).map(|number| takeover.on_block(TimeUs::new(3_600_000_000 + number), true, number * 500));
        assert_eq!(times.last(), Some(2000));
    }
}
