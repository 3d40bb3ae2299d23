//! Builds the state of height 0 from a genesis.
//!
//! A chain that continues an older chain also begins at height 0. Its rows are the [`first_rows`] of its
//! genesis, overlaid with the rows that [`carry_over`] takes from the state of the continued decision. The
//! genesis hash therefore determines this state, too. See `docs/spec/state.md`.

use cybermesh_model::chain::Chain;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{
    Administrators, AgentRow, EpochRow, KeyPart, KeyRow, Logs, RuleRow, Space, Terms, decode, keys,
};
use cybermesh_model::view::{EmptyView, Result, Row, ViewError, Writes};
use cybermesh_proto::Height;
use cybermesh_proto::access::all_tenants;
use cybermesh_proto::genesis::{Genesis, TrustedGenesis};
use cybermesh_proto::wire::{List, encode_canonical};
use thiserror::Error;

use super::Parent;
use crate::context::secret::Secret;
use crate::context::state::State;
use crate::governance::access;
use crate::registry;
use crate::rules::policy_change;
use crate::tree::{Tree, TreeUpdate};

/// An error in building the genesis state.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum GenesisError {
    /// The genesis continues another chain, so the genesis alone does not give the state.
    #[error(
        "this chain continues an older chain; `cybermesh cluster recover` builds its first state from the snapshot"
    )]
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

impl GenesisState {
    /// Builds the initial rows and their tree.
    pub fn new(trusted: &TrustedGenesis) -> Result<Self, GenesisError> {
        let genesis = trusted.genesis();
        if genesis.continues.is_some() {
            return Err(GenesisError::Continues);
        }

        let writes = first_rows(genesis)?;
        let secret = Secret::first(genesis);
        let tree = Tree::default().update(&writes, |subtree| secret.salt(Height::ZERO, subtree))?;
        let decision = Chain::new(trusted).root_decision();
        let parent = Parent { height: Height::ZERO, decision, state_root: tree.tree.root() };
        Ok(Self { writes, tree, parent })
    }
}

/// Returns the rows that a genesis defines by itself.
pub fn first_rows(genesis: &Genesis) -> Result<Writes> {
    let mut state = State::new(&EmptyView);
    let first = Height::ZERO;
    state.put(keys::single(Space::Parameters), Parameters::default())?;
    state.put(keys::single(Space::Logs), Logs::default())?;
    state.put(keys::single(Space::Secret), Secret::first(genesis))?;
    registry::add_tenant(&mut state, &all_tenants())?;

    let threshold = genesis.administrators.threshold;
    let list = genesis.administrators.keys.clone();
    let parts: Vec<_> = list.iter().flat_map(registry::parts_of).collect();
    registry::reserve_parts(&mut state, first, &parts)?;
    state.put(keys::administrators(first), Administrators { threshold, keys: list })?;

    let parts: Vec<_> = genesis.validators.iter().flat_map(registry::parts_of_validator).collect();
    registry::reserve_parts(&mut state, first, &parts)?;
    let row = EpochRow { root: first, set: genesis.validators.clone(), protocol: genesis.protocol_version };
    state.put(keys::epoch(cybermesh_proto::Epoch::ZERO), row)?;

    for key in genesis.registry.iter() {
        registry::put(&mut state, first, key.clone())?;
    }
    access::put_first(&mut state, &genesis.principals)?;
    policy_change::put_first(&mut state, &genesis.protected)?;
    Ok(state.writes(1).0)
}

/// The spaces that a continued chain takes over unchanged. Their rows contain no height, epoch or outbound
/// number that the executor reads.
const UNCHANGED: [Space; 32] = [
    Space::Parameters,
    Space::KeyLists,
    Space::Conduct,
    Space::Streams,
    Space::Chunks,
    Space::Marks,
    Space::Redriven,
    Space::Subjects,
    Space::Due,
    Space::Roles,
    Space::Principals,
    Space::RightsRevision,
    Space::Tenants,
    Space::RuleCounts,
    Space::Secret,
    Space::Scopes,
    Space::Tickets,
    Space::Peers,
    Space::Sources,
    Space::SourceCounts,
    Space::AgentDue,
    Space::AgentClock,
    Space::Policies,
    Space::Revisions,
    Space::Activity,
    Space::Usage,
    Space::Pending,
    Space::Review,
    Space::Readers,
    Space::Markers,
    Space::Budgets,
    Space::Offers,
];

/// Converts a row of an old chain at `height` to the row with which the continued chain begins. Returns `None`
/// for a row that ends with the old chain.
pub fn carry_over(height: Height, (key, value): Row) -> Result<Option<Row>> {
    let is_in = |space: Space| key.first() == Some(&(space as u8));
    let value = if UNCHANGED.into_iter().any(is_in) {
        value
    } else if is_in(Space::Keys) {
        encode_canonical(&rebase(decode(&key, &value)?, height))
    } else if is_in(Space::Rules) {
        encode_canonical(&RuleRow { height: Height::ZERO, ..decode(&key, &value)? })
    } else if is_in(Space::Agents) {
        encode_canonical(&AgentRow { last: None, steps: List::default(), ..decode(&key, &value)? })
    } else if is_in(Space::KeyParts) {
        encode_canonical(&KeyPart { since: Height::ZERO })
    } else {
        return Ok(None);
    };
    Ok(Some((key, value)))
}

/// Counts a key's heights from `height`. An ended key stays ended, and a renewed key keeps the rest of its
/// overlap.
fn rebase(row: KeyRow, height: Height) -> KeyRow {
    let terms = row.terms.last().map(|terms| Terms { from: Height::ZERO, ..terms.clone() });
    let terms = List::truncated(terms);
    let end = row.end.map(|end| Height::new(end.get().saturating_sub(height.get())));
    KeyRow { terms, end, ..row }
}
