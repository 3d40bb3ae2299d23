//! Pages of rows. A token is the key of the next entry, so it stays valid while the state changes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cybermesh_model::rows::keys::Bounds;
use cybermesh_model::rows::{Key, Row, Space};
use cybermesh_proto::Refusal;
use cybermesh_proto::limits::STATE_KEY_BYTES_MAX;
use cybermesh_proto::state_proof::scope_of;
use prost::Message;

use crate::{Error, State, argument};

/// A page ends with the entry that reaches 1.5 MiB, so that it fits the default limit of gRPC
/// clients with its proof.
const PAGE_BYTES: usize = 3 << 19;
/// A token is a key, before which a list by time puts less than 16 bytes.
const TOKEN_BYTES_MAX: usize = STATE_KEY_BYTES_MAX + 16;

/// Returns the number of entries in a page: 100 by default, and at most 1,000.
#[must_use]
pub fn page_size(requested: u32) -> usize {
    if requested == 0 {
        100
    } else {
        requested.min(1000) as usize
    }
}

/// Puts the entries with the highest key first, and keeps the order of equal ones.
///
/// All callers share one sort of keys and indexes. A sort for each type of entry would add 4 KB
/// each to the console's verifier.
pub(crate) fn sort_descending<T>(entries: &mut [T], key: impl Fn(&T) -> u64) {
    entries.sort_by_cached_key(|entry| Reverse(key(entry)));
}

/// A page that is being filled.
pub(crate) struct Page<T> {
    pub(crate) entries: Vec<T>,
    pub(crate) next: Option<String>,
    from: Key,
    size: usize,
    bytes_left: usize,
}

impl<T: Message> Page<T> {
    pub(crate) fn new(
        state: &State<'_>,
        space: Space,
        size: u32,
        token: &str,
    ) -> Result<Self, Refusal> {
        let from = hex::decode(token).unwrap_or_default();
        let is_key = Space::of(&from) == Some(space)
            && scope_of(&from).is_some()
            && from.len() <= TOKEN_BYTES_MAX;
        if !token.is_empty() && !is_key {
            return Err(argument(
                "page_token: expected the `next_page_token` of the previous page",
            ));
        }
        let size = if state.whole_lists {
            usize::MAX
        } else {
            page_size(size)
        };
        let bytes_left = if state.whole_lists {
            usize::MAX
        } else {
            PAGE_BYTES
        };
        Ok(Self {
            entries: Vec::new(),
            next: None,
            from,
            size,
            bytes_left,
        })
    }

    /// Adds an entry, if it belongs to this page. The keys must ascend.
    pub(crate) fn offer(&mut self, key: &[u8], entry: T) {
        if self.entries.len() == self.size || self.bytes_left == 0 {
            self.next.get_or_insert_with(|| hex::encode(key));
        } else if key >= self.from.as_slice() {
            self.bytes_left = self.bytes_left.saturating_sub(entry.encoded_len());
            self.entries.push(entry);
        }
    }

    /// Of rows that arrive in any order, keeps those of this page and the first of the next.
    pub(crate) fn keep<R>(&self, kept: &mut BTreeMap<Key, R>, key: Key, row: R) {
        if key >= self.from {
            kept.insert(key, row);
        }
        if kept.len() > self.size.saturating_add(1) {
            kept.pop_last();
        }
    }

    /// Fills the page from the rows of some ranges. `entry_of` returns `None` for a row that the
    /// list leaves out.
    pub(crate) fn fill<R: Row>(
        &mut self,
        state: &mut State<'_>,
        mut ranges: Vec<Bounds>,
        mut entry_of: impl FnMut(&mut State<'_>, &[u8], R) -> Result<Option<T>, Error>,
    ) -> Result<(), Error> {
        ranges.retain(|(_, below)| *below > self.from);
        ranges.sort_unstable();
        for (from, below) in ranges {
            let mut range = (from.max(self.from.clone()), below);
            while self.next.is_none()
                && let Some((key, row)) = state.next(&mut range)?
            {
                if let Some(entry) = entry_of(state, &key, row)? {
                    self.offer(&key, entry);
                }
            }
        }
        Ok(())
    }
}
