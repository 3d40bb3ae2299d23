//! Tests that the publisher never rereads heights that are already published.
#![allow(clippy::unwrap_used, missing_docs)]

use std::cell::RefCell;
use std::collections::BTreeMap;

use cybermesh_ingest::relay::{Effect, Input, OutboundRecord, OutboxReader, Publisher, StoreReadError, Term};
use cybermesh_proto::Height;
use cybermesh_verify::Partition;

const PARTITION: Partition = Partition { topic: 3, number: 0 };

/// A chain with one record at each height, numbered like the height. Heights below `first` are pruned.
struct LongChain {
    first: u64,
    newest: u64,
    read: RefCell<Vec<u64>>,
}

impl OutboxReader for LongChain {
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError> {
        let next = from.get().max(self.first);
        Ok((next <= self.newest).then_some(Height::new(next)))
    }

    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError> {
        let seq = height.get();
        if seq < self.first {
            return Err(StoreReadError::Pruned);
        }
        self.read.borrow_mut().push(seq);
        Ok(vec![OutboundRecord { partition: PARTITION, seq, key: Vec::new(), value: vec![7; 100] }])
    }

    fn height_of(&self, _: Partition, seq: u64) -> Result<Option<Height>, StoreReadError> {
        if seq < self.first {
            return Err(StoreReadError::Pruned);
        }
        Ok((seq <= self.newest).then_some(Height::new(seq)))
    }
}

/// A chain whose every height offers the same late record, like an epoch change whose own height is lost.
struct LateRecord(LongChain);

impl OutboxReader for LateRecord {
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError> {
        self.0.next_height(from)
    }

    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError> {
        let partition = Partition { topic: 0, number: 0 };
        let late = OutboundRecord { partition, seq: 1, key: Vec::new(), value: Vec::new() };
        Ok([vec![late], self.0.records(height)?].concat())
    }

    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError> {
        self.0.height_of(partition, seq)
    }
}

/// Starts a publisher whose scan finds `end` as the last sequence number.
fn start_publisher(chain: &dyn OutboxReader, end: u64) -> (Publisher, Option<Effect>) {
    let mut publisher = Publisher::default();
    let term = Input::Term(Term { number: 1, ours: true, stall_ms: 10_000, certified_ms: 0 });
    assert_eq!(publisher.step(0, term, chain).unwrap(), Some(Effect::Fence));
    assert_eq!(publisher.step(0, Input::FenceAcquired, chain).unwrap(), Some(Effect::Scan));
    let ends = BTreeMap::from([(PARTITION, end)]);
    let effect = publisher.step(0, Input::Scanned(ends), chain).unwrap();
    (publisher, effect)
}

#[test]
fn publisher_with_complete_topics_reads_no_old_heights() {
    let mut chain = LongChain { first: 900, newest: 1000, read: RefCell::default() };
    let (mut publisher, effect) = start_publisher(&chain, 1000);
    assert_eq!((effect, chain.read.borrow().len()), (None, 0));

    chain.newest = 1002;
    let term = Input::Term(Term { number: 1, ours: true, stall_ms: 10_000, certified_ms: 0 });
    let Some(Effect::Publish { records, .. }) = publisher.step(0, term, &chain).unwrap() else {
        unreachable!("two records are new")
    };
    assert_eq!(records.iter().map(|one| one.seq).collect::<Vec<_>>(), [1001, 1002]);
}

#[test]
fn publisher_starts_at_the_first_unpublished_height() {
    let chain = LongChain { first: 900, newest: 1000, read: RefCell::default() };
    let (_, effect) = start_publisher(&chain, 997);
    assert!(matches!(effect, Some(Effect::Publish { .. })));
    assert_eq!(*chain.read.borrow(), [998, 999, 1000]);
}

#[test]
fn backlog_is_published_in_doubling_transactions() {
    let chain = LongChain { first: 1, newest: 1000, read: RefCell::default() };
    let (mut publisher, mut effect) = start_publisher(&chain, 0);
    let mut parts = Vec::new();
    while let Some(Effect::Publish { records, .. }) = effect {
        parts.push(records.len());
        effect = publisher.step(0, Input::Published, &chain).unwrap();
    }
    assert_eq!(parts, [16, 32, 64, 128, 256, 504]);
    assert_eq!(chain.read.borrow().len(), 1000);
}

#[test]
fn publisher_that_lacks_an_unpublished_record_rests_until_its_next_term() {
    let chain = LongChain { first: 900, newest: 901, read: RefCell::default() };
    let (mut publisher, effect) = start_publisher(&chain, 898);
    assert_eq!(effect, Some(Effect::Release));

    let term = |number| Input::Term(Term { number, ours: true, stall_ms: 10_000, certified_ms: 1000 });
    assert_eq!(publisher.step(1000, term(1), &chain).unwrap(), None);
    assert_eq!(publisher.step(1000, term(5), &chain).unwrap(), Some(Effect::Fence));
    assert_eq!(publisher.step(1000, Input::FenceAcquired, &chain).unwrap(), Some(Effect::Scan));
    let effect = publisher.step(1000, Input::Scanned(BTreeMap::from([(PARTITION, 899)])), &chain).unwrap();
    assert!(matches!(effect, Some(Effect::Publish { records, .. }) if records.len() == 2));
}

#[test]
fn publisher_continues_after_a_pruned_record() {
    let mut chain = LongChain { first: 900, newest: 899, read: RefCell::default() };
    let (mut publisher, _) = start_publisher(&chain, 899);
    chain.newest = 900;
    let term = Input::Term(Term { number: 1, ours: true, stall_ms: 10_000, certified_ms: 0 });
    assert!(matches!(publisher.step(0, term, &chain).unwrap(), Some(Effect::Publish { .. })));
}

#[test]
fn record_that_several_heights_offer_is_published_once() {
    let chain = LateRecord(LongChain { first: 900, newest: 901, read: RefCell::default() });
    let (_, Some(Effect::Publish { records, .. })) = start_publisher(&chain, 899) else {
        unreachable!("two heights are new")
    };
    assert_eq!(records.iter().map(|one| one.seq).collect::<Vec<_>>(), [1, 900, 901]);
}

#[test]
fn late_certificates_delay_the_publisher_only_until_terms_have_stalled() {
    let chain = LongChain { first: 1, newest: 1, read: RefCell::default() };
    let mut publisher = Publisher::default();
    let term = |number, stall_ms| Input::Term(Term { number, ours: true, certified_ms: 0, stall_ms });
    assert_eq!(publisher.step(8000, term(1, 10_000), &chain).unwrap(), None);
    assert_eq!(publisher.step(8000, term(2, 20_000), &chain).unwrap(), Some(Effect::Fence));
}
