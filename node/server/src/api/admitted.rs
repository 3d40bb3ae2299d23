//! Remembers the newest single submissions. A pruned node then does not call a waiting item pruned, and a client
//! that may only submit gets the receipt of its own item.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use cybermesh_engine::Admitted;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Digest, Height, ItemId};

/// A service remembers 16,384 events and other items (1.3 MiB). A lookup scans them all, and an item rarely waits for longer.
const ITEMS_MAX: usize = 16 * 1024;

/// One event of an admitted bundle, or another item.
struct Entry {
    id: ItemId,
    known: bool,
    /// The hash of the submitter's principal.
    principal: Digest,
    /// The certified height at the admission.
    certified: Height,
}

/// The newest admitted items.
#[derive(Default)]
pub(super) struct RecentlyAdmitted(Mutex<VecDeque<Entry>>);

impl RecentlyAdmitted {
    pub(super) fn insert(&self, item: &Admitted, principal: &str, certified: Height) {
        let principal = sha256(&[principal.as_bytes()]);
        let mut items = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        items.truncate(ITEMS_MAX.saturating_sub(item.ids.len()));
        for &id in &item.ids {
            items.push_front(Entry { id, known: item.known, principal, certified });
        }
    }

    /// Returns whether this principal has submitted the item.
    pub(super) fn is_from(&self, id: ItemId, principal: &str) -> bool {
        let principal = sha256(&[principal.as_bytes()]);
        let items = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        items.iter().any(|item| item.id == id && item.principal == principal)
    }

    /// Returns whether the item is so new that its outcome cannot be below `floor`.
    pub(super) fn is_newer_than(&self, id: ItemId, floor: Height) -> bool {
        let items = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        items.iter().any(|item| item.id == id && !item.known && item.certified.next() >= floor)
    }
}
