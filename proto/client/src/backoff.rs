//! The pauses between the attempts of a client.

use std::time::Duration;

/// Delay before the second attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum delay between attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// A delay that a node names counts as at least 500 ms, so that a batch is not resent for each
/// single event.
const NAMED_MS_MIN: u64 = 500;
/// A delay that a node names counts as at most 10 s, so that a lying node cannot stall the client.
const NAMED_MS_MAX: u64 = 10_000;

/// Exponential backoff with jitter, so that clients do not all retry at once.
#[derive(Clone, Copy, Debug)]
pub struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Self(BACKOFF_MIN)
    }
}

impl Backoff {
    /// Sleeps, and doubles the next delay up to the maximum.
    pub async fn wait(&mut self) {
        self.wait_for(None).await;
    }

    /// Sleeps for the time that a node has named. Without such a time, the call equals
    /// [`Self::wait`].
    #[allow(
        clippy::disallowed_methods,
        reason = "backoff between retries needs a sleep"
    )]
    pub async fn wait_for(&mut self, retry_after_ms: Option<u64>) {
        tokio::time::sleep(self.next_pause(retry_after_ms)).await;
    }

    /// Returns the pause before the next attempt, and doubles the backoff.
    pub(crate) fn next_pause(&mut self, retry_after_ms: Option<u64>) -> Duration {
        let pause = self.0;
        self.0 = pause.saturating_mul(2).min(BACKOFF_MAX);
        match retry_after_ms {
            Some(ms) => Duration::from_millis(ms.clamp(NAMED_MS_MIN, NAMED_MS_MAX)),
            None => jittered(pause),
        }
    }
}

/// Returns a random delay between `pause / 2` and `pause`.
fn jittered(pause: Duration) -> Duration {
    // The second half of the pause has 255 steps. If the random source fails, all of them are used.
    let steps = getrandom::u32().map_or(255, |random| random % 256);
    pause / 2 + pause / (2 * 255) * steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_delay_replaces_the_backoff_within_bounds() {
        let mut backoff = Backoff::default();
        assert_eq!(backoff.next_pause(Some(1)), Duration::from_millis(500));
        assert_eq!(backoff.next_pause(Some(4200)), Duration::from_millis(4200));
        assert_eq!(backoff.next_pause(Some(u64::MAX)), Duration::from_secs(10));
    }

    #[test]
    fn jitter_stays_between_half_and_full_delay() {
        for _ in 0..100 {
            let pause = jittered(Duration::from_secs(2));
            assert!(
                pause >= Duration::from_secs(1) && pause <= Duration::from_secs(2),
                "{pause:?}"
            );
        }
    }
}
