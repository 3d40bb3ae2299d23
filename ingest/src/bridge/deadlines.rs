//! Counts the records that are not on Kafka 2 s after their certificate, for the service level `publishing`.
//!
//! Each record is judged at its deadline, not at its arrival. The counters therefore also rise while Kafka is away.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The objective in `deploy/prometheus/rules.yml` allows a record 2 s.
const DEADLINE: Duration = Duration::from_secs(2);

/// The heads that were judged last, followed by those of the last 2 s with the times of their certificates.
#[derive(Default)]
pub(super) struct Deadlines(VecDeque<(Instant, Vec<u64>)>);

impl Deadlines {
    /// Starts the time of the records since the previous heads. The records before the first heads are not judged.
    pub(super) fn on_certified(&mut self, now: Instant, heads: Vec<u64>) {
        self.0.push_back((now, heads));
    }

    /// Returns the number of records whose deadline has passed since the last call, and how many of them are missing.
    /// `present` has the last present number of each partition, in the order of the heads.
    pub(super) fn judge(&mut self, now: Instant, present: &[u64]) -> (u64, u64) {
        let (mut due, mut late) = (0, 0);
        while let (Some((_, before)), Some((certified, heads))) = (self.0.front(), self.0.get(1))
            && now.saturating_duration_since(*certified) >= DEADLINE
        {
            for ((from, to), present) in before.iter().zip(heads).zip(present) {
                due = to.saturating_sub(*from).saturating_add(due);
                late = to.saturating_sub(*from.max(present)).saturating_add(late);
            }
            self.0.pop_front();
        }
        (due, late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_record_is_judged_once_at_its_deadline_even_if_it_never_arrives() {
        let (mut deadlines, start) = (Deadlines::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        for (ms, heads) in [(0, [100, 7]), (1000, [110, 9]), (1500, [115, 9]), (1600, [116, 9])] {
            deadlines.on_certified(at(ms), heads.to_vec());
        }
        let mut judge = |ms, present: [u64; 2]| deadlines.judge(at(ms), &present);
        assert_eq!(judge(2999, [0, 0]), (0, 0), "the records before the start have no deadline");
        assert_eq!(judge(3000, [107, 9]), (12, 3));
        assert_eq!(judge(9000, [107, 9]), (6, 6));
        assert_eq!(judge(9001, [107, 9]), (0, 0));
    }
}
