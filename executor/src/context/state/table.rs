//! The buffered rows of one type, with their bytes before the block and an undo log.
//!
//! A row keeps its slot for the whole block, even while it is absent. A caller can therefore hold a
//! [`SlotIndex`] and skip the lookup of the key.

use std::collections::BTreeMap;

use cybermesh_model::parallel;
use cybermesh_model::rows::{Key, Row, decode, keys};
use cybermesh_model::view::{Result, View};

use crate::tree::StoredRow;

/// A changed row, with its bytes after and before the block. Rows sort by key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChangedRow {
    pub(super) key: Key,
    pub(super) after: Option<Vec<u8>>,
    pub(super) before: Option<Vec<u8>>,
}

/// The size of some changed rows before the block, and now.
#[derive(Default)]
pub(crate) struct SizeChange {
    pub(crate) before: Size,
    pub(crate) now: Size,
}

/// A number of rows, and the bytes of their keys and values.
#[derive(Clone, Copy, Default)]
pub(crate) struct Size {
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
}

impl Size {
    const fn add_row(&mut self, key: &[u8], value_bytes: usize) {
        self.rows = self.rows.saturating_add(1);
        self.bytes = self
            .bytes
            .saturating_add(key.len().saturating_add(value_bytes) as u64);
    }
}

/// The position of a row in its table, which saves further lookups of its key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SlotIndex(usize);

impl SlotIndex {
    /// Returns the index as a number. The slots of a table are numbered from 0.
    pub(crate) const fn number(self) -> usize {
        self.0
    }
}

/// A cached row with its original bytes.
struct Slot<R> {
    /// The row with the block's changes so far, or `None` if it is absent.
    now: Option<R>,
    /// The row's bytes before the block, used to omit writes that change nothing.
    stored: Option<Vec<u8>>,
    /// Whether the block has written or deleted the row, even if the bytes have stayed the same.
    changed: bool,
}

impl<R: Row> Slot<R> {
    /// Returns the bytes of the row, or `None` if it is absent.
    fn encode(&self, key: &[u8]) -> Option<Vec<u8>> {
        let bytes = self.now.as_ref()?.to_bytes();
        debug_assert!(
            decode::<R>(key, &bytes).is_ok(),
            "the written {} cannot be decoded",
            R::NAME
        );
        Some(bytes)
    }
}

/// The cached rows of one type.
pub(crate) struct RowCache<R> {
    /// The slot index of each key. The undo log stores indices, so a rollback needs no lookup.
    indices: BTreeMap<Key, usize>,
    slots: Vec<Slot<R>>,
    /// The replaced rows since the savepoint, if one is set.
    undo: Option<Vec<(usize, Option<R>)>>,
    /// The number of writes and deletions so far.
    changes: u64,
    /// The number of deletions and rollbacks so far. A row that existed still exists while this
    /// number stays the same.
    pub(crate) removals: u64,
}

impl<R> Default for RowCache<R> {
    fn default() -> Self {
        Self {
            indices: BTreeMap::new(),
            slots: Vec::new(),
            undo: None,
            changes: 0,
            removals: 0,
        }
    }
}

impl<R: Row> RowCache<R> {
    /// Returns the row in a slot.
    pub(crate) fn at(&self, SlotIndex(index): SlotIndex) -> Option<&R> {
        self.slots.get(index)?.now.as_ref()
    }

    /// Returns a row for a change. The row may be absent from the table until the caller
    /// [sets](Self::set) it again.
    pub(crate) fn take(&mut self, SlotIndex(index): SlotIndex) -> Option<R> {
        let slot = self.slots.get_mut(index)?;
        // After a savepoint the old row must stay, so that `set` can move it into the undo log.
        if self.undo.is_some() {
            slot.now.clone()
        } else {
            slot.now.take()
        }
    }

    /// Changes the row in a slot, or the default row.
    pub(crate) fn update(&mut self, slot: SlotIndex, change: impl FnOnce(&mut R))
    where
        R: Default,
    {
        let mut row = self.take(slot);
        change(row.get_or_insert_default());
        self.set(slot, row);
    }

    /// Visits the written rows in the order of their keys. A change by `visit` cannot be rolled
    /// back.
    pub(crate) fn for_each_changed(&mut self, mut visit: impl FnMut(&[u8], &mut R)) {
        for (key, index) in &self.indices {
            if let Some(Slot {
                now: Some(row),
                changed: true,
                ..
            }) = self.slots.get_mut(*index)
            {
                visit(key, row);
            }
        }
    }

    /// Writes or deletes the row in a slot.
    pub(crate) fn set(&mut self, SlotIndex(index): SlotIndex, row: Option<R>) {
        let Some(slot) = self.slots.get_mut(index) else {
            return;
        };
        slot.changed = true;
        self.changes = self.changes.saturating_add(1);
        if row.is_none() {
            self.removals = self.removals.saturating_add(1);
        }

        let before = std::mem::replace(&mut slot.now, row);
        if let Some(undo) = &mut self.undo {
            undo.push((index, before));
        }
    }

    /// Returns whether a key has a row. A row that the table lacks is neither decoded nor loaded.
    pub(super) fn has(&self, view: &dyn View, key: &[u8]) -> Result<bool> {
        match self.indices.get(key) {
            Some(index) => Ok(self.is_present(*index)),
            None => Ok(view.get(key)?.is_some()),
        }
    }

    /// Returns the first key in a range, taking buffered changes into account.
    pub(super) fn first(
        &mut self,
        view: &dyn View,
        from: &[u8],
        below: &[u8],
    ) -> Result<Option<Key>> {
        // `BTreeMap::range` panics on a reversed range.
        if from >= below {
            return Ok(None);
        }

        // The buffer is searched once, outside the loop, so that skipping deleted rows stays
        // linear.
        let mut from = from.to_vec();
        let mut buffered = self.indices.range(from.clone()..below.to_vec());
        let first_buffered = buffered
            .find(|(_, index)| self.is_present(**index))
            .map(|(key, _)| key.clone());

        while let Some((key, value)) = view.first(&from, below)? {
            if first_buffered
                .as_ref()
                .is_some_and(|buffered| *buffered < key)
            {
                break;
            }

            let index = match self.indices.get(&key) {
                Some(index) => *index,
                None => self.insert(&key, Some(value))?,
            };
            if self.is_present(index) {
                return Ok(Some(key));
            }
            // This block deleted the row, so the scan continues after it.
            from = keys::successor(&key);
        }
        Ok(first_buffered)
    }

    /// Sets the savepoint for [`Self::roll_back`].
    pub(super) fn begin(&mut self) {
        self.undo.get_or_insert_default().clear();
    }

    /// Undoes all changes since [`Self::begin`].
    pub(super) fn roll_back(&mut self) {
        let Some(undo) = &mut self.undo else { return };
        while let Some((index, before)) = undo.pop() {
            if let Some(slot) = self.slots.get_mut(index) {
                slot.now = before;
                // The rollback may have removed a row that the item created.
                self.removals = self.removals.saturating_add(1);
            }
        }
    }

    /// Frees the slots of absent rows, and returns the number of the others. All slot indices
    /// change.
    pub(super) fn compact(&mut self) -> usize {
        let mut old = std::mem::take(self);
        self.changes = old.changes;

        // The keys stay in their map, because a new map would have to compare them all again.
        old.indices.retain(|_, index| {
            let Some(row) = old.slots.get_mut(*index).and_then(|slot| slot.now.take()) else {
                return false;
            };
            *index = self.slots.len();
            self.slots.push(Slot {
                now: Some(row),
                stored: None,
                changed: true,
            });
            true
        });
        self.indices = old.indices;
        self.slots.len()
    }

    /// Appends the rows whose bytes have changed, sorted by key.
    pub(super) fn writes(mut self, threads: usize, out: &mut Vec<ChangedRow>) {
        let slots = &self.slots;
        let changed: Vec<_> = self
            .indices
            .into_iter()
            .filter(|(_, index)| slots.get(*index).is_some_and(|slot| slot.changed))
            .collect();

        let encoded = parallel::map(threads, &changed, &|rows| {
            rows.iter()
                .map(|(key, index)| slots.get(*index)?.encode(key))
                .collect()
        });

        for ((key, index), after) in changed.into_iter().zip(encoded) {
            let before = self
                .slots
                .get_mut(index)
                .and_then(|slot| slot.stored.take());
            // The tree refuses a write that changes nothing.
            if after != before {
                out.push(ChangedRow { key, after, before });
            }
        }
    }

    /// Returns the size of the changed rows of a subtree before the block, and now.
    pub(crate) fn changed_sizes(&self, subtree: &[u8]) -> SizeChange {
        let mut sizes = SizeChange::default();
        let rows = self
            .indices
            .range(subtree.to_vec()..)
            .take_while(|(key, _)| key.starts_with(subtree));
        for (key, index) in rows {
            let Some(Slot {
                now,
                stored,
                changed: true,
            }) = self.slots.get(*index)
            else {
                continue;
            };
            if let Some(value) = stored {
                sizes.before.add_row(key, value.len());
            }
            if let Some(row) = now {
                sizes.now.add_row(key, row.encoded_len());
            }
        }
        sizes
    }

    /// Returns the number of slots.
    pub(crate) const fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns whether the block has written or deleted any row of this table.
    pub(crate) const fn has_changes(&self) -> bool {
        self.changes > 0
    }

    /// Loads rows of the state before the block, whose keys ascend. Returns the slot of each.
    pub(crate) fn load_all(
        &mut self,
        keys: &[&[u8]],
        rows: Vec<Option<StoredRow>>,
    ) -> Result<Vec<SlotIndex>> {
        let mut slots = Vec::with_capacity(keys.len());
        let mut added = Vec::with_capacity(keys.len());
        self.slots.reserve(keys.len());
        for (key, row) in keys.iter().zip(rows) {
            // A row that is already loaded may have changes of this block, which must stay.
            if let Some(index) = self.indices.get(*key) {
                slots.push(SlotIndex(*index));
                continue;
            }
            let index = self.add_slot(key, row.map(|row| row.value().to_vec()))?;
            slots.push(SlotIndex(index));
            added.push((key.to_vec(), index));
        }

        // Building a map from sorted keys and appending it is cheaper than inserting each key.
        let mut added: BTreeMap<Key, usize> = added.into_iter().collect();
        self.indices.append(&mut added);
        Ok(slots)
    }

    /// Deletes a row of the state before the block, unless the block has changed its bytes. Returns
    /// whether the row was deleted. The deletion cannot be rolled back.
    pub(crate) fn delete_unchanged(&mut self, row: &StoredRow) -> bool {
        let index = *self
            .indices
            .entry(row.key().to_vec())
            .or_insert(self.slots.len());
        match self.slots.get(index) {
            // The block has not loaded the row, which is the usual case. It need not be decoded.
            None => self.slots.push(Slot {
                now: None,
                stored: Some(row.value().to_vec()),
                changed: false,
            }),
            Some(slot) if slot.changed && slot.now.as_ref().map(R::to_bytes) != slot.stored => {
                return false;
            }
            Some(_) => {}
        }
        self.set(SlotIndex(index), None);
        true
    }

    /// Returns the slot of a key, and loads the row on first access.
    pub(super) fn locate(&mut self, view: &dyn View, key: &[u8]) -> Result<SlotIndex> {
        let index = match self.indices.get(key) {
            Some(index) => *index,
            None => self.insert(key, view.get(key)?)?,
        };
        Ok(SlotIndex(index))
    }

    fn is_present(&self, index: usize) -> bool {
        self.at(SlotIndex(index)).is_some()
    }

    fn insert(&mut self, key: &[u8], stored: Option<Vec<u8>>) -> Result<usize> {
        let index = self.add_slot(key, stored)?;
        self.indices.insert(key.to_vec(), index);
        Ok(index)
    }

    fn add_slot(&mut self, key: &[u8], stored: Option<Vec<u8>>) -> Result<usize> {
        let now = match &stored {
            Some(bytes) => Some(decode(key, bytes)?),
            None => None,
        };
        let index = self.slots.len();
        self.slots.push(Slot {
            now,
            stored,
            changed: false,
        });
        Ok(index)
    }
}
