//! The pauses between the attempts of a client.

use std::time::Duration;

/// Delay before the second attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum delay between attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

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
    #[allow(clippy::disallowed_methods, reason = "backoff between retries needs a sleep")]
    pub async fn wait(&mut self) {
        let pause = self.0;
        self.0 = pause.saturating_mul(2).min(BACKOFF_MAX);
        tokio::time::sleep(jittered(pause)).await;
    }
}

/// Returns a random delay between `pause / 2` and `pause`.
fn jittered(pause: Duration) -> Duration {
    let mut random = [0; 1];
    // If the random source fails, the full delay is used.
    let part = if getrandom::fill(&mut random).is_ok() { u32::from(random[0]) } else { 255 };
    pause / 2 + pause / 510 * part
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_stays_between_half_and_full_delay() {
        for _ in 0..100 {
            let pause = jittered(BACKOFF_MAX);
            assert!(pause >= BACKOFF_MAX / 2 && pause <= BACKOFF_MAX, "{pause:?}");
        }
    }
}
