//! An in-memory cluster. Disks and signers reply at once, and messages arrive in order unless a test drops
//! them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cybermesh_consensus::{
    Config, Core, Effect, Execution, Input, Message, Outbound, Peer, Recipient, SafetyRecord, Start,
    StoredRecord, Timer,
};
use cybermesh_proto::consensus::{
    BatchRef, Block, CatchUpResponse, Committee, Decision, DecisionCertificate, EpochChange, Header,
    ValidatorSet,
};
use cybermesh_proto::{BlockId, DecisionHash, Epoch, Height, TimeUs};

use super::{
    CHAIN, Fake, Keys, Recorded, START_US, first_header, first_start, first_start_with, inbound, index,
    result, signed_with, verified,
};

/// A core with its simulated storage.
pub struct Node {
    pub core: Core,
    pub timers: BTreeMap<String, (u64, Timer)>,
    pub blocks: BTreeMap<BlockId, Arc<Block>>,
    pub delivered: Vec<Header>,
    pub last: DecisionHash,
    pub payload: Vec<BatchRef>,
    pub record: Option<Box<SafetyRecord>>,
    pub results: Vec<Decision>,
    /// The result that is not committed yet.
    pub executed: Option<(Arc<Block>, Decision)>,
    pub certified: Option<(Decision, DecisionCertificate)>,
    pub epoch_changes: BTreeMap<Epoch, EpochChange>,
    /// The epoch that this node's results have ended.
    pub closed: Option<Epoch>,
    pub committees: Vec<Committee>,
    pub sent: Vec<(Recipient, Outbound)>,
    pub notes: Vec<Effect>,
    /// Selects the effects to defer, which simulates a stalled disk, signer or network.
    pub stuck: Option<fn(&Effect) -> bool>,
    /// The effects that `stuck` selected.
    pub deferred: Vec<Effect>,
}

impl Node {
    fn new(core: Core) -> Self {
        Self {
            committees: vec![core.committee().as_ref().clone()],
            core,
            timers: BTreeMap::new(),
            blocks: BTreeMap::new(),
            delivered: Vec::new(),
            last: DecisionHash(CHAIN.0),
            payload: Vec::new(),
            record: None,
            results: Vec::new(),
            executed: None,
            certified: None,
            epoch_changes: BTreeMap::new(),
            closed: None,
            sent: Vec::new(),
            notes: Vec::new(),
            stuck: None,
            deferred: Vec::new(),
        }
    }

    fn commit(&mut self, id: BlockId) -> Input {
        let (block, decision) = self.executed.take().unwrap();
        assert_eq!(decision.block, id, "only the newest result can be committed");
        if decision.ends_epoch() {
            self.closed = Some(decision.epoch);
        }
        self.payload.retain(|batch| !block.batches.contains(batch));
        self.last = decision.hash();
        self.results.push(decision);
        self.delivered.push(block.header.clone());
        Input::Committed(block.header.height)
    }
}

/// A cluster with one clock.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub queue: VecDeque<(usize, usize, Outbound)>,
    pub now: u64,
    /// The disconnected nodes.
    pub cut: BTreeSet<usize>,
    /// Selects the messages to drop, by sender, receiver and content.
    pub lost: Option<fn(usize, usize, &Outbound) -> bool>,
    /// The height that ends the epoch, and the next validator set.
    pub reconfigure: Option<(Height, ValidatorSet)>,
    pub keys: &'static dyn Keys,
    /// The inputs of node 0, if recording is enabled.
    pub recording: Option<Vec<Recorded>>,
}

impl Cluster {
    pub fn new(n: usize) -> Self {
        Self::with(n, &Fake)
    }

    pub fn with(n: usize, keys: &'static dyn Keys) -> Self {
        Self::with_config(n, keys, super::fast_config())
    }

    pub fn with_config(n: usize, keys: &'static dyn Keys, config: Config) -> Self {
        let mut cluster = Self {
            nodes: Vec::new(),
            queue: VecDeque::new(),
            now: START_US + 1,
            cut: BTreeSet::new(),
            lost: None,
            reconfigure: None,
            keys,
            recording: None,
        };
        let mut first = Vec::new();
        for number in 0..n {
            let start = Start { config: config.clone(), ..first_start_with(n, number, keys) };
            let (core, effects) = Core::start(start);
            cluster.nodes.push(Node::new(core));
            first.push(effects);
        }
        for (number, effects) in first.into_iter().enumerate() {
            cluster.perform(number, effects);
        }
        cluster
    }

    pub fn input(&mut self, node: usize, input: Input) {
        let effects = self.step(node, input);
        self.perform(node, effects);
    }

    fn step(&mut self, node: usize, input: Input) -> Vec<Effect> {
        if let Some(recording) = self.recording.as_mut().filter(|_| node == 0) {
            recording.push(Recorded::Own(Input::Clock(TimeUs::new(self.now))));
            if !matches!(input, Input::Message { .. }) {
                recording.push(Recorded::Own(input.clone()));
            }
        }
        let mut effects = self.nodes[node].core.step(Input::Clock(TimeUs::new(self.now)));
        effects.extend(self.nodes[node].core.step(input));
        effects
    }

    /// Performs effects in the order in which the core returned them, as a driver must.
    fn perform(&mut self, node: usize, effects: Vec<Effect>) {
        let mut queue = VecDeque::from(effects);
        while let Some(effect) = queue.pop_front() {
            if self.nodes[node].stuck.is_some_and(|stuck| stuck(&effect)) {
                self.nodes[node].deferred.push(effect);
            } else if let Some(reply) = self.one(node, effect) {
                queue.extend(self.step(node, reply));
            }
        }
    }

    /// Performs a node's deferred effects.
    pub fn unstick(&mut self, at: usize) {
        self.nodes[at].stuck = None;
        let deferred = core::mem::take(&mut self.nodes[at].deferred);
        self.perform(at, deferred);
    }

    /// Restarts a node from its storage. Deferred effects are lost.
    pub fn restart(&mut self, at: usize) {
        self.restart_with(at, |_| {});
    }

    /// Restarts a node after `change` has modified its stored state.
    pub fn restart_with(&mut self, at: usize, change: impl FnOnce(&mut Start)) {
        let node = &self.nodes[at];
        let committee = node.core.committee().as_ref().clone();
        let applied = node.delivered.last().cloned().unwrap_or_else(first_header);
        let genesis = (Height::ZERO, DecisionHash(CHAIN.0));
        let hashes = node.results.iter().map(|decision| (decision.height, decision.hash()));
        let certified = node.certified.as_ref().map_or(Height::ZERO, |pair| pair.0.height);
        let above = |height: Height| height > certified;
        let stored = node.blocks.values().filter(|block| block.header.height > applied.height).cloned();
        let mut blocks: Vec<_> = stored.collect();
        blocks.sort_by_key(|block| block.header.height);
        let past = node.delivered.iter().filter(|header| header.epoch == committee.epoch);
        let mut start = Start {
            clock: TimeUs::new(self.now),
            record: node.record.clone().map_or(StoredRecord::FirstBoot, StoredRecord::Record),
            decisions: core::iter::once(genesis).chain(hashes).collect(),
            uncertified: node.results.iter().filter(|decision| above(decision.height)).cloned().collect(),
            certified: node.certified.clone().map(Box::new),
            past: past.cloned().collect(),
            applied,
            committee,
            blocks,
            ..first_start(self.nodes.len(), at)
        };
        change(&mut start);
        let (core, effects) = Core::start(start);
        let node = &mut self.nodes[at];
        node.core = core;
        node.timers.clear();
        node.executed = None;
        node.stuck = None;
        node.deferred.clear();
        for other in (0..self.nodes.len()).filter(|other| *other != at) {
            self.input(other, Input::Reconnected(index(at)));
        }
        self.perform(at, effects);
    }

    /// Performs an effect, and returns the reply to it.
    fn one(&mut self, at: usize, effect: Effect) -> Option<Input> {
        match effect {
            Effect::Sign(what) => {
                let signed = signed_with(*what, at, self.keys);
                return Some(Input::Signed(Box::new(signed)));
            }
            Effect::Persist(record) => {
                let generation = record.generation;
                self.nodes[at].record = Some(record);
                return Some(Input::Persisted(generation));
            }
            Effect::Send(to, message) => {
                self.nodes[at].sent.push((to, message.clone()));
                let n = self.nodes.len();
                let targets: Vec<_> = match to {
                    Recipient::All => (0..n).filter(|other| *other != at).collect(),
                    Recipient::Validator(index) => vec![index.as_usize()],
                    Recipient::Peer(Peer(number)) => vec![usize::try_from(number).unwrap()],
                };
                targets.into_iter().for_each(|target| self.queue.push_back((at, target, message.clone())));
            }
            Effect::Schedule(timer, after) => {
                let due = self.now + u64::try_from(after.as_micros()).unwrap();
                let name = format!("{timer:?}").split('(').next().unwrap().to_owned();
                self.nodes[at].timers.insert(name, (due, timer));
            }
            Effect::Store(block) => {
                let id = block.header.id();
                self.nodes[at].blocks.insert(id, block);
                return Some(Input::Stored(id));
            }
            Effect::Fetch(block, _) => return Some(Input::BatchesAvailable(block.header.id())),
            Effect::Build(build) => {
                let free = |batch: &&BatchRef| !build.exclude.contains(&batch.id);
                let chosen = self.nodes[at].payload.iter().filter(free).copied().collect();
                return Some(Input::Built(build.epoch, build.view, chosen));
            }
            Effect::Decide(_) => {}
            Effect::Execute(block) => return Some(self.execute(at, block)),
            Effect::Commit(id) => return Some(self.nodes[at].commit(id)),
            Effect::StoreCertificate(pair, epoch_change) => {
                let reply = epoch_change.as_ref().map(|_| Input::EpochChangeStored);
                let epoch_change =
                    epoch_change.map(|epoch_change| (epoch_change.decision.epoch, *epoch_change));
                self.nodes[at].epoch_changes.extend(epoch_change);
                self.nodes[at].certified = Some(*pair);
                return reply;
            }
            Effect::ServeEpochChange(Peer(peer), epoch) => {
                let epoch_change = self.nodes[at].epoch_changes.get(&epoch).cloned();
                let newer = CatchUpResponse { epoch_change, ..CatchUpResponse::default() };
                let to = usize::try_from(peer).unwrap();
                self.queue.push_back((at, to, Outbound::CatchUpResponse(Box::new(newer))));
            }
            Effect::EnteredEpoch(committee) => self.nodes[at].committees.push(*committee),
            other => self.nodes[at].notes.push(other),
        }
        None
    }

    fn execute(&mut self, at: usize, block: Arc<Block>) -> Input {
        let node = &mut self.nodes[at];
        assert_ne!(node.closed, Some(block.header.epoch), "no block is executed after the end of its epoch");
        let set = &node.core.committee().set;
        let next = self.reconfigure.clone().filter(|(height, _)| *height == block.header.height);
        let next = next.map(|(_, set)| set);
        let decision = result(&block.header, node.last, set, next.as_ref().unwrap_or(set));
        node.executed = Some((block, decision.clone()));
        let execution = Execution { decision, next, quarantines: Vec::new(), due: None };
        Input::Executed(Box::new(execution), Duration::ZERO)
    }

    /// Delivers messages until the queue is empty.
    pub fn deliver(&mut self) {
        let mut budget = 200_000;
        while let Some((from, to, message)) = self.queue.pop_front() {
            budget -= 1;
            assert!(budget > 0, "the message queue never drains");
            let lost = self.lost.is_some_and(|lost| lost(from, to, &message));
            if !lost && !self.cut.contains(&from) && !self.cut.contains(&to) {
                self.deliver_one(from, to, message);
            }
        }
    }

    fn deliver_one(&mut self, from: usize, to: usize, message: Outbound) {
        let peer = Peer(u32::try_from(from).unwrap());
        if let Outbound::TimeoutAck(epoch, view) = message {
            return self.input(to, Input::TimeoutAck(index(from), epoch, view));
        }
        if let Outbound::Pruned(floor) = message {
            let key = self.nodes[from].committees[0].set.get(index(from)).unwrap().libp2p;
            return self.input(to, Input::PeerPruned(key, floor));
        }
        if let Outbound::BlocksRequest(branch) = &message {
            let mut found = Vec::new();
            let mut at = branch.tip;
            while let Some(block) = self.nodes[to].blocks.get(&at).filter(|b| b.header.height > branch.above)
            {
                found.push(block.clone());
                at = block.header.parent;
            }
            found.reverse();
            let committee = self.nodes[from].core.committee().clone();
            // The requester may have entered a later epoch, where it cannot verify the old blocks.
            let of_epoch = found.iter().filter(|block| block.header.epoch == committee.epoch);
            let blocks: Vec<_> = of_epoch.take(64).map(|block| verified(&**block, &committee)).collect();
            let peer = Peer(u32::try_from(to).unwrap());
            return self.input(from, Input::Message { from: peer, message: Message::BlocksResponse(blocks) });
        }
        // A message that no known committee verifies belongs to a later epoch.
        let committees = self.nodes[to].committees.iter().rev();
        let check = self.keys.check();
        let opened =
            committees.filter_map(|committee| inbound(message.clone(), from, committee, check)).next();
        if let Some(recording) = self.recording.as_mut().filter(|_| to == 0) {
            recording.push(Recorded::Wire(from, message));
        }
        match opened {
            Some(message) => self.input(to, Input::Message { from: peer, message }),
            None => self.input(to, Input::FutureEpoch(peer)),
        }
    }

    /// Fires the earliest timers and delivers the resulting messages. Returns the elapsed time in µs.
    pub fn tick(&mut self) -> u64 {
        let soonest = |node: &Node| node.timers.values().map(|(due, _)| *due).min();
        let Some(due) = self.nodes.iter().filter_map(soonest).min() else { return 0 };
        let passed = due.saturating_sub(self.now);
        self.now = self.now.max(due);
        for at in 0..self.nodes.len() {
            let expired: Vec<_> = {
                let timers = &self.nodes[at].timers;
                let expired = timers.iter().filter(|(_, (when, _))| *when <= due);
                expired.map(|(name, (_, timer))| (name.clone(), *timer)).collect()
            };
            for (name, timer) in expired {
                self.nodes[at].timers.remove(&name);
                self.input(at, Input::Timer(timer));
            }
        }
        self.deliver();
        passed
    }

    /// Advances virtual time by at least `micros`.
    pub fn run(&mut self, micros: u64) {
        let end = self.now + micros;
        while self.now < end {
            self.tick();
        }
    }

    pub fn heights(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.delivered.last().map_or(0, |header| header.height.get())).collect()
    }
}
