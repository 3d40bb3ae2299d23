//! Tells a wrong clock from heartbeats that waited in a queue.
//!
//! A delayed heartbeat looks like a clock that is behind. Delays come in bursts, whereas a wrong clock stays
//! wrong, so only a lasting skew raises an alarm.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_proto::ValidatorIndex;

/// An observed skew counts for 4 heartbeat intervals.
const KEPT_HEARTBEATS: u32 = 4;
/// A skew raises an alarm after 10 heartbeat intervals.
const ALARM_HEARTBEATS: u32 = 10;

/// The validators whose clocks seem far from the local clock.
pub(crate) struct Skews {
    heartbeat: Duration,
    /// The times of the first and the last observation.
    seen: BTreeMap<ValidatorIndex, (Instant, Instant)>,
}

impl Skews {
    pub(crate) const fn new(heartbeat: Duration) -> Self {
        Self { heartbeat, seen: BTreeMap::new() }
    }

    /// Records a skewed heartbeat, and returns whether the skew has lasted long enough for an alarm.
    pub(crate) fn observe(&mut self, author: ValidatorIndex, now: Instant) -> bool {
        self.expire(now);
        let (first, last) = self.seen.entry(author).or_insert((now, now));
        *last = now;
        now.duration_since(*first) >= self.heartbeat * ALARM_HEARTBEATS
    }

    /// Forgets the skews that have ended.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.seen.retain(|_, (_, last)| now.duration_since(*last) < self.heartbeat * KEPT_HEARTBEATS);
    }

    pub(crate) fn len(&self) -> usize {
        self.seen.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_skew_raises_an_alarm() {
        let heartbeat = Duration::from_secs(1);
        let begin = Instant::now();
        let mut skews = Skews::new(heartbeat);
        let mut raises = |second: u32| skews.observe(ValidatorIndex::default(), begin + heartbeat * second);
        assert!(!(0..6).chain(9..19).any(&mut raises), "the pause ends the first burst");
        assert!((19..30).all(&mut raises));
    }
}
