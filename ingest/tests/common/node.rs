//! A node's threads around the pure cores of the relay, one small step at a time, so that it can die between any two of them.

use std::collections::BTreeMap;

use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_fixtures::rng::Rng;
use cybermesh_ingest::relay::{Act, Failure, Follower, Heard, Mark, Outgoing, Publisher, Term};
use cybermesh_proto::Height;
use cybermesh_proto::agree::RunEnd;
use cybermesh_verify::{Followed, Partition, Read, Records};

use super::bus::{Bus, Fenced, Producer};
use super::chain::Chain;

/// What the publisher's thread is at. Named by where it may be killed.
#[derive(Clone, Debug)]
pub enum Work {
    Rest,
    Fence,
    /// Up to these ends, once they were taken.
    Scan(Option<BTreeMap<Partition, u64>>),
    Produce {
        records: Vec<Outgoing>,
        written: usize,
        transaction: bool,
    },
    Commit,
}

impl Work {
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Rest => "rest",
            Self::Fence => "fence",
            Self::Scan(_) => "scan",
            Self::Produce { .. } => "produce",
            Self::Commit => "commit",
        }
    }
}

pub struct Node {
    pub place: u16,
    pub seen: Height,
    pub work: Work,
    pub follower: Follower,
    /// What its state store keeps.
    marks: BTreeMap<Partition, Mark>,
    offsets: BTreeMap<Partition, u64>,
    publisher: Publisher,
    producer: Option<Producer>,
    /// The watermarks of commits and epochs that a judgement waits for.
    asked: Option<[u64; 2]>,
    pub strange: Vec<Read>,
}

impl Node {
    pub fn new(place: u16, chain: &Chain) -> Self {
        Self::start(place, chain, Height::ZERO, BTreeMap::new())
    }

    /// A node with these marks in its store.
    fn start(place: u16, chain: &Chain, seen: Height, marks: BTreeMap<Partition, Mark>) -> Self {
        let mut followed = Followed::new(chain.world.trusted.clone());
        let known = chain.epoch_changes.iter().filter(|(height, _)| *height <= seen);
        let epochs = marks.get(&chain.topics.epochs()).map_or(0, |mark| mark.seq.get());
        for (_, epoch_change) in known.take(usize::try_from(epochs).unwrap()) {
            followed.enter(epoch_change, &AcceptAll).unwrap();
        }
        let confirmed = chain.states.get(&seen).map(|state| state.1.clone()).unwrap_or_default();
        let last = |one: &Partition| {
            let mark = marks.get(one).map_or(0, |mark| mark.seq.get());
            mark.max(confirmed.get(one).copied().unwrap_or(0))
        };
        let from = chain.topics.partitions().map(|one| (one, Some(last(&one))));
        let mut records = Records::new(chain.topics.clone(), followed, from, 10_000);
        chain
            .roots
            .range(..=seen)
            .for_each(|(height, (decision, outbox))| records.know(*height, *decision, *outbox));
        let offsets = marks.iter().map(|(one, mark)| (*one, mark.offset.get() + 1)).collect();
        Self {
            place,
            seen,
            work: Work::Rest,
            follower: Follower::new(records),
            marks,
            offsets,
            publisher: Publisher::default(),
            producer: None,
            asked: None,
            strange: Vec::new(),
        }
    }

    /// It is killed and starts again; what its store held is there, or not even that.
    pub fn kill(&mut self, chain: &Chain, forgets: bool) {
        let marks = if forgets { BTreeMap::new() } else { std::mem::take(&mut self.marks) };
        *self = Self::start(self.place, chain, self.seen, marks);
    }

    /// A block is written, and the marks with it.
    pub fn apply(&mut self, chain: &Chain) {
        let epoch = |height: &Height| chain.states.get(height).map(|state| state.0.epoch);
        // What was said in another epoch may not have counted.
        if epoch(&self.seen) != epoch(&chain.height()) {
            self.follower.unreported();
        }
        self.seen = chain.height();
        self.marks.extend(self.follower.marks());
        let (_, confirmed, _) = &chain.states[&self.seen];
        confirmed.iter().for_each(|(partition, seq)| self.follower.confirmed(*partition, *seq));
    }

    pub fn report(&mut self) -> Vec<RunEnd> {
        self.follower.report().map(|ends| ends.to_vec()).unwrap_or_default()
    }

    /// The consumer's thread: some records of one partition.
    pub fn poll(&mut self, bus: &Bus, partition: Partition, most: usize) {
        let from = self.offsets.get(&partition).copied().unwrap_or(0);
        let (records, next) = bus.read(partition, from, most);
        records
            .into_iter()
            .for_each(|(offset, value)| self.follower.records().take(partition, offset, value));
        self.offsets.insert(partition, next);
        self.strange.extend(self.follower.judge(&AcceptAll));
        let own = [self.follower.records().topics().commits(), self.follower.records().topics().epochs()];
        match self.asked {
            None if self.follower.records().asks() => self.asked = Some(own.map(|one| bus.high(one))),
            Some(ends) if own.iter().zip(ends).all(|(one, end)| self.offset(*one) >= end) => {
                self.follower.records().settle();
                self.strange.extend(self.follower.judge(&AcceptAll));
                self.asked = None;
            }
            _ => {}
        }
    }

    fn offset(&self, partition: Partition) -> u64 {
        self.offsets.get(&partition).copied().unwrap_or(0)
    }

    fn hear(&mut self, chain: &Chain, now_ms: u64, heard: Heard) {
        let act = self.publisher.step(now_ms, heard, &chain.up_to(self.seen)).unwrap();
        match act {
            None => {}
            Some(Act::Fence) => self.work = Work::Fence,
            Some(Act::ReadOn) => self.work = Work::Scan(None),
            Some(Act::Publish { records, transaction }) => {
                self.work = Work::Produce { records, written: 0, transaction };
            }
            Some(Act::Rest) => (self.work, self.producer) = (Work::Rest, None),
        }
    }

    /// Whose turn it is, as far as this node has seen.
    pub fn turn(&mut self, chain: &Chain) {
        let Some((term, _, certified_ms)) = chain.states.get(&self.seen) else { return };
        let ours = u16::from(term.holder) == self.place;
        let term = Term { number: term.term, ours, certified_ms: *certified_ms };
        self.hear(chain, chain.now_ms, Heard::Term(term));
    }

    /// The publisher's thread: one call to the broker.
    pub fn publish(&mut self, chain: &Chain, bus: &mut Bus, rng: &mut Rng) {
        match self.try_publish(chain, bus, rng) {
            Ok(None) => {}
            Ok(Some(heard)) => self.hear(chain, chain.now_ms, heard),
            Err(Fenced) => {
                (self.work, self.producer) = (Work::Rest, None);
                self.hear(chain, chain.now_ms, Heard::Failed(Failure::Fenced));
            }
        }
    }

    fn try_publish(&mut self, chain: &Chain, bus: &mut Bus, rng: &mut Rng) -> Result<Option<Heard>, Fenced> {
        match &mut self.work {
            Work::Rest => Ok(None),
            Work::Fence => {
                self.producer = Some(bus.fence());
                self.work = Work::Rest;
                Ok(Some(Heard::Fenced))
            }
            Work::Scan(ends) => {
                let taken = || chain.topics.partitions().map(|one| (one, bus.high(one))).collect();
                let ends = ends.get_or_insert_with(taken).clone();
                let behind = ends.iter().find(|(one, end)| self.offset(**one) < **end).map(|(one, _)| *one);
                if let Some(partition) = behind {
                    self.poll(bus, partition, 100);
                    return Ok(None);
                }
                if self.follower.records().waits() {
                    self.poll(bus, chain.topics.epochs(), 100);
                    self.poll(bus, chain.topics.commits(), 100);
                    return Ok(None);
                }
                self.work = Work::Rest;
                Ok(Some(Heard::ReadOn(self.follower.ends())))
            }
            Work::Produce { records, written, transaction } => {
                let (transaction, producer) = (*transaction, self.producer);
                if *written == 0 && transaction {
                    bus.begin(producer.unwrap())?;
                }
                for record in &records[*written..(*written + 1 + rng.below(20) as usize).min(records.len())] {
                    *written += 1;
                    match producer.filter(|_| transaction) {
                        Some(producer) => bus.write(producer, record.partition, record.value.clone())?,
                        None => bus.write_plainly(record.partition, record.value.clone()),
                    }
                }
                if *written < records.len() {
                    return Ok(None);
                }
                self.work = if transaction { Work::Commit } else { Work::Rest };
                Ok((!transaction).then_some(Heard::Done))
            }
            Work::Commit => {
                bus.commit(self.producer.unwrap())?;
                self.work = Work::Rest;
                Ok(Some(Heard::Done))
            }
        }
    }
}
