//! Pruning leaves retained heights unchanged, reports older heights as pruned, and frees disk space.

use std::sync::atomic::{AtomicBool, Ordering};

use cybermesh_blocks::{BlockShape, TENANT};
use cybermesh_model::view::View as _;
use cybermesh_proto::Height;
use cybermesh_proto::merkle::{leaf_hash, verify_inclusion};
use cybermesh_state::store::Log;
use cybermesh_state::{Horizon, StateError, StateStore};

use crate::common::{CASE, TestDir, commit_blocks, commit_one_case, horizon, owner};

#[test]
fn undo_records_follow_their_own_floor_and_heads_outlast_blocks() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    let blocks = commit_blocks(&mut store, &BlockShape::default(), 12);
    store.prune(&Horizon { undo: Height::new(8), ..horizon(7, 4) }).unwrap();
    drop(store);
    let mut store = dir.open();
    store.compact().unwrap();
    let reader = store.reader();
    for block in &blocks {
        let height = block.header.height;
        let pruned = |oldest| StateError::Pruned { height, oldest: Height::new(oldest) };
        let heads = if height.get() < 3 { Err(pruned(3)) } else { Ok(block.applied.heads.clone()) };
        assert_eq!(reader.heads(height), heads);
    }
    assert_eq!(["undo", "heads"].map(|name| reader.count_rows(name).unwrap()), [4, 10]);
    store.restore_from(Height::new(8)).unwrap();
    assert!(is_pruned(store.restore_from(Height::new(7))));
    assert_eq!(store.reader().oldest_version(), Height::new(8));
}

#[test]
fn horizon_above_newest_height_is_refused() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    commit_blocks(&mut store, &BlockShape::default(), 3);
    let ahead = StateError::Ahead { height: Height::new(4), newest: Height::new(3) };
    assert_eq!(store.prune(&horizon(4, 0)).unwrap_err(), ahead);
    assert_eq!(store.prune(&horizon(0, 4)).unwrap_err(), ahead);
    assert_eq!(store.prune(&Horizon { undo: Height::new(4), ..horizon(0, 0) }).unwrap_err(), ahead);
    assert_eq!(store.reader().oldest(), Height::ZERO);
}

#[test]
fn lower_horizon_does_not_lower_floor() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    commit_blocks(&mut store, &BlockShape::default(), 5);
    store.prune(&horizon(4, 3)).unwrap();
    store.prune(&horizon(1, 1)).unwrap();
    drop(store);
    let store = dir.open();
    assert_eq!((store.reader().oldest(), store.reader().oldest_journal()), (Height::new(4), Height::new(3)));
}

#[test]
fn pruned_journal_is_invisible_before_and_after_compaction() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    let blocks = commit_one_case(&mut store, &BlockShape::default(), 12);
    let cursor = store.reader().own_lookup().by_correlation_id(TENANT, CASE, None, 1).unwrap().next;
    store.prune(&horizon(10, 9)).unwrap();
    drop(store);
    let store = dir.open();
    let reader = store.reader();
    // The index is first in memory, then in a table file, and then compacted.
    for round in 0..3 {
        for (number, block) in (1..).zip(&blocks) {
            let height = Height::new(number);
            assert_eq!(reader.positions_of(&block.applied.items[3].id).unwrap().is_empty(), number < 9);
            assert_eq!(is_pruned(reader.items(height)), number < 9);
            assert_eq!(is_pruned(reader.outbox(height)), number < 9);
            assert_eq!(is_pruned(reader.audit_leaves(4 * number - 1, 1)), number < 9);
            assert_eq!(is_pruned(reader.decision(height)), number < 8);
            assert_eq!(is_pruned(reader.header(height)), number < 8);
        }
        let floor = Height::new(9);
        assert_eq!(
            reader.own_lookup().by_correlation_id(TENANT, CASE, None, 1).unwrap().positions[0].height,
            floor
        );
        assert!(is_pruned(reader.own_lookup().by_correlation_id(TENANT, CASE, cursor, 1)));
        assert_eq!(reader.time_of(floor).unwrap(), blocks[8].applied.decision.time_us);
        if round == 0 { reader.flush_index() } else { store.compact() }.unwrap();
    }
    let rows = ["index", "unindexed", "outbox", "decisions"].map(|name| reader.count_rows(name).unwrap());
    assert_eq!(rows, [2, 4, 4, 5]);
}

fn is_pruned<T>(result: Result<T, StateError>) -> bool {
    match result {
        Ok(_) => false,
        Err(StateError::Pruned { .. }) => true,
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn logs_and_sequence_numbers_continue_after_their_old_rows_are_deleted() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    // Only the first blocks have items, so all runs of topic 1 fall below the floor.
    let quiet = BlockShape { items: 0, rows: 0, ..BlockShape::default() };
    commit_blocks(&mut store, &BlockShape::default(), 5);
    let newest = commit_blocks(&mut store, &quiet, 525).pop().unwrap().applied.decision;
    let heads = |store: &StateStore| {
        cybermesh_blocks::next_block(store.reader(), &owner(), &BlockShape::default())
            .unwrap()
            .applied
            .outbound
    };
    let before = heads(&store);
    for floor in [256, 257, 520] {
        store.prune(&horizon(floor, floor)).unwrap();
        drop(store);
        store = dir.open();
        let reader = store.reader();
        assert_eq!(heads(&store), before);

        let oldest = reader.decision(reader.oldest_decision()).unwrap().unwrap();
        let path = reader.history_path(oldest.height, newest.height).unwrap().unwrap();
        let leaf = leaf_hash(oldest.hash().0.as_bytes());
        verify_inclusion(&leaf, floor - 1, 530, &path, &newest.history_root).unwrap();

        let (index, size) = (reader.oldest_audit_leaf().unwrap(), newest.audit_log.size.get());
        let path = reader.inclusion(Log::Audit, index, size).unwrap().unwrap();
        let leaf = leaf_hash(&reader.audit_leaves(index, 1).unwrap()[0]);
        verify_inclusion(&leaf, index, size, &path, &newest.audit_log.root).unwrap();
    }
    let reader = store.reader();
    assert!(is_pruned(reader.history_path(Height::new(511), newest.height)));
    assert!(is_pruned(reader.inclusion(Log::Audit, 5, newest.audit_log.size.get())));
    assert_eq!(["audit", "runs"].map(|name| reader.count_rows(name).unwrap()), [4 * 11, 12 + 12]);
    commit_blocks(&mut store, &BlockShape::default(), 1);
}

#[test]
fn height_pruned_during_read_returns_pruned() {
    let dir = TestDir::new(40);
    let mut store = dir.open();
    let shape = BlockShape { items: 6, rows: 10, subjects: 40, ..BlockShape::default() };
    commit_blocks(&mut store, &shape, 3);
    let reader = store.reader().clone();
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            let (mut read, mut subject) = (0, 0);
            while !done.load(Ordering::SeqCst) || read == 0 {
                subject = (subject + 7) % 40;
                // The oldest height is pruned next, so reading it provokes the race.
                let key = cybermesh_blocks::key(subject);
                let results = [
                    reader.at(reader.oldest_version()).map(|version| drop(version.proof(&key))),
                    reader.heads(reader.oldest()).map(drop),
                ];
                read += results.into_iter().map(is_pruned).filter(|is_pruned| !is_pruned).count();
                match reader.items(reader.oldest_journal()) {
                    Ok(_) | Err(StateError::Pruned { .. }) => {}
                    Err(other) => panic!("items: {other}"),
                }
            }
            read
        });
        for height in 4..60_u64 {
            commit_blocks(&mut store, &shape, 1);
            let undo = Height::new(height.saturating_sub(12));
            store.prune(&Horizon { undo, ..horizon(height - 1, height - 1) }).unwrap();
        }
        done.store(true, Ordering::SeqCst);
        assert!(reading.join().unwrap() > 0);
    });
}

#[test]
fn key_deleted_again_above_horizon_is_still_scanned() {
    let dir = TestDir::new(1);
    let mut store = dir.open();
    // The key is deleted, recreated and deleted again.
    let shape = BlockShape { items: 1, rows: 1, subjects: 1, delete_one_in: 1, ..BlockShape::default() };
    commit_blocks(&mut store, &shape, 3);
    store.prune(&horizon(2, 0)).unwrap();
    drop(store);
    let store = dir.open_from(2);
    let first = |height| store.reader().at(Height::new(height)).unwrap().first(&[], &[0xff]).unwrap();
    assert!(first(2).is_some(), "a scan at a retained height missed the key");
    assert!(first(3).is_none());
}

#[test]
fn pruning_nine_tenths_shrinks_the_disk_in_proportion() {
    let dir = TestDir::new(500);
    let mut store = dir.open();
    let shape = BlockShape { items: 200, rows: 100, subjects: 500, ..BlockShape::default() };
    for _ in 0..10 {
        commit_blocks(&mut store, &shape, 10);
        store.reader().flush_index().unwrap();
    }
    store.compact().unwrap();
    let size = |store: &StateStore, names: &[&str]| -> u64 {
        let all = store.reader().table_bytes().unwrap();
        all.iter().filter(|(name, _)| names.contains(name)).map(|(_, bytes)| *bytes).sum()
    };
    let of_height = ["index", "items", "outbox", "segments", "parts"];
    let of_state = ["undo"];
    let before = [size(&store, &of_height), size(&store, &of_state)];
    store.prune(&horizon(91, 91)).unwrap();
    store.reader().merge_all_segments(true).unwrap();
    drop(store);
    let store = dir.open();
    store.compact().unwrap();
    let after = [size(&store, &of_height), size(&store, &of_state)];
    assert!(after[0] * 100 < before[0] * 15, "{before:?} bytes shrank only to {after:?}");
    assert!(after[1] * 100 < before[1] * 15, "{before:?} bytes shrank only to {after:?}");
}
