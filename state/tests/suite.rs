//! Runs the executor's store conformance suite against the RocksDB store.

use cybermesh_executor::applied::Writes;
use cybermesh_executor::store_suite;
use cybermesh_executor::suite::SuiteStore;
use cybermesh_executor::tree::{TreeStore, TreeUpdate};
use cybermesh_executor::view::{Scan, View, ViewError};
use cybermesh_proto::{Digest, Height};
use cybermesh_state::fixtures::{self, BlockShape};
use cybermesh_state::{Horizon, StateStore};
use tempfile::TempDir;

use crate::common::{memory, owner};

/// An adapter for the suite that creates the store when height 0 is applied.
struct OnDisk {
    directory: TempDir,
    store: Option<StateStore>,
}

impl OnDisk {
    fn store(&self) -> Result<&StateStore, ViewError> {
        self.store.as_ref().ok_or_else(|| ViewError::Fault("nothing was applied yet".to_owned()))
    }

    fn begin(&mut self, writes: &Writes, update: &TreeUpdate) -> Result<(), ViewError> {
        let path = self.directory.path().join("state");
        StateStore::create(&path, &owner(), &memory(), &fixtures::initial_state(writes, update))?;
        self.store = Some(StateStore::open(&path, &owner(), &memory(), &[])?);
        Ok(())
    }
}

struct Empty;

impl TreeStore for Empty {
    fn node(&self, _key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(None)
    }

    fn value(&self, _key: &[u8], _at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(None)
    }
}

impl View for Empty {
    fn get(&self, _key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(None)
    }

    fn first(&self, _from: &[u8], _below: &[u8]) -> Result<Option<cybermesh_executor::view::Row>, ViewError> {
        Ok(None)
    }

    fn scan(&self, _space: u8, _from: &Digest, _to: &Digest) -> Result<Scan<'_>, ViewError> {
        Ok(Box::new(std::iter::empty()))
    }
}

impl SuiteStore for OnDisk {
    fn open() -> Result<Self, ViewError> {
        Ok(Self { directory: TempDir::new().unwrap(), store: None })
    }

    fn apply(&mut self, height: Height, writes: &Writes, update: &TreeUpdate) -> Result<(), ViewError> {
        let Some(store) = &mut self.store else {
            return if height == Height::ZERO {
                self.begin(writes, update)
            } else {
                Err(ViewError::Fault("the first height is 0".to_owned()))
            };
        };
        let shape = BlockShape { items: 2, ..BlockShape::default() };
        let mut generated =
            fixtures::block_with_state(store.reader(), &owner(), &shape, writes.clone(), update.clone());
        generated.applied.decision.height = height;
        Ok(store.commit(&generated.commit())?)
    }

    fn tree(&self) -> &dyn TreeStore {
        self.store.as_ref().map_or(&Empty, |store| store.reader())
    }

    fn view(&self) -> Result<Box<dyn View + '_>, ViewError> {
        match &self.store {
            Some(store) => Ok(Box::new(store.reader())),
            None => Ok(Box::new(Empty)),
        }
    }

    fn view_at(&self, height: Height) -> Result<Box<dyn View + '_>, ViewError> {
        Ok(Box::new(self.store()?.reader().at(height)?))
    }

    fn prune(&mut self, below: Height) -> Result<(), ViewError> {
        let store =
            self.store.as_mut().ok_or_else(|| ViewError::Fault("nothing was applied yet".to_owned()))?;
        store.prune(&Horizon { state: below, journal: Height::ZERO })?;
        Ok(())
    }

    fn node_count(&self) -> Result<usize, ViewError> {
        Ok(self.store()?.reader().count_rows("nodes")?)
    }

    fn version_count(&self) -> Result<usize, ViewError> {
        let reader = self.store()?.reader();
        Ok(reader.count_rows("rows")? + reader.count_rows("replaced")?)
    }

    fn reopen(mut self) -> Result<Self, ViewError> {
        if let Some(store) = self.store.take() {
            drop(store);
            let path = self.directory.path().join("state");
            self.store = Some(StateStore::open(&path, &owner(), &memory(), &[])?);
        }
        Ok(self)
    }
}

store_suite!(OnDisk);
