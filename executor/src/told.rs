//! A score as consumers of `control.reputation.v1` know it: its last published value, and how it fades.
//!
//! A score falls while nothing happens. A record for each step on the way down would cost more than the findings did. So one
//! record says how the score will stand after each half-life, and another one follows only when findings or verdicts bring the
//! score elsewhere.

use cybermesh_proto::wire::List;
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

/// 500 basis points: consumers are never further from the score than a band of this width.
const BAND: u16 = 500;
/// 16 scores: after 14 half-lives nothing is left.
const SCORES_MAX: usize = 16;

/// A score as it was last published.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize_tuple, Deserialize_tuple)]
pub struct PublishedScore {
    /// When, in ms.
    pub at_ms: u64,
    /// The score at that time, and after each half-life since. Behind the last one it is below 500 basis points.
    pub scores: List<u16, SCORES_MAX>,
}

impl PublishedScore {
    /// How a score stands now, and how it fades if nothing more is found. `score_at` gives it for a time in ms.
    #[must_use]
    pub fn new(now_ms: u64, half_life_ms: u64, score_at: impl Fn(u64) -> u16) -> Self {
        let after = |halvings: u64| now_ms.saturating_add(half_life_ms.saturating_mul(halvings));
        let scores = (0..).take(SCORES_MAX).map(|halvings| score_at(after(halvings)));
        let scores = scores.take_while(|score| *score >= BAND).collect();
        Self { at_ms: now_ms, scores: List::new(scores).unwrap_or_default() }
    }

    /// The score that consumers compute now: between two half-lives it falls along a straight line.
    #[must_use]
    pub fn expected(&self, now_ms: u64, half_life_ms: u64) -> u16 {
        let age = now_ms.saturating_sub(self.at_ms);
        let (Some(halvings), Some(rest)) = (age.checked_div(half_life_ms), age.checked_rem(half_life_ms))
        else {
            return 0;
        };
        let after = |halvings: u64| {
            let index = usize::try_from(halvings).unwrap_or(usize::MAX);
            u64::from(self.scores.get(index).copied().unwrap_or_default())
        };
        let (before, next) = (after(halvings), after(halvings.saturating_add(1)));
        let lost =
            before.saturating_sub(next).saturating_mul(rest).checked_div(half_life_ms).unwrap_or(before);
        u16::try_from(before.saturating_sub(lost)).unwrap_or(u16::MAX)
    }

    /// Whether a score has to be sent out: it lies in another band than the one that consumers expect.
    #[must_use]
    pub fn is_outdated(&self, score: u16, now_ms: u64, half_life_ms: u64) -> bool {
        score / BAND != self.expected(now_ms, half_life_ms) / BAND
    }

    /// The score as it was last sent out.
    #[must_use]
    pub fn score(&self) -> u16 {
        self.scores.first().copied().unwrap_or_default()
    }
}
