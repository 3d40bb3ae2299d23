//! Tests where the publisher starts, what it sends at once, and how much it loads.

use std::cell::RefCell;

use cybermesh_ingest::relay::{Effect, Input, OutboundRecord, OutboxReader, Publisher, StoreReadError, Term};
use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;
use cybermesh_verify::{Partition, Topics};

use crate::common;

const EVENTS: Partition = Partition { topic: 4, number: 0 };
const KIB: usize = 1024;

/// A chain with a commits record and one other record at each height, both numbered like the height.
struct LongChain {
    topics: Topics,
    /// The heights below this one are pruned.
    first: u64,
    newest: u64,
    record_bytes: usize,
    /// Whether every height offers the first epoch change, as if its own height were lost.
    has_late_epoch_change: bool,
    read: RefCell<Vec<u64>>,
}

impl OutboxReader for LongChain {
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError> {
        let next = from.get().max(self.first);
        Ok((next <= self.newest).then_some(Height::new(next)))
    }

    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError> {
        let seq = height.get();
        self.read.borrow_mut().push(seq);
        let late = self.has_late_epoch_change.then_some((self.topics.epochs(), 1));
        let all = late.into_iter().chain([(self.topics.commits(), seq), (EVENTS, seq)]);
        let value = || vec![7; self.record_bytes];
        Ok(all
            .map(|(partition, seq)| OutboundRecord {
                partition,
                seq,
                key: Vec::new(),
                value: value(),
                traceparent: None,
            })
            .collect())
    }

    fn height_of(&self, _: Partition, seq: u64) -> Result<Option<Height>, StoreReadError> {
        if seq < self.first {
            return Err(StoreReadError::Pruned);
        }
        Ok((seq <= self.newest).then_some(Height::new(seq)))
    }

    fn decision(&self, _: Height) -> Result<Option<(u64, Decision)>, StoreReadError> {
        Ok(None)
    }
}

struct Fixture {
    chain: LongChain,
    publisher: Publisher,
    commits: Partition,
    term: Term,
    now_ms: u64,
}

impl Fixture {
    fn new(first: u64, newest: u64) -> Self {
        let topics = common::chain::Chain::new().topics;
        let (publisher, commits, read) = (Publisher::new(&topics), topics.commits(), RefCell::default());
        let chain =
            LongChain { topics, first, newest, record_bytes: 100, has_late_epoch_change: false, read };
        let term = Term { number: 1, ours: true, stall_ms: 10_000, certified_ms: 0 };
        Self { chain, publisher, commits, term, now_ms: 0 }
    }

    fn step(&mut self, input: Input) -> Option<Effect> {
        self.publisher.step(self.now_ms, input, &self.chain).unwrap()
    }

    fn sent_after(&mut self, input: Input) -> Vec<(Partition, u64)> {
        match self.step(input) {
            Some(Effect::Send(records)) => records.iter().map(|one| (one.partition, one.seq)).collect(),
            Some(Effect::Abandon) | None => Vec::new(),
        }
    }

    /// Ticks while the follower has accepted these numbers of commits records and events.
    fn tick(&mut self, commits: u64, events: u64) -> Vec<(Partition, u64)> {
        self.sent_after(Input::Tick {
            term: self.term,
            seen: [(self.commits, commits), (EVENTS, events)].into(),
        })
    }

    fn acknowledge(&mut self, partitions: &[Partition]) -> Vec<(Partition, u64)> {
        self.sent_after(Input::Acknowledged(partitions.to_vec()))
    }
}

#[test]
fn publisher_with_complete_topics_reads_no_old_heights() {
    let mut node = Fixture::new(900, 1000);
    assert_eq!((node.tick(1000, 1000), node.chain.read.borrow().len()), (vec![], 0));
    node.chain.newest = 1001;
    assert_eq!(node.tick(1000, 1000), [(node.commits, 1001)]);
}

#[test]
fn several_heights_are_in_flight_and_each_waits_for_its_commits_record() {
    let mut node = Fixture::new(900, 1000);
    let commits = node.commits;
    // The previous publisher died after the commits record of height 998.
    node.chain.newest = 1001;
    assert_eq!(node.tick(998, 997), [(EVENTS, 998), (commits, 999)], "first records are sent alone");
    assert_eq!(*node.chain.read.borrow(), [998, 999, 1000, 1001]);
    assert_eq!(node.acknowledge(&[EVENTS]), []);
    assert_eq!(node.acknowledge(&[commits]), [(commits, 1000), (commits, 1001), (EVENTS, 999)]);
    assert_eq!(node.acknowledge(&[commits]), [(EVENTS, 1000)]);
}

#[test]
fn silent_broker_bounds_the_loaded_records() {
    let mut node = Fixture::new(1, 1000);
    node.chain.record_bytes = 64 * KIB;
    let loaded = [(); 3].map(|()| {
        node.tick(0, 0);
        node.chain.read.borrow().len()
    });
    assert_eq!(loaded, [16, 32, 32]);
}

#[test]
fn stuck_partition_stops_the_commits_records_before_its_proof_is_forgotten() {
    let mut node = Fixture::new(1, 5000);
    for (events, newest) in [(0, 1025), (500, 1525)] {
        for _ in 0..100 {
            node.tick(events, events);
            node.acknowledge(&[node.commits; 16]);
        }
        assert_eq!(node.chain.read.borrow().last(), Some(&newest));
    }
}

#[test]
fn publisher_that_lacks_an_unpublished_record_rests_until_its_next_term() {
    let mut node = Fixture::new(900, 900);
    assert_eq!(node.tick(899, 898), []);
    assert_eq!(node.tick(899, 899), []);
    node.term.number = 5;
    assert_eq!(node.tick(899, 899), [(node.commits, 900)]);
}

#[test]
fn publisher_continues_after_a_pruned_record() {
    let mut node = Fixture::new(900, 899);
    assert_eq!(node.tick(899, 899), []);
    node.chain.newest = 900;
    assert_eq!(node.tick(899, 899), [(node.commits, 900)]);
}

#[test]
fn epoch_change_that_several_heights_offer_is_sent_once_and_alone() {
    let mut node = Fixture::new(900, 901);
    node.chain.has_late_epoch_change = true;
    let (commits, epochs) = (node.commits, node.chain.topics.epochs());
    assert_eq!(node.tick(899, 899), [(epochs, 1)]);
    assert_eq!(node.tick(899, 899), []);
    assert_eq!(node.acknowledge(&[epochs]), [(commits, 900)]);
}

#[test]
fn failed_write_starts_over_at_the_follower_after_a_pause() {
    let mut node = Fixture::new(900, 901);
    assert_eq!(node.tick(899, 899).len(), 1);
    assert_eq!(node.step(Input::Failed), Some(Effect::Abandon));
    assert_eq!(node.tick(900, 899), []);
    node.now_ms = 100;
    assert_eq!(node.tick(900, 899), [(EVENTS, 900), (node.commits, 901)]);
}

#[test]
fn late_certificates_delay_the_publisher_only_until_terms_have_stalled() {
    let mut node = Fixture::new(1, 1);
    node.now_ms = 8000;
    assert_eq!(node.tick(0, 0), []);
    node.term = Term { number: 2, stall_ms: 20_000, ..node.term };
    assert_eq!(node.tick(0, 0), [(node.commits, 1)]);
}
