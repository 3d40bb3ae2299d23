//! Runs several engines in one process, with real stores and keys and an in-memory network.

mod snapshots;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock, mpsc};
use std::time::Duration;

use cybermesh_consensus::retention::Retention;
use cybermesh_consensus::{Config, Outbound, codec};
use cybermesh_engine::{
    CertifiedHead, DiskReading, Engine, EngineError, EngineParts, InboundSink, ItemSender,
    NodeState,
};
use cybermesh_executor::block::genesis::GenesisState;
use cybermesh_fixtures::chain::Chain;
use cybermesh_fixtures::cluster::{self, Member};
use cybermesh_fixtures::keys::{NamedSigner, seed};
use cybermesh_fixtures::vectors::governed;
use cybermesh_keys::{Fast, KeyRole, KeySet, Signer, sign_statement};
use cybermesh_proto::consensus::{AttestationStatement, HeartbeatStatement, ItemKind, Validator};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::{Algorithm, Scheme};
use cybermesh_proto::message::pb::control::v1::GovernanceTransaction;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::network::{
    Destination, MessageAcceptance, MessageId, Network, NetworkEvent, Peer, RawMessage, Removed,
};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::{Fixed, encode_canonical};
use cybermesh_proto::{DecisionHash, Epoch, Height, TimeUs, ValidatorIndex, View};
use cybermesh_state::{
    InitialState, InstanceId, MemoryBudget, Owner, PayloadStore, RecordFile, StateStore,
};
use cybermesh_support::{Wait, raise_file_limit};
use tempfile::TempDir;

/// The timeout that fails a hanging test.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The default submitter of the tests.
pub const CLIENT: ItemSender = ItemSender::Connection(0);

/// The in-memory network, which can isolate nodes.
#[derive(Default)]
pub struct Switch {
    sinks: RwLock<Vec<Option<InboundSink>>>,
    keys: Vec<Fixed<32>>,
    isolated: Mutex<BTreeSet<usize>>,
    /// The kind of the messages that the nodes send in vain.
    lost: Mutex<Option<Kind>>,
    /// Whether a node penalized a peer. The penalizing thread panics.
    penalized: AtomicBool,
    /// The receiver of the next piece of a snapshot.
    piece: Mutex<Option<mpsc::SyncSender<Arc<[u8]>>>>,
    /// The receiver of all sync requests, if the test answers them instead of the nodes.
    requests: Mutex<Option<mpsc::SyncSender<Arc<[u8]>>>>,
}

/// The connection of one node to the switch.
struct SwitchPort {
    switch: Arc<Switch>,
    me: usize,
    /// The network keys of the node's validators, which receive its broadcasts.
    members: RwLock<Vec<Fixed<32>>>,
}

fn peer(index: usize) -> Peer {
    Peer(u32::try_from(index).unwrap())
}

impl Switch {
    /// Returns the event that announces a new link to this node.
    fn connected(&self, index: usize) -> NetworkEvent {
        NetworkEvent::Connected(peer(index), self.keys[index])
    }

    fn deliver(&self, from: usize, to: usize, kind: Kind, bytes: &Arc<[u8]>) {
        let isolated = self.isolated.lock().unwrap();
        if from == to || isolated.contains(&from) || isolated.contains(&to) {
            return;
        }
        drop(isolated);
        assert!(
            bytes.len() <= kind.bytes_max(),
            "{} bytes of {}",
            bytes.len(),
            kind.name()
        );
        if let Some(Some(sink)) = self.sinks.read().unwrap().get(to) {
            let from = peer(from);
            sink.on_event(NetworkEvent::Message(RawMessage {
                from,
                kind,
                bytes: bytes.to_vec(),
                gossip_id: None,
            }));
        }
    }
}

impl Network for SwitchPort {
    fn send(&self, to: Destination, kind: Kind, bytes: Arc<[u8]>) {
        // Only the test asks for snapshots, so it gets every piece.
        if kind == Kind::SnapshotResponse {
            self.switch
                .piece
                .lock()
                .unwrap()
                .take()
                .unwrap()
                .send(bytes)
                .unwrap();
            return;
        }
        if kind == Kind::SyncRequest
            && let Some(requests) = &*self.switch.requests.lock().unwrap()
        {
            requests.send(bytes).unwrap();
            return;
        }
        if *self.switch.lost.lock().unwrap() == Some(kind) {
            return;
        }

        match to {
            Destination::All => {
                let members = self.members.read().unwrap().clone();
                for key in members {
                    self.send(Destination::Member(key), kind, Arc::clone(&bytes));
                }
            }
            Destination::Peer(peer) => self.switch.deliver(self.me, peer.0 as usize, kind, &bytes),
            Destination::Member(key) => {
                if let Some(to) = self.switch.keys.iter().position(|known| *known == key) {
                    self.switch.deliver(self.me, to, kind, &bytes);
                }
            }
        }
    }

    fn report_validation(&self, _: MessageId, _: MessageAcceptance) {}

    fn set_members(&self, members: Vec<Validator>, _: Vec<Removed>) {
        *self.members.write().unwrap() = members.iter().map(|member| member.libp2p).collect();
    }

    fn penalize(&self, peer: Peer) {
        self.switch.penalized.store(true, Ordering::Release);
        panic!("node {} penalizes {peer:?}", self.me);
    }
}

/// The engines of one chain.
pub struct Cluster {
    /// The retention of the nodes that start from now on.
    pub retention: Retention,
    pub genesis: Arc<TrustedGenesis>,
    pub producer: NamedSigner,
    pub nodes: Vec<Option<Engine>>,
    /// The metrics of the node that started last.
    pub metrics: prometheus::Registry,
    members: Vec<Member>,
    /// Whether each node is still recovering from a lost store.
    lost: Vec<Arc<AtomicBool>>,
    switch: Arc<Switch>,
    directory: TempDir,
}

fn memory() -> MemoryBudget {
    MemoryBudget::new(8 * 1024 * 1024, 8 * 1024 * 1024)
}

impl Cluster {
    /// Starts four validators.
    pub fn start() -> Self {
        Self::start_of(4)
    }

    /// Starts `n` validators.
    pub fn start_of(n: usize) -> Self {
        Self::start_with(n, 0)
    }

    /// Starts `n` validators, and prepares `spare` stopped nodes that are not in the genesis.
    pub fn start_with(n: usize, spare: usize) -> Self {
        raise_file_limit();
        let members = cluster::members("engine", n + spare);
        let producer = NamedSigner::new("detector", &[Algorithm::Ed25519, Algorithm::MlDsa44]);
        let mut genesis = cluster::genesis(
            &members[..n],
            Scheme::Hybrid,
            &[(producer.key_list(), "detector")],
        );
        genesis.time_us = now();
        let genesis = Arc::new(TrustedGenesis::from_local(genesis, &Fast).unwrap());
        let keys = members.iter().map(|member| member.entry.libp2p).collect();
        let all = n + spare;
        let switch = Switch {
            sinks: RwLock::new((0..all).map(|_| None).collect()),
            keys,
            ..Switch::default()
        };
        let directory = TempDir::new().unwrap();
        let mut cluster = Self {
            retention: Retention::FULL_HISTORY,
            genesis,
            producer,
            nodes: (0..all).map(|_| None).collect(),
            metrics: prometheus::Registry::new(),
            members,
            lost: (0..all).map(|_| Arc::default()).collect(),
            switch: Arc::new(switch),
            directory,
        };

        for index in 0..all {
            cluster.make_home(index);
        }
        cluster.start_nodes(0..n);
        cluster
    }

    fn owner(&self, index: usize) -> Owner {
        Owner {
            chain: self.genesis.chain(),
            instance: InstanceId([u8::try_from(index).unwrap(); 16]),
        }
    }

    fn home(&self, index: usize) -> std::path::PathBuf {
        self.directory.path().join(index.to_string())
    }

    fn make_home(&self, index: usize) {
        let home = self.home(index);
        let owner = self.owner(index);
        std::fs::create_dir(&home).unwrap();
        RecordFile::create(&home.join("safety"), &owner).unwrap();
        PayloadStore::create(&home.join("payload"), &owner, &memory()).unwrap();
        self.make_state(index);
    }

    fn make_state(&self, index: usize) {
        let home = self.home(index);
        let owner = self.owner(index);
        let first = GenesisState::new(&self.genesis).unwrap();
        let block = self.genesis.genesis().first_header().id();
        let first = InitialState {
            writes: &first.writes,
            tree: &first.tree,
            block,
        };
        StateStore::create(&home.join("state"), &owner, &memory(), &first).unwrap();
    }

    /// Resets the state store of a stopped node to the genesis, and keeps its other stores.
    pub fn lose_state(&self, index: usize) {
        std::fs::remove_dir_all(self.home(index).join("state")).unwrap();
        self.make_state(index);
        self.lost[index].store(true, Ordering::Release);
    }

    /// Opens the stores of a stopped node.
    pub fn stores(&self, index: usize) -> (StateStore, PayloadStore) {
        let home = self.home(index);
        let owner = self.owner(index);
        let state = StateStore::open(&home.join("state"), &owner, &memory()).unwrap();
        (
            state,
            PayloadStore::open(&home.join("payload"), &owner, &memory()).unwrap(),
        )
    }

    /// Returns whether a node is still recovering from a lost store.
    pub fn is_recovering(&self, index: usize) -> bool {
        self.lost[index].load(Ordering::Acquire)
    }

    /// Copies the payload store of a node that is down.
    pub fn copy_payload(&self, index: usize) {
        let copy = self.home(index).join("copy");
        std::fs::create_dir(&copy).unwrap();
        for file in std::fs::read_dir(self.home(index).join("payload")).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), copy.join(file.file_name())).unwrap();
        }
    }

    /// Replaces the payload store of a stopped node with its earlier copy.
    pub fn put_payload_back(&self, index: usize) {
        let store = self.home(index).join("payload");
        std::fs::remove_dir_all(&store).unwrap();
        std::fs::rename(self.home(index).join("copy"), store).unwrap();
    }

    /// Starts a node from its stores.
    pub fn start_node(&mut self, index: usize) {
        self.try_start(index).unwrap();
    }

    pub fn start_nodes(&mut self, indexes: impl IntoIterator<Item = usize>) {
        for index in indexes {
            self.start_node(index);
        }
    }

    /// Starts a node from its stores, or returns the error.
    pub fn try_start(&mut self, index: usize) -> Result<(), EngineError> {
        let home = self.home(index);
        let owner = self.owner(index);
        let lost = Arc::clone(&self.lost[index]);
        self.metrics = prometheus::Registry::new();
        let engine = Engine::start(EngineParts {
            genesis: Arc::clone(&self.genesis),
            signer: Arc::new(production_signer(&self.members[index])),
            // Idle blocks every second keep the tests short.
            core: Config {
                base_idle: Duration::from_secs(3),
                idle_block: Duration::from_secs(1),
                ..Config::default()
            },
            record: RecordFile::open(&home.join("safety"), &owner).unwrap(),
            retention: self.retention,
            lost_store: self.is_recovering(index),
            on_recovered: Box::new(move || {
                lost.store(false, Ordering::Release);
                Ok(())
            }),
            payload: PayloadStore::open(&home.join("payload"), &owner, &memory()).unwrap(),
            state: StateStore::open(&home.join("state"), &owner, &memory()).unwrap(),
            network: Arc::new(SwitchPort {
                switch: Arc::clone(&self.switch),
                me: index,
                members: RwLock::default(),
            }),
            workers: 1,
            disk: Box::new(|| {
                Ok(DiskReading {
                    free: u64::MAX,
                    reserve: 0,
                })
            }),
            metrics: self.metrics.clone(),
        })?;
        self.switch.sinks.write().unwrap()[index] = Some(engine.inbound_sink());
        for other in 0..self.members.len() {
            if let Some(running) = &self.nodes[other] {
                running
                    .inbound_sink()
                    .on_event(self.switch.connected(index));
                engine.inbound_sink().on_event(self.switch.connected(other));
            }
        }
        self.nodes[index] = Some(engine);
        Ok(())
    }

    /// Stops a node and keeps its stores.
    pub fn stop_node(&mut self, index: usize) {
        self.switch.sinks.write().unwrap()[index] = None;
        self.nodes[index].take().unwrap().stop();
    }

    pub fn stop_nodes(&mut self, indexes: impl IntoIterator<Item = usize>) {
        for index in indexes {
            self.stop_node(index);
        }
    }

    /// Drops all messages from and to a node, whose links stay open.
    pub fn isolate(&self, index: usize) {
        self.switch.isolated.lock().unwrap().insert(index);
    }

    pub fn end_isolation(&self, index: usize) {
        self.switch.isolated.lock().unwrap().remove(&index);
    }

    /// Drops all messages of one kind, or of none.
    pub fn lose(&self, kind: Option<Kind>) {
        *self.switch.lost.lock().unwrap() = kind;
    }

    /// Diverts all sync requests to the test, which must keep the receiver while nodes run.
    pub fn intercept_requests(&self) -> mpsc::Receiver<Arc<[u8]>> {
        let (sender, receiver) = mpsc::sync_channel(1024);
        *self.switch.requests.lock().unwrap() = Some(sender);
        receiver
    }

    /// Returns an empty chain on which a test signs anything with the keys of the first validators.
    pub fn stolen_keys(&self) -> Chain {
        let validators = self.genesis.committee().set.n();
        let genesis = self.genesis.genesis().clone();
        Chain::new(genesis, self.members[..validators].to_vec())
    }

    /// Delivers an attestation of `author` to node 0.
    pub fn attest(&self, author: usize, statement: AttestationStatement) {
        let index = ValidatorIndex::new(author).unwrap();
        let signer = &*self.members[author].signer;
        let signed = sign_statement(statement, index, Scheme::Hybrid, signer).unwrap();
        self.send_raw(author, 0, Kind::Attestation, &encode_canonical(&signed));
    }

    /// The entry of a joining member in a change of validators.
    pub fn validator_entry(&self, index: usize) -> Vec<u8> {
        encode_canonical(&self.members[index].entry)
    }

    /// Reports to a node that its link to `other` was established.
    pub fn link(&self, index: usize, other: usize) {
        self.node(index)
            .inbound_sink()
            .on_event(self.switch.connected(other));
    }

    /// Reports to a node that its link to `other` was closed.
    pub fn unlink(&self, index: usize, other: usize) {
        self.node(index)
            .inbound_sink()
            .on_event(NetworkEvent::Disconnected(peer(other)));
    }

    /// Delivers arbitrary bytes from one node to another.
    pub fn send_raw(&self, from: usize, to: usize, kind: Kind, bytes: &[u8]) {
        self.switch.deliver(from, to, kind, &bytes.into());
    }

    /// Returns a signed heartbeat of `author` with the given time.
    pub fn heartbeat(&self, author: usize, time_us: TimeUs) -> (Kind, Vec<u8>) {
        let statement = HeartbeatStatement {
            chain: self.genesis.chain(),
            epoch: Epoch::ZERO,
            view: View::ZERO,
            certified_height: Height::ZERO,
            certified_hash: DecisionHash(self.genesis.chain().0),
            time_us,
        };
        let index = ValidatorIndex::new(author).unwrap();
        let signer = &*self.members[author].signer;
        let signed = sign_statement(statement, index, Scheme::Hybrid, signer).unwrap();
        codec::encode(&Outbound::Heartbeat(signed))
    }

    /// Returns whether any node has penalized a peer.
    pub fn penalized(&self) -> bool {
        self.switch.penalized.load(Ordering::Acquire)
    }

    pub fn node(&self, index: usize) -> &Engine {
        self.nodes[index].as_ref().unwrap()
    }

    /// A signed event of the producer, dated now.
    pub fn event(&self, seq: u64) -> Vec<u8> {
        let mut event = cybermesh_fixtures::events::anomaly(&self.producer, seq);
        event.created_at_ms = now().ms();
        cybermesh_fixtures::events::signed(&event, &self.producer)
    }

    /// Submits an event to a node and returns its id.
    pub async fn submit(&self, index: usize, seq: u64) -> cybermesh_proto::ItemId {
        let engine = self.node(index).handle().clone();
        engine
            .submit(CLIENT, ItemKind::Event, self.event(seq))
            .await
            .unwrap()
            .id
    }

    /// Submits a governance action signed by two of the three administrators.
    pub async fn govern(&self, action: Action) -> cybermesh_proto::ItemId {
        let transaction = GovernanceTransaction {
            chain: self.genesis.chain().0.as_bytes().to_vec(),
            valid_until_ms: self.genesis.genesis().time_us.ms() + 86_400_000,
            nonce: vec![1; 16],
            reason: "a test".into(),
            action: Some(action),
        };
        let signed = governed(&transaction, &["admin-1", "admin-2"]);
        self.node(0)
            .handle()
            .submit(CLIENT, ItemKind::Governance, signed)
            .await
            .unwrap()
            .id
    }

    /// Waits until the certified head of a node meets a condition.
    pub async fn until(
        &self,
        index: usize,
        condition: impl FnMut(&CertifiedHead) -> bool,
    ) -> CertifiedHead {
        let mut certified = self.node(index).handle().certified.clone();
        let waited = tokio::time::timeout(TIMEOUT, certified.wait_for(condition)).await;
        *waited
            .unwrap_or_else(|_| {
                panic!(
                    "node {index} hangs: {:?}",
                    self.node(index).handle().status.borrow()
                )
            })
            .unwrap()
    }

    /// Polls a condition that has no notification.
    pub async fn poll_until(&self, mut condition: impl FnMut() -> bool) {
        let wait = Wait::begin();
        while !condition() {
            assert!(wait.goes_on().await, "the condition stays false");
        }
    }

    pub async fn until_ready(&self, index: usize) {
        self.poll_until(|| self.node(index).handle().status.borrow().state == NodeState::Ready)
            .await;
    }

    /// Returns whether a node is not ready, for a reason that contains these words.
    pub fn is_waiting(&self, index: usize, words: &str) -> bool {
        let status = self.node(index).handle().status.borrow();
        matches!(&status.state, NodeState::Waiting(reason) if reason.contains(words))
    }

    /// Waits until a node is not ready, for a reason that contains these words.
    pub async fn until_waiting(&self, index: usize, words: &str) {
        self.poll_until(|| self.is_waiting(index, words)).await;
    }

    /// Returns the metrics of the node that started last, as Prometheus reads them.
    pub fn metrics_text(&self) -> String {
        prometheus::TextEncoder::new()
            .encode_to_string(&self.metrics.gather())
            .unwrap()
    }

    /// Stops all running nodes.
    pub fn stop(mut self) {
        for index in 0..self.nodes.len() {
            if self.nodes[index].is_some() {
                self.stop_node(index);
            }
        }
    }
}

pub fn now() -> TimeUs {
    let since = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    TimeUs::new(u64::try_from(since.as_micros()).unwrap())
}

/// Returns the member's keys as a node loads them. The fixtures' deterministic signer is several
/// times slower.
fn production_signer(member: &Member) -> KeySet {
    // The third key identifies a network peer, which these tests don't use.
    let algorithms = [Algorithm::Ed25519, Algorithm::MlDsa65, Algorithm::MlDsa44];
    let seed_of = |nth: usize| seed(member.entry.name.as_str(), algorithms[nth]);
    let keys = KeySet::from_seeds(KeyRole::Validator, Algorithm::MlDsa65, seed_of).unwrap();
    assert_eq!(keys.key_list(), member.signer.key_list());
    keys
}
