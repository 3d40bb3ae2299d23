//! R11: two batches of one number convict their author, and nobody else.
#![allow(clippy::unwrap_used, clippy::panic, missing_docs)]

mod common;

use common::{Node, sensor, small_event};
use cybermesh_effects::Account;
use cybermesh_mempool::CheckedBatch;
use cybermesh_proto::agree::{Evidence, ItemKind};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Epoch, ValidatorIndex};

fn who() -> Account {
    sensor("sensor-1", "acme")
}

fn batch(node: &Node, author: u16, number: u64, seq: u64) -> CheckedBatch {
    let item = node.book.check(small_event(&who(), seq, 4)).unwrap();
    node.book.batch(author, number, 1000, vec![item])
}

fn offender(evidence: Option<Evidence>) -> Option<u16> {
    evidence.map(|evidence| u16::from(evidence.offender().0))
}

#[test]
fn two_batches_of_one_number_are_evidence_that_passes_its_own_check() {
    let person = who();
    let mut node = Node::new(&[&person]);
    assert_eq!(node.pool.add_batch(&batch(&node, 1, 7, 1)), None);
    assert_eq!(node.pool.add_batch(&batch(&node, 1, 7, 1)), None, "the same one again");
    assert_eq!(node.pool.add_batch(&batch(&node, 2, 7, 2)), None, "another author");
    assert_eq!(node.pool.add_batch(&batch(&node, 1, 8, 3)), None, "another number");
    let evidence = node.pool.add_batch(&batch(&node, 1, 7, 4)).unwrap();
    assert!(node.book.check(ItemKind::Evidence.item(encode_canonical(&evidence)).unwrap()).is_ok());
    assert_eq!(offender(Some(evidence)), Some(1));
}

#[test]
fn a_flood_of_high_numbers_makes_nobody_forget_an_open_batch() {
    let person = who();
    let mut node = Node::new(&[&person]);
    node.pool.add_batch(&batch(&node, 1, 7, 1));
    for number in 0..300 {
        let far = batch(&node, 1, (1 << 62) + number, 1000 + number);
        assert_eq!(node.pool.record_header(&node.book.received(&far)), None);
    }
    assert_eq!(offender(node.pool.record_header(&node.book.received(&batch(&node, 1, 7, 2)))), Some(1));
}

#[test]
fn what_is_remembered_of_one_author_is_bounded() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let note = |node: &mut Node, number, seq| {
        node.pool.record_header(&node.book.received(&batch(node, 1, number, seq)))
    };
    (1..=128).for_each(|number| assert_eq!(note(&mut node, number, number), None));
    assert_eq!(offender(note(&mut node, 1, 1000)), Some(1));
    // That one was the 129th: the first is forgotten, the second is not.
    assert_eq!(note(&mut node, 1, 1), None);
    assert_eq!(offender(note(&mut node, 4, 1001)), Some(1));

    for number in 2000..2600 {
        node.pool.add_batch(&batch(&node, 2, number, number));
    }
    assert_eq!(
        node.pool.load().open_batches,
        576,
        "more can only come from blocks, and are fetched again for them"
    );
}

#[test]
fn a_batch_that_is_not_taken_still_convicts() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let (one, other) = (batch(&node, 1, 7, 1), batch(&node, 1, 7, 2));
    assert_eq!(node.pool.record_header(&node.book.received(&one)), None);
    assert_eq!(offender(node.pool.record_header(&node.book.received(&other))), Some(1));
    assert!(node.pool.accepts_push(&node.book.received(&one)), "it is not held");
    assert_eq!(offender(node.pool.add_batch(&other)), Some(1));
}

#[test]
fn an_applied_batch_and_one_of_the_last_epoch_still_convict() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let first = batch(&node, 1, 7, 1);
    node.pool.add_batch(&first);
    node.apply(&[&first], Code::EventApplied);
    let second = batch(&node, 1, 7, 2);
    node.pool.enter_epoch(Epoch::new(1), ValidatorIndex::new(0), 4);
    assert_eq!(offender(node.pool.record_header(&node.book.received(&second))), Some(1));
    node.pool.enter_epoch(Epoch::new(2), ValidatorIndex::new(0), 4);
    assert_eq!(node.pool.record_header(&node.book.received(&second)), None, "forgotten");
}
