//! Decides when a bridge takes over from a leader that has stopped writing.
//!
//! The time of a stall counts only while this bridge runs and the broker answers it. The waits never grow, so a liar
//! cannot prolong them. A needless takeover is cheap instead, because it begins with a probe of one record.

/// The bridge of rank r probes after 500 ms + r × 250 ms, and at most 1.5 s, so records go on within 2 s.
const WAIT_MIN_MS: u64 = 500;
const WAIT_STEP_MS: u64 = 250;
const WAIT_MAX_MS: u64 = 1500;
/// From this time on, the bridge checks whether the broker answers. A healthy leader is faster.
const SUSPECT_MS: u64 = 250;

/// The state of the rule.
pub(super) struct Stall {
    /// The time for which records have been missing while none arrived, or `None` if no record is missing.
    elapsed_ms: Option<u64>,
    is_stalled: bool,
    /// The first validator's bridge does not wait for its first record, so a new cluster does not begin with a stall.
    is_eager: bool,
}

impl Stall {
    pub(super) const fn new(rank: u32) -> Self {
        Self { elapsed_ms: None, is_stalled: false, is_eager: rank == 0 }
    }

    pub(super) fn advance(&mut self, step_ms: u64) {
        self.elapsed_ms = self.elapsed_ms.map(|elapsed_ms| elapsed_ms.saturating_add(step_ms));
    }

    /// Begins the wait anew, mostly because a record has arrived.
    pub(super) const fn restart(&mut self) {
        *self = Self { elapsed_ms: None, is_stalled: false, is_eager: false };
    }

    /// Gives the leader time to resume once the broker is back.
    pub(super) fn on_outage(&mut self) {
        (self.elapsed_ms, self.is_eager) = (self.elapsed_ms.min(Some(SUSPECT_MS)), false);
    }

    /// Notes whether a record is missing that this bridge could write. Returns whether the wait has just ended. A bridge
    /// that `lacks` other records ranks last, because it makes a bad leader.
    pub(super) fn update(&mut self, is_missing: bool, rank: u32, lacks: bool) -> bool {
        self.elapsed_ms = if is_missing { self.elapsed_ms.or(Some(0)) } else { None };
        let wait_ms = if lacks {
            WAIT_MAX_MS + WAIT_STEP_MS
        } else if self.is_eager {
            0
        } else {
            WAIT_STEP_MS.saturating_mul(rank.into()).saturating_add(WAIT_MIN_MS).min(WAIT_MAX_MS)
        };
        let was_stalled = std::mem::replace(&mut self.is_stalled, self.elapsed_ms >= Some(wait_ms));
        self.is_stalled && !was_stalled
    }

    pub(super) fn is_suspected(&self) -> bool {
        self.elapsed_ms >= Some(SUSPECT_MS)
    }

    pub(super) const fn is_stalled(&self) -> bool {
        self.is_stalled
    }
}
