//! When and what this node packs, and what its submitters are told.
#![allow(clippy::unwrap_used, clippy::panic, missing_docs)]

mod common;

use common::{Node, event_of, ids, sensor, small_event};
use cybermesh_effects::items::governance;
use cybermesh_effects::system_items::{parameters, two_votes};
use cybermesh_effects::{Account, Setup, TestChain};
use cybermesh_mempool::{Admission, CheckedBatch, DroppedItem};
use cybermesh_proto::event::Demand;
use cybermesh_proto::{BatchSeq, Code, Epoch, Height, TimeUs, ValidatorIndex};

fn who() -> Account {
    sensor("sensor-1", "acme")
}

#[test]
fn an_idle_node_packs_a_single_event_at_once() {
    let person = who();
    let mut node = Node::new(&[&person]);
    assert_eq!(node.pool.pack_at(), None);
    assert_eq!(node.submit(small_event(&person, 1, 4)), Admission::Accepted);
    assert_eq!(node.pool.pack_at(), Some(node.now));
    assert_eq!(node.pack().unwrap().batch().items.len(), 1);
    assert_eq!(node.pool.pack_at(), None);
}

#[test]
fn under_load_events_wait_for_company_and_a_full_batch_waits_for_nothing() {
    let person = who();
    let mut node = Node::new(&[&person]);
    for seq in 1..=3 {
        node.submit(small_event(&person, seq, 4));
        let due = node.pool.pack_at().unwrap();
        assert_eq!(due.get() - node.now.get(), 10_000 * (seq - 1), "one pause for each batch under way");
        assert!(node.pool.pack(TimeUs::new(due.get() - 1)).is_none());
        node.now = due;
        assert!(node.pack().is_some());
    }
    // A batch has room for 1 MiB: 16 events of 60,000 bytes, and one more waits.
    for seq in 10..27 {
        assert_ne!(node.pool.pack_at(), Some(node.now), "not full yet");
        node.submit(event_of(&person, seq, 4, 60_000));
    }
    assert_eq!(node.pool.pack_at(), Some(node.now));
    assert_eq!(node.pack().unwrap().items().len(), 16);
}

#[test]
fn as_much_is_packed_ahead_as_is_decided_in_time() {
    let person = who();
    let mut node = Node::new(&[&person]);
    (1..=200).for_each(|seq| drop(node.submit(event_of(&person, seq, 4, 60_000))));
    let pack_all = |node: &mut Node| -> Vec<_> { std::iter::from_fn(|| node.pack()).collect() };
    let decide = |node: &mut Node, batches: &[CheckedBatch]| {
        node.apply(&batches.iter().collect::<Vec<_>>(), Code::EventApplied);
    };
    let first = pack_all(&mut node);
    assert_eq!(first.len(), 1, "a batch of 1 MiB is more than may be under way at first");
    decide(&mut node, &first);
    let second = pack_all(&mut node);
    assert_eq!(second.len(), 2);
    node.wait(20_000_000);
    assert!(!node.pool.due_resends(node.now).is_empty(), "it takes long");
    decide(&mut node, &second);
    assert_eq!(pack_all(&mut node).len(), 1);
}

#[test]
fn duties_are_packed_apart_from_events_and_while_events_may_not_be_packed() {
    let person = who();
    let world = TestChain::new(&Setup::default());
    let mut node = Node::new(&[&person]);
    // As many event batches as may be under way.
    for seq in 1..=32 {
        node.submit(small_event(&person, seq, 6));
        node.wait(1_000_000);
        assert!(node.pack().is_some());
    }
    node.submit(small_event(&person, 33, 6));
    assert_eq!(node.pool.pack_at(), None);
    node.submit(two_votes(&world, 2, 0, 5));
    let change = governance(
        node.book.rules.chain,
        2000,
        1,
        parameters(&[("half_life_ms", 1)]),
        &["admin-1", "admin-2"],
    );
    node.submit(change);
    let batch = node.pack().unwrap();
    assert_eq!(batch.items().len(), 2);
    assert_eq!(node.pack().map(|batch| batch.items().len()), None);
}

#[test]
fn what_came_to_nothing_waits_again_in_its_old_place() {
    let person = who();
    let mut node = Node::new(&[&person]);
    (1..=3).for_each(|seq| drop(node.submit(small_event(&person, seq, 4))));
    let parcel = node.pool.pack(node.now).unwrap();
    let before: Vec<_> = parcel.items.iter().map(|item| item.id()).collect();
    assert_eq!(node.submit(small_event(&person, 1, 4)), Admission::Known);
    node.submit(small_event(&person, 4, 4));
    node.pool.requeue(&before);
    let batch = node.pack().unwrap();
    assert_eq!(ids(&batch)[..3], before);
    assert_eq!(batch.items().len(), 4);
}

#[test]
fn a_key_that_ended_while_its_event_waited_is_told_and_taints_no_batch() {
    let (good, bad) = (who(), sensor("sensor-2", "acme"));
    let mut node = Node::new(&[&good, &bad]);
    node.submit(small_event(&good, 1, 4));
    node.submit(small_event(&bad, 1, 4));
    node.book.end_key(&bad, 1001);
    node.apply(&[], Code::EventApplied);
    let parcel = node.pool.pack(node.now).unwrap();
    assert_eq!((parcel.items.len(), parcel.reg), (2, Height::new(1001)));
    let drafted = node.book.checker().recheck(&parcel, BatchSeq::new(1)).unwrap();
    assert_eq!(drafted.unsigned.unwrap().header().count.get(), 1);
    assert_eq!(drafted.refused.len(), 1);
    let id = drafted.refused[0].0;
    node.pool.refused(drafted.refused);
    let left = node.pool.take_dropped();
    assert_eq!(
        left.iter().map(|left| (left.id, left.reason.code)).collect::<Vec<_>>(),
        [(id, Code::AuthnDenyRevoked)]
    );
    assert_eq!(node.pool.take_dropped(), []);
}

#[test]
fn a_key_that_owes_more_since_its_event_came_is_asked_again() {
    let person = who();
    let mut node = Node::new(&[&person]);
    node.submit(small_event(&person, 1, 4));
    // From here on it owes the other half too, which this event lacks.
    let mut stricter = person.clone();
    stricter.key.demand = Demand::WholeBundle;
    node.book.register(&stricter, 1001);
    node.apply(&[], Code::EventApplied);
    let parcel = node.pool.pack(node.now).unwrap();
    let drafted = node.book.checker().recheck(&parcel, BatchSeq::new(1)).unwrap();
    assert!(drafted.unsigned.is_none());
    assert_eq!(drafted.refused[0].1.code, Code::AuthnDenyHalfMissing);
}

#[test]
fn an_authors_outcome_goes_back_to_the_submitter_only_from_this_nodes_own_copy() {
    let person = who();
    let mut node = Node::new(&[&person]);
    node.submit(small_event(&person, 1, 4));
    let copy = node.book.check(small_event(&person, 1, 4)).unwrap();
    let foreign = node.book.batch(2, 1, 1000, vec![copy.clone()]);
    node.pool.add_batch(&foreign);
    node.apply(&[&foreign], Code::EventBeyondSpan);
    assert_eq!(node.pool.take_dropped(), []);
    let own = node.pack().expect("the item still waits");
    node.apply(&[&own], Code::EventBeyondSpan);
    let told = |left: &[DroppedItem]| left.iter().map(|left| (left.id, left.reason.code)).collect::<Vec<_>>();
    assert_eq!(told(&node.pool.take_dropped()), [(copy.id(), Code::EventBeyondSpan)]);
    assert_eq!(node.submit(small_event(&person, 1, 4)), Admission::Accepted, "it may come again");
}

#[test]
fn what_another_node_had_decided_is_not_packed_again() {
    let person = who();
    let mut node = Node::new(&[&person]);
    node.submit(small_event(&person, 1, 4));
    let copy = node.book.check(small_event(&person, 1, 4)).unwrap();
    let foreign = node.book.batch(2, 1, 1000, vec![copy]);
    node.apply(&[&foreign], Code::EventApplied);
    assert_eq!(node.pool.pack_at(), None);
    assert_eq!(node.submit(small_event(&person, 1, 4)), Admission::Known);
    assert_eq!(node.pool.take_dropped(), []);
}

#[test]
fn items_of_undecided_batches_return_with_a_new_epoch_and_their_submitters_hear_when_the_node_is_out() {
    let person = who();
    let mut node = Node::new(&[&person]);
    node.submit(small_event(&person, 1, 4));
    let old = node.pack().unwrap();
    node.submit(small_event(&person, 2, 4));
    node.book.hand_over(1000, 5);
    node.pool.enter_epoch(Epoch::new(1), ValidatorIndex::new(3), 5);
    let parcel = node.pool.pack(node.now).unwrap();
    assert_eq!(
        (parcel.epoch, parcel.author, parcel.items.len()),
        (Epoch::new(1), ValidatorIndex::new(3).unwrap(), 2)
    );
    assert_eq!(parcel.items[0].id(), ids(&old)[0]);

    node.pool.enter_epoch(Epoch::new(2), None, 5);
    node.pool.requeue(&parcel.items.iter().map(|item| item.id()).collect::<Vec<_>>());
    let left = node.pool.take_dropped();
    assert_eq!(left.len(), 2);
    assert!(left.iter().all(|left| left.reason.code == Code::NodeNotReady));
    let refused = node.submit(small_event(&person, 3, 4));
    assert!(matches!(refused, Admission::Refused(refusal) if refusal.code == Code::NodeNotReady));
}

#[test]
fn a_batch_that_was_signed_while_its_epoch_ended_gives_its_items_back() {
    let person = who();
    let mut node = Node::new(&[&person]);
    node.submit(small_event(&person, 1, 4));
    let parcel = node.pool.pack(node.now).unwrap();
    let late = node.book.batch(0, 1, 1000, parcel.items);
    node.book.hand_over(1000, 4);
    node.pool.enter_epoch(Epoch::new(1), ValidatorIndex::new(0), 4);
    assert_eq!(node.pool.pack_at(), None);
    node.pool.add_own_batch(node.now, &late);
    assert_eq!(ids(&node.pack().unwrap()), ids(&late));
}

#[test]
fn own_undecided_batches_found_at_the_start_come_back_with_their_items() {
    let person = who();
    let mut before = Node::new(&[&person]);
    for seq in 1..=3 {
        before.submit(small_event(&person, seq, 4));
        before.wait(10_000);
        before.pack().unwrap();
    }
    let batches: Vec<_> = before.batches.values().cloned().collect();

    let mut node = Node::new(&[&person]);
    node.pool.applied(Height::new(1000), &[batches[0].reference()], &[]);
    batches.iter().for_each(|batch| drop(node.pool.add_own_batch(node.now, batch)));
    assert_eq!(node.pool.choose(&node.turn(), &[]).len(), 2);
    // Nothing decides them: too old in the end, their items are packed anew.
    for _ in 0..128 {
        node.apply(&[], Code::EventApplied);
    }
    assert_eq!(node.pool.choose(&node.turn(), &[]).len(), 0);
    let mut again = ids(&node.pack().unwrap());
    let mut expected = [ids(&batches[1]), ids(&batches[2])].concat();
    again.sort();
    expected.sort();
    assert_eq!(again, expected);
}

#[test]
fn without_certificates_nothing_is_packed_that_would_be_too_old_at_once() {
    let person = who();
    let mut node = Node::new(&[&person]);
    node.submit(small_event(&person, 1, 4));
    node.pool.applied(Height::new(1064), &[], &[]);
    assert!(node.pool.pack_at().is_some());
    node.pool.applied(Height::new(1065), &[], &[]);
    assert_eq!(node.pool.pack_at(), None);
    assert!(node.pool.has_payload(&node.turn()));
    node.pool.certified(Height::new(1065));
    assert!(node.pool.pack_at().is_some());
}

#[test]
fn an_item_that_waited_too_long_leaves_and_one_in_a_batch_does_not() {
    let person = who();
    let mut node = Node::new(&[&person]);
    node.submit(small_event(&person, 1, 4));
    node.pack().unwrap();
    node.submit(small_event(&person, 2, 4));
    let second = node.book.check(small_event(&person, 2, 4)).unwrap().id();
    node.wait(15 * 60 * 1_000_000);
    assert!(node.pack().is_none());
    let left = node.pool.take_dropped();
    assert_eq!(left.iter().map(|left| left.id).collect::<Vec<_>>(), [second]);
    assert_eq!(node.submit(small_event(&person, 1, 4)), Admission::Known);
}

#[test]
fn an_undecided_batch_is_offered_again_after_ever_longer_pauses() {
    let person = who();
    let mut node = Node::new(&[&person]);
    node.submit(small_event(&person, 1, 4));
    let batch = node.pack().unwrap();
    let mut offered = Vec::new();
    for second in 1..=700 {
        node.wait(1_000_000);
        offered.extend(node.pool.due_resends(node.now).into_iter().map(|id| (second, id)));
    }
    assert_eq!(offered, [10, 30, 70, 150, 310, 630].map(|second| (second, batch.id())));
    node.apply(&[&batch], Code::EventApplied);
    node.wait(600_000_000);
    assert_eq!(node.pool.due_resends(node.now), []);
}
