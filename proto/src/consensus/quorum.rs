//! The fault tolerance f and the quorum size q of a set of n validators.
//!
//! The formulas are f = ⌊(n − 1) / 3⌋ and q = ⌈(n + f + 1) / 2⌉. For every n ≥ 4:
//!
//! - Two quorums share more than f validators (2q − n > f), and therefore an honest validator.
//! - The honest validators alone form a quorum (q ≤ n − f).
//! - Every quorum contains at least f + 1 honest validators (q − f ≥ f + 1).
//!
//! For n = 5 the quorum is 4, because 2f + 1 = 3 would allow a fork.

use crate::refusal::ensure_with;
use crate::{Code, Refusal};

/// Returns the number of Byzantine validators that a set of `n` tolerates.
#[must_use]
pub const fn faults(n: usize) -> usize {
    n.saturating_sub(1) / 3
}

/// Returns the quorum size for `n` validators.
#[must_use]
pub const fn quorum(n: usize) -> usize {
    // ⌈(n + f + 1) / 2⌉ = ⌊(n + f) / 2⌋ + 1
    (n.saturating_add(faults(n)) / 2).saturating_add(1)
}

/// Refuses a configured quorum that differs from [`quorum`].
pub fn check_quorum(n: usize, configured: usize) -> Result<(), Refusal> {
    let safe = quorum(n);
    ensure_with(configured == safe, Code::QuorumUnsafe, || {
        format!("the configured quorum is {configured} of {n}; the only safe quorum is {safe}")
    })
}
