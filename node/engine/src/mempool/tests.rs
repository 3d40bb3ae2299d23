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
use crate::messages::{ApplyMsg, PayloadWrite};
use crate::registry::StateRegistry;
use crate::test_node::TestNode;

fn mempool(node: &TestNode) -> MempoolTask {
    let committee = node.shared.committees.current().unwrap();
    let pool = Pool::new(PoolSettings::new(node.shared.genesis.genesis().limits));
    MempoolTask::new(Arc::clone(&node.shared), pool, &committee, broadcast::channel(1).0, Arc::default())
}

/// Two batches of one number by the second validator.
fn lie(node: &TestNode, number: u64) -> MempoolMsg {
    let other = Named::new("other", &[Algorithm::Ed25519]);
    let [one, other] =
        [&node.producer, &other].map(|producer| node.batch(1, number, producer).get().signed());
    MempoolMsg::Evidence(Box::new(Evidence::Batches(Pair::new(one, other))))
}

fn event(node: &TestNode) -> CheckedItem {
    let event = events::signed(&events::anomaly(&node.producer, 1), &node.producer);
    let (registry, rules) = (StateRegistry::new(&node.shared), Rules::new(&node.shared.genesis));
    let checker = Checker { rules: &rules, registry: &registry, signatures: &Fast };
    checker.check_items(vec![ItemKind::Event.item(event).unwrap()], Height::ZERO).pop().unwrap().unwrap()
}

/// An own batch with one event in it, before it is on disk.
fn pack(mempool: &mut MempoolTask, node: &TestNode) -> CheckedBatch {
    assert_eq!(mempool.pool.admit(clock::monotonic(), event(node)), Admission::Accepted);
    mempool.pack();
    mempool.storing.pop_first().unwrap().1.0
}

#[test]
fn a_submission_that_is_refused_is_counted() {
    let node = TestNode::new();
    let refused =
        |code: Code| node.shared.metrics.refused.with_label_values(&["submission", code.name()]).get();
    let (answer, mut answered) = oneshot::channel();
    let mut mempool = mempool(&node);
    mempool.pool.enter_epoch(Epoch::ZERO, None, 4);
    mempool.handle(MempoolMsg::Admit(vec![(event(&node), answer)], oneshot::channel().0));
    assert_eq!(answered.try_recv().unwrap().unwrap_err().code, Code::NodeNotReady);
    assert_eq!(refused(Code::NodeNotReady), 1);
}

#[test]
fn no_number_is_used_again_when_the_clock_has_gone_back_over_a_restart() {
    let node = TestNode::new();
    let mut before = mempool(&node);
    before.last_seq = BatchSeq::new(u64::MAX / 4);
    let found = pack(&mut before, &node);
    let payload = Payload::Batch(found.id(), found.bytes());
    node.shared.payload.put(period_of(Height::ZERO), &[payload]).unwrap();
    let mut after = mempool(&node);
    assert!(pack(&mut after, &node).batch().header.batch_seq > found.batch().header.batch_seq);
}

#[test]
fn the_highest_number_of_an_own_batch_counts_whether_it_was_ordered_or_not() {
    let node = TestNode::new();
    let batch = |author, number| node.batch(author, number, &node.producer);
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
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    let found = pack(&mut mempool, &node);
    let first = node.shared.committees.current().unwrap();
    let others = set_of(&[&node.members[1..], &cluster::members("new", 1)].concat());
    let next = Committee::new(first.chain, first.epoch.next(), first.scheme, others, first.root);
    node.shared.committees.insert(Arc::new(next));
    let id = found.id();
    mempool.handle(MempoolMsg::Held(Box::new(found)));
    assert!(mempool.storing[&id].1);
}

#[test]
fn one_who_lies_without_end_is_convicted_once_in_a_while() {
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    (0..3).for_each(|number| mempool.handle(lie(&node, number)));
    assert_eq!(mempool.pool.load().lanes[&Lane::System].0, 1);
    mempool.tick();
    (3..6).for_each(|number| mempool.handle(lie(&node, number)));
    assert_eq!(mempool.pool.load().lanes[&Lane::System].0, 2);
}

#[test]
fn against_one_in_quarantine_no_further_evidence_is_packed() {
    let mut node = TestNode::new();
    let MempoolMsg::Evidence(evidence) = lie(&node, 1) else { panic!("no evidence") };
    let item = ItemKind::Evidence.item(encode_canonical(&*evidence)).unwrap();
    node.apply_first_with(&Arc::default(), &[node.batch_of(2, 1, vec![item])]);
    let mut mempool = mempool(&node);
    mempool.handle(lie(&node, 2));
    assert_eq!(mempool.pool.load().lanes.get(&Lane::System), None);
}

#[test]
fn whatever_a_start_finds_on_disk_is_compared_with_all_blocks_that_may_have_ordered_it() {
    let node = TestNode::new();
    for (applied, first) in [(1, 0), (2047, 0), (2048, 1024), (2100, 1024)] {
        let lately = ordered_lately(&node.shared, Height::new(applied));
        assert_eq!(lately[0].height, Height::new(first), "{applied}");
        assert_eq!(lately.last().unwrap().height, Height::new(applied));
    }
}

#[test]
fn a_batch_that_was_just_made_is_waited_for_and_an_older_one_asked_for() {
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    let mut asks_for = |made_us: u64| {
        let batch = node.batch(1, made_us, &node.producer);
        let header = &batch.get().header;
        let reference = BatchRef { id: header.id(), author: header.author, batch_seq: header.batch_seq };
        mempool.want(reference, None, Some(Peer(2)));
        std::mem::take(&mut *node.network.sent.lock().unwrap())
    };
    let now = clock::monotonic().get();
    assert_eq!(asks_for(now), []);
    assert_eq!(asks_for(now - 10_000_000), [Kind::SyncRequest]);
}

/// A block that orders this batch.
fn naming(node: &TestNode, batch: &Verified<Batch>) -> (BatchId, Arc<Block>) {
    let header = &batch.get().header;
    let named = BatchRef { id: header.id(), author: header.author, batch_seq: header.batch_seq };
    let block = Arc::unwrap_or_clone(node.chain(1).remove(0));
    (named.id, Arc::new(Block { batches: List::new(vec![named]).unwrap(), ..block }))
}

#[test]
fn what_a_decided_block_names_waits_for_no_check() {
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    // Whoever would check its items refuses them: nobody knows this producer.
    let unregistered = Named::new("stranger", &[Algorithm::Ed25519]);
    let batch = node.batch(1, clock::monotonic().get(), &unregistered);
    let (id, block) = naming(&node, &batch);
    mempool.handle(MempoolMsg::Fetch(Arc::clone(&block), None));
    mempool.handle(MempoolMsg::Early(Arc::clone(&batch), Height::new(9)));
    assert!(mempool.early.holds(&id), "undecided, it waits for its registry");
    mempool.handle(MempoolMsg::Decided(block));
    assert!(
        matches!(node.shared.payload_writer.try_take(), Some(PayloadWrite::Batch(stored, _)) if stored == id)
    );
    mempool.handle(MempoolMsg::Stored(id));
    assert!(matches!(node.shared.apply.try_take(), Some(ApplyMsg::PayloadStored)));
    assert!(node.shared.batch_cache.take(&id).is_some());
}

#[test]
fn no_batch_stays_in_memory_after_its_block() {
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    let batch = node.batch(1, clock::monotonic().get(), &node.producer);
    let (id, block) = naming(&node, &batch);
    node.shared.batch_cache.put(id, Arc::new(batch.get().clone()));
    mempool.handle(MempoolMsg::Applied(block, Vec::new()));
    assert!(node.shared.batch_cache.take(&id).is_none());
}

/// Does what the other threads were asked for: checks batches, writes and drops them.
fn work(mempool: &mut MempoolTask, node: &TestNode) {
    let (registry, rules) = (StateRegistry::new(&node.shared), Rules::new(&node.shared.genesis));
    let checker = Checker { rules: &rules, registry: &registry, signatures: &Fast };
    while let Some(task) = node.shared.workers.try_take() {
        let WorkerTask::CheckBatch(batch) = task else { panic!("another task") };
        mempool.handle(MempoolMsg::Held(Box::new(checker.check_batch(Verified::clone(&batch)).unwrap())));
    }
    while let Some(keep) = node.shared.payload_writer.try_take() {
        match keep {
            PayloadWrite::Batch(id, bytes) => {
                node.shared.payload.put(Period(0), &[Payload::Batch(id, &bytes)]).unwrap();
                mempool.handle(MempoolMsg::Stored(id));
            }
            PayloadWrite::DeleteBatches(batches) => node.shared.payload.drop_batches(&batches).unwrap(),
            _ => panic!("another thing to keep"),
        }
    }
}

#[test]
fn batches_that_are_never_ordered_take_little_room_on_the_disk_and_none_in_the_end() {
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    let limits = node.shared.genesis.genesis().limits;
    mempool.unordered = Unordered::new(&Limits { block_bytes: 8 * 1024, ..limits });
    for number in 1..=50 {
        mempool.handle(MempoolMsg::Pushed(node.batch(1, number, &node.producer)));
        work(&mut mempool, &node);
    }
    let on_disk = || node.shared.payload.batches_of(Period(0)).unwrap();
    let held = on_disk();
    assert!((2..9).contains(&held.len()), "{}", held.len());

    let at = |height: u32, named: Option<BatchId>| {
        let mut block = Arc::unwrap_or_clone(node.chain(1).remove(0));
        block.header.height = Height::new(height.into());
        let author = ValidatorIndex::new(1).unwrap();
        let batch = |id| BatchRef { id, author, batch_seq: BatchSeq::ZERO };
        block.batches = List::new(named.map(batch).into_iter().collect()).unwrap();
        Arc::new(block)
    };
    mempool.handle(MempoolMsg::Applied(at(1, Some(held[0])), Vec::new()));
    mempool.handle(MempoolMsg::Applied(at(2 * limits.registry_lag - 1, None), Vec::new()));
    work(&mut mempool, &node);
    assert_eq!(on_disk(), held, "a block may still name them");
    mempool.handle(MempoolMsg::Applied(at(2 * limits.registry_lag, None), Vec::new()));
    work(&mut mempool, &node);
    assert_eq!(on_disk(), held[..1], "what was ordered stays");
}

#[test]
fn a_batch_that_expires_during_its_check_is_deleted_with_the_next_block() {
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    mempool.handle(MempoolMsg::Pushed(node.batch(1, 1, &node.producer)));
    let last = 2 * u64::from(node.shared.genesis.genesis().limits.registry_lag);
    for (height, stored) in [(last, 1), (last + 1, 0)] {
        mempool.handle(MempoolMsg::Applied(node.chain(height).pop().unwrap(), Vec::new()));
        work(&mut mempool, &node);
        assert_eq!(node.shared.payload.batches_of(Period(0)).unwrap().len(), stored, "at {height}");
    }
}

#[test]
fn a_batch_that_waits_for_a_height_that_never_comes_is_not_counted_for_ever() {
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    let (batch, never) = (node.batch(1, 1, &node.producer), Height::new(u64::MAX));
    mempool.handle(MempoolMsg::Pushed(Arc::clone(&batch)));
    mempool.handle(MempoolMsg::Early(batch, never));
    assert_eq!(mempool.unordered.over(never), []);
}

#[test]
fn a_batch_of_an_abandoned_block_is_wanted_until_its_height_is_applied() {
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    let (_, block) = naming(&node, &node.batch(1, 1, &node.producer));
    mempool.handle(MempoolMsg::Fetch(block, None));
    assert_eq!((mempool.wants.len(), mempool.holding.len()), (1, 1));
    mempool.handle(MempoolMsg::Applied(node.chain(1).remove(0), Vec::new()));
    assert_eq!((mempool.wants.len(), mempool.holding.len()), (0, 0));
}

#[test]
fn what_a_void_block_names_is_not_wanted_any_more() {
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    let (_, block) = naming(&node, &node.batch(1, clock::monotonic().get(), &node.producer));
    mempool.handle(MempoolMsg::Fetch(Arc::clone(&block), None));
    mempool.handle(MempoolMsg::Decided(Arc::clone(&block)));
    assert_eq!(mempool.wants.len(), 1);
    mempool.handle(MempoolMsg::Void(vec![block]));
    assert_eq!(mempool.wants.len(), 0);
}

#[test]
fn an_expired_own_batch_is_deleted_with_the_next_own_one_unless_a_block_ordered_it() {
    let node = TestNode::new();
    let mut mempool = mempool(&node);
    let write_next = |mempool: &mut MempoolTask| {
        mempool.pack();
        let (&id, (batch, _)) = mempool.storing.first_key_value().unwrap();
        let BatchHeader { author, batch_seq, .. } = batch.batch().header;
        work(mempool, &node);
        BatchRef { id, author, batch_seq }
    };
    assert_eq!(mempool.pool.admit(clock::monotonic(), event(&node)), Admission::Accepted);
    let ordered = write_next(&mut mempool);
    let block = Arc::unwrap_or_clone(node.chain(1).remove(0));
    let block = Block { batches: List::new(vec![ordered]).unwrap(), ..block };
    // The event has no outcome, so it is packed again.
    mempool.handle(MempoolMsg::Applied(Arc::new(block), Vec::new()));
    let expired = write_next(&mut mempool);
    mempool.applied = Height::new(2 * u64::from(node.shared.genesis.genesis().limits.registry_lag));
    mempool.handle(lie(&node, 1));
    let newest = write_next(&mut mempool);
    let stored = [ordered, expired, newest].map(|one| node.shared.payload.contains_batch(&one.id).unwrap());
    assert_eq!(stored, [true, false, true]);
}
