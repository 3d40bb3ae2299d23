//! The entries that are in no run yet, in memory.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::RangeInclusive;
use std::sync::Arc;

use cybermesh_proto::Height;

use super::entry::Entry;

/// Lists are merged up to 262,144 entries, which takes a commit a few milliseconds.
const LIST_ENTRIES_MAX: usize = 256 * 1024;

/// The sorted entries of consecutive blocks.
#[derive(Clone)]
pub(super) struct List {
    entries: Arc<Vec<Entry>>,
    last: Height,
    /// The number of blocks that have entries.
    blocks: usize,
}

/// Lists in the order of their heights. Merging them reads memory in order, while a tree would miss the cache several
/// times for each entry.
#[derive(Default)]
pub(super) struct Tail {
    lists: Vec<List>,
    /// The height of the newest block.
    pub(super) height: Height,
    /// The last height of the run that is being written. No later entry joins a list of that run.
    sealed: Height,
}

impl Tail {
    /// Returns the number of entries, and of the blocks that have any.
    pub(super) fn size(&self) -> (usize, usize) {
        self.lists
            .iter()
            .fold((0, 0), |(entries, blocks), list| (entries + list.entries.len(), blocks + list.blocks))
    }

    /// Adds the sorted entries of the next block.
    pub(super) fn add(&mut self, height: Height, mut entries: Vec<Entry>) {
        self.height = height;
        if entries.is_empty() {
            return;
        }

        let mut blocks = 1;
        while let Some(older) = self.lists.pop_if(|older| {
            let length = older.entries.len();
            older.last > self.sealed
                && length <= 2 * entries.len()
                && length + entries.len() <= LIST_ENTRIES_MAX
        }) {
            // The stable sort finds both sorted halves, and takes linear time.
            entries = [older.entries.as_slice(), &entries].concat();
            entries.sort();
            blocks += older.blocks;
        }
        self.lists.push(List { entries: Arc::new(entries), last: height, blocks });
    }

    /// Returns all lists for a run. They stay searchable until [`Self::drop_below`].
    pub(super) fn seal(&mut self) -> Vec<List> {
        self.sealed = self.height;
        self.lists.clone()
    }

    /// Drops the lists that have no entry from `height` on.
    pub(super) fn drop_below(&mut self, height: Height) {
        self.lists.retain(|list| list.last >= height);
    }

    /// Returns the entries of a range, ascending within each list.
    pub(super) fn ranges(&self, range: &RangeInclusive<Entry>) -> impl Iterator<Item = &[Entry]> {
        self.lists.iter().map(move |List { entries, .. }| {
            let rest = &entries[entries.partition_point(|entry| entry < range.start())..];
            &rest[..rest.partition_point(|entry| entry <= range.end())]
        })
    }
}

/// Returns the entries of all lists, ascending.
pub(super) fn merged(lists: &[List]) -> impl Iterator<Item = Entry> {
    // Slices compare by their first entries, because no two entries are equal.
    let mut rests = BinaryHeap::from_iter(lists.iter().map(|list| Reverse(list.entries.as_slice())));
    std::iter::from_fn(move || {
        let mut lowest = rests.peek_mut()?;
        let entry = *lowest.0.split_off_first()?;
        if lowest.0.is_empty() {
            PeekMut::pop(lowest);
        }
        Some(entry)
    })
}
