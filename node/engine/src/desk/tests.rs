//! The desk by itself: no other thread runs, and what it asks of them stays in their queues.

use cybermesh_fixtures::cluster::{self, set_of};
use cybermesh_fixtures::events;
use cybermesh_fixtures::keys::Named;
use cybermesh_keys::Fast;
use cybermesh_mempool::{Admission, Checker, Lane, PoolSettings, Rules};
use cybermesh_proto::agree::{ItemKind, Pair};
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_state::Payload;

use super::*;
use crate::apply::Apply;
use crate::keeper::Keep;
use crate::registry::Registered;
use crate::rig::Rig;

fn desk(rig: &Rig) -> MempoolTask {
    let committee = rig.wires.committees.present().unwrap();
    let pool = Pool::new(PoolSettings::new(rig.wires.genesis.genesis().limits));
    MempoolTask::new(Arc::clone(&rig.wires), pool, &committee, broadcast::channel(1).0, Arc::default())
}

/// Two batches of one number by the second validator.
fn lie(rig: &Rig, number: u64) -> MempoolMsg {
    let other = Named::new("other", &[Algorithm::Ed25519]);
    let [one, other] = [&rig.producer, &other].map(|producer| rig.batch(1, number, producer).get().signed());
    MempoolMsg::Evidence(Box::new(Evidence::Batches(Pair::new(one, other))))
}

fn event(rig: &Rig) -> CheckedItem {
    let event = events::signed(&events::anomaly(&rig.producer, 1), &rig.producer);
    let (registry, rules) = (Registered::new(&rig.wires), Rules::new(&rig.wires.genesis));
    let checker = Checker { rules: &rules, registry: &registry, signatures: &Fast };
    checker.check_items(vec![ItemKind::Event.item(event).unwrap()], Height::ZERO).pop().unwrap().unwrap()
}

/// An own batch with one event in it, before it is on disk.
fn pack(desk: &mut MempoolTask, rig: &Rig) -> CheckedBatch {
    assert_eq!(desk.pool.admit(clock::rising(), event(rig)), Admission::Accepted);
    desk.pack();
    desk.storing.pop_first().unwrap().1.0
}

#[test]
fn a_submission_that_is_refused_is_counted() {
    let rig = Rig::new();
    let refused =
        |code: Code| rig.wires.metrics.refused.with_label_values(&["submission", code.name()]).get();
    let (answer, mut answered) = oneshot::channel();
    let mut desk = desk(&rig);
    desk.pool.enter_epoch(Epoch::ZERO, None, 4);
    desk.handle(MempoolMsg::Admit(vec![(event(&rig), answer)], oneshot::channel().0));
    assert_eq!(answered.try_recv().unwrap().unwrap_err().code, Code::NodeNotReady);
    assert_eq!(refused(Code::NodeNotReady), 1);
}

#[test]
fn no_number_is_used_again_when_the_clock_has_gone_back_over_a_restart() {
    let rig = Rig::new();
    let mut before = desk(&rig);
    before.last_seq = BatchSeq::new(u64::MAX / 4);
    let found = pack(&mut before, &rig);
    let payload = Payload::Batch(found.id(), found.bytes());
    rig.wires.payload.put(period_of(Height::ZERO), &[payload]).unwrap();
    let mut after = desk(&rig);
    assert!(pack(&mut after, &rig).batch().header.batch_seq > found.batch().header.batch_seq);
}

#[test]
fn the_highest_number_of_an_own_batch_counts_whether_it_was_ordered_or_not() {
    let rig = Rig::new();
    let batch = |author, number| rig.batch(author, number, &rig.producer);
    let [own, others, own_later] = [batch(0, 7), batch(1, 99), batch(0, 9)];
    let named = |batch: &Verified<Batch>| {
        let header = &batch.get().header;
        BatchRef { id: header.id(), author: header.author, batch_seq: header.batch_seq }
    };
    let batches = List::new(vec![named(&own), named(&others)]).unwrap();
    let ordered = Ordered { height: Height::ZERO, epoch: Epoch::ZERO, batches };
    let own = |_| ValidatorIndex::new(0);
    assert_eq!(newest_number(&[ordered], &[], own), BatchSeq::new(7));
    let found = [own_later, others].map(|batch| batch.get().header.clone());
    assert_eq!(newest_number(&[], &found, own), BatchSeq::new(9));
}

#[test]
fn an_own_batch_of_an_epoch_in_which_this_node_had_another_place_is_its_own() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    let found = pack(&mut desk, &rig);
    let first = rig.wires.committees.present().unwrap();
    let others = set_of(&[&rig.members[1..], &cluster::members("new", 1)].concat());
    let next = Committee::new(first.chain, first.epoch.next(), first.scheme, others, first.root);
    rig.wires.committees.learn(Arc::new(next));
    let id = found.id();
    desk.handle(MempoolMsg::Held(Box::new(found)));
    assert!(desk.storing[&id].1);
}

#[test]
fn one_who_lies_without_end_is_convicted_once_in_a_while() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    (0..3).for_each(|number| desk.handle(lie(&rig, number)));
    assert_eq!(desk.pool.load().lanes[&Lane::System].0, 1);
    desk.tick();
    (3..6).for_each(|number| desk.handle(lie(&rig, number)));
    assert_eq!(desk.pool.load().lanes[&Lane::System].0, 2);
}

#[test]
fn against_one_in_quarantine_no_further_evidence_is_packed() {
    let mut rig = Rig::new();
    let MempoolMsg::Evidence(evidence) = lie(&rig, 1) else { panic!("no evidence") };
    let item = ItemKind::Evidence.item(encode_canonical(&*evidence)).unwrap();
    rig.apply_first_with(&Arc::default(), &[rig.batch_of(2, 1, vec![item])]);
    let mut desk = desk(&rig);
    desk.handle(lie(&rig, 2));
    assert_eq!(desk.pool.load().lanes.get(&Lane::System), None);
}

#[test]
fn whatever_a_start_finds_on_disk_is_compared_with_all_blocks_that_may_have_ordered_it() {
    let rig = Rig::new();
    for (applied, first) in [(1, 0), (2047, 0), (2048, 1024), (2100, 1024)] {
        let lately = ordered_lately(&rig.wires, Height::new(applied));
        assert_eq!(lately[0].height, Height::new(first), "{applied}");
        assert_eq!(lately.last().unwrap().height, Height::new(applied));
    }
}

#[test]
fn a_batch_that_was_just_made_is_waited_for_and_an_older_one_asked_for() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    let mut asks_for = |made_us: u64| {
        let batch = rig.batch(1, made_us, &rig.producer);
        let header = &batch.get().header;
        let reference = BatchRef { id: header.id(), author: header.author, batch_seq: header.batch_seq };
        desk.want(reference, None, Some(Peer(2)));
        std::mem::take(&mut *rig.told.sent.lock().unwrap())
    };
    let now = clock::rising().get();
    assert_eq!(asks_for(now), []);
    assert_eq!(asks_for(now - 10_000_000), [Kind::SyncRequest]);
}

/// A block that orders this batch.
fn naming(rig: &Rig, batch: &Verified<Batch>) -> (BatchId, Arc<Block>) {
    let header = &batch.get().header;
    let named = BatchRef { id: header.id(), author: header.author, batch_seq: header.batch_seq };
    let block = Arc::unwrap_or_clone(rig.chain(1).remove(0));
    (named.id, Arc::new(Block { batches: List::new(vec![named]).unwrap(), ..block }))
}

#[test]
fn what_a_decided_block_names_waits_for_no_check() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    // Whoever would check its items refuses them: nobody knows this producer.
    let stranger = Named::new("stranger", &[Algorithm::Ed25519]);
    let batch = rig.batch(1, clock::rising().get(), &stranger);
    let (id, block) = naming(&rig, &batch);
    desk.handle(MempoolMsg::Fetch(Arc::clone(&block), None));
    desk.handle(MempoolMsg::Early(Arc::clone(&batch), Height::new(9)));
    assert!(desk.early.holds(&id), "undecided, it waits for its registry");
    desk.handle(MempoolMsg::Decided(block));
    assert!(matches!(rig.wires.keeper.try_take(), Some(Keep::Batch(stored, _)) if stored == id));
    desk.handle(MempoolMsg::Stored(id));
    assert!(matches!(rig.wires.apply.try_take(), Some(Apply::Came)));
    assert!(rig.wires.recent.take(&id).is_some());
}

#[test]
fn no_batch_stays_in_memory_after_its_block() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    let batch = rig.batch(1, clock::rising().get(), &rig.producer);
    let (id, block) = naming(&rig, &batch);
    rig.wires.recent.put(id, Arc::new(batch.get().clone()));
    desk.handle(MempoolMsg::Applied(block, Vec::new()));
    assert!(rig.wires.recent.take(&id).is_none());
}

/// Does what the other threads were asked for: checks batches, writes and drops them.
fn work(desk: &mut MempoolTask, rig: &Rig) {
    let (registry, rules) = (Registered::new(&rig.wires), Rules::new(&rig.wires.genesis));
    let checker = Checker { rules: &rules, registry: &registry, signatures: &Fast };
    while let Some(task) = rig.wires.clerks.try_take() {
        let Task::Hold(batch) = task else { panic!("another task") };
        desk.handle(MempoolMsg::Held(Box::new(checker.check_batch(Verified::clone(&batch)).unwrap())));
    }
    while let Some(keep) = rig.wires.keeper.try_take() {
        match keep {
            Keep::Batch(id, bytes) => {
                rig.wires.payload.put(Period(0), &[Payload::Batch(id, &bytes)]).unwrap();
                desk.handle(MempoolMsg::Stored(id));
            }
            Keep::Nothing(batches) => rig.wires.payload.drop_batches(&batches).unwrap(),
            _ => panic!("another thing to keep"),
        }
    }
}

#[test]
fn batches_that_are_never_ordered_take_little_room_on_the_disk_and_none_in_the_end() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    let limits = rig.wires.genesis.genesis().limits;
    desk.unordered = Unordered::new(&Limits { block_bytes: 8 * 1024, ..limits });
    for number in 1..=50 {
        desk.handle(MempoolMsg::Pushed(rig.batch(1, number, &rig.producer)));
        work(&mut desk, &rig);
    }
    let on_disk = || rig.wires.payload.batches_of(Period(0)).unwrap();
    let held = on_disk();
    assert!((2..9).contains(&held.len()), "{}", held.len());

    let at = |height: u32, named: Option<BatchId>| {
        let mut block = Arc::unwrap_or_clone(rig.chain(1).remove(0));
        block.header.height = Height::new(height.into());
        let author = ValidatorIndex::new(1).unwrap();
        let batch = |id| BatchRef { id, author, batch_seq: BatchSeq::ZERO };
        block.batches = List::new(named.map(batch).into_iter().collect()).unwrap();
        Arc::new(block)
    };
    desk.handle(MempoolMsg::Applied(at(1, Some(held[0])), Vec::new()));
    desk.handle(MempoolMsg::Applied(at(2 * limits.registry_lag - 1, None), Vec::new()));
    work(&mut desk, &rig);
    assert_eq!(on_disk(), held, "a block may still name them");
    desk.handle(MempoolMsg::Applied(at(2 * limits.registry_lag, None), Vec::new()));
    work(&mut desk, &rig);
    assert_eq!(on_disk(), held[..1], "what was ordered stays");
}

#[test]
fn a_batch_that_expires_during_its_check_is_deleted_with_the_next_block() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    desk.handle(MempoolMsg::Pushed(rig.batch(1, 1, &rig.producer)));
    let last = 2 * u64::from(rig.wires.genesis.genesis().limits.registry_lag);
    for (height, stored) in [(last, 1), (last + 1, 0)] {
        desk.handle(MempoolMsg::Applied(rig.chain(height).pop().unwrap(), Vec::new()));
        work(&mut desk, &rig);
        assert_eq!(rig.wires.payload.batches_of(Period(0)).unwrap().len(), stored, "at {height}");
    }
}

#[test]
fn a_batch_that_waits_for_a_height_that_never_comes_is_not_counted_for_ever() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    let (batch, never) = (rig.batch(1, 1, &rig.producer), Height::new(u64::MAX));
    desk.handle(MempoolMsg::Pushed(Arc::clone(&batch)));
    desk.handle(MempoolMsg::Early(batch, never));
    assert_eq!(desk.unordered.over(never), []);
}

#[test]
fn a_batch_of_an_abandoned_block_is_wanted_until_its_height_is_applied() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    let (_, block) = naming(&rig, &rig.batch(1, 1, &rig.producer));
    desk.handle(MempoolMsg::Fetch(block, None));
    assert_eq!((desk.wants.len(), desk.holding.len()), (1, 1));
    desk.handle(MempoolMsg::Applied(rig.chain(1).remove(0), Vec::new()));
    assert_eq!((desk.wants.len(), desk.holding.len()), (0, 0));
}

#[test]
fn what_a_void_block_names_is_not_wanted_any_more() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    let (_, block) = naming(&rig, &rig.batch(1, clock::rising().get(), &rig.producer));
    desk.handle(MempoolMsg::Fetch(Arc::clone(&block), None));
    desk.handle(MempoolMsg::Decided(Arc::clone(&block)));
    assert_eq!(desk.wants.len(), 1);
    desk.handle(MempoolMsg::Void(vec![block]));
    assert_eq!(desk.wants.len(), 0);
}

#[test]
fn an_expired_own_batch_is_deleted_with_the_next_own_one_unless_a_block_ordered_it() {
    let rig = Rig::new();
    let mut desk = desk(&rig);
    let write_next = |desk: &mut MempoolTask| {
        desk.pack();
        let (&id, (batch, _)) = desk.storing.first_key_value().unwrap();
        let BatchHeader { author, batch_seq, .. } = batch.batch().header;
        work(desk, &rig);
        BatchRef { id, author, batch_seq }
    };
    assert_eq!(desk.pool.admit(clock::rising(), event(&rig)), Admission::Accepted);
    let ordered = write_next(&mut desk);
    let block = Arc::unwrap_or_clone(rig.chain(1).remove(0));
    let block = Block { batches: List::new(vec![ordered]).unwrap(), ..block };
    // The event has no outcome, so it is packed again.
    desk.handle(MempoolMsg::Applied(Arc::new(block), Vec::new()));
    let expired = write_next(&mut desk);
    desk.applied = Height::new(2 * u64::from(rig.wires.genesis.genesis().limits.registry_lag));
    desk.handle(lie(&rig, 1));
    let newest = write_next(&mut desk);
    let stored = [ordered, expired, newest].map(|one| rig.wires.payload.contains_batch(&one.id).unwrap());
    assert_eq!(stored, [true, false, true]);
}
