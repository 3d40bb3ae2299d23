//! What every store of the state must do, as a suite that each of them runs: [`store_suite!`](crate::store_suite)
//! makes one test of each case.
//!
//! A case plays heights into a fresh store, keeps what each of them must hold in plain maps, and compares rows,
//! order, roots and proofs. Only for tests; behind the feature `suite`.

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
    /// A store that holds nothing yet.
    fn open() -> Result<Self, ViewError>;

    /// Takes in the result of the next height, from 0 on.
    fn apply(&mut self, height: Height, writes: &Writes, update: &TreeUpdate) -> Result<(), ViewError>;

    /// What the tree is made of.
    fn tree(&self) -> &dyn TreeStore;

    /// The rows after the newest height.
    fn view(&self) -> Result<Box<dyn View + '_>, ViewError>;

    /// The rows after a height that is kept.
    fn view_at(&self, height: Height) -> Result<Box<dyn View + '_>, ViewError>;

    /// Forgets all heights below this one.
    fn prune(&mut self, below: Height) -> Result<(), ViewError>;

    /// How many nodes it keeps.
    fn node_count(&self) -> Result<usize, ViewError>;

    /// How many versions of values it keeps, deletions included.
    fn version_count(&self) -> Result<usize, ViewError>;

    /// The same store after its process ended and began again.
    fn reopen(self) -> Result<Self, ViewError>;
}

/// Makes a test of each case, for one store.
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
