//! The `retention` thread, which decides how far the stores are pruned and returns the space to the disk.
//!
//! ```text
//!   measure ─▶ Retention::floors ─▶ `apply` prunes between commits ─▶ drop payload, delete files, write index files,
//!                                                                     merge segments
//! ```
//!
//! Deleting and merging files can take long, so no commit and no vote waits for them. A restart continues from
//! the floors in the state store.
//!
//! The thread measures the two databases and not their folder, so a foreign file costs no history.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_consensus::retention::{Cut, Floors, History, ROUND_PAUSE, Retention, SizeLimit, WindowClock};
use cybermesh_mempool::DiskSpace;
use cybermesh_proto::Height;
use cybermesh_state::{Horizon, StateError};
use prometheus::Registry;

use crate::clock;
use crate::mailbox::Taken;
use crate::messages::ApplyMsg;
use crate::shared::Shared;

/// The thread pauses for 5 ms between steps in the payload store, so that the payload writer gets its turn.
const STEP_PAUSE: Duration = Duration::from_millis(5);
/// The thread pauses for 50 ms between the merges of one pass, because a commit waits while a merge is synced.
const SEGMENT_PAUSE: Duration = Duration::from_millis(50);
/// The thread looks for small files only every 20 s, because RocksDB holds its lock while it lists all files.
const MERGE_PAUSE: Duration = Duration::from_secs(20);
/// A restart and a rollback need the undo records from the certified height on. The replay check reads 256 earlier ones.
const UNDO_HEIGHTS: u64 = 256;

cybermesh_metrics::metrics! {
    struct Metrics("cybermesh_storage_") {
        bytes: Gauge = "bytes", "Size of the state store and the payload store";
        bytes_max: Gauge = "max_bytes", "Size limit of the stores, or 0 without a limit";
        oldest: GaugeVec = "oldest_height" by ["window"], "Oldest kept height, by window";
        kept: GaugeVec = "kept_seconds" by ["window"], "Age of the oldest kept height, by window";
    }
}

/// The state of the `retention` thread.
pub(crate) struct Pruner {
    shared: Arc<Shared>,
    retention: Retention,
    size_limit: SizeLimit,
    window_clock: WindowClock,
    /// The time of the last step of the `window_clock`.
    last_step: Instant,
    /// The last horizon.
    goal: Horizon,
    last_merge: Instant,
    metrics: Metrics,
}

impl Pruner {
    /// Creates the state and registers the metrics.
    pub(crate) fn new(shared: Arc<Shared>, retention: Retention, registry: &Registry) -> Self {
        let metrics = Metrics::new(registry);
        metrics.bytes_max.set(retention.bytes_max.unwrap_or(0) as f64);

        Self {
            shared,
            retention,
            size_limit: SizeLimit::new(retention.bytes_max),
            window_clock: WindowClock::default(),
            last_step: Instant::now(),
            goal: Horizon { blocks: Height::ZERO, undo: Height::ZERO, journal: Height::ZERO },
            last_merge: Instant::now(),
            metrics,
        }
    }

    /// Runs the thread until the engine stops.
    pub(crate) fn run(mut self) {
        loop {
            let pause = match self.round() {
                // The `apply` thread has overtaken a read.
                Err(StateError::Pruned { .. }) => ROUND_PAUSE,
                result => self.shared.or_halt(result).unwrap_or(ROUND_PAUSE),
            };
            if matches!(self.shared.retention.take(Some(Instant::now() + pause)), Taken::Closed) {
                return;
            }
        }
    }

    /// Frees the space of pruned heights, and then sets the next horizon. Returns the pause that follows.
    fn round(&mut self) -> Result<Duration, StateError> {
        let Shared { state, payload, chain, apply, disk, .. } = &*self.shared;
        if state.reclaim(payload, 2 * u64::from(chain.limits.registry_lag))? {
            return Ok(STEP_PAUSE);
        }

        let has_space = disk.space() == DiskSpace::Ample;
        let is_merging = state.merge_segments(has_space)?;
        if self.last_merge.elapsed() >= MERGE_PAUSE && has_space {
            state.merge_small_files()?;
            payload.merge_small_files()?;
            self.last_merge = Instant::now();
        }

        let bytes = state.stored_bytes()? + payload.stored_bytes()?;
        self.update_metrics(bytes)?;

        // The size cannot react to a cut before the `apply` thread has reached its horizon.
        if let Some((certified, mut kept)) = self.history()?
            && kept.floors.blocks >= self.goal.blocks
            && kept.floors.events >= self.goal.journal
        {
            kept.now = self.window_clock.step(kept.now, clock::now(), self.last_step.elapsed());
            self.last_step = Instant::now();
            kept.cut = self.size_limit.step(bytes);
            let floors = self.retention.floors(&kept, |height| state.time_of(height))?;
            let undo = Height::new(certified.get().saturating_sub(UNDO_HEIGHTS));
            let goal = Horizon { blocks: floors.blocks, undo, journal: floors.events };
            if std::mem::replace(&mut self.goal, goal) != goal {
                apply.send(ApplyMsg::Prune(goal));
            }
        }
        Ok(if is_merging { SEGMENT_PAUSE } else { ROUND_PAUSE })
    }

    /// Returns the newest certified height on disk with the kept history, or `None` before the first certificate.
    fn history(&self) -> Result<Option<(Height, History)>, StateError> {
        let Shared { state, payload, chain, committees, .. } = &*self.shared;
        // A start needs the heights above the newest certificate on disk.
        let Some((certified, _)) = payload.synced_certificate_to(self.shared.certified_height())? else {
            return Ok(None);
        };
        let (Some(header), Some(committee)) = (state.header(certified)?, committees.current()) else {
            return Ok(None);
        };

        // After a snapshot, the window of events begins with decisions that have no journal.
        let events = state.oldest_journal().min(state.oldest_decision().next()).min(state.oldest());
        let history = History {
            floors: Floors { blocks: state.oldest(), events },
            settled: header.anchor_height,
            now: state.time_of(certified)?,
            cut: Cut::NONE,
            validators: committee.set.n(),
            registry_lag: chain.limits.registry_lag,
        };
        Ok(Some((certified, history)))
    }

    fn update_metrics(&self, bytes: u64) -> Result<(), StateError> {
        let state = &self.shared.state;
        self.metrics.bytes.set(bytes as f64);
        let now = state.time_of(state.newest().height)?;
        for (window, floor) in [("blocks", state.oldest()), ("events", state.oldest_journal())] {
            let age = Duration::from_micros(now.get().saturating_sub(state.time_of(floor)?.get()));
            self.metrics.oldest.with_label_values(&[window]).set(floor.get() as f64);
            self.metrics.kept.with_label_values(&[window]).set(age.as_secs_f64());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_node::TestNode;

    fn pruner(node: &TestNode) -> Pruner {
        let retention = Retention { blocks: None, events: None, bytes_max: None, heights_min: 0 };
        Pruner::new(Arc::clone(&node.shared), retention, &Registry::new())
    }

    #[test]
    fn height_counts_only_once_its_certificate_is_on_disk() {
        let mut node = TestNode::new();
        let batch = node.batch(1, 1, &node.producer);
        node.apply_first_with(&[batch]);
        node.shared.certified.send_modify(|head| head.height = Height::new(1));
        let pruner = pruner(&node);
        node.shared.payload.defer_certificate(Height::new(1), vec![1]);
        assert!(pruner.history().unwrap().is_none(), "a crash would lose the certificate");
        node.shared.payload.put(&[]).unwrap();
        assert_eq!(pruner.history().unwrap().unwrap().0, Height::new(1));
    }
}
