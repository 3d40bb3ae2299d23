//! Counts how often each of the rules R1 to R18 applies, so that the simulator can show which rules
//! a plan exercises. Without the feature `simulation`, nothing is counted.

/// The number of counters. Indexes 1 to 18 belong to R1 to R18.
pub const RULES: usize = 19;

std::thread_local! {
    static REACHED: core::cell::Cell<[u64; RULES]> = const { core::cell::Cell::new([0; RULES]) };
}

/// Counts one application of a rule.
pub(crate) fn reached(rule: usize) {
    if cfg!(feature = "simulation") {
        let mut counts = REACHED.get();
        if let Some(count) = counts.get_mut(rule) {
            *count = count.saturating_add(1);
        }
        REACHED.set(counts);
    }
}

/// Returns and resets this thread's counters.
#[cfg(feature = "simulation")]
pub fn take_reached() -> [u64; RULES] {
    REACHED.replace([0; RULES])
}
