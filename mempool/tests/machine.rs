//! Tests of the batch state machine. The registry lag is 128, so a batch of height 1,000 is too old for leaders
//! at height 1,128 and expires at height 1,256.

use std::sync::Arc;

use cybermesh_mempool::{CheckedBatch, Effect, Input, Provider};
use cybermesh_proto::consensus::{BatchRef, Committee, Evidence, Pair, ValidatorSet};
use cybermesh_proto::network::Peer;
use cybermesh_proto::{Epoch, View};

use crate::common::driver::{Driver, START_US};
use crate::common::ids;

macro_rules! contains {
    ($effects:expr, $pattern:pat) => {
        $effects.iter().any(|effect| matches!(effect, $pattern))
    };
}

mod pushes;

fn requests(effects: &[Effect]) -> Vec<Provider> {
    let source = |effect: &Effect| if let Effect::Request(_, source) = effect { Some(*source) } else { None };
    effects.iter().filter_map(source).collect()
}

fn propose(node: &mut Driver) -> Vec<BatchRef> {
    let anchor = node.registry.applied;
    let build = Input::Build {
        epoch: Epoch::ZERO,
        view: View::ZERO,
        height: anchor.next(),
        anchor,
        exclude: Vec::new(),
    };
    let Some(Effect::Built(_, _, batches)) = node.run(build).pop() else {
        panic!("the machine built no payload")
    };
    batches
}

/// Pushes `count` batches of an author, and returns them.
fn flood(node: &mut Driver, author: u16, reg: u64, count: u64) -> Vec<CheckedBatch> {
    let batches: Vec<_> = (0..count).map(|number| node.batch(author, reg * 1000 + number, reg)).collect();
    for batch in &batches {
        node.push(batch);
    }
    batches
}

/// Returns a node whose disk quota fits 7 small batches per author.
fn node_with_small_quota() -> Driver {
    let mut node = Driver::new();
    node.start.settings.limits.block_bytes = 8 * 1024;
    node.restart();
    node
}

#[test]
fn vote_waits_until_batch_is_checked_and_written() {
    let mut node = Driver::new();
    let batch = node.batch(1, 1, 1000);
    node.run(Input::Fetch(node.block(1001, &[&batch]), None));
    let check = node.machine.step(node.received(&batch));
    assert!(matches!(check[..], [Effect::Check(_)]));
    let write = node.machine.step(Input::CheckPassed(Arc::new(batch.clone())));
    assert!(matches!(write[..], [Effect::Write(..), Effect::Flush(_)]));
    assert!(node.push(&batch).is_empty() && requests(&node.wait(1000)).is_empty());
    assert!(contains!(node.perform(write), Effect::BatchesAvailable(_)));
}

#[test]
fn unwritten_batch_is_proposed_but_its_vote_flushes_and_awaits_the_write() {
    let mut node = Driver::new();
    let batch = node.batch(1, 1, 1000);
    drop(node.machine.step(node.received(&batch)));
    let write = node.machine.step(Input::CheckPassed(Arc::new(batch.clone())));
    assert!(matches!(write[..], [Effect::Write(..)]));
    assert_eq!(propose(&mut node), [batch.reference()]);
    let fetch = node.run(Input::Fetch(node.block(1001, &[&batch]), None));
    assert!(matches!(fetch[..], [Effect::Flush(id)] if id == batch.id()));
    assert!(contains!(node.perform(write), Effect::BatchesAvailable(_)));
}

#[test]
fn number_of_a_batch_lost_in_a_crash_is_not_reused_after_the_clock_is_set_back() {
    let mut node = Driver::new();
    node.wait(3_600_000);
    node.submit(1);
    node.pack().unwrap();
    let lost = [1, 2].map(|ms| {
        let reloads = node.restart();
        node.perform(reloads);
        node.wait(ms);
        node.submit(2);
        let batch = node.pack().unwrap();
        node.disk.remove(&batch.id());
        batch.reference().batch_seq
    });
    assert_ne!(lost[0], lost[1]);
}

#[test]
fn young_batch_is_awaited_and_old_batch_is_requested_at_once() {
    for (number, expected) in [(START_US, vec![]), (START_US - 2_000_000, vec![Provider::Peer(Peer(2))])] {
        let mut node = Driver::new();
        let batch = node.batch(1, number, 1000);
        assert_eq!(requests(&node.run(Input::Fetch(node.block(1001, &[&batch]), Some(Peer(2))))), expected);
    }
}

#[test]
fn lost_push_is_requested_from_the_leader_before_the_view_ends() {
    let mut node = Driver::new();
    let batch = node.batch(1, START_US, 1000);
    node.run(Input::Fetch(node.block(1001, &[&batch]), Some(Peer(2))));
    assert_eq!(requests(&node.wait(200)), [Provider::Peer(Peer(2))]);
}

#[test]
fn retries_rotate_from_the_author_with_backoff() {
    let mut node = Driver::new();
    let batch = node.batch(1, START_US, 1000);
    node.run(Input::ExecutorNeeds(vec![batch.reference()]));
    let mut asked = Vec::new();
    for tick in 1..=30 {
        if let [Provider::Validator { index, .. }] = requests(&node.wait(100))[..] {
            asked.push((tick, index.as_usize()));
        }
    }
    assert_eq!(asked, [(1, 1), (4, 2), (10, 3), (22, 4)]);
}

#[test]
fn batch_far_ahead_of_the_executor_is_requested_once_until_the_executor_nears() {
    let mut node = Driver::new();
    let batch = node.batch(1, 1, 1000);
    let block = node.block(1065, &[&batch]);
    assert_eq!(requests(&node.run(Input::Fetch(Arc::clone(&block), Some(Peer(2))))).len(), 1);
    node.run(Input::Decided(block));
    assert_eq!(requests(&node.wait(5000)), []);
    node.apply(1001, &[]);
    assert_eq!(requests(&node.wait(100)).len(), 1);
}

#[test]
fn requests_stop_when_block_is_forgotten_overtaken_or_void() {
    for ending in ["forgotten", "overtaken", "void"] {
        let mut node = Driver::new();
        let batch = node.batch(1, 1, 1000);
        let block = node.block(1001, &[&batch]);
        node.run(Input::Fetch(Arc::clone(&block), None));
        if ending == "void" {
            node.run(Input::Decided(Arc::clone(&block)));
        }
        assert_eq!(requests(&node.wait(5000)).len(), 1);
        match ending {
            "forgotten" => drop(node.run(Input::Forget(vec![block.header.id()]))),
            "void" => drop(node.run(Input::Void(vec![block]))),
            _ => node.apply(1001, &[]),
        }
        assert_eq!(requests(&node.wait(5000)), [], "{ending}");
    }
}

#[test]
fn batches_of_decided_block_skip_the_check_and_expire_only_if_it_is_void() {
    for is_void in [false, true] {
        let mut node = Driver::new();
        let [deferred, late] = [1, 2].map(|number| node.batch(1, number, 1009));
        let block = node.block(1010, &[&deferred, &late]);
        node.run(Input::Fetch(Arc::clone(&block), None));
        node.push(&deferred);
        assert!(node.disk.is_empty());
        for effects in [node.run(Input::Decided(Arc::clone(&block))), node.push(&late)] {
            assert!(matches!(
                effects[..],
                [Effect::Write(..), Effect::Flush(_), Effect::Cache(..), Effect::WakeExecutor]
            ));
        }
        if is_void {
            node.run(Input::Void(vec![block]));
        } else {
            node.apply(1010, &[&deferred, &late]);
        }
        node.apply(2000, &[]);
        assert_eq!(node.disk.len(), if is_void { 0 } else { 2 });
    }
}

#[test]
fn block_with_batch_of_previous_epoch_is_refused_without_reloading() {
    let mut node = Driver::new();
    let batch = flood(&mut node, 1, 1000, 1).remove(0);
    node.registry.change_epoch(1000, 7);
    node.run(Input::EpochStarted(Arc::clone(&node.registry.committees[1].committee)));
    let effects = node.machine.step(Input::Fetch(node.block(1001, &[&batch]), None));
    assert!(matches!(effects[..], [Effect::BlockRefused(..)]));
}

#[test]
fn deferred_batches_are_limited_per_author_and_duplicates_count_once() {
    let mut node = Driver::new();
    flood(&mut node, 1, 1003, 100);
    flood(&mut node, 2, 1002, 16);
    flood(&mut node, 2, 1002, 16);
    for (height, stored) in [(1001, 0), (1002, 16), (1003, 32)] {
        node.apply(height, &[]);
        assert_eq!(node.disk.len(), stored);
    }
}

#[test]
fn deferred_batches_of_the_nearest_heights_survive_the_total_limit() {
    let mut node = Driver::new();
    for author in (1..=6).rev() {
        flood(&mut node, author, 1000 + u64::from(author), 16);
    }
    for height in [1004, 1006] {
        node.apply(height, &[]);
        assert_eq!(node.disk.len(), 64);
    }
}

#[test]
fn deferred_batches_use_disk_quota_only_when_they_are_resumed() {
    let mut node = node_with_small_quota();
    flood(&mut node, 1, 1001, 16);
    flood(&mut node, 1, 1000, 3);
    assert_eq!(node.disk.len(), 3);
    node.apply(1001, &[]);
    assert_eq!(node.disk.len(), 7);
}

#[test]
fn unordered_batches_are_limited_per_author_and_deleted_at_expiry() {
    let mut node = node_with_small_quota();
    let batches = flood(&mut node, 1, 1000, 50);
    flood(&mut node, 2, 1000, 1);
    assert_eq!(node.disk.len(), 7 + 1);
    node.apply(1001, &[&batches[0]]);
    node.push(&batches[49]);
    node.apply(1255, &[]);
    assert_eq!(node.disk.len(), 9, "the ordered batch uses no quota");
    node.apply(1256, &[]);
    assert_eq!(node.disk.keys().collect::<Vec<_>>(), [&batches[0].id()]);
    flood(&mut node, 1, 1256, 50);
    assert_eq!(node.disk.len(), 1 + 7, "the expired batches use no quota");
}

#[test]
fn batch_that_expires_during_its_check_is_deleted_with_the_next_block() {
    let mut node = Driver::new();
    let batch = node.batch(1, 1, 1000);
    assert!(contains!(node.machine.step(node.received(&batch)), Effect::Check(_)));
    node.apply(1256, &[]);
    node.run(Input::CheckPassed(Arc::new(batch)));
    assert_eq!(node.disk.len(), 1);
    node.apply(1257, &[]);
    assert!(node.disk.is_empty());
}

#[test]
fn stored_batch_that_is_deferred_after_restart_still_expires() {
    let mut node = Driver::new();
    let batch = node.batch(1, 1, 1001);
    node.disk.insert(batch.id(), batch.bytes().to_vec());
    let reloads = node.restart();
    node.perform(reloads);
    node.apply(1001, &[]);
    node.apply(1257, &[]);
    assert!(node.disk.is_empty());
}

#[test]
fn expired_own_batch_is_deleted_with_the_next_own_batch_unless_ordered() {
    let mut node = Driver::new();
    node.submit(1);
    let ordered = node.pack().unwrap();
    node.apply(1001, &[&ordered]);
    // The event got no outcome, so the machine packs it again.
    let expired = node.pack().unwrap();
    node.apply(1257, &[]);
    assert!(node.is_stored(&expired));
    let newest = node.pack().unwrap();
    assert_eq!([ordered, expired, newest].map(|batch| node.is_stored(&batch)), [true, false, true]);
}

#[test]
fn batch_numbers_continue_after_restart_with_earlier_clock() {
    for is_ordered in [false, true] {
        let mut node = Driver::new();
        node.wait(3_600_000);
        node.submit(1);
        let own = node.pack().unwrap();
        let foreign = node.batch(1, 1 << 40, 1000);
        node.push(&foreign);
        if is_ordered {
            node.apply(1001, &[&own, &foreign]);
        }
        let reloads = node.restart();
        node.perform(reloads);
        node.submit(2);
        let above = node.pack().unwrap().reference().batch_seq.get() - own.reference().batch_seq.get();
        assert!((1..=1_000_000).contains(&above), "{above}");
    }
}

#[test]
fn restart_recognizes_own_batch_of_epoch_with_another_index() {
    let mut node = Driver::new();
    let item = node.submit(1);
    node.pack().unwrap();
    node.registry.change_epoch(1000, 7);
    let next = &mut node.registry.committees[1].committee;
    let mut members: Vec<_> = next.set.iter().cloned().collect();
    members.remove(0);
    *next = Arc::new(Committee::new(
        next.chain,
        next.epoch,
        next.scheme,
        ValidatorSet::new(members).unwrap(),
        next.root,
        next.protocol,
    ));
    let reloads = node.restart();
    node.perform(reloads);
    // The node has left the set, so it drops the item that it has adopted.
    assert!(matches!(&node.wait(0)[..], [Effect::Dropped(dropped)] if dropped.id == item));
}

#[test]
fn restart_does_not_repack_final_items_of_stale_own_batch() {
    let mut node = Driver::new();
    let [decided, open] = [1, 2].map(|seq| node.submit(seq));
    node.pack().unwrap();
    node.apply(1128, &[]);
    node.start.final_items.push(decided);
    let reloads = node.restart();
    node.perform(reloads);
    assert_eq!(ids(&node.pack().unwrap()), [open]);
}

#[test]
fn restart_does_not_repack_items_of_open_own_batch() {
    for order in [[0, 1], [1, 0]] {
        let mut node = Driver::new();
        node.submit(1);
        node.pack().unwrap();
        node.apply(1128, &[]);
        node.pack().unwrap();
        // The disk now contains the event twice, in a stale batch and in an open batch.
        let reloads = node.restart();
        for index in order {
            node.perform(vec![reloads[index].clone()]);
            assert!(node.pack().is_none());
        }
    }
}

#[test]
fn resubmitted_item_is_not_packed_while_its_reloaded_batch_is_executed() {
    let mut node = Driver::new();
    node.submit(1);
    let own = node.pack().unwrap();
    let reloads = node.restart();
    node.submit(1);
    node.run(Input::Decided(node.block(1001, &[&own])));
    node.perform(reloads);
    assert!(node.pack().is_none());
}

#[test]
fn evidence_is_limited_to_one_piece_per_offender_and_tick() {
    let mut node = Driver::new();
    let [first, second] = [999, 1000].map(|reg| node.batch(1, 7, reg).batch().signed());
    let evidence = Input::Evidence(Box::new(Evidence::Batches(Pair::new(first, second))));
    for _ in 0..2 {
        assert!(contains!(node.run(evidence.clone()), Effect::CheckEvidence(_)));
        assert!(node.run(evidence.clone()).is_empty());
        node.wait(100);
    }
}

#[test]
fn empty_pool_is_announced_when_a_write_and_an_applied_block_share_a_poll() {
    let mut node = Driver::new();
    let [first, second] = [1, 2].map(|number| node.batch(1, number, 1000));
    node.push(&first);
    assert!(contains!(node.wait(0), Effect::PayloadAvailable(true)));
    node.push(&second);
    node.apply(1001, &[&first, &second]);
    assert!(contains!(node.wait(0), Effect::PayloadAvailable(false)));
}

#[test]
fn withheld_batch_is_requested_from_the_next_leader_that_names_it() {
    let mut node = Driver::new();
    let batch = node.batch(1, 1, 1000);
    let withheld = node.block(1001, &[&batch]);
    let mut next = Arc::unwrap_or_clone(Arc::clone(&withheld));
    next.header.view = next.header.view.next();
    node.run(Input::Fetch(withheld, Some(Peer(1))));
    for _ in 0..2 {
        node.wait(300);
    }
    assert_eq!(requests(&node.wait(500)), []);
    assert_eq!(requests(&node.run(Input::Fetch(Arc::new(next), Some(Peer(6))))), [Provider::Peer(Peer(6))]);
    assert!(
        matches!(requests(&node.wait(100))[..], [Provider::Validator { .. }]),
        "the retry is not postponed"
    );
}

#[test]
fn headers_return_to_their_limit_after_a_block_has_pinned_them() {
    let mut node = Driver::new();
    // These batches are too old, so the node keeps only their headers.
    let pinned = flood(&mut node, 1, 800, 128);
    let block = node.block(1001, &pinned.iter().collect::<Vec<_>>());
    node.run(Input::Fetch(Arc::clone(&block), None));
    flood(&mut node, 1, 801, 128);
    node.run(Input::Forget(vec![block.header.id()]));
    let newest = flood(&mut node, 1, 802, 256);
    for (index, is_kept) in [(127, false), (129, true)] {
        let same_number = node.batch(1, newest[index].reference().batch_seq.get(), 803);
        assert_eq!(contains!(node.push(&same_number), Effect::CheckEvidence(_)), is_kept);
    }
}

#[test]
fn decided_batch_is_no_payload_while_its_result_is_written() {
    let mut node = Driver::new();
    let batch = flood(&mut node, 1, 1000, 1).remove(0);
    assert!(contains!(node.wait(0), Effect::PayloadAvailable(true)));
    node.run(Input::Decided(node.block(1001, &[&batch])));
    assert!(contains!(node.wait(0), Effect::PayloadAvailable(false)));
}
