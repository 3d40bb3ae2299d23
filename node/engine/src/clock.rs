//! The one reading of the wall clock.

use std::sync::LazyLock;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use cybermesh_proto::TimeUs;

/// The wall clock of the first call, and the time that has passed since. Pauses and ages are counted with it: the mempool would
/// stand still after the wall clock was set back, and give up items after it was set forward.
pub(crate) fn monotonic() -> TimeUs {
    static BEGIN: LazyLock<(TimeUs, Instant)> = LazyLock::new(|| (now(), Instant::now()));
    let (wall, begin) = *BEGIN;
    let passed = u64::try_from(begin.elapsed().as_micros()).unwrap_or(u64::MAX);
    TimeUs::new(wall.get().saturating_add(passed))
}

/// The wall clock in µs.
pub(crate) fn now() -> TimeUs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    TimeUs::new(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
}
