//! Remembers the newest single submissions. A pruned node then does not call a waiting item pruned, and a client
//! that may only submit gets the receipt of its own item.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use cybermesh_engine::Admitted;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Digest, Height, ItemId};

/// A service remembers 4,096 items (320 KiB). A lookup scans them all, and an item rarely waits for longer.
const ITEMS_MAX: usize = 4096;

/// The newest admitted items, each with the hash of its principal and the certified height at its admission.
#[derive(Default)]
pub(super) struct RecentlyAdmitted(Mutex<VecDeque<(Admitted, Digest, Height)>>);

impl RecentlyAdmitted {
    pub(super) fn insert(&self, item: Admitted, principal: &str, certified: Height) {
        let mut items = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        items.truncate(ITEMS_MAX - 1);
        items.push_front((item, sha256(&[principal.as_bytes()]), certified));
    }

    /// Returns whether this principal has submitted the item.
    pub(super) fn is_from(&self, id: ItemId, principal: &str) -> bool {
        let principal = sha256(&[principal.as_bytes()]);
        let items = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        items.iter().any(|(item, from, _)| item.id == id && *from == principal)
    }

    /// Returns whether the item is so new that its outcome cannot be below `floor`.
    pub(super) fn is_newer_than(&self, id: ItemId, floor: Height) -> bool {
        let items = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        items.iter().any(|(item, _, certified)| item.id == id && !item.known && certified.next() >= floor)
    }
}
