//! Rows of one kind as a block changes them: read once, kept decoded, encoded once at the end.
//!
//! Every change can be taken back until the next [`Table::begin`]: that is what a transaction that fails costs.

use std::collections::BTreeMap;

use cybermesh_proto::wire::encode_canonical;

use crate::applied::Writes;
use crate::rows::{Key, Row, decode, keys};
use crate::view::{View, ViewError};

/// A row and what it was.
struct Slot<R> {
    now: Option<R>,
    /// Its bytes before the block: what it is compared with at the end.
    stored: Option<Vec<u8>>,
    changed: bool,
}

/// Rows of one kind.
pub(crate) struct Table<R> {
    /// Where the slot of a key is: one look for reading and changing, and none for taking back.
    indices: BTreeMap<Key, usize>,
    slots: Vec<Slot<R>>,
    undo: Vec<(usize, Option<R>)>,
}

impl<R> Default for Table<R> {
    fn default() -> Self {
        Self { indices: BTreeMap::new(), slots: Vec::new(), undo: Vec::new() }
    }
}

impl<R: Row> Table<R> {
    /// The row as it is now.
    pub(crate) fn get(&mut self, view: &dyn View, key: &[u8]) -> Result<Option<&R>, ViewError> {
        let index = self.slot_index(view, key)?;
        Ok(self.slots.get(index).and_then(|slot| slot.now.as_ref()))
    }

    /// Writes or deletes a row.
    pub(crate) fn put(&mut self, view: &dyn View, key: &[u8], row: Option<R>) -> Result<(), ViewError> {
        let index = self.slot_index(view, key)?;
        if let Some(slot) = self.slots.get_mut(index) {
            slot.changed = true;
            self.undo.push((index, std::mem::replace(&mut slot.now, row)));
        }
        Ok(())
    }

    /// The first row of a range, as it is now.
    pub(crate) fn first(
        &mut self,
        view: &dyn View,
        from: &[u8],
        below: &[u8],
    ) -> Result<Option<Key>, ViewError> {
        // A range that ends before it begins is no range of a map.
        if from >= below {
            return Ok(None);
        }
        let mut from = from.to_vec();
        let is_there = |index: &usize| self.slots.get(*index).is_some_and(|slot| slot.now.is_some());
        // Found once: rows that were deleted are passed without another look at all of them.
        let mut known = self.indices.range(from.clone()..below.to_vec());
        let added = known.find(|(_, index)| is_there(index)).map(|(key, _)| key.clone());
        loop {
            let stored = view.first(&from, below)?.map(|(key, _)| key);
            match stored {
                Some(stored) if added.as_ref().is_none_or(|added| stored <= *added) => {
                    if self.get(view, &stored)?.is_some() {
                        return Ok(Some(stored));
                    }
                    // Deleted in this block: go on behind it.
                    from = keys::successor(&stored);
                }
                _ => return Ok(added),
            }
        }
    }

    /// From here on changes can be taken back.
    pub(crate) fn begin(&mut self) {
        self.undo.clear();
    }

    /// Takes back all changes since [`Self::begin`].
    pub(crate) fn roll_back(&mut self) {
        while let Some((index, before)) = self.undo.pop() {
            if let Some(slot) = self.slots.get_mut(index) {
                slot.now = before;
            }
        }
    }

    /// What has to be written, ascending by key; nothing that came out as it was.
    pub(crate) fn writes(self, out: &mut Writes) {
        for (key, index) in self.indices {
            let Some(slot) = self.slots.get(index).filter(|slot| slot.changed) else { continue };
            let bytes = slot.now.as_ref().map(encode_canonical);
            let is_readable = |bytes: &Vec<u8>| decode::<R>(&key, bytes).is_ok();
            debug_assert!(
                bytes.as_ref().is_none_or(is_readable),
                "a {} that no node can read again",
                R::NAME
            );
            if bytes != slot.stored {
                out.push((key, bytes));
            }
        }
    }

    /// Where the slot of a key is; the row is read when it is asked for the first time.
    fn slot_index(&mut self, view: &dyn View, key: &[u8]) -> Result<usize, ViewError> {
        if let Some(index) = self.indices.get(key) {
            return Ok(*index);
        }
        let stored = view.get(key)?;
        let now = stored.as_deref().map(|bytes| decode(key, bytes)).transpose()?;
        let index = self.slots.len();
        self.slots.push(Slot { now, stored, changed: false });
        self.indices.insert(key.to_vec(), index);
        Ok(index)
    }
}
