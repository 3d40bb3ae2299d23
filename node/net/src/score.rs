//! Blame: what a peer did that no honest one does, forgotten with time.
//!
//! From [`DOUBTED`] points on its gossip is no longer taken, what it sends straight still is: a wrong suspicion must not cost a
//! quorum. From [`SHUT_OUT`] points on the link is closed and refused for a while, twice as long each time, with an upper bound:
//! nobody is shut out for good.

use std::time::{Duration, Instant};

/// One message that does not hold.
pub(crate) const BAD_MESSAGE: f64 = 1.0;
/// A stream that cannot be read on: at once enough to be shut out.
pub(crate) const BAD_STREAM: f64 = SHUT_OUT;

/// The third bad message in a row: no mishap any more. Half a point is what fades between them.
const DOUBTED: f64 = 2.5;
/// The tenth: each costs us the check of a signature.
const SHUT_OUT: f64 = 9.5;
/// Points halve in a minute.
const HALF_LIFE: Duration = Duration::from_secs(60);
/// Below this they are forgotten: four half-lives after one bad message.
const FORGOTTEN: f64 = 0.06;

/// 5 s: long enough for a restart, short enough to cost one view change.
const FIRST_TERM: Duration = Duration::from_secs(5);
/// 5 min: what is wrong with a validator takes a person to mend, and its vote is needed after that.
const LONGEST_TERM: Duration = Duration::from_secs(300);

/// The blame of one peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Score {
    points: f64,
    at: Instant,
    terms: u32,
}

impl Score {
    pub(crate) fn new(now: Instant) -> Self {
        Self { points: 0.0, at: now, terms: 0 }
    }

    /// Its points now.
    pub(crate) fn points(&self, now: Instant) -> f64 {
        let halvings = now.saturating_duration_since(self.at).as_secs_f64() / HALF_LIFE.as_secs_f64();
        let points = self.points * (-halvings).exp2();
        if points < FORGOTTEN { 0.0 } else { points }
    }

    /// Whether its gossip is no longer taken.
    pub(crate) fn is_doubted(&self, now: Instant) -> bool {
        self.points(now) >= DOUBTED
    }

    /// Adds points; answers for how long the peer is shut out, if it is.
    pub(crate) fn penalize(&mut self, points: f64, now: Instant) -> Option<Duration> {
        let before = self.points(now);
        if before == 0.0 {
            self.terms = 0;
        }
        (self.points, self.at) = (before + points, now);
        if self.points < SHUT_OUT {
            return None;
        }
        let term = FIRST_TERM.saturating_mul(2_u32.saturating_pow(self.terms)).min(LONGEST_TERM);
        self.terms = self.terms.saturating_add(1);
        // It comes back doubted, not at the brink.
        self.points = DOUBTED;
        Some(term)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_bad_message_is_forgotten_and_ten_shut_out() {
        let now = Instant::now();
        let mut score = Score::new(now);
        assert_eq!(score.penalize(BAD_MESSAGE, now), None);
        assert!(!score.is_doubted(now));
        assert!(score.points(now + 5 * HALF_LIFE) == 0.0);
        let second = Duration::from_secs(1);
        let terms: Vec<_> =
            (0..9).filter_map(|n| score.penalize(BAD_MESSAGE, now + second * n / 9)).collect();
        assert_eq!(terms, [FIRST_TERM]);
        assert!(score.is_doubted(now));
    }

    #[test]
    fn whoever_goes_on_is_shut_out_longer_and_never_for_good() {
        let now = Instant::now();
        let mut score = Score::new(now);
        let terms: Vec<_> = (0..40).filter_map(|_| score.penalize(BAD_STREAM, now)).collect();
        assert_eq!(terms.len(), 40);
        assert_eq!(terms[..3], [FIRST_TERM, 2 * FIRST_TERM, 4 * FIRST_TERM]);
        assert_eq!(terms.last(), Some(&LONGEST_TERM));
        let after_a_calm = now + 10 * HALF_LIFE;
        assert_eq!(score.penalize(BAD_STREAM, after_a_calm), Some(FIRST_TERM));
    }
}
