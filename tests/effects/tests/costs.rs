//! The reads of the state grow at most linearly with the work of a block.

use std::cell::Cell;

use cybermesh_effects::chain::BEGIN_MS;
use cybermesh_effects::items::{event, signed, with_rule_request};
use cybermesh_effects::{Account, Setup, TestChain, codes};
use cybermesh_executor::applied::Applied;
use cybermesh_executor::block::{DecodedBatch, apply};
use cybermesh_executor::memory::MemoryStore;
use cybermesh_executor::rows::Space;
use cybermesh_executor::tree::TreeStore;
use cybermesh_executor::view::{Row, Scan, View, ViewError};
use cybermesh_executor::window::SPAN;
use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::{Code, Digest, Height};

const NOW: u64 = BEGIN_MS + 1000;
const HOUR: u64 = 3_600_000;

/// A store that counts range searches and bitmap reads.
struct Counted<'a> {
    store: &'a MemoryStore,
    searches: Cell<usize>,
    bitmaps: Cell<usize>,
}

impl View for Counted<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        if key.first() == Some(&(Space::Chunks as u8)) {
            self.bitmaps.set(self.bitmaps.get() + 1);
        }
        self.store.get(key)
    }

    fn first(&self, from: &[u8], below: &[u8]) -> Result<Option<Row>, ViewError> {
        self.searches.set(self.searches.get() + 1);
        self.store.first(from, below)
    }

    fn scan(&self, space: u8, from: &Digest, to: &Digest) -> Result<Scan<'_>, ViewError> {
        self.store.scan(space, from, to)
    }
}

impl TreeStore for Counted<'_> {
    fn node(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.store.node(key)
    }

    fn value(&self, key: &[u8], at: Height) -> Result<Option<Vec<u8>>, ViewError> {
        self.store.value(key, at)
    }
}

/// Executes a block. Returns the result and the counts of searches and bitmap reads.
fn count(fixture: &TestChain, now_ms: u64, items: Vec<Item>) -> (Applied, usize, usize) {
    let counted = Counted { store: &fixture.store, searches: Cell::new(0), bitmaps: Cell::new(0) };
    let batch = DecodedBatch::new(fixture.batch(items)).unwrap();
    let header = fixture.header(now_ms);
    let applied = apply(&counted, &fixture.chain, &AcceptAll, &fixture.parent, &header, &[batch]).unwrap();
    (applied, counted.searches.get(), counted.bitmaps.get())
}

#[test]
fn rules_that_end_together_take_a_few_searches_each() {
    const RULES: usize = 4096;
    let operator = Account::operator("op", "acme");
    let mut fixture = TestChain::new(&Setup { accounts: vec![operator.clone()], ..Setup::default() });
    let request = RuleRequest { ttl_ms: HOUR, reason: "test".into(), ..RuleRequest::default() };
    let deny = |number: usize| {
        let address = format!("198.51.{}.{}", number / 250, number % 250);
        let event = event(&operator, 0, number as u64 + 1, NOW, "ip", &address);
        signed(&operator, &with_rule_request(event, "Rule.Deny.v1", &request))
    };
    fixture.block(NOW, (0..RULES).map(deny).collect());
    let (_, before, _) = count(&fixture, NOW + HOUR - 1, vec![]);
    let (applied, searches, _) = count(&fixture, NOW + HOUR, vec![]);
    assert_eq!((applied.audit_leaves.len(), applied.due), (RULES, None), "all rules expired");
    assert!(searches <= before + 3 * RULES, "{searches} searches for {RULES} rules");
}

#[test]
fn events_far_beyond_the_window_read_no_bitmaps() {
    let det = Account::producer("det", "acme");
    let mut fixture = TestChain::new(&Setup { accounts: vec![det.clone()], ..Setup::default() });
    let item_for = |seq| signed(&det, &event(&det, 0, seq, NOW, "mailbox", "x@y"));
    // The stream has a hole at its start and one used number in every second chunk.
    fixture.block(NOW, (0..128).map(|chunk| item_for(2048 * chunk + 2)).collect());
    let beyond = (0..200).map(|number| item_for(2 * SPAN + 1000 * number)).collect();
    let (applied, _, bitmaps) = count(&fixture, NOW + 1, beyond);
    assert_eq!(codes(&applied), [Code::EventBeyondSpan; 200]);
    assert_eq!(bitmaps, 0);
}
