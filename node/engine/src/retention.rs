//! The `retention` thread, which decides how far the stores are pruned and returns the space to the disk.
//!
//! ```text
//!   measure ─▶ Retention::floors ─▶ `apply` prunes between commits ─▶ drop payload, delete files
//! ```
//!
//! Measuring the data folder and deleting files can take long, so no commit and no vote waits for them. The
//! thread keeps no state of its own, and a restart continues from the floors in the state store.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_consensus::retention::{Floors, History, Retention, partition_point};
use cybermesh_executor::outbound;
use cybermesh_executor::rows::{Confirmed, Space, keys, read};
use cybermesh_proto::Height;
use cybermesh_proto::genesis::Bus;
use cybermesh_state::{Horizon, StateError};
use prometheus::{Gauge, GaugeVec, Opts, Registry};

use crate::mailbox::Taken;
use crate::messages::ApplyMsg;
use crate::shared::Shared;

/// The thread pauses for 500 ms between rounds. Even a busy node writes only a few table files in that time.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// The pause is at least 50 times as long as the measurement, because a large store has very many files.
const PAUSE_PER_MEASUREMENT: u32 = 50;
/// The thread pauses for 5 ms between steps in the payload store, so that the payload writer gets its turn.
const STEP_PAUSE: Duration = Duration::from_millis(5);
/// The thread sends no horizon while 4,096 messages wait for `apply`, which takes none during a write to a full
/// disk.
const QUEUED_MAX: usize = 4096;

/// The state of the `retention` thread.
pub(crate) struct Pruner {
    shared: Arc<Shared>,
    retention: Retention,
    folder: PathBuf,
    bytes: Gauge,
    oldest: GaugeVec,
    kept: GaugeVec,
}

impl Pruner {
    /// Creates the state and registers the metrics.
    pub(crate) fn new(
        shared: Arc<Shared>,
        retention: Retention,
        folder: PathBuf,
        registry: &Registry,
    ) -> Result<Self, prometheus::Error> {
        let gauge = |name: &str, help: &str| {
            let gauge = Gauge::new(name, help)?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
        let by_window = |name: &str, help: &str| {
            let gauge = GaugeVec::new(Opts::new(name, help), &["window"])?;
            registry.register(Box::new(gauge.clone())).map(|()| gauge)
        };
        gauge("cybermesh_storage_max_bytes", "Size limit of the data folder, or 0 without a limit")?
            .set(retention.bytes_max.unwrap_or(0) as f64);
        Ok(Self {
            shared,
            retention,
            folder,
            bytes: gauge("cybermesh_storage_bytes", "Disk space of the data folder")?,
            oldest: by_window("cybermesh_storage_oldest_height", "Oldest kept height, by window")?,
            kept: by_window("cybermesh_storage_kept_seconds", "Age of the oldest kept height, by window")?,
        })
    }

    /// Runs the thread until the engine stops.
    pub(crate) fn run(self) {
        loop {
            let pause = match self.round() {
                // The `apply` thread was still pruning towards the previous horizon.
                Err(StateError::Pruned { .. }) => ROUND_PAUSE,
                result => self.shared.or_halt(result).unwrap_or(ROUND_PAUSE),
            };
            if matches!(self.shared.retention.take(Some(Instant::now() + pause)), Taken::Closed) {
                return;
            }
        }
    }

    /// Frees the space of pruned heights, and then sets the next horizon. Returns the pause that follows.
    fn round(&self) -> Result<Duration, StateError> {
        let Shared { state, payload, chain, apply, .. } = &*self.shared;
        if state.reclaim(payload, 2 * u64::from(chain.limits.registry_lag))? {
            return Ok(STEP_PAUSE);
        }
        let begin = Instant::now();
        let bytes = disk_usage(&self.folder);
        let pause = ROUND_PAUSE.max(begin.elapsed() * PAUSE_PER_MEASUREMENT);
        self.update_metrics(bytes)?;
        if let Some(kept) = self.history(bytes)? {
            let floors = self.retention.floors(&kept, |height| state.time_of(height))?;
            if floors != kept.floors && apply.depth() < QUEUED_MAX {
                apply.send(ApplyMsg::Prune(Horizon { state: floors.blocks, journal: floors.events }));
            }
        }
        Ok(pause)
    }

    /// Returns the history that the stores have, or `None` before the first certificate.
    fn history(&self, bytes: u64) -> Result<Option<History>, StateError> {
        let Shared { state, chain, committees, .. } = &*self.shared;
        let certified = self.shared.certified.borrow().height;
        let (Some(header), Some(committee)) = (state.header(certified)?, committees.current()) else {
            return Ok(None);
        };
        // After a snapshot, the window of events begins with decisions that have no journal.
        let events = state.oldest_journal().min(state.oldest_decision().next()).min(state.oldest());
        Ok(Some(History {
            floors: Floors { blocks: state.oldest(), events },
            settled: header.anchor_height,
            published: published(&self.shared, certified)?,
            now: state.time_of(certified)?,
            bytes,
            validators: committee.set.n(),
            registry_lag: chain.limits.registry_lag,
        }))
    }

    fn update_metrics(&self, bytes: u64) -> Result<(), StateError> {
        let state = &self.shared.state;
        self.bytes.set(bytes as f64);
        let now = state.time_of(state.newest().height)?;
        for (window, floor) in [("blocks", state.oldest()), ("events", state.oldest_journal())] {
            let age = Duration::from_micros(now.get().saturating_sub(state.time_of(floor)?.get()));
            self.oldest.with_label_values(&[window]).set(floor.get() as f64);
            self.kept.with_label_values(&[window]).set(age.as_secs_f64());
        }
        Ok(())
    }
}

/// Returns the newest height up to which all outbound records were confirmed at the height `certified`.
fn published(shared: &Shared, certified: Height) -> Result<Height, StateError> {
    let Shared { state, chain, .. } = shared;
    if chain.bus == Bus::None {
        return Ok(certified);
    }
    let newest = state.at(certified)?;
    let is_confirmed = |height| {
        let epoch = state.decision(height)?.map(|decision| decision.epoch).unwrap_or_default();
        for heads in outbound::heads(chain, &state.at(height)?, epoch)?.0.iter() {
            let confirmed: Confirmed =
                read(&newest, &keys::by_topic(Space::Confirmed, heads.topic))?.unwrap_or_default();
            let ends = confirmed.ends.iter().map(|end| end.seq).chain(std::iter::repeat(0));
            if heads.seqs.iter().zip(ends).any(|(head, end)| head.get() > end) {
                return Ok(false);
            }
        }
        Ok::<_, StateError>(true)
    };
    partition_point(state.oldest(), certified, |height| is_confirmed(height.next()))
}

/// Returns the disk space of the files below a folder. Files vanish during the walk, so an error counts as 0.
fn disk_usage(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let usage = |path: PathBuf| match std::fs::metadata(&path) {
        Ok(found) if found.is_dir() => disk_usage(&path),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    };
    entries.map(|entry| usage(entry.path())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_node::TestNode;

    #[test]
    fn height_with_an_unconfirmed_record_is_not_published() {
        let mut node = TestNode::new();
        let batch = node.batch(1, 1, &node.producer);
        node.apply_first_with(&Arc::default(), &[batch]);
        assert_eq!(published(&node.shared, Height::new(1)), Ok(Height::ZERO));
    }
}
