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
//! **Guarantees.** A floor never falls. No setting raises a floor into the heights that consensus
//! needs. The events floor never passes the blocks floor, because a peer cannot replay a
//! block without its batches.
//!
//! Ages are differences of block times, so a leap of the local clock prunes nothing. A leap of all
//! clocks reaches the block times, so [`WindowClock`] limits the time at which the windows end.

use std::time::Duration;

use cybermesh_proto::{Height, TimeUs};

use crate::config::micros;
use crate::rotation::{WINDOWS_KEPT, window_views};

/// A node keeps at least 2,048 heights. A restarted mempool looks that far back for unordered
/// batches, and a peer can replay that many blocks even if this node is short of space.
pub const HEIGHTS_MIN: u64 = 2048;
/// The size limit aims at 7/8 of its bytes. The last eighth takes the growth while compaction lags.
const HEADROOM_SHARES: u64 = 8;
/// One cut takes at most 1/4 of each window. Heights differ in size, so a cut can free more than
/// its share.
const CUT_SHARES_MIN: u64 = 4;
/// At the size limit, the blocks that are older than an hour go before any event. They only spare a
/// peer a snapshot.
const SPARE_BLOCKS_AFTER: Duration = Duration::from_secs(3600);
/// The stores have 60 rounds (30 s) to free the space of a cut.
const PATIENCE_ROUNDS: u32 = 60;
/// The pause between two calls of [`SizeLimit::step`]. A busy node writes only a few megabytes in
/// 500 ms.
pub const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// The windows advance by at most 2 s per second. A wrong time then costs as much history as the
/// error lasts, and the windows still catch up after a true leap.
const SPEED_MAX: u64 = 2;

/// The amount of history that the operator wants to keep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Retention {
    /// The window of blocks and certificates. `None` means forever.
    pub blocks: Option<Duration>,
    /// The window of decisions, ordered batches, outcomes and log leaves. `None` means forever.
    pub events: Option<Duration>,
    /// The bytes of the [`SizeLimit`].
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
    /// The end of the windows: the time of the newest certified block, limited by a
    /// [`WindowClock`].
    pub now: TimeUs,
    /// The share that has to go for lack of space.
    pub cut: Cut,
    /// The number of validators.
    pub validators: usize,
    /// The registry lag of the chain, in heights.
    pub registry_lag: u32,
}

impl History {
    /// Returns the block time at which a window of this length begins.
    fn begin_of(&self, window: Duration) -> TimeUs {
        TimeUs::new(self.now.get().saturating_sub(micros(window)))
    }
}

impl Retention {
    /// The retention of a full-history node, which prunes nothing.
    pub const FULL_HISTORY: Self = Self {
        blocks: None,
        events: None,
        bytes_max: None,
        heights_min: HEIGHTS_MIN,
    };

    /// Returns whether the node keeps all history.
    #[must_use]
    pub const fn is_full_history(&self) -> bool {
        self.blocks.is_none() && self.bytes_max.is_none()
    }

    /// Returns the next floors. `time_of` returns the block time of a kept height.
    pub fn floors<E>(
        &self,
        kept: &History,
        mut time_of: impl FnMut(Height) -> Result<TimeUs, E>,
    ) -> Result<Floors, E> {
        // No setting and no cut raises a floor above this height.
        let limit = self.oldest_needed(kept);

        // The cut for lack of space comes first. It spares the events while it takes only old
        // blocks, because those merely save a peer a snapshot.
        let cut_blocks = kept.cut.raise(kept.floors.blocks, limit);
        let takes_only_spare = cut_blocks > kept.floors.blocks
            && time_of(cut_blocks)? < kept.begin_of(SPARE_BLOCKS_AFTER);
        let cut_events = if takes_only_spare {
            kept.floors.events
        } else {
            kept.cut.raise(kept.floors.events, limit)
        };

        // Each floor then moves on to the beginning of its window.
        let blocks = match self.blocks {
            Some(window) => {
                first_height_since(kept.begin_of(window), cut_blocks, limit, &mut time_of)?
            }
            None => cut_blocks,
        };
        let events = match self.events {
            Some(window) => {
                first_height_since(kept.begin_of(window), cut_events, limit, &mut time_of)?
            }
            None => cut_events,
        };

        // A peer cannot replay a block without its batches, so the events floor stays at or below
        // the blocks floor. A floor never falls, though.
        let events = events.min(blocks).max(kept.floors.events);
        Ok(Floors { blocks, events })
    }

    /// Returns the time for which the disk holds events at these rates, whatever the window of
    /// events is. `room` is the space that the stores could take without a size limit, and the
    /// rates are in bytes a second.
    #[must_use]
    pub fn capacity(&self, room: u64, blocks_rate: u64, events_rate: u64) -> Duration {
        // Only the size limit cuts the spare blocks. A disk that other files have filled never
        // reaches that limit.
        let target = SizeLimit::new(self.bytes_max).target;
        let mut blocks_window = self.blocks.unwrap_or(Duration::MAX);
        if self.bytes_max.is_some() && target <= room {
            blocks_window = blocks_window.min(SPARE_BLOCKS_AFTER);
        }
        let room = room.min(target);

        // If the blocks alone nearly fill the room, both windows have the same length.
        let seconds_of_both = room
            .checked_div(blocks_rate.saturating_add(events_rate))
            .unwrap_or(u64::MAX);
        if seconds_of_both <= blocks_window.as_secs() {
            return Duration::from_secs(seconds_of_both);
        }

        // Otherwise the blocks keep their whole window, and the events get the remaining room.
        let blocks_bytes = blocks_rate.saturating_mul(blocks_window.as_secs());
        let events_bytes = room.saturating_sub(blocks_bytes);
        Duration::from_secs(events_bytes.checked_div(events_rate).unwrap_or(u64::MAX))
    }

    /// Returns the oldest height that consensus may still read.
    fn oldest_needed(&self, kept: &History) -> Height {
        let for_batches = u64::from(kept.registry_lag).saturating_mul(2);
        // Leader election reads the complete windows, the open window, and one header before them.
        let for_leaders = window_views(kept.validators)
            .saturating_mul(WINDOWS_KEPT + 1)
            .saturating_add(1);

        let heights = for_batches.max(for_leaders);
        Height::new(
            kept.settled
                .get()
                .saturating_sub(self.heights_min.max(heights)),
        )
    }
}

/// Limits the time at which the windows end, so that a leap of all clocks does not erase the
/// history.
///
/// The limit follows the local clock and not the blocks, so a replay of old blocks prunes at full
/// speed. The first reading is trusted. The [`SizeLimit`] does not depend on this clock.
#[derive(Debug, Default)]
pub struct WindowClock {
    /// The latest time that the elapsed time makes plausible.
    plausible: Option<TimeUs>,
}

impl WindowClock {
    /// Returns the end of the windows. `certified` is the time of the newest certified block, and
    /// `elapsed` is the monotonic time since the previous call.
    pub fn step(&mut self, certified: TimeUs, local: TimeUs, elapsed: Duration) -> TimeUs {
        let advance = micros(elapsed).saturating_mul(SPEED_MAX);
        let reachable = match self.plausible {
            Some(previous) => previous.get().saturating_add(advance),
            // The first reading is trusted.
            None => u64::MAX,
        };

        // The block time keeps the limit up while the local clock is behind.
        let plausible = TimeUs::new(reachable).min(certified.max(local));
        self.plausible = Some(plausible);

        // Block times stay ahead after a correction, so only the local clock can end the faster
        // pruning.
        plausible.min(certified).min(local)
    }
}

/// A share of both windows: one in so many heights.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cut(Option<u64>);

impl Cut {
    /// The cut that takes nothing.
    pub const NONE: Self = Self(None);

    /// Moves a floor by this share of its distance to `limit`.
    fn raise(self, floor: Height, limit: Height) -> Height {
        let Self(Some(shares)) = self else {
            return floor;
        };
        let heights = limit.get().saturating_sub(floor.get());
        Height::new(floor.get().saturating_add(heights.div_ceil(shares)))
    }
}

/// Turns measurements of the stores into cuts.
///
/// Pruned rows leave the disk late, so a cut for every measured excess would erase the history.
/// After a cut, the limit therefore cuts only for further growth. An excess that has lasted for 30
/// s is cut again.
#[derive(Debug)]
pub struct SizeLimit {
    target: u64,
    /// The size that earlier cuts have answered.
    answered: u64,
    /// The rounds for which the stores have been above the target since the last cut for the whole
    /// excess.
    waited: u32,
}

impl SizeLimit {
    /// Creates a limit. Without `bytes_max`, the limit never cuts.
    #[must_use]
    pub fn new(bytes_max: Option<u64>) -> Self {
        let target = match bytes_max {
            Some(bytes) => bytes.saturating_sub(bytes / HEADROOM_SHARES),
            None => u64::MAX,
        };
        Self {
            target,
            answered: target,
            waited: 0,
        }
    }

    /// Returns the cut for stores of this size. The floors must have followed the previous cut.
    pub fn step(&mut self, bytes: u64) -> Cut {
        self.waited = self.waited.saturating_add(1);
        // Earlier cuts stop counting once the stores have shrunk, or have had the time to do so.
        if bytes <= self.target || self.waited >= PATIENCE_ROUNDS {
            self.answered = self.target;
            self.waited = 0;
        }

        // Pruned rows leave the disk late, so only the growth beyond the earlier cuts is an excess.
        let excess = bytes.saturating_sub(self.answered);
        self.answered = bytes.max(self.target);

        // The cut takes the same share of the heights as the excess has of the bytes.
        match bytes.checked_div(excess) {
            Some(shares) => Cut(Some(shares.max(CUT_SHARES_MIN))),
            None => Cut::NONE,
        }
    }
}

/// Returns the first height in `from..below` whose block time is at least `time`, or the larger
/// bound if all these blocks are older.
fn first_height_since<E>(
    time: TimeUs,
    from: Height,
    below: Height,
    mut time_of: impl FnMut(Height) -> Result<TimeUs, E>,
) -> Result<Height, E> {
    partition_point(from, below, |height| Ok(time_of(height)? < time))
}

/// Returns the first height in `from..below` that fails the test, or the larger bound if no height
/// fails. The heights that pass must precede the heights that fail.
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
