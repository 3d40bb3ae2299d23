//! Rows that expire when a floor passes their height.
//!
//! Pruning writes no tombstones for these rows. A compaction filter drops them, and a table file
//! that contains only expired rows is deleted without being read. Tombstones would make each new
//! file overlap all older files, so compaction would rewrite the whole window again and again.
//!
//! Expired rows stay on disk for a while, with gaps. Every reader must therefore check the floor.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cybermesh_proto::Height;
use rocksdb::{CompactionDecision, Options};

use crate::family::Family;

/// A kind of data that has its own oldest retained height.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Floor {
    /// Blocks and certificates.
    Blocks,
    /// Outcomes, their indexes, batches, and audit and outbound leaves.
    Journal,
    /// Decisions, headers, outbound heads and batch references.
    Decisions,
    /// Undo records. The floor is the lowest height that they can restore.
    Undo,
    /// The index entries of each block. The floor is the first height whose entries are in no run
    /// of the index.
    Unindexed,
    /// The authors' signatures of batches. The floor is a registry height, and follows from
    /// [`Self::Blocks`].
    Signatures,
}

impl Floor {
    /// The floors that the state store persists.
    pub(crate) const ALL: [Self; 5] = [
        Self::Blocks,
        Self::Journal,
        Self::Decisions,
        Self::Undo,
        Self::Unindexed,
    ];
}

/// The disk space that new heights take in each window, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Growth {
    /// Blocks, certificates, and the signatures of batches.
    pub blocks: u64,
    /// Batches, decisions, outcomes and log leaves.
    pub events: u64,
}

/// A height for each [`Floor`]. Clones share the heights.
#[derive(Clone, Default)]
pub(crate) struct Floors(Arc<[AtomicU64; 6]>);

impl Floors {
    pub(crate) fn get(&self, floor: Floor) -> Height {
        Height::new(self.0[floor as usize].load(Ordering::SeqCst))
    }

    /// Raises a floor. A lower height has no effect.
    pub(crate) fn raise(&self, floor: Floor, height: Height) {
        self.0[floor as usize].fetch_max(height.get(), Ordering::SeqCst);
    }
}

/// A family whose rows expire below a floor. The height follows the layout version in each key, so
/// whole files expire.
#[derive(Clone, Copy)]
pub(crate) struct Expiry {
    pub(crate) family: Family,
    pub(crate) floor: Floor,
}

impl Expiry {
    /// Makes compaction drop the rows below the floor in `expired`.
    pub(crate) fn configure(self, options: &mut Options, expired: Floors) {
        // RocksDB never deletes a whole file of level 0, so each file leaves that level at once.
        options.set_level_zero_file_num_compaction_trigger(1);
        options.set_compaction_filter("expiry", move |_: u32, key: &[u8], _: &[u8]| {
            if self.covers(key, &expired) {
                CompactionDecision::Remove
            } else {
                CompactionDecision::Keep
            }
        });
    }

    /// Returns whether a row of the family is below the floor in `expired`.
    pub(crate) fn covers(self, key: &[u8], expired: &Floors) -> bool {
        leading_height(key).is_some_and(|height| height < expired.get(self.floor))
    }
}

/// Decodes the height that follows the layout version of a key.
pub fn leading_height(key: &[u8]) -> Option<Height> {
    Some(Height::new(u64::from_be_bytes(
        *key.get(1..)?.first_chunk()?,
    )))
}
