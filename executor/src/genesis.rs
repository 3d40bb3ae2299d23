//! Builds the state of height 0 from a genesis.

use cybermesh_proto::Height;
use cybermesh_proto::genesis::{RegisteredKey, TrustedGenesis};
use thiserror::Error;

use crate::block::Parent;
use crate::chain::Chain;
use crate::parameters::Parameters;
use crate::registry::{self, Candidate};
use crate::rows::{Administrators, EpochRow, Logs, Space, keys};
use crate::state::State;
use crate::tree::{self, TreeUpdate};
use crate::view::{Row, View, ViewError, Writes};

/// An error in building the genesis state.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum GenesisError {
    /// The genesis continues another chain, which is not supported yet.
    #[error("a genesis that continues an older chain is not supported yet")]
    Continues,
    /// The rows or the tree could not be built.
    #[error(transparent)]
    View(#[from] ViewError),
}

/// The state at height 0.
#[derive(Clone, Debug)]
pub struct GenesisState {
    /// The initial rows.
    pub writes: Writes,
    /// The first version of the Merkle tree.
    pub tree: TreeUpdate,
    /// The parent of the first block.
    pub parent: Parent,
}

/// A state without any row.
struct EmptyView;

impl View for EmptyView {
    fn get(&self, _key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(None)
    }

    fn first(&self, _from: &[u8], _below: &[u8]) -> Result<Option<Row>, ViewError> {
        Ok(None)
    }
}

impl GenesisState {
    /// Builds the initial rows and their tree.
    pub fn new(trusted: &TrustedGenesis) -> Result<Self, GenesisError> {
        let genesis = trusted.genesis();
        if genesis.continues.is_some() {
            return Err(GenesisError::Continues);
        }
        let mut state = State::new(&EmptyView);
        let first = Height::ZERO;
        state.put(keys::single(Space::Parameters), Parameters::default())?;
        state.put(keys::single(Space::Logs), Logs::default())?;
        let threshold = genesis.administrators.threshold;
        let list = genesis.administrators.keys.clone();
        let parts: Vec<_> = list.iter().flat_map(registry::parts_of).collect();
        registry::reserve_parts(&mut state, first, &parts)?;
        state.put(keys::administrators(first), Administrators { threshold, keys: list })?;
        let parts: Vec<_> = genesis.validators.iter().flat_map(registry::parts_of_validator).collect();
        registry::reserve_parts(&mut state, first, &parts)?;
        let row = EpochRow { root: first, set: genesis.validators.clone() };
        state.put(keys::epoch(cybermesh_proto::Epoch::ZERO), row)?;
        for key in genesis.registry.iter() {
            registry::put(&mut state, first, candidate(key))?;
        }
        let writes = state.writes();
        let tree = tree::genesis(&writes)?;
        let decision = Chain::new(trusted).root_decision();
        let parent = Parent { height: first, decision, state_root: tree.root };
        Ok(Self { writes, tree, parent })
    }
}

fn candidate(key: &RegisteredKey) -> Candidate {
    Candidate {
        role: key.role,
        tenant: key.tenant.clone(),
        subject: key.subject.clone(),
        bundle: key.bundle.clone(),
        types: key.types.clone(),
        demand: key.demand,
        standing_bp: key.standing_bp,
        reach: key.reach,
    }
}
