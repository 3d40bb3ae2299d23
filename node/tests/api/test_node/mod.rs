//! A test node with real stores, executor and keys, but no network or consensus. The node owns all
//! validator keys and decides blocks immediately.
#![allow(dead_code)] // The benchmarks use only some of the helpers.

pub mod agents;
pub mod rights;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use cybermesh_client::{Channels, Cluster, Endpoint, Sent};
use cybermesh_effects::policies::{TRUSTED, compiled};
use cybermesh_engine::{
    Admitted, CertifiedHead, EngineHandle, NodeState, Status, Submission, Submissions,
};
use cybermesh_executor::block::genesis::GenesisState;
use cybermesh_executor::block::{DecodedBatch, Parent, apply};
use cybermesh_executor::context::secret::Secret;
use cybermesh_executor::tree::Tree;
use cybermesh_fixtures::cluster::{Member, genesis, members, producer};
use cybermesh_fixtures::events::{anomaly, bundle};
use cybermesh_fixtures::keys::NamedSigner;
use cybermesh_keys::{Fast, Signer as _, sign_statement};
use cybermesh_model::chain::Chain;
use cybermesh_model::rows::{Mode, Policies, Space, decode, keys};
use cybermesh_node_api::access::AccessSettings;
use cybermesh_node_api::audit::Recorder;
use cybermesh_node_api::{Shared, bind, serve};
use cybermesh_proto::consensus::*;
use cybermesh_proto::domain::Domain;
use cybermesh_proto::genesis::{Genesis, Reach, TopicPartitions, TrustedGenesis};
use cybermesh_proto::keys::{Algorithm, KeyList, Scheme};
use cybermesh_proto::message::pb::control::v1 as control;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::message::signature_list;
use cybermesh_proto::pae::pae;
use cybermesh_proto::wire::{List, Text, encode_canonical};
use cybermesh_proto::{
    BatchSeq, ChainId, Count, DecisionHash, Height, ItemId, TimeUs, ValidatorIndex,
};
use cybermesh_service::Failure;
use cybermesh_service::listen::ApiSettings;
use cybermesh_state::{
    Commit, Horizon, InitialState, InstanceId, MemoryBudget, Owner, Payload, PayloadStore,
    StateStore,
};
use cybermesh_support::TIMEOUT;
use prometheus::IntCounter;
use prost::Message as _;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot, watch};

/// The test node's validators, chain head and stores.
pub struct Node {
    pub genesis: Arc<TrustedGenesis>,
    pub producer: NamedSigner,
    pub payload: Arc<PayloadStore>,
    /// The most items in a batch.
    pub batch_items: usize,
    /// The payload store gets only this many batches of a block.
    pub stored_batches: usize,
    /// The time from which each height takes one second.
    pub began_us: u64,
    chain: Chain,
    members: Vec<Member>,
    committee: Committee,
    qc: Qc,
    parent: Parent,
    anchor: CertifiedHead,
    /// The height from which the store keeps all versions, however old they are.
    pinned: Option<Height>,
    store: StateStore,
    certified: watch::Sender<CertifiedHead>,
    pub status: watch::Sender<Status>,
    submissions: mpsc::Receiver<Submission>,
    pub engine: EngineHandle,
    _directory: TempDir,
}

/// Builds a genesis whose producers are in the group `trusted`.
fn first(
    members: &[Member],
    producers: &[(&KeyList, &str)],
    more_types: &[&str],
) -> TrustedGenesis {
    let plain = genesis(members, Scheme::Ed25519, producers);
    let registry = plain.registry.iter().cloned().map(|mut key| {
        key.standing_bp = 10_000;
        key.reach = Reach::AllTenants;
        key.groups = List::truncated(Text::new("trusted"));
        let mut types = [&["Anomaly.*", "Rule.*"], more_types].concat();
        types.sort_unstable();
        let types = types.into_iter();
        key.types = List::new(types.map(|pattern| Text::new(pattern).unwrap()).collect()).unwrap();
        key
    });
    let registry = List::new(registry.collect()).unwrap();
    TrustedGenesis::from_local(
        Genesis {
            topics: TopicPartitions::all(1),
            registry,
            ..plain
        },
        &Fast,
    )
    .unwrap()
}

/// Returns the state of the genesis with the policy [`TRUSTED`], so that a finding in the first
/// block makes a rule.
fn first_state(genesis: &TrustedGenesis) -> GenesisState {
    let plain = GenesisState::new(genesis).unwrap();
    let mut rows = BTreeMap::from_iter(plain.writes);
    let key = keys::subtree(Space::Policies, "*");
    let policies: Policies = decode(&key, rows[&key].as_ref().unwrap()).unwrap();
    let revision = policies.next(compiled(TRUSTED), Mode::Enabled);
    rows.insert(
        keys::revision("*", revision.number),
        Some(encode_canonical(&revision)),
    );
    rows.insert(
        key,
        Some(encode_canonical(&policies.with(revision).unwrap())),
    );

    let writes = Vec::from_iter(rows);
    let secret = Secret::first(genesis.genesis());
    let tree = Tree::default()
        .update(&writes, |subtree| secret.salt(Height::ZERO, subtree))
        .unwrap();
    let parent = Parent {
        state_root: tree.tree.root(),
        ..plain.parent
    };
    GenesisState {
        writes,
        tree,
        parent,
    }
}

impl Node {
    pub fn new() -> Self {
        Self::with_keys(&[], &[])
    }

    /// Creates a node whose genesis gives these keys, each with its owner, the rights of the node's
    /// producer.
    /// All keys may also sign `more_types`.
    pub fn with_keys(keys: &[(&KeyList, &str)], more_types: &[&str]) -> Self {
        Self::create(
            &MemoryBudget::new(8 * 1024 * 1024, 8 * 1024 * 1024),
            keys,
            more_types,
        )
    }

    /// Creates a node with the given memory budget for its stores.
    pub fn with(memory: &MemoryBudget) -> Self {
        Self::create(memory, &[], &[])
    }

    fn create(memory: &MemoryBudget, keys: &[(&KeyList, &str)], more_types: &[&str]) -> Self {
        cybermesh_support::raise_file_limit();
        let (directory, members) = (TempDir::new().unwrap(), members("node", 4));
        let producer = producer("det-1", Algorithm::MlDsa44);
        let trusted = Arc::new(first(
            &members,
            &[&[(producer.key_list(), "det-1")][..], keys].concat(),
            more_types,
        ));
        let owner = Owner {
            chain: trusted.chain(),
            instance: InstanceId([1; 16]),
        };
        let state = first_state(&trusted);
        let block = trusted.genesis().first_header().id();
        let first = InitialState {
            writes: &state.writes,
            tree: &state.tree,
            block,
        };
        let (state_path, payload_path) = (
            directory.path().join("state"),
            directory.path().join("payload"),
        );
        StateStore::create(&state_path, &owner, memory, &first).unwrap();
        PayloadStore::create(&payload_path, &owner, memory).unwrap();
        let store = StateStore::open(&state_path, &owner, memory).unwrap();
        let payload = Arc::new(PayloadStore::open(&payload_path, &owner, memory).unwrap());
        let anchor = CertifiedHead {
            height: Height::ZERO,
            decision: DecisionHash(trusted.chain().0),
            time_us: trusted.genesis().time_us,
        };
        let (certified, newest) = watch::channel(anchor);
        let (status, status_rx) = watch::channel(Status {
            linked: vec![members[1].entry.libp2p.0],
            ..Status::new(NodeState::Ready)
        });
        let queue = Submissions::new(IntCounter::new("refused", "Refused items").unwrap());
        let (reader, store_of_payload) = (store.reader().clone(), Arc::clone(&payload));
        let engine = EngineHandle::new(
            Arc::clone(&trusted),
            reader,
            store_of_payload,
            newest,
            status_rx,
            queue.clone(),
        );
        Self {
            began_us: anchor.time_us.get(),
            chain: Chain::new(&trusted),
            committee: trusted.committee(),
            qc: Qc::of_root(&trusted.committee()),
            parent: state.parent,
            genesis: trusted,
            producer,
            payload,
            members,
            anchor,
            pinned: None,
            batch_items: usize::MAX,
            stored_batches: usize::MAX,
            store,
            certified,
            status,
            submissions: forwarded(queue),
            engine,
            _directory: directory,
        }
    }

    pub fn chain_id(&self) -> ChainId {
        self.genesis.chain()
    }

    /// Returns the producer's event number `seq`, which reports a fixed address with the highest
    /// severity.
    pub fn event(&self, seq: u64) -> Item {
        self.event_with(seq, |_| {})
    }

    pub fn event_with(&self, seq: u64, change: impl Fn(&mut Event)) -> Item {
        self.bundle_with(seq..=seq, change)
    }

    /// Returns a bundle of the producer's events with these numbers.
    pub fn bundle_with(&self, seqs: RangeInclusive<u64>, change: impl Fn(&mut Event)) -> Item {
        let event = |seq| {
            let mut event = anomaly(&self.producer, seq);
            (event.severity_id, event.confidence_bp) = (6, 10_000);
            event.entity_value = "203.0.113.7".into();
            event.created_at_ms = cybermesh_fixtures::cluster::GENESIS_TIME_US / 1000 + seq;
            change(&mut event);
            event
        };
        ItemKind::Event
            .item(bundle(&self.producer, &seqs.map(event).collect::<Vec<_>>()))
            .unwrap()
    }

    /// Decides a block of 6 MB: 25 batches, each with a bundle of 4 large events.
    pub fn decide_large(&mut self) -> Decision {
        let enlarge = |event: &mut Event| {
            event.payload = vec![b' '; 60_000].into();
            event.content_sha256 = cybermesh_proto::hash::sha256(&[&event.payload])
                .as_bytes()
                .to_vec();
        };
        self.batch_items = 1;
        self.decide(
            (0..25)
                .map(|nth| self.bundle_with(4 * nth + 1..=4 * nth + 4, enlarge))
                .collect(),
        )
    }

    /// Returns a governance transaction signed by two of the three administrators.
    pub fn governance_item(&self, action: Action) -> Item {
        let transaction = control::GovernanceTransaction {
            chain: self.chain_id().0.as_bytes().to_vec(),
            valid_until_ms: self.began_us / 1000 + 80 * 86_400_000,
            nonce: vec![7; 16],
            reason: "a larger cluster".into(),
            action: Some(action),
        };
        let transaction = transaction.encode_to_vec();
        let message = pae(Domain::GOVERNANCE, &transaction);
        let signatures_of = |name: &str| {
            let named = NamedSigner::validator(name);
            signature_list(named.key_list().kid(), named.sign(&message).unwrap())
        };
        let mut signatures: Vec<_> = ["admin-1", "admin-2"]
            .into_iter()
            .flat_map(signatures_of)
            .collect();
        signatures.sort_by(|a, b| (&a.kid, a.alg).cmp(&(&b.kid, b.alg)));
        ItemKind::Governance
            .item(
                control::SignedGovernance {
                    transaction,
                    signatures,
                }
                .encode_to_vec(),
            )
            .unwrap()
    }

    /// Returns a transaction that adds `node-5` as a validator.
    pub fn fifth_validator(&self) -> Item {
        self.next_validator(5)
    }

    /// Returns a transaction that adds the n-th validator.
    pub fn next_validator(&self, n: usize) -> Item {
        let add = vec![encode_canonical(&members("node", n)[n - 1].entry)];
        self.governance_item(Action::ChangeValidators(control::ChangeValidators {
            remove: Vec::new(),
            add,
        }))
    }

    /// Decides a block of these items and certifies it.
    pub fn decide(&mut self, items: Vec<Item>) -> Decision {
        let decision = self.apply(items);
        self.certify(&decision);
        decision
    }

    /// Decides and applies a block without certifying it.
    pub fn apply(&mut self, items: Vec<Item>) -> Decision {
        let batches: Vec<_> = items
            .chunks(self.batch_items)
            .map(|items| self.batch(items.to_vec()))
            .collect();
        let references: Vec<_> = batches.iter().map(reference).collect();
        let header = self.header(&references);
        let block = Block {
            header,
            qc: self.qc.clone(),
            batches: List::new(references.clone()).unwrap(),
        };
        let id = block.header.id();
        let bytes: Vec<_> = batches
            .iter()
            .map(|batch| (batch.header.id(), encode_canonical(batch)))
            .collect();
        let mut payloads: Vec<_> = bytes
            .iter()
            .map(|(id, bytes)| Payload::Batch(block.header.height, *id, bytes))
            .collect();
        payloads.truncate(self.stored_batches);
        let encoded = encode_canonical(&block);
        payloads.push(Payload::Block(block.header.height, id, &encoded));
        self.payload.put(&payloads).unwrap();
        let ready: Vec<_> = batches
            .iter()
            .map(|batch| DecodedBatch::new(batch).unwrap())
            .collect();
        let applied = apply(
            &self.store,
            &self.chain,
            &Fast,
            &self.parent,
            &block.header,
            &ready,
        )
        .unwrap();
        let batches = references.as_slice();
        let commit = Commit {
            applied: &applied,
            header: &block.header,
            batches,
            synced_generation: self.store.reader().synced_generation(),
            certified: self.pinned.unwrap_or(self.anchor.height),
        };
        self.store.commit(&commit).unwrap();
        self.parent = Parent::of(&applied.decision);
        self.qc = self.certified_block(&block.header);
        self.status
            .send_modify(|status| status.applied = applied.decision.height);
        if let Some(next) = applied.next {
            self.change_epoch(&applied.decision, next);
        }
        applied.decision
    }

    /// Goes on with other stores of the same height, as a node does after a join.
    pub fn replace_stores(&mut self, (store, payload): (StateStore, PayloadStore)) {
        (self.store, self.payload) = (store, Arc::new(payload));
        self.engine.state = self.store.reader().clone();
        self.engine.payload = Arc::clone(&self.payload);
    }

    /// Keeps the rows of the present height and of all later ones. Otherwise, a height stays for
    /// ten more blocks.
    pub fn keep_versions(&mut self) {
        self.pinned = Some(self.anchor.height);
    }

    /// Prunes the blocks with their undo records, and the events, below these heights.
    pub fn prune(&mut self, blocks: u64, journal: u64) {
        let blocks = Height::new(blocks);
        self.store
            .prune(&Horizon {
                blocks,
                undo: blocks,
                journal: Height::new(journal),
            })
            .unwrap();
    }

    /// Stores the certificate of a decision and publishes the new certified height.
    pub fn certify(&mut self, decision: &Decision) {
        let certificate = self.certificate(decision);
        let bytes = encode_canonical(&certificate);
        self.payload
            .put(&[Payload::Certificate(decision.height, &bytes)])
            .unwrap();
        let (height, time_us) = (decision.height, decision.time_us);
        self.anchor = CertifiedHead {
            height,
            decision: decision.hash(),
            time_us,
        };
        self.certified.send_replace(self.anchor);
        self.status.send_modify(|status| status.certified = height);
    }

    fn change_epoch(&mut self, decision: &Decision, next: ValidatorSet) {
        let certificate = self.certificate(decision);
        let epoch_change = EpochChange {
            decision: decision.clone(),
            certificate,
            next: next.clone(),
        };
        let bytes = encode_canonical(&epoch_change);
        self.payload
            .put(&[Payload::EpochChange(decision.epoch, &bytes)])
            .unwrap();
        self.committee = self.committee.after(decision, next);
        self.members = members("node", self.committee.set.n());
        self.qc = Qc::of_root(&self.committee);
        self.status
            .send_modify(|status| status.epoch = decision.epoch.next());
    }

    /// Signs a certificate with the validators of the decision's epoch, which is the current or the
    /// previous epoch.
    fn certificate(&self, decision: &Decision) -> DecisionCertificate {
        let statement = AttestationStatement::of(decision);
        // Each epoch appends one validator, so the previous set is a prefix of the current set.
        let n = self.members.len() - usize::from(decision.epoch != self.committee.epoch);
        let attestations = self.quorum(&statement, n);
        DecisionCertificate {
            epoch: decision.epoch,
            view: decision.view,
            height: decision.height,
            decision: decision.hash(),
            attestations,
        }
    }

    fn certified_block(&self, header: &Header) -> Qc {
        let (chain, epoch, view, height, block) = (
            header.chain,
            header.epoch,
            header.view,
            header.height,
            header.id(),
        );
        let votes = self.quorum(
            &VoteStatement {
                chain,
                epoch,
                view,
                height,
                block,
            },
            self.members.len(),
        );
        Qc {
            epoch,
            view,
            height,
            block,
            votes,
        }
    }

    fn quorum<S: Statement + Clone>(&self, statement: &S, n: usize) -> QuorumSignatures {
        let signature = |index: usize| {
            let author = ValidatorIndex::new(index).unwrap();
            let signer = self.members[index].signer_for(Scheme::Ed25519);
            (
                author,
                sign_statement(statement.clone(), author, Scheme::Ed25519, signer)
                    .unwrap()
                    .signature,
            )
        };
        QuorumSignatures::new((0..quorum(n)).map(signature).collect()).unwrap()
    }

    fn batch(&self, items: Vec<Item>) -> Batch {
        let header = BatchHeader {
            chain: self.chain_id(),
            author: ValidatorIndex::default(),
            epoch: self.committee.epoch,
            batch_seq: BatchSeq::new(self.parent.height.get() + 1),
            reg: self.anchor.height,
            count: Batch::transaction_count(&items),
            bytes: Batch::item_bytes(&items),
            root: Batch::root(&items),
        };
        let signer = self.members[0].signer_for(Scheme::Ed25519);
        let signed =
            sign_statement(header.clone(), header.author, Scheme::Ed25519, signer).unwrap();
        Batch {
            header,
            signature: signed.signature,
            items: List::new(items).unwrap(),
        }
    }

    fn header(&self, batches: &[BatchRef]) -> Header {
        let height = self.parent.height.next();
        Header {
            version: Header::VERSION,
            chain: self.chain_id(),
            epoch: self.committee.epoch,
            height,
            view: self.qc.view.next(),
            parent: self.qc.block,
            qc_hash: self.qc.hash(self.chain_id()),
            proposer: ValidatorIndex::default(),
            time_us: TimeUs::new(self.began_us + 1_000_000 * height.get()),
            payload_root: Proposal::payload_root(batches),
            batch_count: Count::new(batches.len() as u64),
            anchor_height: self.anchor.height,
            anchor_hash: self.anchor.decision,
            left_out: IndexSet::default(),
        }
    }

    /// Admits the next item and never decides it, like a node without a quorum.
    pub async fn admit_only(&mut self) {
        admit(self.submissions.recv().await.unwrap());
    }

    /// Spawns a task that decides all submissions until it is stopped. The task then returns the
    /// node.
    pub fn spawn_deciding(mut self) -> (oneshot::Sender<()>, tokio::task::JoinHandle<Self>) {
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            loop {
                let first = tokio::select! {
                    first = self.submissions.recv() => first.unwrap(),
                    _ = &mut stopped => return self,
                };
                let mut all = vec![first];
                while let Ok(next) = self.submissions.try_recv() {
                    all.push(next);
                }
                let items: Vec<_> = all.into_iter().filter_map(admit).collect();
                if !items.is_empty() {
                    self.decide(items);
                }
            }
        });
        (stop, task)
    }
}

/// Forwards the engine's blocking submission queue to an async channel.
fn forwarded(queue: Submissions) -> mpsc::Receiver<Submission> {
    let (forward, submissions) = mpsc::channel(64);
    std::thread::spawn(move || {
        while let Some(next) = queue.take() {
            if forward.blocking_send(next).is_err() {
                return;
            }
        }
    });
    submissions
}

/// Admits every item that has a valid ID.
fn admit(submission: Submission) -> Option<Item> {
    let item = submission.kind.item(submission.bytes).unwrap();
    let id = item.identity();
    let admitted = id.is_ok();
    // The submitter may have disconnected.
    drop(submission.answer.send(id.map(|id| Admitted {
        id,
        ids: ids_of(&item),
        known: false,
    })));
    admitted.then_some(item)
}

/// Returns the IDs under which the transactions of a valid item get their outcomes.
pub fn ids_of(item: &Item) -> Vec<ItemId> {
    match item.bundle() {
        Some(bundle) => bundle.events().iter().map(|event| event.id()).collect(),
        None => vec![item.identity().unwrap()],
    }
}

fn reference(batch: &Batch) -> BatchRef {
    BatchRef {
        id: batch.header.id(),
        author: batch.header.author,
        batch_seq: batch.header.batch_seq,
    }
}

/// Returns the default access settings, with an audit log in memory.
pub fn shared() -> Shared {
    Shared::new(
        AccessSettings {
            node: agents::node_name(),
            ..AccessSettings::default()
        },
        Recorder::default(),
    )
    .unwrap()
}

/// Serves the gRPC API on a free port until the returned sender is dropped.
pub async fn serve_grpc(engine: EngineHandle) -> (Endpoint, oneshot::Sender<()>) {
    serve_grpc_with(engine, &shared()).await
}

pub async fn serve_grpc_with(
    engine: EngineHandle,
    shared: &Shared,
) -> (Endpoint, oneshot::Sender<()>) {
    let settings = ApiSettings {
        listen: "127.0.0.1:0".parse().unwrap(),
        tls: None,
    };
    let listener = bind(&settings, shared).await.unwrap();
    let endpoint = endpoint_at(&listener.address().to_string());
    let (stop, stopped) = oneshot::channel::<()>();
    tokio::spawn(serve(
        engine,
        cybermesh_node_api::http::AnsweringNode::alone("node-1"),
        listener,
        async move { drop(stopped.await) },
    ));
    (endpoint, stop)
}

/// Submits an item to these nodes.
pub async fn send(nodes: &[Endpoint], chain: ChainId, item: &Item) -> Result<Sent, Failure> {
    let cluster = Cluster::new(chain, nodes.to_vec(), Channels::default());
    cluster
        .submit(item.kind(), item.bytes().to_vec(), TIMEOUT)
        .await
}

pub fn endpoint_at(address: &str) -> Endpoint {
    Endpoint {
        name: "node-1".into(),
        grpc: address.into(),
        http: None,
        admin: None,
        p2p: None,
        pid: None,
    }
}
