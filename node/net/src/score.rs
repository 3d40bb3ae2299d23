//! Blame: what a peer did that no honest one does, forgotten with time.
//!
//! From [`GRAYLISTED`] points on its gossip is no longer taken, what it sends straight still is: a wrong suspicion must not cost a
//! quorum. From [`BANNED`] points on the link is closed and refused for a while, twice as long each time, with an upper bound:
//! nobody is shut out for good.

use std::time::{Duration, Instant};

/// One message that does not hold.
pub(crate) const BAD_MESSAGE: f64 = 1.0;
/// A stream that cannot be read on: at once enough to be shut out.
pub(crate) const BAD_STREAM: f64 = BANNED;

/// The third bad message in a row: no mishap any more. Half a point is what fades between them.
const GRAYLISTED: f64 = 2.5;
/// The tenth: each costs us the check of a signature.
const BANNED: f64 = 9.5;
/// Points halve in a minute.
const HALF_LIFE: Duration = Duration::from_secs(60);
/// Below this they are forgotten: four half-lives after one bad message.
const NEGLIGIBLE: f64 = 0.06;

/// 5 s: long enough for a restart, short enough to cost one view change.
const FIRST_BAN: Duration = Duration::from_secs(5);
/// 5 min: what is wrong with a validator takes a person to mend, and its vote is needed after that.
const LONGEST_BAN: Duration = Duration::from_secs(300);

/// The blame of one peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerScore {
    points: f64,
    at: Instant,
    bans: u32,
}

impl PeerScore {
    pub(crate) fn new(now: Instant) -> Self {
        Self { points: 0.0, at: now, bans: 0 }
    }

    /// Its points now.
    pub(crate) fn penalty(&self, now: Instant) -> f64 {
        let halvings = now.saturating_duration_since(self.at).as_secs_f64() / HALF_LIFE.as_secs_f64();
        let points = self.points * (-halvings).exp2();
        if points < NEGLIGIBLE { 0.0 } else { points }
    }

    /// Whether its gossip is no longer taken.
    pub(crate) fn is_graylisted(&self, now: Instant) -> bool {
        self.penalty(now) >= GRAYLISTED
    }

    /// Adds points; answers for how long the peer is shut out, if it is.
    pub(crate) fn penalize(&mut self, points: f64, now: Instant) -> Option<Duration> {
        let before = self.penalty(now);
        if before == 0.0 {
            self.bans = 0;
        }
        (self.points, self.at) = (before + points, now);
        if self.points < BANNED {
            return None;
        }
        let ban = FIRST_BAN.saturating_mul(2_u32.saturating_pow(self.bans)).min(LONGEST_BAN);
        self.bans = self.bans.saturating_add(1);
        // It comes back doubted, not at the brink.
        self.points = GRAYLISTED;
        Some(ban)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_invalid_message_decays_and_ten_cause_a_ban() {
        let now = Instant::now();
        let mut score = PeerScore::new(now);
        assert_eq!(score.penalize(BAD_MESSAGE, now), None);
        assert!(!score.is_graylisted(now));
        assert!(score.penalty(now + 5 * HALF_LIFE) == 0.0);
        let second = Duration::from_secs(1);
        let bans: Vec<_> = (0..9).filter_map(|n| score.penalize(BAD_MESSAGE, now + second * n / 9)).collect();
        assert_eq!(bans, [FIRST_BAN]);
        assert!(score.is_graylisted(now));
    }

    #[test]
    fn repeated_bans_double_up_to_the_limit() {
        let now = Instant::now();
        let mut score = PeerScore::new(now);
        let bans: Vec<_> = (0..40).filter_map(|_| score.penalize(BAD_STREAM, now)).collect();
        assert_eq!(bans.len(), 40);
        assert_eq!(bans[..3], [FIRST_BAN, 2 * FIRST_BAN, 4 * FIRST_BAN]);
        assert_eq!(bans.last(), Some(&LONGEST_BAN));
        let after_a_calm = now + 10 * HALF_LIFE;
        assert_eq!(score.penalize(BAD_STREAM, after_a_calm), Some(FIRST_BAN));
    }
}
