//! The places at which a crash hurts most, by number.
//!
//! What ships knows them as nothing: the functions are constants. With the feature `failpoints`, which only the crash rig
//! asks for, two variables of the environment choose what happens, once for a process:
//!
//! - `CYBERMESH_FAILPOINT=<point>:<times>` ends the process the n-th time it comes to a point;
//! - `CYBERMESH_SKIP_SYNC=<sync>` leaves one kind of sync out, to show that the rig finds it.

/// A place right before or after something becomes durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Failpoint {
    /// Before a batch of the payload store.
    PayloadBefore = 0,
    /// After it.
    PayloadAfter = 1,
    /// Before a batch of the state store.
    StateBefore = 2,
    /// After it.
    StateAfter = 3,
    /// Before a write of the safety record.
    RecordBefore = 4,
    /// Between that write and its sync.
    RecordWritten = 5,
    /// After the sync.
    RecordSynced = 6,
    /// After the sync of the record's folder, before the marker of the first boot goes.
    DirectorySynced = 7,
    /// Between the removal of the marker and the sync of the folder.
    MarkerRemoved = 8,
    /// Between two batches of pruning.
    Pruning = 9,
    /// Between the batch that drops a range and the removal of its files.
    RangeDropped = 10,
}

impl Failpoint {
    /// All of them, by number.
    pub const ALL: [Self; 11] = [
        Self::PayloadBefore,
        Self::PayloadAfter,
        Self::StateBefore,
        Self::StateAfter,
        Self::RecordBefore,
        Self::RecordWritten,
        Self::RecordSynced,
        Self::DirectorySynced,
        Self::MarkerRemoved,
        Self::Pruning,
        Self::RangeDropped,
    ];
}

/// A kind of sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncKind {
    /// Of a batch of the payload store.
    Payload,
    /// Of a batch of the state store.
    State,
    /// Of the safety record.
    Record,
    /// Of the safety record that a start finds.
    Found,
    /// Of a folder.
    Directory,
}

#[cfg(not(feature = "failpoints"))]
mod hooks {
    use super::{Failpoint, SyncKind};

    pub(crate) const fn hit(_: Failpoint) {}

    pub(crate) const fn sync_enabled(_: SyncKind) -> bool {
        true
    }
}

#[cfg(feature = "failpoints")]
mod hooks {
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::{Failpoint, SyncKind};

    static CRASH: OnceLock<Option<(u8, u64)>> = OnceLock::new();
    static SKIPPED_SYNC: OnceLock<Option<String>> = OnceLock::new();
    static HITS: AtomicU64 = AtomicU64::new(0);

    fn crash_request() -> Option<(u8, u64)> {
        let text = std::env::var("CYBERMESH_FAILPOINT").ok()?;
        let (point, times) = text.split_once(':')?;
        Some((point.parse().ok()?, times.parse().ok()?))
    }

    pub(crate) fn hit(point: Failpoint) {
        let Some((number, times)) = *CRASH.get_or_init(crash_request) else {
            return;
        };
        if number == point as u8 && HITS.fetch_add(1, Ordering::Relaxed) + 1 == times {
            std::process::abort();
        }
    }

    pub(crate) fn sync_enabled(sync: SyncKind) -> bool {
        let skipped_sync = SKIPPED_SYNC.get_or_init(|| std::env::var("CYBERMESH_SKIP_SYNC").ok());
        skipped_sync.as_deref() != Some(&format!("{sync:?}").to_lowercase())
    }
}

pub(crate) use hooks::{hit, sync_enabled};
