//! Decides when a producer sends the events that it holds. The Python SDK follows the same rule.
//!
//! A lone event costs a signature, a batch and a block, which is several times its own size. A
//! producer therefore sends at most one bundle in each period, unless the bundle is full. The first
//! event after a pause leaves at once. A sender that waits for its outcome has no use for this
//! module.
//!
//! A critical event leaves a quiet stream at once, so its bundle is usually small enough for the
//! critical lane. In a busy stream it only shortens the period to 100 ms. An attack makes many events
//! critical, and a bundle for each would slow the producer down when it is needed most.
//!
//! The caller must acknowledge no event that lingers, because a crash loses it.

use std::str::FromStr;
use std::time::{Duration, Instant};

use cybermesh_client::ParseError;
use serde::Deserialize;

use crate::BundleSize;

/// The longest period is 5 s, which is well below the 30 s after which a gateway counts as behind.
const PERIOD_MS_MAX: u64 = 5000;
/// A busy stream holds a critical event for at most 100 ms.
const CRITICAL_PERIOD: Duration = Duration::from_millis(100);
/// A stream is busy above 15 events a second, the size of a bundle in the critical lane. As in a
/// leaky bucket, each sent event adds a fifteenth of a second to the stream's load.
const LOAD_OF_EVENT: Duration = Duration::from_micros(66_667);
/// The stream is quiet up to a load of 1 s. The load stops growing at 2 s, so the stream is quiet
/// again a second after any flood.
const QUIET_LOAD_MAX: Duration = Duration::from_secs(1);
const LOAD_MAX: Duration = Duration::from_secs(2);

/// The shortest time between two bundles that are neither full nor critical. Zero sends every event
/// at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(try_from = "u64")]
pub struct LingerMs(u64);

impl Default for LingerMs {
    /// At 250 ms, a producer causes four blocks a second, and an attacker gains too little time to
    /// matter.
    fn default() -> Self {
        Self(250)
    }
}

impl TryFrom<u64> for LingerMs {
    type Error = ParseError;

    fn try_from(ms: u64) -> Result<Self, ParseError> {
        if ms > PERIOD_MS_MAX {
            return Err(ParseError::LingerTooLong {
                max_ms: PERIOD_MS_MAX,
            });
        }
        Ok(Self(ms))
    }
}

impl FromStr for LingerMs {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let ms: u64 = text.parse().map_err(|_| ParseError::Milliseconds)?;
        Self::try_from(ms)
    }
}

impl std::fmt::Display for LingerMs {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(formatter)
    }
}

impl LingerMs {
    /// Returns the period.
    #[must_use]
    pub const fn period(self) -> Duration {
        Duration::from_millis(self.0)
    }
}

/// The events that a producer holds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Held {
    events: usize,
    bytes: usize,
    has_critical: bool,
}

impl Held {
    /// Adds an event of about this size.
    pub const fn add(&mut self, bytes: usize, is_critical: bool) {
        self.events = self.events.saturating_add(1);
        self.bytes = self.bytes.saturating_add(bytes);
        self.has_critical |= is_critical;
    }
}

/// The pace of one stream.
#[derive(Clone, Copy, Debug)]
pub struct Linger {
    period: Duration,
    last_sent: Option<Instant>,
    /// The load at the time of the last bundle.
    load: Duration,
}

impl Linger {
    /// Creates the pace of a stream that has sent nothing yet.
    #[must_use]
    pub const fn new(setting: LingerMs) -> Self {
        Self {
            period: setting.period(),
            last_sent: None,
            load: Duration::ZERO,
        }
    }

    /// Returns the time until which the events wait for further ones, or `None` if they leave now.
    #[must_use]
    pub fn until(&self, now: Instant, held: Held) -> Option<Instant> {
        if held.events == 0 || BundleSize::MAX.is_filled_by(held.events, held.bytes) {
            return None;
        }

        // The first event of a stream leaves at once.
        let last_sent = self.last_sent?;
        let period = if !held.has_critical {
            self.period
        } else if self.load_at(now) > QUIET_LOAD_MAX {
            self.period.min(CRITICAL_PERIOD)
        } else {
            Duration::ZERO
        };
        let until = last_sent + period;
        if now < until { Some(until) } else { None }
    }

    /// Begins the next period, after so many events have left.
    pub fn on_sent(&mut self, now: Instant, events: usize) {
        let added = LOAD_OF_EVENT.saturating_mul(events.try_into().unwrap_or(u32::MAX));
        self.load = self.load_at(now).saturating_add(added).min(LOAD_MAX);
        self.last_sent = Some(now);
    }

    fn load_at(&self, now: Instant) -> Duration {
        let drained = now.duration_since(self.last_sent.unwrap_or(now));
        self.load.saturating_sub(drained)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns ordinary events of equal size.
    fn held(events: usize, bytes_each: usize) -> Held {
        let mut held = Held::default();
        for _ in 0..events {
            held.add(bytes_each, false);
        }
        held
    }

    fn critical(bytes: usize) -> Held {
        let mut held = Held::default();
        held.add(bytes, true);
        held
    }

    /// Returns the end of the wait for events that are held `now_ms` after a bundle, in ms since
    /// that bundle.
    fn waits_until_ms(now_ms: u64, held: Held) -> Option<u128> {
        let sent = Instant::now();
        let mut linger = Linger::new(LingerMs::default());
        linger.on_sent(sent, 1);

        let until = linger.until(sent + Duration::from_millis(now_ms), held)?;
        Some((until - sent).as_millis())
    }

    #[test]
    fn first_event_leaves_at_once() {
        assert_eq!(
            Linger::new(LingerMs::default()).until(Instant::now(), held(1, 500)),
            None
        );
    }

    #[test]
    fn later_events_wait_for_the_end_of_the_period() {
        assert_eq!(waits_until_ms(249, held(255, 100)), Some(250));
        assert_eq!(waits_until_ms(250, held(1, 500)), None);
    }

    #[test]
    fn critical_event_leaves_a_quiet_stream_at_once() {
        assert_eq!(waits_until_ms(1, held(1, 500)), Some(250));
        assert_eq!(waits_until_ms(1, critical(500)), None);
    }

    /// Sends a bundle of this size every 250 ms for a minute. Returns how long a critical event
    /// waits that comes `after_ms` after the last one.
    fn critical_wait_ms(size: usize, after_ms: u64) -> u128 {
        let mut now = Instant::now();
        let mut linger = Linger::new(LingerMs::default());
        for _ in 0..240 {
            now += Duration::from_millis(250);
            linger.on_sent(now, size);
        }
        now += Duration::from_millis(after_ms);
        let until = linger.until(now, critical(500));
        until.map_or(0, |until| (until - now).as_millis())
    }

    #[test]
    fn critical_event_waits_at_most_100_ms_and_only_above_15_events_a_second() {
        assert_eq!(critical_wait_ms(3, 0), 0);
        assert_eq!(critical_wait_ms(4, 0), 100);
        assert_eq!(critical_wait_ms(200, 30), 70);
        assert_eq!(critical_wait_ms(200, 100), 0);
    }

    #[test]
    fn stream_is_quiet_again_soon_after_a_flood() {
        let flood = Instant::now();
        let mut linger = Linger::new(LingerMs::default());
        linger.on_sent(flood, 100_000);
        let later = flood + Duration::from_millis(1100);
        linger.on_sent(later, 1);
        assert_eq!(linger.until(later, critical(500)), None);
    }

    #[test]
    fn bundle_that_is_full_by_count_or_by_bytes_ends_the_wait() {
        assert_eq!(waits_until_ms(1, held(256, 100)), None);
        assert_eq!(waits_until_ms(1, held(2, 60_000)), None);
    }

    #[test]
    fn setting_is_a_number_of_at_most_5000() {
        assert_eq!("0".parse(), Ok(LingerMs(0)));
        assert_eq!("5000".parse(), Ok(LingerMs(5000)));
        assert_eq!(
            "5001".parse::<LingerMs>(),
            Err(ParseError::LingerTooLong { max_ms: 5000 })
        );
        assert_eq!("1s".parse::<LingerMs>(), Err(ParseError::Milliseconds));
    }
}
