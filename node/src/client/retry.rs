//! The pause between attempts: longer each time, up to a cap, with jitter so that many clients do not come back at once.

use std::time::Duration;

/// 50 ms before the second attempt.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// 2 s at most.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The next pause.
#[derive(Clone, Copy, Debug)]
pub struct Backoff(Duration);

impl Default for Backoff {
    fn default() -> Self {
        Self(BACKOFF_MIN)
    }
}

impl Backoff {
    /// Waits, and doubles the next pause.
    #[allow(clippy::disallowed_methods, reason = "this is where attempts wait")]
    pub async fn wait(&mut self) {
        let pause = self.0;
        self.0 = pause.saturating_mul(2).min(BACKOFF_MAX);
        tokio::time::sleep(jittered(pause)).await;
    }
}

/// Between half and the whole of a pause.
fn jittered(pause: Duration) -> Duration {
    let mut random = [0; 1];
    // Without randomness all wait the whole of it.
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
