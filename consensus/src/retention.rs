//! Decides which heights a node may prune.
//!
//! A node keeps two windows of history. The *floor* of a window is its oldest kept height.
//!
//! ```text
//!        events floor          blocks floor                              settled   applied
//!   ──────────┼─────────────────────┼───────────────┬───────────────────────┼─────────┼──▶ height
//!    pruned   │ events and outcomes │ everything    │ needed by consensus   │
//! ```
//!
//! **Guarantees.** A floor never falls. No setting raises a floor into the heights that consensus or an
//! unconfirmed record needs. The events floor never passes the blocks floor, because a peer cannot replay a
//! block without its batches.
//!
//! Ages are differences of block times, so a leap of the local clock prunes nothing.

use std::time::Duration;

use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{Height, TimeUs};

use crate::config::micros;
use crate::rotation::{WINDOWS_KEPT, window_views};

/// A node keeps at least 2,048 heights. A restarted mempool looks that far back for unordered batches, and a
/// peer can replay that many blocks even if this node is short of space.
pub const HEIGHTS_MIN: u64 = 2048;
/// One call shortens the windows by at most 1/16 for lack of space. Heights differ in size, so the caller
/// must measure again before more history is lost.
const SHORTENED_MAX: u64 = 16;

/// The amount of history that the operator wants to keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// The window of blocks, certificates, attestations and past states. `None` means forever.
    pub blocks: Option<Duration>,
    /// The window of decisions, ordered batches, outcomes and log leaves. `None` means forever.
    pub events: Option<Duration>,
    /// The size of the node's data above which both windows shrink.
    pub bytes_max: Option<u64>,
    /// The shortest window in heights. A node uses [`HEIGHTS_MIN`].
    pub heights_min: u64,
}

/// The oldest kept height of each window.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Floors {
    /// The floor of [`Retention::blocks`].
    pub blocks: Height,
    /// The floor of [`Retention::events`].
    pub events: Height,
}

/// The history that a node has now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct History {
    /// The current floors.
    pub floors: Floors,
    /// The anchor of the newest certified block. A restart reads all decisions from this height on.
    pub settled: Height,
    /// The newest height up to which all outbound records are confirmed.
    pub published: Height,
    /// The time of the newest certified block.
    pub now: TimeUs,
    /// The size of the node's data.
    pub bytes: u64,
    /// The number of validators.
    pub validators: usize,
    /// The registry lag of the chain, in heights.
    pub registry_lag: u32,
}

impl Retention {
    /// The retention of an archive node, which prunes nothing.
    pub const ARCHIVE: Self = Self { blocks: None, events: None, bytes_max: None, heights_min: HEIGHTS_MIN };

    /// Returns whether the node keeps all history.
    #[must_use]
    pub const fn is_archive(&self) -> bool {
        self.blocks.is_none() && self.bytes_max.is_none()
    }

    /// Returns the next floors. `time_of` returns the block time of a kept height.
    pub fn floors<E>(
        &self,
        kept: &History,
        mut time_of: impl FnMut(Height) -> Result<TimeUs, E>,
    ) -> Result<Floors, E> {
        let mut raise = |floor: Height, window: Option<Duration>, limit: Height| {
            let floor = self.shortened(floor, limit, kept.bytes);
            let Some(window) = window else { return Ok(floor) };
            let begin = TimeUs::new(kept.now.get().saturating_sub(micros(window)));
            partition_point(floor, limit, |height| Ok(time_of(height)? < begin))
        };
        let limit = self.oldest_needed(kept).min(kept.published);
        let blocks = raise(kept.floors.blocks, self.blocks, limit)?;
        let events = raise(kept.floors.events, self.events, limit)?.min(blocks).max(kept.floors.events);
        Ok(Floors { blocks, events })
    }

    /// Returns the oldest height that consensus may still read.
    fn oldest_needed(&self, kept: &History) -> Height {
        if planted(Fault::PruneIgnoresConsensus) {
            return kept.settled;
        }
        let batches = u64::from(kept.registry_lag).saturating_mul(2);
        // Leader election reads the complete windows, the open window, and one header before them.
        let leaders = window_views(kept.validators).saturating_mul(WINDOWS_KEPT + 1).saturating_add(1);
        Height::new(kept.settled.get().saturating_sub(self.heights_min.max(batches).max(leaders)))
    }

    /// Moves a floor towards `limit` by the share of `bytes` that exceeds the size limit.
    fn shortened(&self, floor: Height, limit: Height, bytes: u64) -> Height {
        let excess = bytes.saturating_sub(self.bytes_max.unwrap_or(u64::MAX));
        let Some(shares) = bytes.checked_div(excess) else { return floor };
        let heights = limit.get().saturating_sub(floor.get()).div_ceil(shares.max(SHORTENED_MAX));
        Height::new(floor.get().saturating_add(heights))
    }
}

/// Returns the first height in `from..below` that fails the test, or the larger bound if no height fails. The
/// heights that pass must precede the heights that fail.
pub fn partition_point<E>(
    mut from: Height,
    mut below: Height,
    mut passes: impl FnMut(Height) -> Result<bool, E>,
) -> Result<Height, E> {
    while from < below {
        let middle = Height::new(from.get().midpoint(below.get()));
        if passes(middle)? {
            from = middle.next();
        } else {
            below = middle;
        }
    }
    Ok(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A chain with one block per second.
    const KEPT: History = History {
        floors: Floors { blocks: Height::ZERO, events: Height::ZERO },
        settled: Height::new(10_000),
        published: Height::new(10_000),
        now: TimeUs::new(10_000_000_000),
        bytes: 1000,
        validators: 4,
        registry_lag: 128,
    };

    fn windows(blocks: u64, events: u64) -> Retention {
        let [blocks, events] = [blocks, events].map(|seconds| Some(Duration::from_secs(seconds)));
        Retention { blocks, events, ..Retention::ARCHIVE }
    }

    fn floors(retention: Retention, kept: History) -> [u64; 2] {
        let time_of = |height: Height| Ok::<_, ()>(TimeUs::new(height.get().saturating_mul(1_000_000)));
        let floors = retention.floors(&kept, time_of).unwrap();
        [floors.blocks.get(), floors.events.get()]
    }

    #[test]
    fn each_floor_follows_its_window_and_events_outlast_blocks() {
        assert_eq!(floors(windows(3000, 6000), KEPT), [7000, 4000]);
        assert_eq!(floors(windows(6000, 3000), KEPT), [4000, 4000]);
        assert_eq!(floors(Retention { events: None, ..windows(3000, 1) }, KEPT), [7000, 0]);
        assert_eq!(floors(Retention::ARCHIVE, KEPT), [0, 0]);
    }

    #[test]
    fn consensus_and_unconfirmed_records_limit_both_floors() {
        assert_eq!(floors(windows(1, 1), KEPT), [7952; 2]);
        assert_eq!(floors(windows(1, 1), History { registry_lag: 2000, ..KEPT }), [6000; 2]);
        assert_eq!(floors(windows(1, 1), History { validators: 100, ..KEPT }), [7599; 2]);
        assert_eq!(floors(windows(1, 1), History { published: Height::new(7), ..KEPT }), [7; 2]);
    }

    #[test]
    fn floors_of_a_fresh_snapshot_stay() {
        let snapshot = Floors { blocks: Height::new(10_000), events: Height::new(9700) };
        let tight = Retention { bytes_max: Some(1), ..windows(1, 1) };
        assert_eq!(floors(tight, History { floors: snapshot, ..KEPT }), [10_000, 9700]);
    }

    #[test]
    fn size_limit_shortens_the_windows_by_the_excess_down_to_what_consensus_needs() {
        let limited = |bytes| Retention { bytes_max: Some(bytes), ..Retention::ARCHIVE };
        assert_eq!(floors(limited(1000), KEPT), [0; 2]);
        assert_eq!(floors(limited(990), KEPT), [80; 2]);
        assert_eq!(floors(limited(1), KEPT), [497; 2]);
        let mut kept = KEPT;
        for _ in 0..200 {
            let [blocks, events] = floors(limited(1), kept).map(Height::new);
            kept.floors = Floors { blocks, events };
        }
        assert_eq!(floors(limited(1), kept), [7952; 2]);
    }
}
