//! Creates a store at height 0 from more rows than fit into memory, for a chain that continues another.

use std::path::Path;

use cybermesh_executor::view::Row;
use cybermesh_proto::{BlockId, Digest, Height};

use super::reads::ConsensusContext;
use super::{SPEC, commit, load};
use crate::db::Db;
use crate::error::StateError;
use crate::family::MemoryBudget;
use crate::owner::Owner;

/// A new store that receives its rows. The store gets its owner and head last, so an unfinished store fails
/// to open.
pub struct InitialLoader(Db);

impl InitialLoader {
    /// Creates the store. The path must not exist.
    pub fn begin(path: &Path, memory: &MemoryBudget) -> Result<Self, StateError> {
        Db::create(SPEC, path, memory, |_| {})?;
        Db::open(SPEC, path, memory).map(Self)
    }

    /// Writes rows, in any order. A row replaces an earlier row with the same key.
    pub fn add(&self, rows: &[Row]) -> Result<(), StateError> {
        let mut batch = self.0.batch();
        load::put_rows(
            &mut batch,
            Height::ZERO,
            rows.iter().map(|(key, value)| (key.as_slice(), value.as_slice())),
        );
        self.0.write(batch)
    }

    /// Builds the tree, closes the store and returns the state root. `block` is the root block of the genesis.
    /// `progress` receives the number of rows that the tree contains so far.
    pub fn finish(
        self,
        owner: &Owner,
        block: BlockId,
        mut progress: impl FnMut(u64),
    ) -> Result<Digest, StateError> {
        let root = load::build_tree(&self.0, Height::ZERO, |rows| {
            progress(rows);
            Ok(())
        })?;
        let mut batch = self.0.batch();
        commit::put_first_head(&mut batch, owner, block, root, &ConsensusContext::default());
        self.0.write(batch)?;
        Ok(root)
    }
}
