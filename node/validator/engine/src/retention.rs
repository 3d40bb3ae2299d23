//! The `retention` thread, which decides how far the stores are pruned and returns the space to the
//! disk.
//!
//! ```text
//!   measure ─▶ Retention::floors ─▶ `apply` prunes between commits ─▶ drop payload, delete files, write index files,
//!                                                                     merge segments
//! ```
//!
//! Deleting and merging files can take long, so no commit and no vote waits for them. A restart
//! continues from the floors in the state store.
//!
//! The thread measures the two databases and not their directory, so a foreign file costs no
//! history.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_consensus::retention::{
    Cut, Floors, History, ROUND_PAUSE, Retention, SizeLimit, WindowClock,
};
use cybermesh_mempool::DiskSpace;
use cybermesh_proto::Height;
use cybermesh_state::{Growth, Horizon, StateError};
use prometheus::Registry;

use crate::clock;
use crate::disk::DiskReading;
use crate::handle::{Capacity, NodeState};
use crate::mailbox::Taken;
use crate::messages::ApplyMsg;
use crate::shared::Shared;

/// The thread pauses for 5 ms between steps in the payload store, so that the payload writer gets
/// its turn.
const STEP_PAUSE: Duration = Duration::from_millis(5);
/// The thread pauses for 50 ms between the merges of one pass, because a commit waits while a merge
/// is synced.
const SEGMENT_PAUSE: Duration = Duration::from_millis(50);
/// The thread looks for small files only every 20 s, because RocksDB holds its lock while it lists
/// all files.
const MERGE_PAUSE: Duration = Duration::from_secs(20);
/// A restart and a rollback need the undo records from the certified height on. The replay check
/// reads 256 earlier ones.
const UNDO_HEIGHTS: u64 = 256;
/// The present rate is that of the last 120 samples of 5 s, so that one burst does not decide it.
const SAMPLE_PAUSE: Duration = Duration::from_secs(5);
const SAMPLES_MAX: usize = 120;
/// A node that stores nothing reports 100 years, which every reader of JSON can represent.
const CAPACITY_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

cybermesh_metrics::metrics! {
    struct Metrics("cybermesh_storage_") {
        bytes: Gauge = "bytes", "Size of the state store and the payload store";
        bytes_max: Gauge = "max_bytes", "Size limit of the stores, or 0 without a limit";
        capacity: Gauge = "capacity_seconds",
            "Time for which the disk holds events at the rate of the last 10 minutes, or 0 before the first measurement";
        wanted: Gauge = "keep_events_seconds", "The setting `storage.keep_events`, or 0 for `forever`";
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
    /// The recent samples, oldest first.
    samples: VecDeque<Sample>,
    last_sample: Instant,
    /// Whether the node was ready at the last sample.
    was_ready: bool,
    metrics: Metrics,
}

/// The growth of the stores in one span of time.
struct Sample {
    span: Duration,
    growth: Growth,
}

impl Pruner {
    /// Creates the state and registers the metrics.
    pub(crate) fn new(shared: Arc<Shared>, retention: Retention, registry: &Registry) -> Self {
        let metrics = Metrics::new(registry);
        metrics
            .bytes_max
            .set(retention.bytes_max.unwrap_or(0) as f64);
        metrics
            .wanted
            .set(retention.events.unwrap_or_default().as_secs_f64());

        Self {
            shared,
            retention,
            size_limit: SizeLimit::new(retention.bytes_max),
            window_clock: WindowClock::default(),
            last_step: Instant::now(),
            goal: Horizon {
                blocks: Height::ZERO,
                undo: Height::ZERO,
                journal: Height::ZERO,
            },
            last_merge: Instant::now(),
            samples: VecDeque::new(),
            last_sample: Instant::now(),
            was_ready: false,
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
            if matches!(
                self.shared.retention.take(Some(Instant::now() + pause)),
                Taken::Closed
            ) {
                return;
            }
        }
    }

    /// Frees the space of pruned heights, and then sets the next horizon. Returns the pause that
    /// follows.
    fn round(&mut self) -> Result<Duration, StateError> {
        if self.last_sample.elapsed() >= SAMPLE_PAUSE {
            self.estimate_capacity()?;
        }

        let Shared {
            state,
            payload,
            chain,
            disk,
            ..
        } = &*self.shared;
        // A block may name a batch for two registry lags.
        let batch_lifetime = 2 * u64::from(chain.limits.registry_lag);
        let has_more_to_reclaim = state.reclaim(payload, batch_lifetime)?;
        if has_more_to_reclaim {
            return Ok(STEP_PAUSE);
        }

        // A merge writes new files, so it waits while the disk is short of space.
        let has_space = disk.space() == DiskSpace::Ample;
        let is_merging = state.merge_segments(has_space)?;
        if self.last_merge.elapsed() >= MERGE_PAUSE && has_space {
            state.merge_small_files()?;
            payload.merge_small_files()?;
            self.last_merge = Instant::now();
        }

        let bytes = state.stored_bytes()? + payload.stored_bytes()?;
        self.update_metrics(bytes)?;
        self.advance_horizon(bytes)?;
        Ok(if is_merging {
            SEGMENT_PAUSE
        } else {
            ROUND_PAUSE
        })
    }

    /// Tells the `apply` thread how far to prune, given the present size of the stores.
    fn advance_horizon(&mut self, stored_bytes: u64) -> Result<(), StateError> {
        let Some((certified, mut history)) = self.history()? else {
            return Ok(());
        };

        // The size shows the effect of a cut only after the `apply` thread has reached the last
        // horizon, so the next cut waits for that.
        if history.floors.blocks < self.goal.blocks || history.floors.events < self.goal.journal {
            return Ok(());
        }

        // The windows have their own clock, so a leap of all clocks does not prune at once.
        history.now = self
            .window_clock
            .step(history.now, clock::now(), self.last_step.elapsed());
        self.last_step = Instant::now();
        history.cut = self.size_limit.step(stored_bytes);

        let floors = self
            .retention
            .floors(&history, |height| self.shared.state.time_of(height))?;
        let undo = Height::new(certified.get().saturating_sub(UNDO_HEIGHTS));
        let goal = Horizon {
            blocks: floors.blocks,
            undo,
            journal: floors.events,
        };
        if goal != self.goal {
            self.goal = goal;
            self.shared.apply.send(ApplyMsg::Prune(goal));
        }
        Ok(())
    }

    /// Takes a sample of the growth, and publishes the time for which the disk holds events.
    fn estimate_capacity(&mut self) -> Result<(), StateError> {
        let Shared {
            state,
            payload,
            disk,
            status,
            ..
        } = &*self.shared;
        let span = std::mem::replace(&mut self.last_sample, Instant::now()).elapsed();
        let growth = state.take_growth(payload)?;

        // A node that catches up stores data faster than events arrive. A sample therefore counts
        // only if the node was ready at both of its ends.
        let is_ready = status.borrow().state == NodeState::Ready;
        let was_ready = std::mem::replace(&mut self.was_ready, is_ready);
        if !is_ready || !was_ready {
            return Ok(());
        }

        self.samples.push_back(Sample { span, growth });
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
        let Some(DiskReading { free, reserve }) = disk.reading() else {
            return Ok(());
        };

        let seconds = self
            .samples
            .iter()
            .map(|sample| sample.span.as_secs_f64())
            .sum::<f64>();
        let blocks_rate = per_second(
            self.samples.iter().map(|sample| sample.growth.blocks).sum(),
            seconds,
        );
        let events_rate = per_second(
            self.samples.iter().map(|sample| sample.growth.events).sum(),
            seconds,
        );

        // The stores may use their present space, and the free space above the reserve.
        let stored = state.stored_bytes()? + payload.stored_bytes()?;
        let room = stored.saturating_add(free).saturating_sub(reserve);
        let capacity = Capacity {
            time: self
                .retention
                .capacity(room, blocks_rate, events_rate)
                .min(CAPACITY_MAX),
            bytes: room.min(self.retention.bytes_max.unwrap_or(u64::MAX)),
            measured: Duration::from_secs_f64(seconds),
        };

        self.metrics.capacity.set(capacity.time.as_secs_f64());
        // No subscriber waits for this field, so returning `false` stores it without waking any.
        status.send_if_modified(|status| {
            status.capacity = Some(capacity);
            false
        });
        Ok(())
    }

    /// Returns the newest certified height on disk with the kept history, or `None` before the
    /// first certificate.
    fn history(&self) -> Result<Option<(Height, History)>, StateError> {
        let Shared {
            state,
            payload,
            chain,
            committees,
            ..
        } = &*self.shared;
        // A start needs the heights above the newest certificate on disk.
        let Some((certified, _)) = payload.synced_certificate_to(self.shared.certified_height())?
        else {
            return Ok(None);
        };
        let Some(header) = state.header(certified)? else {
            return Ok(None);
        };
        let Some(committee) = committees.current() else {
            return Ok(None);
        };

        // After a snapshot, the window of events begins with decisions that have no journal.
        let events = state
            .oldest_journal()
            .min(state.oldest_decision().next())
            .min(state.oldest());
        let history = History {
            floors: Floors {
                blocks: state.oldest(),
                events,
            },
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
        for (window, floor) in [
            ("blocks", state.oldest()),
            ("events", state.oldest_journal()),
        ] {
            let age = Duration::from_micros(now.get().saturating_sub(state.time_of(floor)?.get()));
            self.metrics
                .oldest
                .with_label_values(&[window])
                .set(floor.get() as f64);
            self.metrics
                .kept
                .with_label_values(&[window])
                .set(age.as_secs_f64());
        }
        Ok(())
    }
}

/// Returns a rate in bytes a second, rounded up.
fn per_second(bytes: u64, seconds: f64) -> u64 {
    (bytes as f64 / seconds).ceil() as u64
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::{BatchId, Digest};
    use cybermesh_state::Payload;

    use super::*;
    use crate::test_node::TestNode;

    fn pruner(node: &TestNode) -> Pruner {
        let retention = Retention {
            blocks: None,
            events: None,
            bytes_max: None,
            heights_min: 0,
        };
        Pruner::new(Arc::clone(&node.shared), retention, &Registry::new())
    }

    #[test]
    fn capacity_follows_only_the_growth_of_a_ready_node() {
        let node = TestNode::new();
        let mut pruner = pruner(&node);
        node.shared.disk.on_reading(DiskReading {
            free: 1 << 40,
            reserve: 0,
        });
        // Each sample covers 100 s, in which the node stores one batch of this size.
        let mut days_after = |state, number: u8, bytes| {
            node.shared
                .status
                .send_modify(|status| status.state = state);
            let batch = Payload::Batch(
                Height::ZERO,
                BatchId(Digest::new([number; 32])),
                &vec![7; bytes],
            );
            node.shared.payload.put(&[batch]).unwrap();
            pruner.last_sample = Instant::now()
                .checked_sub(Duration::from_secs(100))
                .unwrap();
            pruner.estimate_capacity().unwrap();
            node.shared
                .status
                .borrow()
                .capacity
                .map(|capacity| capacity.time.as_secs() / 86_400)
        };

        assert_eq!(
            days_after(NodeState::Waiting("behind".into()), 1, 2_000_000),
            None
        );
        assert_eq!(days_after(NodeState::Ready, 2, 2_000_000), None);
        // One TiB lasts 1,272 days at 10 KB a second.
        assert!(matches!(
            days_after(NodeState::Ready, 3, 1_000_000),
            Some(1265..1300)
        ));

        pruner.retention.bytes_max = Some(20 << 30);
        pruner.estimate_capacity().unwrap();
        let Capacity {
            bytes, measured, ..
        } = node.shared.status.borrow().capacity.unwrap();
        assert_eq!(bytes, 20 << 30, "the size limit is below the free space");
        assert!(
            (100..200).contains(&measured.as_secs()),
            "only one sample of 100 s counts"
        );
    }

    #[test]
    fn height_counts_only_once_its_certificate_is_on_disk() {
        let mut node = TestNode::new();
        let batch = node.batch(1, 1, &node.producer);
        node.apply_first_with(&[batch]);
        node.shared
            .certified
            .send_modify(|head| head.height = Height::new(1));
        let pruner = pruner(&node);
        node.shared
            .payload
            .defer_certificate(Height::new(1), vec![1]);
        assert!(
            pruner.history().unwrap().is_none(),
            "a crash would lose the certificate"
        );
        node.shared.payload.put(&[]).unwrap();
        let (certified, _) = pruner.history().unwrap().unwrap();
        assert_eq!(certified, Height::new(1));
    }
}
