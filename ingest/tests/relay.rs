//! A seeded simulation of four nodes that publish to one broker, with crashes, pauses and forged records.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::bus::{ModelBroker, Producer};
use crate::common::chain::Chain;
use crate::common::node::Node;
use cybermesh_effects::system_items::report;
use cybermesh_executor::publisher::backlog;
use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::planted::{Fault, plant};
use cybermesh_verify::{LightClient, Partition, RecordStatus, RecordVerifier};

/// The faults injected in a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FaultMode {
    /// Nodes crash and pause.
    Crashes,
    /// Nodes crash and pause, and an attacker with a publisher's credentials writes records.
    Forgeries,
}

struct Simulation {
    rng: Rng,
    chain: Chain,
    bus: ModelBroker,
    nodes: Vec<Node>,
    /// The dropped producers, whose records are still on their way.
    abandoned: Vec<Producer>,
    /// The step until which each node is paused.
    paused_until: Vec<u64>,
    report_seq: u64,
    /// The number of crashes during each publisher activity.
    killed: BTreeMap<&'static str, u32>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let chain = Chain::new();
        let nodes = (0..4).map(|index| Node::new(index, &chain)).collect();
        Self {
            rng: Rng::new(seed),
            chain,
            bus: ModelBroker::default(),
            nodes,
            abandoned: Vec::new(),
            paused_until: vec![0; 4],
            report_seq: 0,
            killed: BTreeMap::new(),
        }
    }

    fn block(&mut self, now: u64, events: u64) {
        let mut items: Vec<_> = (0..events).map(|_| self.chain.event(self.rng.below(9))).collect();
        let awake = self.nodes.iter_mut().zip(&self.paused_until).filter(|(_, until)| **until <= now);
        for (node, _) in awake {
            self.report_seq += 1;
            let ends: Vec<_> =
                node.report().iter().map(|end| (end.topic, end.partition, end.seq.get())).collect();
            if !ends.is_empty() {
                items.push(report(&self.chain.test_chain, node.index, self.report_seq, &ends));
            }
        }
        let ms = 50 + self.rng.below(1000);
        self.chain.block(ms, items);
    }

    fn step(&mut self, now: u64, faults: Option<FaultMode>) {
        let index = self.rng.below(4) as usize;
        if self.rng.once_in(30) {
            let events = if faults.is_some() { self.rng.below(8) } else { 0 };
            self.block(now, events);
        }
        if now == 1000 && self.rng.once_in(2) {
            self.chain.change_validators();
        }
        self.step_broker();
        if self.paused_until[index] > now {
            return;
        }
        let chain = &self.chain;
        let node = &mut self.nodes[index];
        // A resumed node may act on stale state before it applies new blocks.
        if chain.height() > node.seen && self.rng.once_in(2) {
            node.apply(chain);
        }
        node.tick(chain);
        for partition in chain.topics.partitions() {
            if self.rng.once_in(3) {
                node.poll(chain, &self.bus, partition, 20);
            }
        }
        for _ in 0..2 {
            let at = node.activity(chain);
            if faults.is_some() && self.rng.once_in(if at == "idle" { 400 } else { 10 }) {
                *self.killed.entry(at).or_default() += 1;
                let wipe_store = self.rng.once_in(4);
                node.kill(chain, wipe_store);
            }
            let fails = faults.is_some() && at != "idle" && self.rng.once_in(30);
            node.publish(chain, &mut self.bus, &mut self.rng, fails);
            self.abandoned.append(&mut node.abandoned);
        }
        if faults.is_some() && self.rng.once_in(80) {
            self.paused_until[index] = now + self.rng.below(600);
        }
        if faults == Some(FaultMode::Forgeries) && self.rng.once_in(20) {
            self.forge();
        }
    }

    fn step_broker(&mut self) {
        if self.rng.once_in(20) {
            self.abandoned.iter_mut().for_each(|producer| producer.deliver(&mut self.bus, &mut self.rng));
        }
        self.abandoned.retain(|_| !self.rng.once_in(30));
    }

    /// Writes a hostile record: replayed, premature, altered, or in the wrong partition.
    fn forge(&mut self) {
        let partitions: Vec<_> = self.chain.topics.partitions().collect();
        let partition = *self.rng.pick(&partitions);
        let log = self.bus.log(*self.rng.pick(&partitions));
        let offset = self.rng.below(log.len().max(1) as u64) as usize;
        let future = self.rng.below(self.chain.heads().get(&partition).copied().unwrap_or(0) + 1);
        let mut value = match self.chain.record(partition, future) {
            Some(record) if self.rng.once_in(2) => record.value.clone(),
            _ => log.get(offset).cloned().unwrap_or_else(|| vec![7; 20]),
        };
        if self.rng.once_in(4) {
            let index = self.rng.below(value.len() as u64) as usize;
            value[index] ^= 1;
        }
        self.bus.write(partition, value);
    }

    fn waiting(&self) -> u64 {
        backlog(&self.chain.test_chain.chain, &self.chain.test_chain.store, self.chain.test_chain.epoch)
            .unwrap()
    }

    /// Runs with faults for 2,000 steps, then without faults until all records are confirmed.
    fn play(seed: u64, faults: FaultMode) -> Result<Self, String> {
        let mut run = Self::new(seed);
        let steps = 2000;
        (0..steps).for_each(|now| run.step(now, Some(faults)));
        let mut now = steps + 1000;
        while run.waiting() > 0 {
            run.step(now, None);
            now += 1;
            if now > 100_000 {
                return Err(format!("{} records are never confirmed", run.waiting()));
            }
        }
        Ok(run)
    }
}

/// Reads all topics as a verifying consumer, and fills gaps as an agent would from the API. Returns the
/// applied sequence numbers and the count of filled records.
fn consume(run: &Simulation) -> (BTreeMap<Partition, Vec<u64>>, u64) {
    let topics = run.chain.topics.clone();
    let from = topics.partitions().map(|one| (one, Some(0)));
    let light_client = LightClient::new(run.chain.test_chain.trusted.clone());
    let mut records = RecordVerifier::new(topics.clone(), light_client, from, 100_000);
    let mut applied = BTreeMap::<_, Vec<_>>::new();
    let mut filled = 0;
    let own = [topics.epochs(), topics.commits()];
    for partition in own.into_iter().chain(topics.partitions().filter(|one| !own.contains(one))) {
        for (offset, value) in (0..).zip(run.bus.log(partition)) {
            records.push(partition, offset, value.clone());
            records.mark_pending();
            records.expire_marked();
            for read in records.poll(&AcceptAll) {
                let applied = applied.entry(read.partition).or_default();
                match read.status {
                    RecordStatus::Next => applied.push(read.seq),
                    RecordStatus::Gap { after } => {
                        applied.extend(after + 1..=read.seq);
                        filled += read.seq - after - 1;
                        records.skip_to(partition, read.seq);
                    }
                    RecordStatus::Repeated | RecordStatus::Refused(_) => {}
                }
            }
        }
    }
    (applied, filled)
}

/// Checks that under crashes every record arrives, after its predecessor and after the records that it needs.
fn crashes(seed: u64) -> Result<Simulation, String> {
    let run = Simulation::play(seed, FaultMode::Crashes)?;
    let mut ends = BTreeMap::new();
    for &(partition, seq) in &run.bus.arrivals {
        let mut needed = run.chain.needed_by(partition, seq).into_iter().chain([(partition, seq - 1)]);
        if let Some(lacking) = needed.find(|(one, seq)| ends.get(one).unwrap_or(&0) < seq) {
            return Err(format!("record {seq} of {partition:?} arrived before {lacking:?}"));
        }
        ends.entry(partition).and_modify(|end| *end = seq.max(*end)).or_insert(seq);
    }
    if ends != run.chain.heads() {
        return Err(format!("the topics end at {ends:?}"));
    }
    match run.nodes.iter().flat_map(|node| &node.suspicious).next() {
        Some(anomaly) => Err(format!("an honest node's record was flagged: {anomaly:?}")),
        None => Ok(run),
    }
}

/// Checks that under forgeries every record is published, and that a verifying consumer applies each once and
/// in order.
fn forgeries(seed: u64) -> Result<u64, String> {
    let run = Simulation::play(seed, FaultMode::Forgeries)?;
    let (applied, filled) = consume(&run);
    for (partition, head) in run.chain.heads() {
        if !applied.get(&partition).is_some_and(|applied| applied.iter().copied().eq(1..=head)) {
            return Err(format!("{partition:?} is not applied once and in order up to {head}"));
        }
        let published: BTreeSet<_> = run.bus.log(partition).iter().collect();
        if (1..=head).any(|seq| !published.contains(&run.chain.record(partition, seq).unwrap().value)) {
            return Err(format!("{partition:?} lacks a record"));
        }
    }
    Ok(filled)
}

/// Returns the seeds to run. The environment variable `SEEDS` sets their count.
fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(20)
}

#[test]
fn crashes_and_pauses_leave_no_gap() {
    let mut killed: BTreeMap<&str, u32> = BTreeMap::new();
    for seed in seeds() {
        let run = crashes(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        run.killed.iter().for_each(|(at, times)| *killed.entry(at).or_default() += times);
    }
    for at in ["commits", "records"] {
        assert!(killed.get(at).is_some_and(|times| *times >= 3), "too few crashes during {at}: {killed:?}");
    }
}

#[test]
fn byzantine_publisher_causes_at_most_a_gap() {
    let filled: u64 =
        seeds().map(|seed| forgeries(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"))).sum();
    println!("{filled} records were filled from an API");
}

#[test]
fn planted_faults_are_detected() {
    let found = |fault, scenario: fn(u64) -> Result<(), String>| {
        plant(Some(fault));
        let found = (0..40).find_map(|seed| scenario(seed).err().map(|why| format!("seed {seed}: {why}")));
        plant(None);
        println!("{fault:?}: {}", found.as_deref().unwrap_or("not found"));
        found.is_some()
    };
    assert!(found(Fault::RecordBeforeProof, |seed| crashes(seed).map(drop)));
    assert!(found(Fault::TailTrusted, |seed| forgeries(seed).map(drop)));
    assert!(found(Fault::RepetitionsApplied, |seed| forgeries(seed).map(drop)));
}
