//! Batches that rest on a registry which is not applied here yet.
//!
//! **Limit**: 64 in all, 16 of one author; those whose height is furthest away give way. Whatever gives way comes again when a block
//! names it.

use std::collections::BTreeMap;

use cybermesh_proto::{BatchId, Digest, Height, ValidatorIndex};

/// 64 batches: what others made while this node is a few blocks behind.
const MAX: usize = 64;
/// 16 of one author: one who names heights that never come takes no more than its part.
const EACH_MAX: usize = 16;

/// What waits, by the height that it waits for.
pub(super) struct Early<T>(BTreeMap<(Height, BatchId), (ValidatorIndex, T)>);

impl<T> Default for Early<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T> Early<T> {
    pub(super) fn put(&mut self, height: Height, id: BatchId, author: ValidatorIndex, batch: T) {
        self.0.insert((height, id), (author, batch));
        let of_author = self.0.iter().filter(|(_, (one, _))| *one == author).map(|(place, _)| *place);
        if let Some(last) = of_author.collect::<Vec<_>>().get(EACH_MAX) {
            self.0.remove(last);
        }
        if self.0.len() > MAX {
            self.0.pop_last();
        }
    }

    pub(super) fn holds(&self, id: &BatchId) -> bool {
        self.0.keys().any(|(_, one)| one == id)
    }

    /// Takes one that need not wait any longer.
    pub(super) fn take(&mut self, id: &BatchId) -> Option<T> {
        let place = *self.0.keys().find(|(_, one)| one == id)?;
        self.0.remove(&place).map(|(_, batch)| batch)
    }

    /// Takes what waited for this height or a lower one.
    pub(super) fn due(&mut self, applied: Height) -> Vec<T> {
        let later = self.0.split_off(&(applied.next(), BatchId(Digest::new([0; 32]))));
        std::mem::replace(&mut self.0, later).into_values().map(|(_, batch)| batch).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(early: &mut Early<u64>, author: usize, height: u64, number: u8) {
        let id = BatchId(Digest::new([number; 32]));
        early.put(Height::new(height), id, ValidatorIndex::new(author).unwrap(), height);
    }

    #[test]
    fn heights_that_never_come_take_one_authors_part_and_no_more() {
        let mut early = Early::default();
        (0..=255).for_each(|number| put(&mut early, 1, u64::MAX, number));
        (0..16).for_each(|number| put(&mut early, 2, 7, number));
        assert_eq!(early.0.len(), 32);
        assert!(early.due(Height::new(6)).is_empty());
        assert_eq!(early.due(Height::new(7)), [7; 16]);
        assert_eq!(early.0.len(), 16);
    }

    #[test]
    fn when_all_is_full_the_nearest_heights_stay() {
        let mut early = Early::default();
        for author in (0..10).rev() {
            (0..16).for_each(|number| put(&mut early, author, author as u64, number));
        }
        assert_eq!(early.0.len(), MAX);
        assert_eq!(early.due(Height::new(3)).len(), MAX);
    }

    #[test]
    fn one_that_comes_again_takes_one_place() {
        let mut early = Early::default();
        (0..100).for_each(|_| put(&mut early, 1, 7, 1));
        assert_eq!(early.due(Height::new(100)), [7]);
    }
}
