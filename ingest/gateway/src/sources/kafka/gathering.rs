//! Decides when a member lets records gather in the broker. The module does no I/O.
//!
//! A fetch returns after each write of a detector, and costs the broker more than the record costs
//! the cluster. A busy member therefore reads only every 25 ms. Kafka's own `fetch.min.bytes` would
//! delay a lone event too, and can't be changed on a running client.

use std::time::{Duration, Instant};

/// A busy member reads every 25 ms, a tenth of the time for which its events linger anyway.
const READ_INTERVAL: Duration = Duration::from_millis(25);
/// A member is busy for 200 ms after 50 records in that time, which is 250 records a second.
const PERIOD: Duration = Duration::from_millis(200);
const BUSY_RECORDS: usize = 50;
/// A partition that fills half of its part of a response may have a backlog, which a pause would
/// only slow down.
const BACKLOG_BYTES: usize = 64 * 1024;

/// The recent reads of a member.
pub(super) struct Gathering {
    period_began: Instant,
    records: usize,
    was_busy: bool,
    /// The time of the last read, unless more records may be waiting.
    drained_at: Option<Instant>,
}

impl Gathering {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            period_began: now,
            records: 0,
            was_busy: false,
            drained_at: None,
        }
    }

    /// Counts a read, in which no partition had more than `largest` bytes.
    pub(super) fn on_read(&mut self, now: Instant, records: usize, largest: usize) {
        self.records = self.records.saturating_add(records);
        if now.duration_since(self.period_began) >= PERIOD {
            self.was_busy = self.records >= BUSY_RECORDS;
            (self.period_began, self.records) = (now, 0);
        }
        self.drained_at = (records > 0 && largest < BACKLOG_BYTES).then_some(now);
    }

    /// Returns the time to wait before the next read.
    pub(super) fn pause(&self, now: Instant) -> Option<Duration> {
        if !self.was_busy {
            return None;
        }
        READ_INTERVAL.checked_sub(now.duration_since(self.drained_at?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads so many records of 1 KiB every 25 ms for a second, and returns the pause that follows.
    fn pause_ms(gathering: &mut Gathering, now: &mut Instant, records: usize) -> Option<u128> {
        for _ in 0..40 {
            *now += Duration::from_millis(25);
            gathering.on_read(*now, records, records * 1024);
        }
        let pause = gathering.pause(*now + Duration::from_millis(5))?;
        Some(pause.as_millis())
    }

    #[test]
    fn member_pauses_only_under_a_load_that_it_keeps_up_with() {
        let mut now = Instant::now();
        let mut gathering = Gathering::new(now);
        let pauses = [1, 7, 64, 63, 6].map(|records| pause_ms(&mut gathering, &mut now, records));
        assert_eq!(pauses, [None, Some(20), None, Some(20), None]);
    }
}
