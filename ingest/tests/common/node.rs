//! A simulated node that drives follower and publisher in small steps, so that it can crash between any two
//! steps.

use std::collections::BTreeMap;

use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_fixtures::rng::Rng;
use cybermesh_ingest::relay::{Checkpoint, Effect, Follower, Input, OutboxReader as _, Publisher, Term};
use cybermesh_proto::Height;
use cybermesh_proto::consensus::RunEnd;
use cybermesh_verify::{CheckedRecord, LightClient, Partition, RecordVerifier};

use super::bus::{ModelBroker, Producer};
use super::chain::Chain;

pub struct Node {
    pub index: u16,
    pub seen: Height,
    pub follower: Follower,
    /// The checkpoints in the node's state store.
    checkpoints: BTreeMap<Partition, Checkpoint>,
    offsets: BTreeMap<Partition, u64>,
    publisher: Publisher,
    producer: Producer,
    /// The producers that the node has dropped. Their records may still arrive.
    pub abandoned: Vec<Producer>,
    /// The offsets up to which commits and epochs must be read before waiting records count as unproven.
    proof_horizon: Option<[u64; 2]>,
    pub suspicious: Vec<CheckedRecord>,
}

impl Node {
    pub fn new(index: u16, chain: &Chain) -> Self {
        Self::start(index, chain, Height::ZERO, BTreeMap::new())
    }

    /// Starts a node with these stored checkpoints.
    fn start(index: u16, chain: &Chain, seen: Height, checkpoints: BTreeMap<Partition, Checkpoint>) -> Self {
        let mut light_client = LightClient::new(chain.test_chain.trusted.clone());
        let known = chain.epoch_changes.iter().filter(|(height, _)| *height <= seen);
        let epochs = checkpoints.get(&chain.topics.epochs()).map_or(0, |mark| mark.seq.get());
        for (_, epoch_change) in known.take(usize::try_from(epochs).unwrap()) {
            light_client.enter(epoch_change, &AcceptAll).unwrap();
        }
        let confirmed = chain.states.get(&seen).map(|state| state.1.clone()).unwrap_or_default();
        let last = |part: &Partition| {
            let mark = checkpoints.get(part).map_or(0, |mark| mark.seq.get());
            mark.max(confirmed.get(part).copied().unwrap_or(0))
        };
        let from = chain.topics.partitions().map(|part| (part, Some(last(&part))));
        let mut records = RecordVerifier::new(chain.topics.clone(), light_client, from, 10_000);
        let commits = chain.topics.commits();
        let read = checkpoints.get(&commits).map_or(0, |mark| mark.seq.get());
        let unread = chain.up_to(seen).height_of(commits, read + 1).unwrap();
        records.resume_after(unread.map_or(seen, |unread| Height::new(unread.get() - 1)));
        let offsets = checkpoints.iter().map(|(part, mark)| (*part, mark.offset.get() + 1)).collect();
        Self {
            index,
            seen,
            follower: Follower::new(records),
            checkpoints,
            offsets,
            publisher: Publisher::new(&chain.topics),
            producer: Producer::default(),
            abandoned: Vec::new(),
            proof_horizon: None,
            suspicious: Vec::new(),
        }
    }

    /// Crashes and restarts the node, with or without its stored checkpoints.
    pub fn kill(&mut self, chain: &Chain, wipe_store: bool) {
        let checkpoints = if wipe_store { BTreeMap::new() } else { std::mem::take(&mut self.checkpoints) };
        let old = std::mem::replace(self, Self::start(self.index, chain, self.seen, checkpoints));
        self.abandoned.push(old.producer);
        self.suspicious = old.suspicious;
    }

    /// Applies the newest block and stores the checkpoints with it.
    pub fn apply(&mut self, chain: &Chain) {
        let epoch = |height: &Height| chain.states.get(height).map(|state| state.0.epoch);
        // Reports signed in the previous epoch may not have been applied.
        if epoch(&self.seen) != epoch(&chain.height()) {
            self.follower.reset_reported();
        }
        self.seen = chain.height();
        self.checkpoints.extend(self.follower.checkpoints());
        let (_, confirmed, _) = &chain.states[&self.seen];
        confirmed.iter().for_each(|(partition, seq)| self.follower.on_confirmed(*partition, *seq));
    }

    pub fn report(&mut self) -> Vec<RunEnd> {
        self.follower.report().map(|ends| ends.to_vec()).unwrap_or_default()
    }

    /// Reads and verifies up to `most` records of one partition.
    pub fn poll(&mut self, chain: &Chain, bus: &ModelBroker, partition: Partition, most: usize) {
        let from = self.offsets.get(&partition).copied().unwrap_or(0);
        for (offset, value) in (0..).zip(bus.log(partition)).skip(from as usize).take(most) {
            self.follower.records().push(partition, offset, value.clone());
            self.offsets.insert(partition, offset + 1);
        }
        self.suspicious.extend(self.follower.verify(&AcceptAll, &chain.up_to(self.seen)).unwrap());
        let own = [self.follower.records().topics().commits(), self.follower.records().topics().epochs()];
        match self.proof_horizon {
            None if self.follower.records().mark_pending() => {
                self.proof_horizon = Some(own.map(|part| bus.log(part).len() as u64))
            }
            Some(ends) if own.iter().zip(ends).all(|(part, end)| self.offset(*part) >= end) => {
                self.follower.records().expire_marked();
                self.suspicious.extend(self.follower.verify(&AcceptAll, &chain.up_to(self.seen)).unwrap());
                self.proof_horizon = None;
            }
            _ => {}
        }
    }

    fn offset(&self, partition: Partition) -> u64 {
        self.offsets.get(&partition).copied().unwrap_or(0)
    }

    fn step(&mut self, chain: &Chain, input: Input) {
        match self.publisher.step(chain.now_ms, input, &chain.up_to(self.seen)).unwrap() {
            None => {}
            Some(Effect::Send(records)) => self.producer.send(records),
            Some(Effect::Abandon) => self.abandoned.push(std::mem::take(&mut self.producer)),
        }
    }

    /// Passes the newest term that this node knows to the publisher.
    pub fn tick(&mut self, chain: &Chain) {
        let Some((term, _, certified_ms)) = chain.states.get(&self.seen) else { return };
        let ours = u16::from(term.holder) == self.index;
        let term = Term { number: term.term, ours, stall_ms: 10_000, certified_ms: *certified_ms };
        self.step(chain, Input::Tick { term, seen: self.follower.last_seqs() });
    }

    /// Names what the publisher has in flight. Each activity is a possible crash point.
    pub fn activity(&self, chain: &Chain) -> &'static str {
        if self.producer.is_sending(|one| one == chain.topics.commits()) {
            "commits"
        } else if self.producer.is_sending(|_| true) {
            "records"
        } else {
            "idle"
        }
    }

    /// Lets some records arrive, and reports them to the publisher. With `fails`, the reports are lost.
    pub fn publish(&mut self, chain: &Chain, bus: &mut ModelBroker, rng: &mut Rng, fails: bool) {
        self.producer.deliver(bus, rng);
        let acknowledged = std::mem::take(&mut self.producer.acknowledged);
        self.step(chain, if fails { Input::Failed } else { Input::Acknowledged(acknowledged) });
    }
}
