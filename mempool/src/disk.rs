//! The limits on free disk space, and the work that a node refuses below them.
//!
//! Refusing is always safe, because the other validators see only a slow node.

use std::collections::BTreeMap;

use cybermesh_proto::{Code, Refusal, ValidatorIndex};

use crate::checked::{BatchKind, CheckedBatch, Owner};

/// On a low disk, a key gets 128 bundles of lifts and kill switches through each validator. With
/// their blocks, these take at most 8 MiB of the reserve.
const REMEDIES_MAX: u32 = 128;

/// The free space of a node's disk, relative to its reserve.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum DiskSpace {
    /// The reserve is free.
    #[default]
    Ample,
    /// Less than the reserve is free. The node neither admits, proposes nor votes for events,
    /// except lifts and the kill switch. The node still applies the events that a quorum decides without it.
    Low,
    /// Less than a quarter of the reserve is free. The node takes no part in consensus, and stores
    /// nothing new.
    Full,
}

impl DiskSpace {
    /// Returns the state after a measurement, in bytes. A node returns to a better state only an
    /// eighth above that state's limit, so that its own writes do not switch it back and forth.
    #[must_use]
    pub fn after(self, free: u64, reserve: u64) -> Self {
        if free < self.threshold(Self::Full, reserve / 4) {
            Self::Full
        } else if free < self.threshold(Self::Low, reserve) {
            Self::Low
        } else {
            Self::Ample
        }
    }

    /// Returns the free space below which a node in this state enters `state`, or stays in it.
    fn threshold(self, state: Self, limit: u64) -> u64 {
        let has_entered = self >= state;
        if has_entered {
            limit.saturating_add(limit / 8)
        } else {
            limit
        }
    }

    /// Describes the restriction for operators and clients, if there is one.
    #[must_use]
    pub const fn restriction(self) -> Option<&'static str> {
        match self {
            Self::Ample => None,
            Self::Low => {
                Some("the disk is nearly full, so the node neither admits nor votes for events")
            }
            Self::Full => Some("the disk is full, so the node only answers reads"),
        }
    }

    /// Returns the refusal for items of this kind, if the node does not admit them.
    pub(crate) fn refusal(self, kind: BatchKind) -> Option<Refusal> {
        // System items may use the reserve.
        if kind == BatchKind::System && self == Self::Low {
            return None;
        }
        self.restriction()
            .map(|note| Refusal::new(Code::NodeDiskFull, note))
    }
}

/// The number of remedies that each validator has packed for each key since the disk became low.
///
/// Voters count as well, because a node with a free disk admits any number of remedies. Counting
/// by validator keeps one that replays a key's old lifts from using up that key's share.
#[derive(Debug, Default)]
pub(crate) struct ReserveUse(BTreeMap<(ValidatorIndex, Owner), u32>);

impl ReserveUse {
    pub(crate) fn has_room(&self, author: ValidatorIndex, key: &Owner) -> bool {
        let used = self.0.get(&(author, key.clone()));
        used.is_none_or(|used| *used < REMEDIES_MAX)
    }

    /// Counts one remedy, and returns whether it is within its share.
    pub(crate) fn count(&mut self, author: ValidatorIndex, key: Owner) -> bool {
        let used = self.0.entry((author, key)).or_default();
        *used = used.saturating_add(1);
        *used <= REMEDIES_MAX
    }

    /// Counts the remedies of a batch, and returns whether all of them are within their shares.
    pub(crate) fn charge(&mut self, batch: &CheckedBatch) -> bool {
        let author = batch.batch().header.author;
        let mut fits = true;
        for info in batch.info().iter().filter(|info| info.is_remedy()) {
            fits &= self.count(author, info.owner.clone());
        }
        fits
    }
}
