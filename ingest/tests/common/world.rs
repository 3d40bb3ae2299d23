//! Four bridges, a broker, a liar and a consumer on a simulated clock. With `TRACE=1`, a run prints its takeovers.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::Height;
use cybermesh_verify::{LightClient, Partition, RecordStatus, RecordVerifier};

use super::bus::{Log, ModelBroker, Producer};
use super::chain::Chain;
use super::liar::Liar;
use super::node::Node;

const STEP_MS: u64 = 20;
/// A consumer waits this long for the proof of a record.
const PROOF_WAIT_MS: u64 = 1000;
/// The time for which the chain is busy.
pub const BUSY_MS: u64 = 120_000;

/// The chain of all runs: a few old heights, half an hour of silence, and then ten heights a second. Both parts have an
/// epoch change.
pub struct History {
    pub chain: Chain,
    /// The last old height.
    pub old: Height,
    /// The time at which a run begins, a second before the chain gets busy.
    pub start_ms: u64,
}

pub static HISTORY: LazyLock<History> = LazyLock::new(|| {
    let mut chain = Chain::with_partitions(2);
    let decide = |chain: &mut Chain, heights: u64| {
        for height in 0..heights {
            let items = (0..4).map(|index| chain.event((height + index) % 9)).collect();
            chain.block(100, items);
            if height == 10 {
                chain.change_validators();
            }
        }
    };
    decide(&mut chain, 20);
    let (old, start_ms) = (chain.height(), chain.now_ms + 1_800_000);
    chain.now_ms = start_ms + 1000;
    decide(&mut chain, BUSY_MS / 100);
    History { chain, old, start_ms }
});

/// A consumer that applies the recent records. It never fills a gap from a node, so only the bridges can close one.
pub struct Consumer {
    pub records: RecordVerifier,
    offsets: BTreeMap<Partition, u64>,
    marked_ms: Option<u64>,
    /// The longest time from a decision until the consumer has applied its record.
    pub delay_max_ms: u64,
    /// The first record that was applied out of order.
    disorder: Option<String>,
}

impl Consumer {
    pub fn new() -> Self {
        let History { chain, old, .. } = &*HISTORY;
        let from =
            chain.topics.partitions().map(|partition| (partition, Some(chain.head_at(partition, *old))));
        let client = LightClient::new(chain.test_chain.trusted.clone());
        let records = RecordVerifier::new(chain.topics.clone(), client, from, 100_000);
        Self { records, offsets: BTreeMap::new(), marked_ms: None, delay_max_ms: 0, disorder: None }
    }

    pub fn read(&mut self, broker: &ModelBroker, now_ms: u64) {
        let History { chain, start_ms, .. } = &*HISTORY;
        let mut last = BTreeMap::new();
        for (&partition, log) in &broker.logs {
            let from = self.offsets.insert(partition, log.end()).unwrap_or(0).max(log.start);
            for offset in (from..log.end()).filter(|offset| !log.values[*offset as usize].is_empty()) {
                self.records.push(partition, offset, log.values[offset as usize].clone());
            }
            last.insert(partition, self.records.last(partition).unwrap());
        }
        if self.marked_ms.take_if(|marked_ms| now_ms >= *marked_ms + PROOF_WAIT_MS).is_some() {
            self.records.expire_marked();
        }
        for read in self.records.poll(&AcceptAll).into_iter().filter(|read| read.status == RecordStatus::Next)
        {
            if last.insert(read.partition, read.seq) != Some(read.seq - 1) {
                self.disorder
                    .get_or_insert(format!("{:?} {} was applied out of order", read.partition, read.seq));
            }
            let decided_ms = chain.decided_ms(read.partition, read.seq);
            if decided_ms >= *start_ms {
                self.delay_max_ms = self.delay_max_ms.max(now_ms.saturating_sub(decided_ms));
            }
        }
        if self.marked_ms.is_none() && self.records.mark_pending() {
            self.marked_ms = Some(now_ms);
        }
    }

    /// Returns whether the consumer has applied every record up to a height.
    pub fn has_reached(&self, height: Height) -> bool {
        let chain = &HISTORY.chain;
        chain.topics.partitions().all(|one| self.records.last(one) >= Some(chain.head_at(one, height)))
    }
}

/// Lets each process run for a fifth of the time.
pub struct Throttle {
    pub period_ms: u64,
    /// The offsets of the time slices of the four bridges, and of the broker.
    pub phases: [u64; 5],
}

pub struct World {
    pub chain: &'static Chain,
    pub rng: Rng,
    pub now_ms: u64,
    /// The chain decides nothing after this time.
    pub quiet_from_ms: u64,
    pub broker: ModelBroker,
    /// The broker does not answer before this time.
    pub down_until_ms: u64,
    /// The records that the broker can write in one step.
    pub write_max: usize,
    pub throttle: Option<Throttle>,
    pub nodes: Vec<Node>,
    /// The dropped producers, whose records are still on their way.
    abandoned: Vec<Producer>,
    pub liar: Option<Liar>,
    pub consumer: Consumer,
}

impl World {
    /// Creates a world whose logs hold the old records. The bridges start with the first step.
    pub fn new(seed: u64) -> Self {
        let History { chain, old, start_ms } = &*HISTORY;
        let logs = chain.topics.partitions().map(|partition| (partition, Log::default())).collect();
        let mut broker = ModelBroker { logs, ..ModelBroker::default() };
        for record in (1..=old.get()).flat_map(|height| chain.records_of(Height::new(height))) {
            broker.write(record);
        }
        Self {
            chain,
            rng: Rng::new(seed),
            now_ms: *start_ms,
            quiet_from_ms: u64::MAX,
            broker,
            down_until_ms: 0,
            write_max: 12,
            throttle: None,
            nodes: (0..4).map(|rank| Node::new(rank, chain, *start_ms)).collect(),
            abandoned: Vec::new(),
            liar: None,
            consumer: Consumer::new(),
        }
    }

    /// Returns the height that was certified `ago_ms` before now.
    pub fn certified(&self, ago_ms: u64) -> Height {
        self.chain.height_at((self.now_ms - ago_ms).min(self.quiet_from_ms))
    }

    /// Returns the leader that runs and reaches the broker.
    pub fn leader(&mut self) -> &mut Node {
        let is_healthy = |node: &Node| self.now_ms >= node.frozen_until_ms.max(node.cut_until_ms);
        self.nodes.iter_mut().find(|node| node.leads() && is_healthy(node)).unwrap()
    }

    fn has_time(&self, process: usize) -> bool {
        let is_running = |Throttle { period_ms, phases }: &Throttle| {
            (self.now_ms + phases[process]) % period_ms < period_ms / 5
        };
        self.throttle.as_ref().is_none_or(is_running)
    }

    pub fn step(&mut self) {
        self.now_ms += STEP_MS;
        let (now_ms, certified) = (self.now_ms, self.certified(0));
        let is_up = now_ms >= self.down_until_ms && self.has_time(4);
        if let Some(liar) = self.liar.as_mut().filter(|_| is_up) {
            liar.step(self.chain, &mut self.broker, certified, now_ms, &mut self.rng);
        }
        let mut connected = Vec::new();
        for index in 0..4 {
            let (has_time, ago_ms) = (self.has_time(index), self.rng.below(60));
            let height = self.certified(ago_ms);
            let node = &mut self.nodes[index];
            if has_time && now_ms >= node.dead_until_ms.max(node.frozen_until_ms) {
                node.poll(&self.broker, height, now_ms, &mut self.rng);
            }
            if self.rng.once_in(1000 / STEP_MS) {
                node.save();
            }
            self.abandoned.append(&mut node.abandoned);
            if is_up && now_ms >= node.cut_until_ms {
                connected.push(index);
            }
        }
        if is_up {
            self.serve(&connected);
        }
        self.consumer.read(&self.broker, now_ms);
    }

    /// Lets the broker write records, and answer the bridges that can reach it.
    fn serve(&mut self, connected: &[usize]) {
        let Self { chain, broker, rng, nodes, abandoned, now_ms, write_max, .. } = self;
        abandoned.retain(|producer| producer.is_sending(|_| true) && !rng.once_in(100));
        let writing = nodes.iter_mut().enumerate();
        let writing =
            writing.filter(|(index, node)| connected.contains(index) && *now_ms >= node.frozen_until_ms);
        let mut producers: Vec<_> = writing.map(|(_, node)| &mut node.producer).chain(abandoned).collect();
        let mut written = 0;
        while written < *write_max && !producers.is_empty() {
            let index = rng.index(producers.len());
            if producers[index].deliver(chain, broker, *now_ms, rng) {
                written += 1;
            } else {
                producers.swap_remove(index);
            }
        }
        for &index in connected {
            nodes[index].answer(broker);
            nodes[index].fetch(broker, *now_ms);
        }
    }

    pub fn run(&mut self, ms: u64) {
        (0..ms / STEP_MS).for_each(|_| self.step());
    }

    /// Stops the chain, and runs until the consumer has applied every record.
    pub fn drain(&mut self, limit_ms: u64) -> Result<(), String> {
        self.quiet_from_ms = self.quiet_from_ms.min(self.now_ms);
        let until_ms = self.now_ms + limit_ms;
        while self.consumer.disorder.is_none() && !self.consumer.has_reached(self.certified(0)) {
            if self.now_ms > until_ms {
                return Err(format!(
                    "the consumer still lacks records of {:?}",
                    self.consumer.records.behind()
                ));
            }
            self.step();
        }
        self.consumer.disorder.clone().map_or(Ok(()), Err)
    }

    /// Returns the share of repeats among the records of the honest bridges, in percent.
    pub fn repeats(&self) -> f64 {
        self.broker.repeats as f64 * 100.0 / self.broker.written as f64
    }
}
