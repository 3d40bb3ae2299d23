//! Used numbers: the same event again, and another one.
#![allow(clippy::unwrap_used, missing_docs)]

use cybermesh_effects::chain::BEGIN_MS;
use cybermesh_effects::items::{event, signed};
use cybermesh_effects::{Account, Setup, TestChain, codes};
use cybermesh_executor::rows::{Space, keys};
use cybermesh_executor::view::View as _;
use cybermesh_proto::Code;
use cybermesh_proto::agree::Item;

const NOW: u64 = BEGIN_MS + 1000;
const EVENTS: u16 = 4;
const DLQ: u16 = 2;

fn detector() -> Account {
    Account::producer("det", "acme")
}

fn world() -> TestChain {
    TestChain::new(&Setup { accounts: vec![detector()], ..Setup::default() })
}

/// An event about a subject with this number.
fn say(seq: u64, about: &str) -> Item {
    signed(&detector(), &event(&detector(), 0, seq, NOW, "mailbox", about))
}

fn marks(world: &TestChain) -> usize {
    let (mut from, below) = keys::below(Space::Marks, None);
    let mut count = 0;
    while let Some((key, _)) = world.store.first(&from, &below).unwrap() {
        from = keys::successor(&key);
        count += 1;
    }
    count
}

#[test]
fn another_event_with_a_used_number_is_a_dead_letter_and_a_repetition_is_none() {
    let mut world = world();
    world.block(NOW, vec![say(1, "a"), say(2, "b")]);
    let applied = world.batches(NOW + 1, vec![vec![say(1, "a"), say(1, "lost"), say(1, "lost")]]);
    assert_eq!(codes(&applied), [Code::EventSeqUsed, Code::EventSeqTaken, Code::EventSeqUsed]);
    let told: Vec<_> = applied.outbound.iter().map(|row| row.topic).collect();
    assert_eq!(told, [EVENTS, DLQ]);
    let again = world.batches(NOW + 2, vec![vec![say(2, "b"), say(1, "lost"), say(1, "a")]]);
    assert_eq!((codes(&again), again.outbound.len()), (vec![Code::EventSeqUsed; 3], 0));
}

#[test]
fn a_detector_behind_a_program_that_used_up_its_numbers_loses_nothing_silently() {
    let mut world = world();
    world.block(NOW, (1..=5000).map(|seq| say(seq, "load")).collect());
    for first in [1, 2000, 4900] {
        let late = (first..first + 100).map(|seq| say(seq, "found")).collect();
        assert_eq!(world.block(NOW + 1, late), [Code::EventSeqTaken; 100], "from {first}");
    }
}

#[test]
fn a_stream_that_leaps_keeps_no_more_marks_than_one_that_does_not() {
    let mut world = world();
    // A step of 71 places begins a new group with each event, and leaves some out. All 3,600 lie within the span.
    let mut seq = 1;
    for _ in 0..18 {
        let leaps = (0..200).map(|_| {
            seq += 71;
            say(seq, "leap")
        });
        world.block(NOW, leaps.collect());
        assert!(marks(&world) <= 2048, "{} rows at {seq}", marks(&world));
    }
    assert_eq!(
        world.block(NOW, vec![say(seq - 71, "other"), say(72, "other")]),
        [Code::EventSeqTaken, Code::EventSeqUsed]
    );
}
