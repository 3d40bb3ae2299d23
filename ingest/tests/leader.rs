//! Tests, step by step, when one bridge probes, leads and yields, and what it sends.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_ingest::relay::{Delivery, Effect, End, Input, Position, Relay, Start};
use cybermesh_proto::Height;
use cybermesh_verify::Partition;

use crate::common::chain::{Chain, ChainView};

/// A bridge of rank 1 whose test plays the broker. The records up to [`Self::BASE`] are present.
struct Bridge {
    chain: &'static Chain,
    commits: Partition,
    outbox: ChainView<'static>,
    relay: Relay,
    now_ms: u64,
    /// The end of each log.
    ends: BTreeMap<Partition, u64>,
    /// The records that were sent since the test last took them.
    sent: Vec<(Partition, u64)>,
    abandoned: u32,
    questions: u32,
    answers: bool,
}

impl Bridge {
    const BASE: u64 = 1;

    fn new() -> Self {
        Self::with_chain(20, 3)
    }

    fn with_chain(heights: u64, events: u64) -> Self {
        let mut chain = Chain::with_partitions(2);
        for _ in 0..heights {
            let items = (0..events).map(|subject| chain.event(subject)).collect();
            chain.block(100, items);
        }
        let (chain, base) = (&*Box::leak(Box::new(chain)), Height::new(Self::BASE));
        let (outbox, now_ms) = (chain.up_to(base), chain.now_ms);
        let position = |one| (one, Position { seq: chain.head_at(one, base), offset: Some(0) });
        let start = Start {
            genesis: chain.test_chain.trusted.clone(),
            standing: outbox.standing(1),
            saved: chain.topics.partitions().map(position).collect(),
            recreated: BTreeSet::new(),
            duty_since_ms: 0,
            seed: 0,
        };
        Self {
            chain,
            commits: chain.topics.commits(),
            relay: Relay::new(start, now_ms, &outbox, &AcceptAll).unwrap(),
            outbox,
            now_ms,
            ends: chain.topics.partitions().map(|partition| (partition, 0)).collect(),
            sent: Vec::new(),
            abandoned: 0,
            questions: 0,
            answers: true,
        }
    }

    /// Lets the bridge take over, and write the first height after the base.
    fn leading(mut self) -> Self {
        self.certify(1);
        self.wait(800);
        self.store_all(|_| true);
        self.wait(1000);
        assert!(self.relay.leads());
        self
    }

    fn step(&mut self, input: Input) {
        for effect in self.relay.step(self.now_ms, input, &self.outbox, &AcceptAll).unwrap() {
            match effect {
                Effect::Send(records) => self.sent.extend(records.iter().map(|one| (one.partition, one.seq))),
                Effect::Abandon => self.abandoned += 1,
                Effect::AskEnds => {
                    self.questions += 1;
                    if self.answers {
                        self.answer();
                    }
                }
                _ => {}
            }
        }
    }

    fn answer(&mut self) {
        let ends = self.ends.iter().map(|(partition, high)| (*partition, End { high: *high, read: 0 }));
        self.step(Input::Ends(ends.collect()));
        self.step(Input::Tick);
    }

    fn wait(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            self.now_ms += 50;
            self.step(Input::Tick);
        }
    }

    /// Certifies this many heights after the base.
    fn certify(&mut self, heights: u64) {
        self.outbox.height = Height::new(Self::BASE + heights);
        self.step(Input::Certified(self.outbox.standing(1)));
        self.step(Input::Tick);
    }

    /// Returns the commits record of a height after the base.
    fn commit(&self, heights: u64) -> (Partition, u64) {
        (self.commits, self.chain.head_at(self.commits, Height::new(Self::BASE + heights)))
    }

    fn take_sent(&mut self) -> Vec<(Partition, u64)> {
        std::mem::take(&mut self.sent)
    }

    /// Adds an offset to a log, and returns it.
    fn append(&mut self, partition: Partition) -> u64 {
        let end = self.ends.get_mut(&partition).unwrap();
        *end += 1;
        *end - 1
    }

    fn report(&mut self, partition: Partition, delivery: Delivery) {
        self.step(Input::Delivered(vec![(partition, delivery)]));
        self.step(Input::Tick);
    }

    /// Acknowledges the oldest copy in a partition, and returns its offset.
    fn acknowledge(&mut self, partition: Partition) -> u64 {
        let offset = self.append(partition);
        self.report(partition, Delivery::Stored(Some(offset)));
        offset
    }

    fn read(&mut self, (partition, seq): (Partition, u64), offset: u64) {
        self.step(Input::Read(partition, offset, self.chain.record(partition, seq).unwrap().value.clone()));
        self.step(Input::Tick);
    }

    /// Acknowledges and reads back the records of the chosen partitions, until the bridge sends no more of them.
    fn store_all(&mut self, is_chosen: impl Fn(Partition) -> bool) {
        while let Some(index) = self.sent.iter().position(|(partition, _)| is_chosen(*partition)) {
            let record = self.sent.remove(index);
            let offset = self.acknowledge(record.0);
            self.read(record, offset);
        }
    }
}

#[test]
fn watcher_probes_with_one_record_after_its_wait_and_leads_once_that_copy_is_present() {
    let mut bridge = Bridge::new();
    bridge.certify(5);
    bridge.wait(700);
    assert_eq!(bridge.take_sent(), []);
    bridge.wait(100);
    assert_eq!(bridge.take_sent(), [bridge.commit(1)]);
    let offset = bridge.acknowledge(bridge.commits);
    assert_eq!(bridge.take_sent(), []);
    bridge.read(bridge.commit(1), offset);
    assert!(bridge.relay.leads() && bridge.sent.contains(&bridge.commit(5)));
}

#[test]
fn probe_that_is_read_before_its_report_is_judged_by_the_reported_offset() {
    for (offset, leads) in [(Some(0), true), (Some(1), false), (None, false)] {
        let mut bridge = Bridge::new();
        bridge.certify(1);
        bridge.wait(800);
        bridge.read(bridge.commit(1), 0);
        assert!(!bridge.relay.leads());
        bridge.report(bridge.commits, Delivery::Stored(offset));
        assert_eq!(bridge.relay.leads(), leads);
    }
}

#[test]
fn stall_counts_neither_a_pause_of_the_process_nor_the_wait_for_a_frozen_broker() {
    let mut bridge = Bridge::new();
    bridge.certify(1);
    bridge.now_ms += 10_000;
    bridge.answers = false;
    bridge.wait(2000);
    bridge.answers = true;
    bridge.answer();
    bridge.wait(400);
    assert_eq!(bridge.take_sent(), []);
    bridge.wait(200);
    assert_eq!(bridge.take_sent(), [bridge.commit(1)]);
}

#[test]
fn idle_leader_sends_at_once_but_paused_leader_first_reads_to_the_end() {
    let mut bridge = Bridge::new().leading();
    let questions = bridge.questions;
    bridge.wait(60_000);
    bridge.certify(2);
    assert_eq!((bridge.sent.clone(), bridge.questions), (vec![bridge.commit(2)], questions));
    bridge.store_all(|_| true);

    bridge.now_ms += 1000;
    let foreign = bridge.append(bridge.commits);
    bridge.certify(3);
    bridge.read(bridge.commit(3), foreign);
    assert_eq!((bridge.take_sent(), bridge.relay.leads()), (vec![], false));
}

#[test]
fn records_wait_for_their_commits_record_and_the_first_of_each_partition_goes_alone() {
    let mut bridge = Bridge::new();
    bridge.certify(20);
    bridge.wait(800);
    let offset = bridge.acknowledge(bridge.commits);
    bridge.read(bridge.commit(1), offset);
    bridge.wait(100);
    let commits = bridge.commits;
    let leaves: Vec<_> = bridge.take_sent().into_iter().filter(|(one, _)| *one != commits).collect();
    let first = bridge.chain.records_of(Height::new(Bridge::BASE + 1));
    let partitions: BTreeSet<_> = first[1..].iter().map(|record| record.partition).collect();
    assert_eq!(leaves.len(), partitions.len());
    assert!(first.len() - 1 > partitions.len(), "a partition must have two records");
    for (partition, _) in leaves {
        bridge.acknowledge(partition);
    }
    assert_eq!(bridge.sent.len(), first.len() - 1 - partitions.len());
}

#[test]
fn leader_yields_and_drops_its_producer_when_a_foreign_copy_comes_first() {
    let mut bridge = Bridge::new().leading();
    bridge.certify(3);
    let foreign = bridge.append(bridge.commits);
    bridge.acknowledge(bridge.commits);
    bridge.read(bridge.commit(2), foreign);
    assert_eq!((bridge.relay.leads(), bridge.abandoned), (false, 1));
}

#[test]
fn leader_yields_without_a_report_when_a_foreign_copy_overtakes_its_queue() {
    let mut bridge = Bridge::new().leading();
    bridge.certify(2);
    let foreign = bridge.append(bridge.commits);
    bridge.read(bridge.commit(2), foreign);
    bridge.wait(500);
    assert!(bridge.relay.leads());
    bridge.wait(50);
    assert_eq!((bridge.relay.leads(), bridge.abandoned), (false, 1));
}

#[test]
fn leader_that_cannot_read_its_copies_back_stops_after_a_second() {
    let mut bridge = Bridge::new().leading();
    bridge.certify(2);
    bridge.acknowledge(bridge.commits);
    bridge.wait(1100);
    bridge.take_sent();
    bridge.certify(3);
    assert_eq!(bridge.take_sent(), []);
}

#[test]
fn failing_partition_pauses_twice_as_long_each_time() {
    let mut bridge = Bridge::new().leading();
    bridge.certify(2);
    for pause_ms in [100, 200, 400, 800] {
        assert_eq!(bridge.take_sent(), [bridge.commit(2)]);
        bridge.report(bridge.commits, Delivery::Failed);
        bridge.wait(pause_ms - 50);
        assert_eq!(bridge.take_sent(), []);
        bridge.wait(50);
    }
    assert_eq!(bridge.abandoned, 4);
}

#[test]
fn acknowledged_copy_that_the_log_has_replaced_or_cut_off_is_sent_again() {
    for is_replaced in [true, false] {
        let mut bridge = Bridge::new().leading();
        bridge.certify(2);
        let offset = bridge.acknowledge(bridge.commits);
        bridge.take_sent();
        if is_replaced {
            bridge.step(Input::Read(bridge.commits, offset, vec![7]));
        } else {
            bridge.ends.insert(bridge.commits, offset);
        }
        bridge.wait(1500);
        assert_eq!(bridge.take_sent(), [bridge.commit(2)]);
    }
}

#[test]
fn stuck_partition_stops_the_commits_records_before_its_proof_is_forgotten() {
    // With more events, the limit on bytes would stop the bridge first.
    let mut bridge = Bridge::with_chain(1100, 1).leading();
    let stuck = bridge.chain.records_of(Height::new(Bridge::BASE + 2))[1].partition;
    bridge.certify(1100);
    bridge.store_all(|partition| partition != stuck);
    assert_eq!(bridge.relay.present()[&bridge.commits], bridge.commit(2 + 1024).1);
    bridge.store_all(|_| true);
    assert_eq!(bridge.relay.present()[&bridge.commits], bridge.commit(1100).1);
}
