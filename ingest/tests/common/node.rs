//! A simulated node with its bridge, which drives the relay against the broker model as the Kafka driver does.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_fixtures::rng::Rng;
use cybermesh_ingest::relay::{Effect, End, Input, Loss, Position, Relay, Resume, Start};
use cybermesh_proto::Height;
use cybermesh_verify::Partition;

use super::bus::{ModelBroker, Producer};
use super::chain::{Chain, ChainView};

/// The broker answers a bridge's fetch after this time.
const FETCH_MS: u64 = 100;
/// A request to an unreachable broker fails after this time.
const TIMEOUT_MS: u64 = 3000;

/// The reader's place in a log.
struct Cursor {
    next: u64,
    /// The end of the fetched records.
    fetched: u64,
    generation: u32,
}

/// A request for the ends of the logs.
enum Question {
    Asked(u64),
    Answered(BTreeMap<Partition, u64>),
}

/// Everything that a crash of the bridge loses.
struct Process {
    relay: Relay,
    cursors: BTreeMap<Partition, Cursor>,
    fetched_ms: u64,
    question: Option<Question>,
    /// The offsets up to which commits and epochs must be read before waiting records count as unproven.
    proof_horizon: Option<[(Partition, u64); 2]>,
}

pub struct Node {
    chain: &'static Chain,
    pub rank: u32,
    pub outbox: ChainView<'static>,
    pub duty_since_ms: u64,
    /// The positions of the last report.
    pub saved: BTreeMap<Partition, Position>,
    process: Option<Process>,
    pub producer: Producer,
    /// The producers that the bridge has dropped. Their records may still arrive.
    pub abandoned: Vec<Producer>,
    /// The bridge does not run, is frozen, or cannot reach the broker before these times.
    pub dead_until_ms: u64,
    pub frozen_until_ms: u64,
    pub cut_until_ms: u64,
    /// The time at which the bridge next checks for recreated topics.
    pub check_ms: u64,
    /// The records that the bridge can read in one poll.
    pub read_max: usize,
    pub questions: u64,
    pub suspicious: u64,
    pub passed: Vec<Loss>,
}

impl Node {
    pub fn new(rank: u32, chain: &'static Chain, now_ms: u64) -> Self {
        Self {
            chain,
            rank,
            outbox: chain.up_to(chain.height_at(now_ms)),
            duty_since_ms: now_ms - 600_000,
            saved: BTreeMap::new(),
            process: None,
            producer: Producer::default(),
            abandoned: Vec::new(),
            dead_until_ms: 0,
            frozen_until_ms: 0,
            cut_until_ms: 0,
            check_ms: 0,
            read_max: 16,
            questions: 0,
            suspicious: 0,
            passed: Vec::new(),
        }
    }

    pub fn leads(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.relay.leads())
    }

    pub fn kill(&mut self, until_ms: u64) {
        (self.process, self.dead_until_ms) = (None, until_ms);
        self.abandoned.push(self.producer.abandon());
    }

    /// Stores the positions, as the node does with each report.
    pub fn save(&mut self) {
        if let Some(process) = &self.process {
            self.saved = process.relay.positions();
        }
    }

    /// Lets the broker answer the request for the ends.
    pub fn answer(&mut self, broker: &ModelBroker) {
        if let Some(Process { question: question @ Some(Question::Asked(_)), .. }) = &mut self.process {
            let ends = broker.logs.iter().map(|(partition, log)| (*partition, log.end()));
            *question = Some(Question::Answered(ends.collect()));
        }
    }

    /// Lets the broker answer the reader's fetch.
    pub fn fetch(&mut self, broker: &ModelBroker, now_ms: u64) {
        let Some(process) = self.process.as_mut().filter(|one| now_ms >= one.fetched_ms + FETCH_MS) else {
            return;
        };
        process.fetched_ms = now_ms;
        for (partition, cursor) in &mut process.cursors {
            let log = &broker.logs[partition];
            cursor.fetched = if log.generation == cursor.generation { log.end() } else { 0 };
        }
    }

    fn start(&mut self, broker: &ModelBroker, recreated: BTreeSet<Partition>, now_ms: u64, rng: &mut Rng) {
        let start = Start {
            genesis: self.chain.test_chain.trusted.clone(),
            standing: self.outbox.standing(self.rank),
            saved: self.saved.clone(),
            recreated,
            duty_since_ms: self.duty_since_ms,
            seed: rng.next_u64(),
        };
        let relay = Relay::new(start, now_ms, &self.outbox, &AcceptAll).unwrap();
        let mut cursors = BTreeMap::new();
        for (&partition, log) in &broker.logs {
            let next = match relay.resume(partition) {
                Resume::Offset(offset) => offset.max(log.start),
                Resume::Since(_) => log.start,
            };
            cursors.insert(partition, Cursor { next, fetched: 0, generation: log.generation });
        }
        let opened: Vec<_> =
            cursors.iter().map(|(partition, at)| Input::Opened(*partition, at.next)).collect();
        self.process = Some(Process { relay, cursors, fetched_ms: 0, question: None, proof_horizon: None });
        opened.into_iter().for_each(|input| self.step(input, now_ms, rng));
    }

    /// Runs the bridge's loop once. The node has certified `height`.
    pub fn poll(&mut self, broker: &ModelBroker, height: Height, now_ms: u64, rng: &mut Rng) {
        if self.process.is_none() {
            self.outbox.height = self.outbox.height.max(height);
            self.start(broker, BTreeSet::new(), now_ms, rng);
        } else if height > self.outbox.height {
            self.outbox.height = height;
            self.step(Input::Certified(self.outbox.standing(self.rank)), now_ms, rng);
        }
        self.check_logs(broker, now_ms, rng);
        let reports = self.producer.reports(now_ms);
        if !reports.is_empty() {
            self.step(Input::Delivered(reports), now_ms, rng);
        }
        for input in self.read(broker, rng).into_iter().chain(self.ends(now_ms)).chain([Input::Tick]) {
            self.step(input, now_ms, rng);
        }
        self.expire_unproven(broker);
    }

    /// Starts over if a topic was recreated. The driver learns that from its anchors, or from any answer with the ends.
    fn check_logs(&mut self, broker: &ModelBroker, now_ms: u64, rng: &mut Rng) {
        let process = self.process.as_ref().unwrap();
        if now_ms < self.check_ms && !matches!(process.question, Some(Question::Answered(_))) {
            return;
        }
        let is_recreated = |one: &Partition| broker.logs[one].generation != process.cursors[one].generation;
        let recreated: BTreeSet<_> = broker.logs.keys().copied().filter(is_recreated).collect();
        if !recreated.is_empty() {
            self.save();
            self.kill(0);
            self.start(broker, recreated, now_ms, rng);
        }
    }

    /// Reads the fetched records, from random partitions.
    fn read(&mut self, broker: &ModelBroker, rng: &mut Rng) -> Vec<Input> {
        let Process { relay, cursors, .. } = self.process.as_mut().unwrap();
        let mut read = Vec::new();
        while read.len() < self.read_max {
            let ready = cursors.iter_mut().filter(|(partition, cursor)| {
                cursor.next < cursor.fetched
                    && broker.logs[*partition].generation == cursor.generation
                    && relay.records().has_capacity(**partition)
            });
            let mut ready: Vec<_> = ready.collect();
            if ready.is_empty() {
                break;
            }
            let (&partition, cursor) = ready.swap_remove(rng.index(ready.len()));
            let value = broker.logs[&partition].values[cursor.next as usize].clone();
            read.push(Input::Read(partition, cursor.next, value));
            cursor.next += 1;
        }
        read
    }

    fn ends(&mut self, now_ms: u64) -> Option<Input> {
        let Process { question, cursors, .. } = self.process.as_mut().unwrap();
        let highs = match question.as_ref()? {
            Question::Asked(asked_ms) if now_ms < asked_ms + TIMEOUT_MS => return None,
            Question::Asked(_) => BTreeMap::new(),
            Question::Answered(highs) => highs.clone(),
        };
        *question = None;
        let end =
            |(partition, high): (Partition, u64)| (partition, End { high, read: cursors[&partition].next });
        Some(Input::Ends(highs.into_iter().map(end).collect()))
    }

    fn expire_unproven(&mut self, broker: &ModelBroker) {
        let Process { relay, cursors, proof_horizon, .. } = self.process.as_mut().unwrap();
        let proofs = [self.chain.topics.epochs(), self.chain.topics.commits()];
        let records = relay.records();
        let Some(ends) = *proof_horizon else {
            if records.mark_pending() {
                *proof_horizon = Some(proofs.map(|partition| (partition, broker.logs[&partition].end())));
            }
            return;
        };
        match ends.map(|(partition, end)| cursors[&partition].next >= end) {
            [true, true] => {
                records.expire_marked();
                *proof_horizon = None;
            }
            [true, false] => {
                records.expire_marked_commits();
                if !records.has_capacity(proofs[1]) {
                    *proof_horizon = None;
                }
            }
            [false, _] => {}
        }
    }

    fn step(&mut self, input: Input, now_ms: u64, rng: &mut Rng) {
        let process = self.process.as_mut().unwrap();
        for effect in process.relay.step(now_ms, input, &self.outbox, &AcceptAll).unwrap() {
            let is_frequent = matches!(effect, Effect::Send(_) | Effect::AskEnds | Effect::Suspicious(_));
            if !is_frequent && std::env::var_os("TRACE").is_some() {
                println!("{:6} bridge {}: {effect:?}", now_ms % 1_000_000, self.rank);
            }
            match effect {
                Effect::Send(records) => self.producer.send(records, now_ms, rng),
                Effect::Abandon => self.abandoned.push(self.producer.abandon()),
                Effect::AskEnds => {
                    assert!(process.question.replace(Question::Asked(now_ms)).is_none(), "two open requests");
                    self.questions += 1;
                }
                Effect::Passed { loss, .. } => self.passed.push(loss),
                Effect::Suspicious(_) => self.suspicious += 1,
                Effect::TookOver(_) | Effect::Yielded => {}
            }
        }
    }
}
