//! Starting and ending: the threads, what they own, and in which order they go.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use cybermesh_consensus::{Config, Core, Effect};
use cybermesh_keys::Signer;
use cybermesh_mempool::{Pool, PoolSettings};
use cybermesh_proto::agree::Committee;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::peer::Way;
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{ChainId, DecisionHash, Height, TimeUs, View};
use cybermesh_state::{FoundRecord, PayloadStore, RecordFile, StateReader, StateStore};
use tokio::sync::watch;

use crate::agree::Agree;
use crate::apply::Applier;
use crate::begin::{Beginning, Places};
use crate::clerk::{self, Task};
use crate::committees::Committees;
use crate::desk::MempoolTask;
use crate::door::{CertifiedHead, EngineHandle, NodeState, Status};
use crate::error::EngineError;
use crate::metrics::Metrics;
use crate::network::{Arrival, Network, Verdict};
use crate::wires::{Ends, Letter, Wires};
use crate::{gate, keeper, post};

/// 10 s until an undecided batch is pushed again: who missed it asks for it sooner, and a busy cluster has enough to carry.
const OFFER: Duration = Duration::from_secs(10);
/// 10 ms for each own batch under way: a batch costs every node a millisecond whatever is in it, and under load that is most of
/// what events wait for.
const LINGER: Duration = Duration::from_millis(10);

/// What an engine is made of.
pub struct EngineParts {
    /// The chain.
    pub genesis: Arc<TrustedGenesis>,
    /// The validator's key.
    pub signer: Arc<dyn Signer>,
    /// Times of the core.
    pub core: Config,
    /// The file of the safety record, and what was found in it.
    pub record: (RecordFile, FoundRecord),
    /// Whether a store was lost, and how to forget that once everything is held again.
    pub lost_store: bool,
    /// Called when everything that was lost is held again; its error ends the engine.
    pub on_recovered: Box<dyn FnMut() -> Result<(), String> + Send>,
    /// Batches, blocks, certificates.
    pub payload: PayloadStore,
    /// The state.
    pub state: StateStore,
    /// The network.
    pub network: Arc<dyn Network>,
    /// How many threads check batches; 1 where several nodes share a machine.
    pub workers: usize,
    /// Where metrics are registered.
    pub metrics: prometheus::Registry,
}

/// A running engine.
pub struct Engine {
    wires: Arc<Wires>,
    handle: EngineHandle,
    threads: Vec<(&'static str, JoinHandle<()>)>,
}

impl Engine {
    /// Reads what the stores hold and starts the threads.
    pub fn start(parts: EngineParts) -> Result<Self, EngineError> {
        let key = parts.signer.bundle().key(Algorithm::Ed25519).and_then(|key| key.try_into().ok());
        let key = Fixed(key.ok_or_else(|| EngineError::Start("the signer has no Ed25519 key".into()))?);
        let metrics =
            Metrics::new(&parts.metrics).map_err(|error| EngineError::Start(format!("metrics: {error}")))?;
        let reader = parts.state.reader().clone();
        let heartbeat = parts.core.heartbeat;
        let places = Places {
            genesis: &parts.genesis,
            key: Some(key),
            config: parts.core,
            record: &parts.record.1,
            lost_store: parts.lost_store,
            state: &reader,
            payload: &parts.payload,
        };
        let Beginning { start, writer, committees } = places.read()?;
        let committee = start.committee.clone();
        // After the last decision of an epoch nothing more of it is executed.
        let epoch = if start.next.is_some() { committee.epoch.next() } else { committee.epoch };
        let certified =
            certified(parts.genesis.chain(), &reader, start.certified.as_ref().map(|pair| pair.0.height))?;
        let (certified, _) = watch::channel(certified);
        let (status, _) = watch::channel(first_status(&reader, &committee));
        let wires = Arc::new(Wires::new(Ends {
            genesis: parts.genesis,
            signer: parts.signer,
            key,
            network: parts.network,
            committees: Committees::new(committees),
            state: reader,
            payload: Arc::new(parts.payload),
            metrics,
            certified,
            status,
        }));
        wires.network.members(wires.committees.members());
        let (core, effects) = Core::start(start);
        let agree =
            Agree::new(Arc::clone(&wires), core, parts.record.0, writer, parts.on_recovered, heartbeat);
        let limits = wires.genesis.genesis().limits;
        let pool = Pool::new(PoolSettings { resend: OFFER, linger: LINGER, ..PoolSettings::new(limits) });
        let door = EngineHandle::new(
            Arc::clone(&wires.genesis),
            wires.state.clone(),
            Arc::clone(&wires.payload),
            wires.certified.subscribe(),
            wires.status.subscribe(),
            wires.submissions.clone(),
        );
        let desk = MempoolTask::new(
            Arc::clone(&wires),
            pool,
            &committee,
            door.dropped.clone(),
            Arc::clone(&door.bus_feed),
        );
        let applier = Applier::new(Arc::clone(&wires), parts.state, epoch, Arc::clone(&door.bus_feed));
        let mut engine = Self { wires, handle: door, threads: Vec::new() };
        engine.launch(agree, effects, desk, applier, parts.workers)?;
        Ok(engine)
    }

    fn launch(
        &mut self,
        agree: Agree,
        effects: Vec<Effect>,
        desk: MempoolTask,
        applier: Applier,
        clerks: usize,
    ) -> Result<(), EngineError> {
        let wires = &self.wires;
        let threads = &mut self.threads;
        let mut thread = |name: &'static str, work: Box<dyn FnOnce() + Send>| {
            let handle = std::thread::Builder::new().name(name.into()).spawn(work)?;
            threads.push((name, handle));
            Ok::<_, EngineError>(())
        };
        let shared = || Arc::clone(wires);
        let keeper = shared();
        thread("keeper", Box::new(move || keeper::run(&keeper)))?;
        thread("apply", Box::new(move || applier.run()))?;
        thread("desk", Box::new(move || desk.run()))?;
        for _ in 0..clerks.max(1) {
            let clerk = shared();
            thread("clerk", Box::new(move || clerk::run(&clerk)))?;
        }
        let letters = shared();
        thread("post", Box::new(move || post::run(&letters)))?;
        let gate = shared();
        thread("gate", Box::new(move || gate::run(&gate)))?;
        thread("agree", Box::new(move || agree.run(effects)))
    }

    /// The way in for readers and submitters.
    #[must_use]
    pub const fn handle(&self) -> &EngineHandle {
        &self.handle
    }

    /// For the network: what it has to tell. Never waits.
    #[must_use]
    pub fn inbound_sink(&self) -> InboundSink {
        InboundSink(Arc::clone(&self.wires))
    }

    /// Ends all threads and waits for them. What was not on disk is as if the power had gone: nothing that left depends on it.
    /// If a thread had panicked, this goes on with its panic.
    pub fn stop(self) {
        self.wires.close();
        let mut panicked = None;
        for (name, thread) in self.threads {
            if let Err(panic) = thread.join() {
                tracing::error!(event = "thread_panicked", name);
                panicked.get_or_insert(panic);
            }
        }
        if let Some(panic) = panicked {
            std::panic::resume_unwind(panic);
        }
    }
}

/// Where a network brings what it has.
#[derive(Clone)]
pub struct InboundSink(Arc<Wires>);

impl InboundSink {
    /// Takes an arrival; what finds no room is dropped and counted.
    pub fn on_event(&self, arrival: Arrival) {
        let wires = &self.0;
        match arrival {
            Arrival::Message { from, kind, bytes, ticket } => {
                self.letter(Letter { from, kind, bytes, ticket })
            }
            Arrival::Connected(peer, key) => {
                wires.committees.linked(peer, key);
                let present = wires.committees.present();
                let index = present.and_then(|present| wires.committees.place_of(peer, present.epoch));
                if let Some(index) = index {
                    wires.core.post(cybermesh_consensus::Input::Reconnected(index));
                }
            }
            Arrival::Gone(peer) => wires.committees.gone(peer),
        }
    }

    fn letter(&self, letter: Letter) {
        let wires = &self.0;
        if letter.kind.way() == Way::Payload {
            return wires.task(letter.from, Task::Open(letter));
        }
        let (from, bytes, ticket) = (wires.committees.key_of(letter.from), letter.bytes.len(), letter.ticket);
        if !wires.post.offer(from, bytes, letter)
            && let Some(ticket) = ticket
        {
            wires.network.judged(ticket, Verdict::Unclear);
        }
    }
}

fn certified(
    chain: ChainId,
    state: &StateReader,
    height: Option<Height>,
) -> Result<CertifiedHead, EngineError> {
    let height = height.unwrap_or(Height::ZERO);
    Ok(match state.decision(height)? {
        Some(decision) => CertifiedHead { height, decision: decision.hash(), time_us: decision.time_us },
        // Nothing is certified yet: the genesis stands for it.
        None => {
            CertifiedHead { height: Height::ZERO, decision: DecisionHash(chain.0), time_us: TimeUs::ZERO }
        }
    })
}

fn first_status(state: &StateReader, committee: &Committee) -> Status {
    Status {
        state: NodeState::Waiting("starts".into()),
        epoch: committee.epoch,
        view: View::ZERO,
        applied: state.newest().height,
        certified: Height::ZERO,
        waiting: 0,
        linked: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Ticket;
    use crate::rig::Rig;
    use cybermesh_consensus::Peer;
    use cybermesh_proto::peer::Kind;

    #[test]
    fn a_flood_of_one_peer_drops_no_vote_and_no_batch_of_others() {
        let rig = Rig::new();
        let ear = InboundSink(Arc::clone(&rig.wires));
        let hear = |from, kind, bytes| {
            ear.on_event(Arrival::Message { from: Peer(from), kind, bytes: vec![0; bytes], ticket: None });
        };
        (0..10_000).for_each(|_| hear(1, Kind::SyncRequest, 100));
        (0..100).for_each(|_| hear(1, Kind::Batch, 4_000_000));
        hear(2, Kind::Vote, 100);
        hear(2, Kind::Batch, 100);
        let letters: Vec<_> = std::iter::from_fn(|| rig.wires.post.try_take()).take(2).collect();
        assert!(letters.iter().any(|letter| letter.from == Peer(2)));
        let mut tasks = std::iter::from_fn(|| rig.wires.clerks.try_take()).take(2);
        assert!(tasks.any(|task| matches!(task, Task::Open(letter) if letter.from == Peer(2))));
    }

    #[test]
    fn gossip_that_finds_no_room_is_judged_all_the_same() {
        let rig = Rig::new();
        let ear = InboundSink(Arc::clone(&rig.wires));
        for ticket in 0..10_000 {
            let (bytes, ticket) = (vec![0; 100], Some(Ticket(ticket)));
            ear.on_event(Arrival::Message { from: Peer(1), kind: Kind::Heartbeat, bytes, ticket });
        }
        let judged = rig.told.judged.lock().unwrap();
        assert_eq!(judged.len() + rig.wires.post.depth(), 10_000);
        assert_eq!(judged.last(), Some(&(Ticket(9_999), Verdict::Unclear)));
    }
}
