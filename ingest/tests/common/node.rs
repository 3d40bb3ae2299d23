//! A simulated node that drives follower and publisher in small steps, so that it can crash between any two
//! steps.

use std::collections::BTreeMap;

use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_fixtures::rng::Rng;
use cybermesh_ingest::relay::{
    Checkpoint, Effect, Follower, Input, OutboundRecord, PublishError, Publisher, Term,
};
use cybermesh_proto::Height;
use cybermesh_proto::consensus::RunEnd;
use cybermesh_verify::{CheckedRecord, LightClient, Partition, RecordVerifier};

use super::bus::{Fenced, ModelBroker, Producer};
use super::chain::Chain;

/// The publisher's current activity. Each activity is a possible crash point.
#[derive(Clone, Debug)]
pub enum Work {
    Idle,
    Fence,
    /// A scan up to these high watermarks, once they have been fetched.
    Scan(Option<BTreeMap<Partition, u64>>),
    Produce {
        records: Vec<OutboundRecord>,
        written: usize,
        transaction: bool,
    },
    Commit,
}

impl Work {
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Fence => "fence",
            Self::Scan(_) => "scan",
            Self::Produce { .. } => "produce",
            Self::Commit => "commit",
        }
    }
}

pub struct Node {
    pub index: u16,
    pub seen: Height,
    pub work: Work,
    pub follower: Follower,
    /// The checkpoints in the node's state store.
    checkpoints: BTreeMap<Partition, Checkpoint>,
    offsets: BTreeMap<Partition, u64>,
    publisher: Publisher,
    producer: Option<Producer>,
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
        chain
            .roots
            .range(..=seen)
            .for_each(|(height, (decision, outbox))| records.add_decision(*height, *decision, *outbox));
        let offsets = checkpoints.iter().map(|(part, mark)| (*part, mark.offset.get() + 1)).collect();
        Self {
            index,
            seen,
            work: Work::Idle,
            follower: Follower::new(records),
            checkpoints,
            offsets,
            publisher: Publisher::default(),
            producer: None,
            proof_horizon: None,
            suspicious: Vec::new(),
        }
    }

    /// Crashes and restarts the node, with or without its stored checkpoints.
    pub fn kill(&mut self, chain: &Chain, wipe_store: bool) {
        let checkpoints = if wipe_store { BTreeMap::new() } else { std::mem::take(&mut self.checkpoints) };
        *self = Self::start(self.index, chain, self.seen, checkpoints);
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
    pub fn poll(&mut self, bus: &ModelBroker, partition: Partition, most: usize) {
        let from = self.offsets.get(&partition).copied().unwrap_or(0);
        let (records, next) = bus.read(partition, from, most);
        records
            .into_iter()
            .for_each(|(offset, value)| self.follower.records().push(partition, offset, value));
        self.offsets.insert(partition, next);
        self.suspicious.extend(self.follower.verify(&AcceptAll));
        let own = [self.follower.records().topics().commits(), self.follower.records().topics().epochs()];
        match self.proof_horizon {
            None if self.follower.records().mark_pending() => {
                self.proof_horizon = Some(own.map(|part| bus.high(part)))
            }
            Some(ends) if own.iter().zip(ends).all(|(part, end)| self.offset(*part) >= end) => {
                self.follower.records().expire_marked();
                self.suspicious.extend(self.follower.verify(&AcceptAll));
                self.proof_horizon = None;
            }
            _ => {}
        }
    }

    fn offset(&self, partition: Partition) -> u64 {
        self.offsets.get(&partition).copied().unwrap_or(0)
    }

    fn step(&mut self, chain: &Chain, now_ms: u64, input: Input) {
        let effect = self.publisher.step(now_ms, input, &chain.up_to(self.seen)).unwrap();
        match effect {
            None => {}
            Some(Effect::Fence) => self.work = Work::Fence,
            Some(Effect::Scan) => self.work = Work::Scan(None),
            Some(Effect::Publish { records, transaction }) => {
                self.work = Work::Produce { records, written: 0, transaction };
            }
            Some(Effect::Release) => (self.work, self.producer) = (Work::Idle, None),
        }
    }

    /// Passes the newest term that this node knows to the publisher.
    pub fn on_term(&mut self, chain: &Chain) {
        let Some((term, _, certified_ms)) = chain.states.get(&self.seen) else { return };
        let ours = u16::from(term.holder) == self.index;
        let term = Term { number: term.term, ours, stall_ms: 10_000, certified_ms: *certified_ms };
        self.step(chain, chain.now_ms, Input::Term(term));
    }

    /// Performs the publisher's next broker call.
    pub fn publish(&mut self, chain: &Chain, bus: &mut ModelBroker, rng: &mut Rng) {
        match self.try_publish(chain, bus, rng) {
            Ok(None) => {}
            Ok(Some(input)) => self.step(chain, chain.now_ms, input),
            Err(Fenced) => {
                self.work = Work::Idle;
                self.producer = None;
                self.step(chain, chain.now_ms, Input::Failed(PublishError::Fenced));
            }
        }
    }

    fn try_publish(
        &mut self,
        chain: &Chain,
        bus: &mut ModelBroker,
        rng: &mut Rng,
    ) -> Result<Option<Input>, Fenced> {
        match &mut self.work {
            Work::Idle => Ok(None),
            Work::Fence => {
                self.producer = Some(bus.fence());
                self.work = Work::Idle;
                Ok(Some(Input::FenceAcquired))
            }
            Work::Scan(ends) => {
                let taken = || chain.topics.partitions().map(|part| (part, bus.high(part))).collect();
                let ends = ends.get_or_insert_with(taken).clone();
                let behind =
                    ends.iter().find(|(part, end)| self.offset(**part) < **end).map(|(part, _)| *part);
                if let Some(partition) = behind {
                    self.poll(bus, partition, 100);
                    return Ok(None);
                }
                if self.follower.records().has_pending() {
                    self.poll(bus, chain.topics.epochs(), 100);
                    self.poll(bus, chain.topics.commits(), 100);
                    return Ok(None);
                }
                self.work = Work::Idle;
                Ok(Some(Input::Scanned(self.follower.last_seqs())))
            }
            Work::Produce { records, written, transaction } => {
                let transaction = *transaction;
                let producer = self.producer;
                if *written == 0 && transaction {
                    bus.begin(producer.unwrap())?;
                }
                for record in &records[*written..(*written + 1 + rng.below(20) as usize).min(records.len())] {
                    *written += 1;
                    match producer.filter(|_| transaction) {
                        Some(producer) => bus.write(producer, record.partition, record.value.clone())?,
                        None => bus.write_untransacted(record.partition, record.value.clone()),
                    }
                }
                if *written < records.len() {
                    return Ok(None);
                }
                self.work = if transaction { Work::Commit } else { Work::Idle };
                Ok((!transaction).then_some(Input::Published))
            }
            Work::Commit => {
                bus.commit(self.producer.unwrap())?;
                self.work = Work::Idle;
                Ok(Some(Input::Published))
            }
        }
    }
}
