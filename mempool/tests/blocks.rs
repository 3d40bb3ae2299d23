//! What leaders choose, and what voters make of it.
#![allow(clippy::unwrap_used, clippy::panic, missing_docs)]

mod common;

use common::{Node, event_of, sensor, small_event};
use cybermesh_effects::system_items::two_votes;
use cybermesh_effects::{Account, Setup, TestChain};
use cybermesh_mempool::{Availability, BlockParams, CheckedBatch, PayloadPolicy, Pool, PoolSettings};
use cybermesh_proto::agree::BatchRef;
use cybermesh_proto::{BatchId, BatchSeq, BlockId, Code, Digest, Epoch, Height, ValidatorIndex};

const BLOCK: BlockId = BlockId(Digest::new([1; 32]));

fn who() -> Account {
    sensor("sensor-1", "acme")
}

/// A batch of one large event; its author is a peer.
fn large(node: &Node, author: u16, number: u64) -> CheckedBatch {
    let seq = u64::from(author) * 10_000 + number * 20;
    let event = |place| node.book.check(event_of(&who(), seq + place, 4, 60_000)).unwrap();
    node.book.batch(author, number, 1000, (1..=16).map(event).collect())
}

fn small(node: &Node, author: u16, number: u64, reg: u64) -> CheckedBatch {
    let item = node.book.check(small_event(&who(), u64::from(author) * 10_000 + number, 4)).unwrap();
    node.book.batch(author, number, reg, vec![item])
}

fn names(batches: &[&CheckedBatch]) -> Vec<BatchRef> {
    batches.iter().map(|batch| batch.reference()).collect()
}

fn refused(judgement: &Availability) -> bool {
    matches!(judgement, Availability::Refused(refusal) if refusal.code == Code::BlockShare)
}

#[test]
fn a_leader_takes_the_oldest_first_and_one_author_fills_no_block_while_others_wait() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let loud: Vec<_> = (1..=20).map(|number| large(&node, 1, number)).collect();
    let quiet = [large(&node, 2, 1), large(&node, 3, 1)];
    loud.iter().chain(&quiet).for_each(|batch| drop(node.pool.add_batch(batch)));
    let chosen = node.pool.choose(&node.turn(), &[]);
    let authors: Vec<_> = chosen.iter().map(|one| u16::from(one.author)).collect();
    // 1/4 of 16 MiB has room for 4 batches of a MiB each; what nobody else wants goes to the loud one after all.
    assert_eq!(authors, [1, 1, 1, 1, 2, 3, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1]);
    assert_eq!(chosen[0], loud[0].reference());
    assert_eq!(node.pool.validate(BLOCK, &node.turn(), &chosen), Availability::Available);
}

#[test]
fn a_leader_leaves_out_what_its_chain_has_and_what_is_newer_than_its_anchor() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let (old, new) = (small(&node, 1, 1, 990), small(&node, 2, 1, 1000));
    [&old, &new].into_iter().for_each(|batch| drop(node.pool.add_batch(batch)));
    let turn = BlockParams { anchor: Height::new(995), ..node.turn() };
    assert_eq!(node.pool.choose(&turn, &[]), names(&[&old]));
    assert_eq!(node.pool.choose(&turn, &[old.id()]), []);
    assert!(node.pool.has_payload(&turn), "the anchor will come up to the other one");
    assert!(refused(&node.pool.validate(BLOCK, &turn, &names(&[&old, &new]))));
}

#[test]
fn a_leader_ahead_of_its_voter_and_one_behind_are_both_accepted() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let batch = small(&node, 1, 1, 1000);
    node.pool.add_batch(&batch);
    let at = |height| BlockParams { height: Height::new(height), ..node.turn() };
    assert_eq!(node.pool.choose(&at(1128), &[]).len(), 1);
    assert_eq!(node.pool.choose(&at(1129), &[]).len(), 0);
    let (last, late) = (at(1256), at(1257));
    // The voter has come further than any leader may look back; the block has not.
    node.pool.applied(Height::new(1200), &[], &[]);
    assert_eq!(node.pool.validate(BLOCK, &last, &names(&[&batch])), Availability::Available);
    assert!(refused(&node.pool.validate(BLOCK, &late, &names(&[&batch]))));
}

#[test]
fn a_liar_cannot_make_everybody_execute_more_than_a_block() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let batches: Vec<_> = (1..=17).map(|number| large(&node, 1, number)).collect();
    let all: Vec<_> = batches.iter().collect();
    batches[..16].iter().for_each(|batch| drop(node.pool.add_batch(batch)));
    assert_eq!(node.pool.validate(BLOCK, &node.turn(), &names(&all[..16])), Availability::Available);
    let too_much = names(&all);
    assert_eq!(node.pool.validate(BLOCK, &node.turn(), &too_much), Availability::Missing(vec![too_much[16]]));
    node.pool.add_batch(all[16]);
    assert!(refused(&node.pool.validate(BLOCK, &node.turn(), &too_much)));
}

#[test]
fn foreign_names_numbers_epochs_and_repetitions_are_refused() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let batch = small(&node, 1, 7, 1000);
    node.pool.add_batch(&batch);
    let right = batch.reference();
    let mut judge = |turn: &BlockParams, one: BatchRef| node.pool.validate(BLOCK, turn, &[one]);
    let turn = BlockParams {
        epoch: Epoch::ZERO,
        height: Height::new(1001),
        anchor: Height::new(1000),
        policy: PayloadPolicy::Any,
    };
    assert_eq!(judge(&turn, right), Availability::Available);
    assert!(refused(&judge(&turn, BatchRef { author: ValidatorIndex::new(2).unwrap(), ..right })));
    assert!(refused(&judge(&turn, BatchRef { batch_seq: BatchSeq::new(8), ..right })));
    assert!(refused(&judge(&BlockParams { epoch: Epoch::new(1), ..turn }, right)));
    assert!(refused(&node.pool.validate(BLOCK, &turn, &[right, right])));
}

#[test]
fn while_outbound_records_lag_only_duties_are_ordered() {
    let person = who();
    let world = TestChain::new(&Setup::default());
    let mut node = Node::new(&[&person]);
    let events = small(&node, 1, 1, 1000);
    let misdeed = |view| node.book.check(two_votes(&world, 2, 0, view)).unwrap();
    let duties = node.book.batch(1, 2, 1000, vec![misdeed(1)]);
    let hidden = vec![misdeed(2), node.book.check(small_event(&person, 5, 4)).unwrap()];
    let mixed = node.book.batch(1, 3, 1000, hidden);
    [&events, &duties, &mixed].into_iter().for_each(|batch| drop(node.pool.add_batch(batch)));
    let turn = BlockParams { policy: PayloadPolicy::SystemOnly, ..node.turn() };
    assert_eq!(node.pool.choose(&turn, &[]), names(&[&duties]));
    assert_eq!(node.pool.validate(BLOCK, &turn, &names(&[&duties])), Availability::Available);
    assert!(refused(&node.pool.validate(BLOCK, &turn, &names(&[&mixed]))));
    node.apply(&[&duties], Code::EvidenceApplied);
    assert!(!node.pool.has_payload(&BlockParams { policy: PayloadPolicy::SystemOnly, ..node.turn() }));
    assert!(node.pool.has_payload(&node.turn()));
}

#[test]
fn what_a_live_block_names_is_taken_beyond_the_window_and_stays_until_the_block_is_gone() {
    let person = who();
    let mut node = Node::new(&[&person]);
    for number in 1..=64 {
        let batch = small(&node, 1, number, 1000);
        assert!(node.pool.accepts_push(&node.book.received(&batch)));
        node.pool.add_batch(&batch);
    }
    let one_more = small(&node, 1, 65, 1000);
    assert!(!node.pool.accepts_push(&node.book.received(&one_more)));
    assert!(
        node.pool.accepts_push(&node.book.received(&small(&node, 2, 1, 1000))),
        "others have windows of their own"
    );
    let named = names(&[&one_more]);
    assert_eq!(node.pool.validate(BLOCK, &node.turn(), &named), Availability::Missing(named.clone()));
    assert!(node.pool.accepts_push(&node.book.received(&one_more)));
    node.pool.add_batch(&one_more);
    assert_eq!(
        node.pool.validate(BLOCK, &BlockParams { height: Height::new(1200), ..node.turn() }, &named),
        Availability::Available
    );

    // It grows too old for leaders, but the vote relies on it.
    node.pool.applied(Height::new(1150), &[], &[]);
    assert_eq!(node.pool.choose(&node.turn(), &[]), named);
    node.pool.forget(&[BLOCK]);
    node.pool.applied(Height::new(1151), &[], &[]);
    assert_eq!(node.pool.choose(&node.turn(), &[]), []);
    let late = BlockParams { height: Height::new(1200), ..node.turn() };
    assert_eq!(
        node.pool.validate(BLOCK, &late, &named),
        Availability::Available,
        "a block may still name it"
    );
}

#[test]
fn a_push_that_rests_on_a_registry_far_ahead_is_not_taken() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let lag = u64::from(node.limits().anchor_lag);
    let pushed = node.book.received(&small(&node, 1, 1, 1000));
    node.pool = Pool::new(PoolSettings::new(node.limits()));
    node.pool.enter_epoch(Epoch::ZERO, ValidatorIndex::new(0), 4);
    node.pool.applied(Height::new(999 - 2 * lag), &[], &[]);
    assert!(!node.pool.accepts_push(&pushed));
    node.pool.applied(Height::new(1000 - 2 * lag), &[], &[]);
    assert!(node.pool.accepts_push(&pushed));
}

#[test]
fn the_window_of_an_author_has_a_limit_in_bytes_too() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let mut taken = 0;
    for number in 1..=64 {
        let batch = large(&node, 1, number);
        if node.pool.accepts_push(&node.book.received(&batch)) {
            node.pool.add_batch(&batch);
            taken += 1;
        }
    }
    assert_eq!(taken, 33);
}

#[test]
fn an_applied_batch_is_not_chosen_again_but_a_block_that_names_it_is_no_misdeed() {
    let person = who();
    let mut node = Node::new(&[&person]);
    let batch = small(&node, 1, 1, 1000);
    node.pool.add_batch(&batch);
    node.apply(&[&batch], Code::EventApplied);
    node.pool.add_batch(&batch);
    let none: Vec<BatchId> = Vec::new();
    assert_eq!(node.pool.choose(&node.turn(), &none), []);
    assert!(!node.pool.has_payload(&node.turn()));
    assert_eq!(node.pool.validate(BLOCK, &node.turn(), &names(&[&batch])), Availability::Available);
}
