//! Remembers the newest single submissions, so that a pruned node does not call a waiting item pruned.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use cybermesh_proto::{Height, ItemId};

/// A service remembers 4,096 items (160 KiB). A lookup scans them all, and an item rarely waits for longer.
const ITEMS_MAX: usize = 4096;

/// The newest admitted items, each with the certified height at its admission.
#[derive(Default)]
pub(super) struct RecentlyAdmitted(Mutex<VecDeque<(ItemId, Height)>>);

impl RecentlyAdmitted {
    pub(super) fn insert(&self, id: ItemId, certified: Height) {
        let mut items = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        items.truncate(ITEMS_MAX - 1);
        items.push_front((id, certified));
    }

    /// Returns whether the item is so new that its outcome cannot be below `floor`.
    pub(super) fn is_newer_than(&self, id: ItemId, floor: Height) -> bool {
        let items = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        items.iter().any(|(admitted, certified)| *admitted == id && certified.next() >= floor)
    }
}
