//! Laws of the pool that hold whatever happens in whatever order.
#![allow(clippy::unwrap_used, clippy::panic, missing_docs)]

mod common;

use std::collections::{BTreeMap, BTreeSet};

use common::{Node, ids, sensor, small_event};
use cybermesh_effects::Account;
use cybermesh_mempool::{Admission, CheckedBatch};
use cybermesh_proto::{BatchId, Code, Epoch, ItemId, ValidatorIndex};
use proptest::prelude::*;

/// Something that happens to a node.
#[derive(Clone, Copy, Debug)]
enum Deed {
    Submit {
        who: usize,
        seq: u64,
        severity: u32,
    },
    Wait(u64),
    /// A parcel becomes a batch, or nothing.
    Pack {
        works: bool,
    },
    /// The leader's choice is decided, and every item has this outcome.
    Decide(Code),
    /// Nobody's batch is decided for so long.
    Idle(u64),
    Enter,
}

fn deeds() -> impl Strategy<Value = Vec<Deed>> {
    let outcome = prop_oneof![
        4 => Just(Code::EventApplied),
        1 => Just(Code::EventSeqUsed),
        1 => Just(Code::EventBeyondSpan)
    ];
    let deed = prop_oneof![
        8 => (0..3_usize, 1..40_u64, 0..7_u32).prop_map(|(who, seq, severity)| Deed::Submit { who, seq, severity }),
        3 => (0..20_000_u64).prop_map(Deed::Wait),
        4 => any::<bool>().prop_map(|works| Deed::Pack { works }),
        2 => outcome.prop_map(Deed::Decide),
        1 => (1..150_u64).prop_map(Deed::Idle),
        1 => Just(Deed::Enter),
    ];
    proptest::collection::vec(deed, 1..120)
}

/// What the submitters know.
#[derive(Default)]
struct Ledger {
    open: BTreeSet<ItemId>,
    done: BTreeSet<ItemId>,
    batches: BTreeMap<BatchId, CheckedBatch>,
    epoch: Epoch,
}

impl Ledger {
    fn play(&mut self, node: &mut Node, people: &[Account], deed: Deed) {
        match deed {
            Deed::Submit { who, seq, severity } => {
                let item = node.book.check(small_event(&people[who], seq, severity)).unwrap();
                let id = item.id();
                let known = self.open.contains(&id) || self.done.contains(&id);
                let admission = node.pool.admit(node.now, item);
                assert_eq!(admission == Admission::Known, known, "{admission:?}");
                self.open.extend((admission == Admission::Accepted).then_some(id));
            }
            Deed::Wait(us) => node.wait(us),
            Deed::Pack { works: true } => {
                if let Some(batch) = node.pack() {
                    assert!(
                        ids(&batch).iter().all(|id| self.open.contains(id)),
                        "only what is open is packed"
                    );
                    self.batches.insert(batch.id(), batch);
                }
            }
            Deed::Pack { works: false } => {
                if let Some(parcel) = node.pool.pack(node.now) {
                    node.pool.requeue(&parcel.items.iter().map(|item| item.id()).collect::<Vec<_>>());
                }
            }
            Deed::Decide(code) => self.decide(node, code),
            Deed::Idle(heights) => (0..heights).for_each(|_| node.apply(&[], Code::EventApplied)),
            Deed::Enter => {
                self.epoch = self.epoch.next();
                node.book.hand_over(node.book.applied.get(), 4);
                node.pool.enter_epoch(self.epoch, ValidatorIndex::new(0), 4);
            }
        }
        for left in node.pool.take_dropped() {
            assert!(self.open.remove(&left.id), "told once, and only of what was open");
        }
    }

    fn decide(&mut self, node: &mut Node, code: Code) {
        let mut turn = node.turn();
        turn.epoch = self.epoch;
        let chosen = node.pool.choose(&turn, &[]);
        let batches: Vec<_> = chosen.iter().map(|one| self.batches[&one.id].clone()).collect();
        let mut seen = BTreeSet::new();
        for id in batches.iter().flat_map(ids) {
            assert!(seen.insert(id), "packed twice at once");
        }
        node.apply(&batches.iter().collect::<Vec<_>>(), code);
        if code != Code::EventBeyondSpan {
            self.open.retain(|id| !seen.contains(id));
            self.done.extend(seen);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn nothing_taken_is_lost_or_packed_twice(deeds in deeds()) {
        let people = ["a", "b", "c"].map(|name| sensor(name, name));
        let mut node = Node::new(&people.each_ref());
        let mut ledger = Ledger::default();
        deeds.into_iter().for_each(|deed| ledger.play(&mut node, &people, deed));
        // In the end everything that is open can be decided.
        for _ in 0..200 {
            ledger.play(&mut node, &people, Deed::Wait(100_000));
            ledger.play(&mut node, &people, Deed::Pack { works: true });
            ledger.play(&mut node, &people, Deed::Decide(Code::EventApplied));
        }
        prop_assert_eq!(&ledger.open, &BTreeSet::new());
        let load = node.pool.load();
        prop_assert!(load.lanes.values().all(|lane| *lane == (0, 0)));
        prop_assert_eq!((load.own_batches, load.open_batches), (0, 0));
    }
}
