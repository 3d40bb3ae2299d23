//! The conditions of the alerts, and their values on the node's own metrics.

use crate::health::sample::{
    DAY_MS, ENFORCING_AGENTS, EVENTS_KEPT, EXPECTED_SOURCES, FAILING_AGENTS, HEIGHT, MINUTE_MS,
    SILENT_AGENTS, STORED, Samples, WINDOW_MS, WORKING_SOURCES,
};

pub(super) const RECORD_SYNC: &str = "cybermesh_engine_record_sync_seconds";
pub(super) const DISK_RESERVE: &str = "cybermesh_disk_reserve_bytes";
pub(super) const STORED_MAX: &str = "cybermesh_storage_max_bytes";
pub(super) const CAPACITY: &str = "cybermesh_storage_capacity_seconds";
pub(super) const KEEP_EVENTS: &str = "cybermesh_storage_keep_events_seconds";
pub(super) const MIB: f64 = 1024.0 * 1024.0;
/// The prediction of the free space looks 3 days ahead.
pub(super) const AHEAD_DAYS: u64 = 3;

/// The expression of an alert.
#[derive(Clone, Copy)]
pub(super) enum Condition {
    /// A gauge exceeds a limit.
    Above(&'static str, f64),
    /// A gauge has reached a level.
    AtLeast(&'static str, f64),
    /// A counter has grown by more than a limit within five minutes.
    Increase(&'static str, f64),
    /// The certified height equals the height of a minute ago.
    Stalled,
    /// The 99th percentile of the safety record's sync exceeds a limit in seconds.
    SlowSync(f64),
    /// Some agents are silent or fail, and none enforces.
    NoEnforcingAgent,
    /// Some sources are meant to cause bans, and none of them can.
    NoWorkingSource,
    /// The trend of the free space falls below the reserve, although the stores stop at their
    /// limit.
    FillsSoon,
    /// The stores exceed their size limit.
    AboveSizeLimit,
    /// At the present rate, the disk holds events for less than `storage.keep_events`.
    RetentionShort,
    /// The node keeps events for less than half of its longest time.
    EventsHalved,
}

impl Condition {
    /// Returns whether the condition is met, and the number to show. The result is `None` if the
    /// node lacks the metric.
    pub(super) fn evaluate(self, samples: &Samples) -> Option<(bool, f64)> {
        let now = &samples.newest;
        let above = |value: f64, limit: f64| (value > limit, value);
        match self {
            Self::Above(gauge, limit) => Some(above(now.value(gauge)?, limit)),
            Self::AtLeast(gauge, level) => now.value(gauge).map(|value| (value >= level, value)),
            Self::Increase(counter, limit) => {
                Some(above(now.increase(counter, samples.ago(WINDOW_MS))?, limit))
            }
            Self::Stalled => {
                let height = now.value(HEIGHT)?;
                Some((samples.ago(MINUTE_MS).value(HEIGHT) == Some(height), height))
            }
            Self::SlowSync(limit) => {
                let seconds = now.quantile(RECORD_SYNC, 0.99, samples.ago(WINDOW_MS))?;
                Some((seconds > limit, seconds * 1000.0))
            }
            Self::NoEnforcingAgent => {
                let idle = now.value(SILENT_AGENTS)? + now.value(FAILING_AGENTS)?;
                Some((idle > 0.0 && now.value(ENFORCING_AGENTS)? == 0.0, idle))
            }
            Self::NoWorkingSource => {
                let sources = now.value(EXPECTED_SOURCES)?;
                Some((sources > 0.0 && now.value(WORKING_SOURCES)? == 0.0, sources))
            }
            Self::FillsSoon => {
                let mut free = samples.predict_free(AHEAD_DAYS * DAY_MS)?;
                if let Some(limit) = now.value(STORED_MAX).filter(|limit| *limit > 0.0) {
                    free += (samples.predict_stored(AHEAD_DAYS * DAY_MS)? - limit).max(0.0);
                }
                Some((free < now.value(DISK_RESERVE)?, free / MIB))
            }
            Self::AboveSizeLimit => {
                let bytes = now.value(STORED)?;
                let limit = now.value(STORED_MAX)?;
                Some((limit > 0.0 && bytes > limit, bytes / MIB))
            }
            Self::RetentionShort => {
                let capacity = now.value(CAPACITY).filter(|seconds| *seconds > 0.0)?;
                Some((capacity < now.value(KEEP_EVENTS)?, capacity / 3600.0))
            }
            Self::EventsHalved => {
                let kept = now.value(EVENTS_KEPT)?;
                Some((kept < samples.events_kept_max() / 2.0, kept / 3600.0))
            }
        }
    }
}
