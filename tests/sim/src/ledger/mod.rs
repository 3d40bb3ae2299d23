//! The production executor on an in-memory store, shared by all nodes of a run.
//!
//! The ledger executes a block once per parent decision and release, however many nodes decide it.
//! Each node reads the state of its own height, also after a restart. Nodes with different results
//! are on different branches.

mod branch;
mod registry;
mod snapshot;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use cybermesh_consensus::{Execution, Quarantine};
use cybermesh_executor::block::genesis::GenesisState;
use cybermesh_executor::block::{DecodedBatch, Parent, apply};
use cybermesh_executor::context::applied::{Applied, DecidedItem, Quarantined};
use cybermesh_mempool::ItemOutcome;
use cybermesh_model::chain::Chain;
use cybermesh_model::rows::keys;
use cybermesh_model::view::{View, ViewError};
use cybermesh_proto::audit::{AgentChange, AuditEntry, AuditLeaf};
use cybermesh_proto::consensus::{Batch, BatchHeader, Block};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{BatchId, BlockId, DecisionHash, Epoch, Height, Supported};

use branch::Branch;
use registry::{CachedCheck, CheckKey};
pub use registry::{CheckContext, StateRegistry};

/// The state after one height.
#[derive(Clone, Debug)]
pub struct State {
    branch: Rc<RefCell<Branch>>,
    parent: Parent,
    /// The epoch of the next block.
    pub epoch: Epoch,
}

/// The result of one block.
#[derive(Debug)]
pub struct Executed {
    /// The result as the consensus core receives it.
    pub execution: Execution,
    /// The state after the block.
    pub state: Rc<State>,
    /// The outcome of each transaction.
    pub items: Vec<DecidedItem>,
    /// The same outcomes, grouped by the items of the batches.
    pub outcomes: Vec<ItemOutcome>,
    /// The batches of the block.
    pub batches: Vec<BatchId>,
    /// The headers of these batches.
    pub payload: Vec<BatchHeader>,
    /// The changes of agents in the block's audit leaves.
    pub agents: Vec<AgentChange>,
}

/// All results of a run.
pub struct Ledger {
    chain: Chain,
    first: Rc<State>,
    /// The results by previous decision, block and newest version of the release.
    results: BTreeMap<(DecisionHash, BlockId, u32), Rc<Executed>>,
    checks: BTreeMap<CheckKey, CachedCheck>,
    check_count: u64,
}

impl State {
    /// Returns whether the validator with this key is in quarantine at the next height.
    #[must_use]
    pub fn is_quarantined(&self, key: &[u8; 32]) -> bool {
        let (from, below) = keys::quarantines_after(key, self.height().next());
        self.read(|view| view.first(&from, &below)).is_some()
    }

    /// Reads the rows of this state.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&dyn View) -> Result<T, ViewError>) -> T {
        let branch = self.branch.borrow();
        let result = branch
            .store()
            .at(self.height())
            .and_then(|view| read(&view));
        result.expect("the state in memory is readable")
    }

    /// Returns the height of this state.
    #[must_use]
    pub const fn height(&self) -> Height {
        self.parent.height
    }

    /// Returns the hash of this height's decision, or the genesis hash at height 0.
    #[must_use]
    pub const fn decision(&self) -> DecisionHash {
        self.parent.decision
    }
}

impl Ledger {
    /// Creates the ledger of a new chain.
    #[must_use]
    pub fn new(genesis: &TrustedGenesis, first: &GenesisState) -> Self {
        let branch = Rc::new(RefCell::new(Branch::new(first)));
        let first = Rc::new(State {
            branch,
            parent: first.parent,
            epoch: Epoch::ZERO,
        });
        Self {
            chain: Chain::new(genesis),
            first,
            results: BTreeMap::new(),
            checks: BTreeMap::new(),
            check_count: 0,
        }
    }

    /// The state of the genesis.
    #[must_use]
    pub const fn first(&self) -> &Rc<State> {
        &self.first
    }

    /// Returns the result of a block if a node of the same release has already executed it on this
    /// state.
    #[must_use]
    pub fn cached(
        &self,
        before: &State,
        block: BlockId,
        supported: Supported,
    ) -> Option<&Rc<Executed>> {
        self.results.get(&(before.decision(), block, supported.max))
    }

    /// Executes a block.
    pub fn execute(
        &mut self,
        before: &State,
        block: &Block,
        batches: &[Batch],
        supported: Supported,
        signatures: &dyn SignatureCheck,
    ) -> Result<Rc<Executed>, ViewError> {
        let payload = batches.iter().map(|batch| batch.header.clone()).collect();
        let refused = |refusal| {
            ViewError::Fault(format!(
                "a decided batch contains an invalid item: {refusal}"
            ))
        };
        let ready = batches
            .iter()
            .map(DecodedBatch::new)
            .collect::<Result<Vec<_>, _>>()
            .map_err(refused)?;
        let branch = branch::at(&before.branch, before.height())?;
        let mut chain = self.chain.clone();
        chain.supported = supported;
        let applied = apply(
            branch.borrow().store(),
            &chain,
            signatures,
            &before.parent,
            &block.header,
            &ready,
        )?;
        let execution = execution(&applied);
        let agents = applied
            .audit_leaves
            .iter()
            .filter_map(|leaf| agent_change(leaf))
            .collect();
        let epoch = if applied.next.is_some() {
            before.epoch.next()
        } else {
            before.epoch
        };
        let parent = Parent::of(&applied.decision);
        branch
            .borrow_mut()
            .grow(parent.decision, applied.tree, applied.audit_leaves)?;
        let executed = Rc::new(Executed {
            execution,
            state: Rc::new(State {
                branch,
                parent,
                epoch,
            }),
            outcomes: ItemOutcome::of_block(batches, &applied.items),
            items: applied.items,
            batches: block.batches.iter().map(|batch| batch.id).collect(),
            payload,
            agents,
        });
        self.results.insert(
            (before.decision(), block.header.id(), supported.max),
            Rc::clone(&executed),
        );
        Ok(executed)
    }
}

impl Executed {
    /// Returns the result of a faulty machine, which has a different state root.
    #[must_use]
    pub fn corrupted(&self, salt: u32) -> Self {
        let mut execution = self.execution.clone();
        let root = &mut execution.decision.state_root;
        *root = sha256(&[root.as_bytes(), &salt.to_be_bytes()]);
        let parent = Parent {
            decision: execution.decision.hash(),
            ..self.state.parent
        };
        let state = Rc::new(State {
            parent,
            ..State::clone(&self.state)
        });
        let (items, batches, payload) = (
            self.items.clone(),
            self.batches.clone(),
            self.payload.clone(),
        );
        Self {
            execution,
            state,
            items,
            outcomes: self.outcomes.clone(),
            batches,
            payload,
            agents: self.agents.clone(),
        }
    }
}

fn agent_change(leaf: &[u8]) -> Option<AgentChange> {
    let leaf: AuditLeaf = decode_canonical(leaf).expect("the executor writes valid leaves");
    if let AuditEntry::Agent(change) = leaf.entry {
        Some(change)
    } else {
        None
    }
}

fn execution(applied: &Applied) -> Execution {
    Execution {
        decision: applied.decision.clone(),
        next: applied.next.clone(),
        quarantines: quarantines(&applied.quarantines),
        due: applied.due,
    }
}

fn quarantines(all: &[Quarantined]) -> Vec<Quarantine> {
    all.iter()
        .map(|quarantine| Quarantine {
            validator: quarantine.validator,
            begin: quarantine.begin,
            end: quarantine.end,
        })
        .collect()
}
