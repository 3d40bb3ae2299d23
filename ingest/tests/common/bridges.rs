//! Relay drivers that write the records of an in-memory chain to a broker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_ingest::bridge::outbound_topics;
use cybermesh_ingest::kafka::{Bookmark, Connection, RelayDriver, TopicSpec, VerifyingConsumer};
use cybermesh_ingest::relay::{Standing, Start};
use cybermesh_verify::{Partition, RecordStatus};

use super::chain::Chain;
use super::instant_node::TIMEOUT;

pub struct Bridges {
    pub chain: Chain,
    pub connection: Connection,
    /// The running drivers, by rank.
    pub drivers: BTreeMap<u32, RelayDriver>,
    /// The chain's time at the start, and the start.
    started: (u64, Instant),
}

impl Bridges {
    /// Creates a chain with records before and after an epoch change. No driver runs yet.
    pub fn new(connection: Connection) -> Self {
        let chain = Chain::new();
        let started = (chain.now_ms, Instant::now());
        let mut bridges = Self { chain, connection, drivers: BTreeMap::new(), started };
        bridges.decide();
        bridges.chain.change_validators();
        bridges.decide();
        bridges
    }

    pub fn topics(&self) -> Vec<TopicSpec> {
        outbound_topics(&self.chain.test_chain.trusted)
    }

    /// Decides three blocks with events.
    pub fn decide(&mut self) {
        for _ in 0..3 {
            let items = (0..20).map(|subject| self.chain.event(subject)).collect();
            self.chain.block(1, items);
        }
    }

    fn now_ms(&self) -> u64 {
        self.started.0 + self.started.1.elapsed().as_millis() as u64
    }

    /// Returns the head of every partition, also of an empty one.
    pub fn heads(&self) -> BTreeMap<Partition, u64> {
        self.chain.topics.partitions().map(|partition| (partition, 0)).chain(self.chain.heads()).collect()
    }

    fn standing(&self, rank: u32) -> Standing {
        Standing { rank, validators: 4, heads: self.heads().into_values().collect() }
    }

    pub fn start(&mut self, rank: u32, saved: &BTreeMap<Partition, Bookmark>) {
        let start = Start {
            genesis: self.chain.test_chain.trusted.clone(),
            standing: self.standing(rank),
            saved: saved.iter().map(|(partition, bookmark)| (*partition, bookmark.position)).collect(),
            recreated: BTreeSet::new(),
            duty_since_ms: 0,
            seed: rank.into(),
        };
        let anchors =
            saved.iter().filter_map(|(partition, bookmark)| Some((*partition, bookmark.anchor?))).collect();
        let outbox = self.chain.up_to(self.chain.height());
        let driver = RelayDriver::new(
            (&self.connection, "cybermesh-1"),
            start,
            &anchors,
            self.now_ms(),
            &outbox,
            &AcceptAll,
        );
        self.drivers.insert(rank, driver.unwrap());
    }

    /// Ends a driver, and returns its bookmarks.
    pub fn stop(&mut self, rank: u32) -> BTreeMap<Partition, Bookmark> {
        self.drivers.remove(&rank).unwrap().bookmarks()
    }

    /// Polls every driver once.
    pub fn poll(&mut self) {
        for rank in self.drivers.keys().copied().collect::<Vec<_>>() {
            let (now_ms, standing) = (self.now_ms(), self.standing(rank));
            let outbox = self.chain.up_to(self.chain.height());
            self.drivers.get_mut(&rank).unwrap().poll(now_ms, &standing, &outbox).unwrap();
        }
    }

    /// Polls until a new consumer has verified every record from the broker alone, and every driver has read it back.
    /// Returns the number of other records that the consumer has read.
    pub fn expect_all_records(&mut self) -> usize {
        let (genesis, topics) = (self.chain.test_chain.trusted.clone(), self.chain.topics.clone());
        let mut consumer = VerifyingConsumer::new(&self.connection, "check", genesis, topics).unwrap();
        let (started, heads, mut others) = (Instant::now(), self.heads(), 0);
        loop {
            self.poll();
            let read = consumer.read(Duration::from_millis(2), &AcceptAll).unwrap();
            others += read.iter().filter(|record| record.status != RecordStatus::Next).count();
            let is_missing =
                |(partition, head): &(&Partition, &u64)| consumer.records().last(**partition) != Some(**head);
            let missing: Vec<_> = heads.iter().filter(is_missing).collect();
            let behind = self.drivers.values().filter(|driver| driver.relay().present() != heads).count();
            if missing.is_empty() && behind == 0 {
                return others;
            }
            assert!(
                started.elapsed() < TIMEOUT,
                "{behind} drivers are behind, and the consumer lacks {missing:?}"
            );
        }
    }
}
