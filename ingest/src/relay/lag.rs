//! Decides when a bridge takes over from a leader that writes, but too slowly.
//!
//! A lying leader and an overloaded one look alike, so the bridge tries whether it does better, at a bounded cost:
//!
//! ```text
//!            not catching up         own copy first            catching up
//!   Watch ───────────────────▶ probe ──────────────▶ Contest ◀─────────────▶ Guard
//!     ▲                                                 │    not catching up
//!     └──────────────── not catching up ────────────────┘
//! ```
//!
//! Every phase ends once no record is *overdue*, which means missing at two looks in a row. Under lasting overload a
//! contest does not help, so the looks become rare. Against a liar a contest does help. The bridge then stays on guard,
//! because the liar can make it yield with one fast copy.

use super::messages::Standing;

/// The bridge of rank r looks every (r + 1) × 10 s at the latest, and after half of that time at the earliest.
const PERIOD_MS: u64 = 10_000;
/// The period doubles with each probe and each futile contest, up to 8 times its length.
const DOUBLINGS_MAX: u32 = 3;
/// The length of a contest, and the interval between looks on guard.
const CONTEST_MS: u64 = 2000;
/// The probes of all bridges together repeat at most one record in 32.
const PROBE_SHARE: u64 = 32;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Watch,
    /// A probe has won, and the next look begins the contest.
    Won,
    /// The bridge leads, and ignores foreign copies.
    Contest,
    /// The bridge yields as usual, but returns without a probe.
    Guard,
}

/// The state at a look, in ms since 1970.
#[derive(Clone, Copy)]
pub(super) struct Look {
    pub(super) now_ms: u64,
    /// The time at which the oldest missing record was decided.
    pub(super) oldest_ms: Option<u64>,
}

impl Look {
    /// Returns whether the age of the oldest missing record has fallen by half of the time since `earlier`. The test
    /// never compares the chain's clock with the bridge's.
    fn is_catching_up(self, earlier: Self) -> bool {
        let (Some(oldest_ms), Some(before_ms)) = (self.oldest_ms, earlier.oldest_ms) else { return false };
        let elapsed_ms = self.now_ms.saturating_sub(earlier.now_ms);
        oldest_ms.saturating_sub(before_ms) >= elapsed_ms.saturating_add(elapsed_ms / 2)
    }
}

/// The state of the rule. Its deadline is on the relay's own clock.
#[derive(Default)]
pub(super) struct Lag {
    phase: Phase,
    next_look_ms: u64,
    last_look: Option<Look>,
    doublings: u32,
    /// The records that became present since the last look.
    pub(super) arrivals: u64,
    /// The overdue records that the bridge may still send as a probe. A probe of one record would always lose against a
    /// steady trickle, because the reader is behind the log.
    pub(super) allowance: u64,
    random: u64,
}

impl Lag {
    pub(super) fn new(seed: u64) -> Self {
        Self { random: seed, ..Self::default() }
    }

    /// Forgets the lag so far, because no leader could have avoided it.
    pub(super) fn reset(&mut self) {
        *self = Self { next_look_ms: self.next_look_ms, ..Self::new(self.random) };
    }

    pub(super) const fn is_due(&self, clock_ms: u64) -> bool {
        clock_ms >= self.next_look_ms
    }

    pub(super) const fn is_contesting(&self) -> bool {
        matches!(self.phase, Phase::Won | Phase::Contest)
    }

    pub(super) const fn on_probe_won(&mut self) {
        (self.phase, self.allowance, self.next_look_ms) = (Phase::Won, 0, 0);
    }

    /// Chooses the next phase, the allowance and the time of the next look.
    pub(super) fn on_look(&mut self, look: Look, is_overdue: bool, standing: &Standing, clock_ms: u64) {
        let earlier = self.last_look.replace(look);
        let arrivals = std::mem::take(&mut self.arrivals);
        self.allowance = 0;
        self.phase = match earlier.filter(|_| is_overdue) {
            None => {
                self.doublings = 0;
                Phase::Watch
            }
            Some(earlier) => match (self.phase, look.is_catching_up(earlier)) {
                (Phase::Won, _) | (Phase::Guard, false) => Phase::Contest,
                (Phase::Contest | Phase::Guard, true) => Phase::Guard,
                (Phase::Watch, true) => Phase::Watch,
                (Phase::Contest, false) => self.back_off(),
                (Phase::Watch, false) => {
                    let share = PROBE_SHARE.saturating_mul(standing.validators.into());
                    self.allowance = arrivals.checked_div(share).unwrap_or(0).saturating_add(1);
                    self.back_off()
                }
            },
        };
        let wait_ms =
            if self.phase == Phase::Watch { self.random_period_ms(standing.rank) } else { CONTEST_MS };
        self.next_look_ms = clock_ms.saturating_add(wait_ms);
    }

    fn back_off(&mut self) -> Phase {
        self.doublings = self.doublings.saturating_add(1).min(DOUBLINGS_MAX);
        Phase::Watch
    }

    fn random_period_ms(&mut self, rank: u32) -> u64 {
        // Knuth's linear congruential generator, whose high bits are good enough for a phase.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let half_ms = (PERIOD_MS / 2).saturating_mul(u64::from(rank).saturating_add(1) << self.doublings);
        half_ms.saturating_add((self.random >> 32).checked_rem(half_ms).unwrap_or(0))
    }
}
