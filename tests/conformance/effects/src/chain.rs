//! An in-memory chain that applies each block immediately.

use cybermesh_executor::block::genesis::GenesisState;
use cybermesh_executor::block::{DecodedBatch, Parent, apply};
use cybermesh_executor::context::applied::{Applied, OutboundBody, OutboundRow};
use cybermesh_executor::tree::TreeView as _;
use cybermesh_executor::tree::memory::MemoryStore;
use cybermesh_fixtures::fake::{AcceptAll, key_list, validators};
use cybermesh_model::chain::Chain;
use cybermesh_model::policy::PolicyId;
use cybermesh_model::rows::{Policies, RecentRoots, Row, Space, keys, read};
use cybermesh_proto::consensus::{Batch, BatchHeader, Header, IndexSet, Item};
use cybermesh_proto::genesis::{
    AdministratorSet, Genesis, Limits, Protected, TopicPartitions, TrustedGenesis,
};
use cybermesh_proto::keys::{Scheme, ValidatorSignature};
use cybermesh_proto::merkle::empty_root;
use cybermesh_proto::message::outbox_leaf_hash;
use cybermesh_proto::message::pb::control::v1::Leaf;
use cybermesh_proto::wire::{Fixed, List, Text};
use cybermesh_proto::{
    BatchSeq, Code, Count, DecisionHash, Digest, Epoch, Height, TimeUs, ValidatorIndex, View,
};
use prost::Message as _;

use crate::accounts::Account;
use crate::items::{NETWORK, transactions};
use crate::trap::Trapped;

/// The genesis time of all test chains, in ms (in the year 2026).
pub const BEGIN_MS: u64 = 1_790_000_000_000;

/// The configuration of a test chain.
pub struct Setup {
    /// The registered accounts.
    pub accounts: Vec<Account>,
    /// The protected subjects, as kind and value.
    pub protected: Vec<(&'static str, &'static str)>,
    /// The number of partitions of the outbound topics.
    pub partitions: u32,
    /// The number of validators.
    pub n: usize,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            accounts: Vec::new(),
            protected: Vec::new(),
            partitions: 1,
            n: 4,
        }
    }
}

/// A chain with its state in memory.
#[derive(Clone)]
pub struct TestChain {
    /// The genesis.
    pub trusted: TrustedGenesis,
    /// The constants of the chain.
    pub chain: Chain,
    /// The state.
    pub store: MemoryStore,
    /// The parent of the next block.
    pub parent: Parent,
    /// The epoch of the next block.
    pub epoch: Epoch,
}

impl TestChain {
    /// Returns a last valid time for a transaction: 60 days after the newest block, and different
    /// at each height.
    #[must_use]
    pub fn until_ms(&self) -> u64 {
        let newest = self.row::<RecentRoots>(&keys::recent(self.parent.height));
        let now_ms = newest.map_or(BEGIN_MS, |roots| roots.settled_ms);
        now_ms + 60 * 86_400_000 + self.parent.height.get()
    }

    /// Creates a chain at height 0.
    #[must_use]
    pub fn new(setup: &Setup) -> Self {
        let trusted = TrustedGenesis::from_local(genesis(setup), &AcceptAll).unwrap();
        let first = GenesisState::new(&trusted).unwrap();
        let mut store = MemoryStore::default();
        store.apply(Height::ZERO, &first.tree.tree).unwrap();
        let chain = Chain::new(&trusted);
        Self {
            trusted,
            chain,
            store,
            parent: first.parent,
            epoch: Epoch::ZERO,
        }
    }

    /// The header of the next block.
    #[must_use]
    pub fn header(&self, now_ms: u64) -> Header {
        let height = self.parent.height.next();
        Header {
            version: Header::VERSION,
            chain: self.chain.id,
            epoch: self.epoch,
            height,
            view: View::new(height.get()),
            parent: self.trusted.genesis().first_header().id(),
            qc_hash: Digest::ZERO,
            proposer: ValidatorIndex::default(),
            time_us: TimeUs::new(now_ms * 1000),
            payload_root: empty_root(),
            batch_count: Count::ZERO,
            anchor_height: Height::ZERO,
            anchor_hash: DecisionHash(Digest::ZERO),
            left_out: IndexSet::default(),
        }
    }

    /// Executes the next block without storing its result.
    #[must_use]
    pub fn try_block(&self, now_ms: u64, batches: Vec<Vec<Item>>) -> Applied {
        let decoded: Vec<_> = batches
            .into_iter()
            .map(|items| decoded(self, items))
            .collect();
        apply(
            &Trapped(&self.store),
            &self.chain,
            &AcceptAll,
            &self.parent,
            &self.header(now_ms),
            &decoded,
        )
        .unwrap()
    }

    /// Decides a block of several batches.
    pub fn batches(&mut self, now_ms: u64, batches: Vec<Vec<Item>>) -> Applied {
        let applied = self.try_block(now_ms, batches);
        self.store
            .apply(applied.decision.height, &applied.tree.tree)
            .unwrap();
        self.parent = Parent::of(&applied.decision);
        if applied.next.is_some() {
            self.epoch = self.epoch.next();
        }
        applied
    }

    /// Decides a block of one batch and returns the outcomes.
    pub fn block(&mut self, now_ms: u64, items: Vec<Item>) -> Vec<Code> {
        codes(&self.batches(now_ms, vec![items]))
    }

    /// Returns the current revision of a policy, or 0.
    #[must_use]
    pub fn revision_of(&self, id: &PolicyId) -> u64 {
        let row: Option<Policies> = self.row(&keys::subtree(Space::Policies, id.tenant.as_str()));
        row.unwrap_or_default()
            .named(id.name.as_str())
            .map_or(0, |revision| revision.number)
    }

    /// Reads a row of the current state.
    #[must_use]
    pub fn row<R: Row>(&self, key: &[u8]) -> Option<R> {
        read(&self.store, key).unwrap()
    }

    /// Returns the keys and values of a space in all scopes, ascending by key.
    #[must_use]
    pub fn rows(&self, space: Space) -> Vec<(Vec<u8>, Vec<u8>)> {
        let ids = self
            .store
            .tree()
            .entries()
            .map(|(id, _)| id)
            .filter(|id| Space::of(id) == Some(space));
        let mut rows: Vec<_> = ids
            .flat_map(|id| self.store.tree().rows_from(id, Digest::ZERO))
            .collect();
        rows.sort();
        rows
    }
}

/// The outcomes of a block.
#[must_use]
pub fn codes(applied: &Applied) -> Vec<Code> {
    applied
        .items
        .iter()
        .map(|item| Code::from_number(item.outcome).unwrap())
        .collect()
}

/// Returns the leaf of an outbound row, as a node rebuilds it from the block's items, and checks
/// its hash.
#[must_use]
pub fn outbound_leaf(items: &[Item], applied: &Applied, row: &OutboundRow, now_ms: u64) -> Leaf {
    let leaf = match &row.body {
        OutboundBody::Inline(bytes) => Leaf::decode(bytes.as_slice()).unwrap(),
        OutboundBody::Item { index, .. } => {
            let event = transactions(items)[*index as usize].event().unwrap();
            row.leaf(&event, applied.items[*index as usize].outcome, now_ms)
                .unwrap()
        }
    };
    assert_eq!(outbox_leaf_hash(&leaf), Ok(row.leaf_hash));
    leaf
}

impl TestChain {
    /// The batch of these items in the next block.
    #[must_use]
    pub fn batch(&self, items: Vec<Item>) -> Batch {
        batch(self, items)
    }
}

fn decoded(fixture: &TestChain, items: Vec<Item>) -> DecodedBatch {
    DecodedBatch::new(&batch(fixture, items)).unwrap()
}

fn batch(fixture: &TestChain, items: Vec<Item>) -> Batch {
    let header = BatchHeader {
        chain: fixture.chain.id,
        author: ValidatorIndex::default(),
        epoch: fixture.epoch,
        batch_seq: BatchSeq::ZERO,
        reg: fixture.parent.height,
        count: Batch::transaction_count(&items),
        bytes: Batch::item_bytes(&items),
        root: Batch::root(&items),
    };
    let signature = ValidatorSignature::new(vec![0; 64]).unwrap();
    Batch {
        header,
        signature,
        items: List::new(items).unwrap(),
    }
}

/// The genesis of a setup: Ed25519 validators, three administrators of whom two must agree.
#[must_use]
pub fn genesis(setup: &Setup) -> Genesis {
    let mut keys: Vec<_> = ["admin-1", "admin-2", "admin-3"].map(key_list).to_vec();
    keys.sort_by_key(|key_list| key_list.kid());
    let mut registry: Vec<_> = setup
        .accounts
        .iter()
        .map(|account| account.key.clone())
        .collect();
    registry.sort_by_key(|key| key.key_list.kid());
    let protect = |(kind, value): &(&str, &str)| Protected {
        kind: Text::new(kind).unwrap(),
        value: Text::new(value).unwrap(),
    };
    let mut protected: Vec<_> = setup.protected.iter().map(protect).collect();
    protected.sort();
    Genesis {
        version: Genesis::VERSION,
        network: Text::new(NETWORK).unwrap(),
        nonce: Fixed([7; 32]),
        time_us: TimeUs::new(BEGIN_MS * 1000),
        scheme: Scheme::Ed25519,
        validators: validators(setup.n),
        administrators: AdministratorSet {
            threshold: 2,
            keys: List::new(keys).unwrap(),
        },
        limits: Limits {
            event_bytes: 64 * 1024,
            batch_bytes: 1024 * 1024,
            block_bytes: 16 * 1024 * 1024,
            anchor_lag: 32,
            registry_lag: 128,
        },
        topics: TopicPartitions::all(setup.partitions),
        registry: List::new(registry).unwrap(),
        principals: List::default(),
        protected: List::new(protected).unwrap(),
        // The golden decisions are those of the first release, and every later release must compute
        // them.
        protocol_version: 1,
        continues: None,
    }
}
