//! Runs the store conformance suite on the in-memory store.

use cybermesh_executor::applied::Writes;
use cybermesh_executor::memory::MemoryStore;
use cybermesh_executor::store_suite;
use cybermesh_executor::suite::SuiteStore;
use cybermesh_executor::tree::{TreeStore, TreeUpdate};
use cybermesh_executor::view::{View, ViewError};
use cybermesh_proto::Height;

/// The store under test. The store has no disk, so reopening clones it.
struct StoreUnderTest(MemoryStore);

impl SuiteStore for StoreUnderTest {
    fn open() -> Result<Self, ViewError> {
        Ok(Self(MemoryStore::default()))
    }

    fn apply(&mut self, height: Height, writes: &Writes, update: &TreeUpdate) -> Result<(), ViewError> {
        self.0.apply(height, writes, update)
    }

    fn tree(&self) -> &dyn TreeStore {
        &self.0
    }

    fn view(&self) -> Result<Box<dyn View + '_>, ViewError> {
        Ok(Box::new(&self.0))
    }

    fn view_at(&self, height: Height) -> Result<Box<dyn View + '_>, ViewError> {
        Ok(Box::new(self.0.at(height)?))
    }

    fn prune(&mut self, below: Height) -> Result<(), ViewError> {
        self.0.prune(below)
    }

    fn node_count(&self) -> Result<usize, ViewError> {
        Ok(self.0.nodes())
    }

    fn version_count(&self) -> Result<usize, ViewError> {
        Ok(self.0.versions())
    }

    fn reopen(self) -> Result<Self, ViewError> {
        Ok(Self(self.0.clone()))
    }
}

store_suite!(StoreUnderTest);
