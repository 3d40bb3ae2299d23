//! The conformance suite for state stores. [`store_suite!`](crate::store_suite) generates one test for each
//! case.
//!
//! A case applies heights to a new store and to plain maps, then compares rows, order, roots and proofs. The
//! feature `suite` enables this module for tests.

mod cases;
mod harness;

use cybermesh_proto::Height;

use crate::tree::{TreeStore, TreeUpdate};
use crate::view::{View, ViewError, Writes};

pub use cases::{
    absence_is_proven, an_empty_block_keeps_the_root, deleted_rows_are_gone_and_can_come_back,
    heights_are_contiguous, mismatched_rows_and_tree_are_refused, nothing_is_lost_on_reopening,
    old_heights_are_read_as_they_were, pruning_beyond_the_newest_height_is_refused,
    pruning_leaves_exactly_the_newest_tree, reading_a_pruned_height_fails, rows_come_in_order,
    the_state_may_be_empty, wrong_parent_root_is_refused,
};
pub use harness::SuiteError;

/// A store under test.
pub trait SuiteStore: Sized {
    /// Opens an empty store.
    fn open() -> Result<Self, ViewError>;

    /// Stores the result of the next height, starting at 0.
    fn apply(&mut self, height: Height, writes: &Writes, update: &TreeUpdate) -> Result<(), ViewError>;

    /// Returns the storage of the Merkle tree.
    fn tree(&self) -> &dyn TreeStore;

    /// The rows after the newest height.
    fn view(&self) -> Result<Box<dyn View + '_>, ViewError>;

    /// Returns the rows after a stored height.
    fn view_at(&self, height: Height) -> Result<Box<dyn View + '_>, ViewError>;

    /// Deletes all heights below `below`.
    fn prune(&mut self, below: Height) -> Result<(), ViewError>;

    /// Returns the number of stored tree nodes.
    fn node_count(&self) -> Result<usize, ViewError>;

    /// Returns the number of stored value versions, including deletions.
    fn version_count(&self) -> Result<usize, ViewError>;

    /// Closes and reopens the store, as a restart would.
    fn reopen(self) -> Result<Self, ViewError>;
}

/// Generates one test for each case, against the given store.
#[macro_export]
macro_rules! store_suite {
    ($store:ty) => {
        $crate::store_suite! { $store:
            heights_are_contiguous, wrong_parent_root_is_refused, an_empty_block_keeps_the_root,
            the_state_may_be_empty, deleted_rows_are_gone_and_can_come_back, old_heights_are_read_as_they_were,
            absence_is_proven, reading_a_pruned_height_fails, pruning_leaves_exactly_the_newest_tree,
            pruning_beyond_the_newest_height_is_refused, rows_come_in_order, mismatched_rows_and_tree_are_refused,
            nothing_is_lost_on_reopening,
        }
    };
    ($store:ty: $($case:ident),+ $(,)?) => {
        $(
            #[test]
            fn $case() -> Result<(), $crate::suite::SuiteError> {
                $crate::suite::$case::<$store>()
            }
        )+
    };
}
