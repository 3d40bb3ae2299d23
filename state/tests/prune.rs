//! Pruning leaves retained heights unchanged, reports older heights as pruned, and frees disk space.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs)]

mod common;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use common::{TestDir, commit_blocks};
use cybermesh_executor::view::View as _;
use cybermesh_proto::{Height, ItemId};
use cybermesh_state::fixtures::{BlockShape, TestBlock};
use cybermesh_state::store::Log;
use cybermesh_state::{Cursor, Horizon, StateError, StateStore};
use proptest::prelude::*;

fn horizon(state: u64, journal: u64) -> Horizon<'static> {
    Horizon { state: Height::new(state), journal: Height::new(journal), confirmed: &[] }
}

/// Returns the values of 60 keys at `height`, after checking them against their proofs.
fn rows(store: &StateStore, height: u64) -> BTreeMap<Vec<u8>, Option<Vec<u8>>> {
    let at = store.reader().at(Height::new(height)).unwrap();
    (0..60)
        .map(|subject| format!("subject/{subject:08}").into_bytes())
        .map(|key| {
            let value = at.get(&key).unwrap();
            let proof = store.reader().proof(Height::new(height), &key).unwrap();
            assert_eq!(proof.value.map(|value| value.as_slice().to_vec()), value);
            (key, value)
        })
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    #[test]
    fn prune_to_any_horizon_keeps_every_newer_proof(
        seed: u64,
        steps in prop::collection::vec(1_u64..40, 1..4),
        quiet in 1_u32..4,
    ) {
        let dir = TestDir::new(40);
        let mut store = dir.open();
        for block in 0..40 {
            // A block without changes copies the root. The tree would grow forever if pruning missed those
            // copies.
            let rows = if block % (quiet + 1) == 0 { 6 } else { 0 };
            commit_blocks(&mut store, &BlockShape { seed, rows, items: 3, subjects: 60, delete_one_in: 3, ..BlockShape::default() }, 1);
        }
        let before: Vec<_> = (0..=40).map(|height| rows(&store, height)).collect();
        let mut floor = 0;
        for step in steps {
            floor = floor.max(step);
            store.prune(&horizon(step, 0)).unwrap();
            for height in 0..=40 {
                if height >= floor {
                    prop_assert_eq!(&rows(&store, height), &before[height as usize], "height {}", height);
                } else {
                    let key = b"subject/00000001";
                    let pruned = store.reader().proof(Height::new(height), key);
                    prop_assert_eq!(pruned.unwrap_err(), StateError::Pruned {
                        height: Height::new(height),
                        oldest: Height::new(floor),
                    });
                }
            }
        }
        drop(store);
        let mut store = dir.open();
        prop_assert_eq!(rows(&store, 40), before[40].clone());
        commit_blocks(&mut store, &BlockShape { seed, rows: 6, subjects: 60, ..BlockShape::default() }, 2);
        // Pruning up to the newest height leaves only the current tree and one version of each row.
        store.prune(&horizon(42, 0)).unwrap();
        let kept = store.reader().count_rows("rows").unwrap();
        prop_assert_eq!(store.reader().count_rows("values").unwrap(), kept);
        prop_assert_eq!(store.reader().count_rows("gone").unwrap(), 0);
        prop_assert_eq!(store.reader().count_rows("stale").unwrap(), 0);
        let nodes = store.reader().count_rows("nodes").unwrap();
        prop_assert!(nodes >= kept && nodes <= 2 * kept + 1, "{} nodes for {} rows", nodes, kept);
    }
}

#[test]
fn horizon_above_newest_height_is_refused() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    commit_blocks(&mut store, &BlockShape::default(), 3);
    let ahead = StateError::Ahead { height: Height::new(4), newest: Height::new(3) };
    assert_eq!(store.prune(&horizon(4, 0)).unwrap_err(), ahead);
    assert_eq!(store.prune(&horizon(0, 4)).unwrap_err(), ahead);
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
fn pruned_journal_still_proves_retained_leaves() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    let shape = BlockShape { items: 120, rows: 1, ..BlockShape::default() };
    let blocks = commit_blocks(&mut store, &shape, 12);
    store.prune(&horizon(0, 9)).unwrap();
    drop(store);
    let mut store = dir.open();
    let reader = store.reader();
    for block in &blocks {
        let height = block.applied.decision.height;
        let kept = height >= Height::new(9);
        let id: ItemId = block.applied.items[3].id;
        assert_eq!(reader.positions_of(&id).unwrap().is_empty(), !kept);
        assert_eq!(reader.items(height).is_ok(), kept);
        assert!(reader.decision(height).unwrap().is_some(), "decisions are never pruned");
    }
    assert!(matches!(reader.items(Height::new(8)), Err(StateError::Pruned { .. })));
    let newest = blocks.last().unwrap().applied.decision.event_log;
    for index in (8 * 120..newest.size.get()).step_by(31) {
        let path = reader.inclusion(Log::Events, index, newest.size.get()).unwrap().unwrap();
        let leaf = blocks[index as usize / 120].applied.event_leaves[index as usize % 120];
        cybermesh_proto::merkle::verify_inclusion(&leaf, index, newest.size.get(), &path, &newest.root)
            .unwrap();
    }
    assert!(matches!(reader.inclusion(Log::Events, 5, newest.size.get()), Err(StateError::Pruned { .. })));
    assert!(reader.consistency(Log::Events, 1024, newest.size.get()).unwrap().is_some());
    assert_eq!(reader.audit_leaves(0, 48).unwrap().len(), 48, "the audit log is never pruned");
    commit_blocks(&mut store, &shape, 3);
}

fn cursors(blocks: &[TestBlock]) -> Vec<Cursor> {
    let mut newest: BTreeMap<(u16, u32), u64> = BTreeMap::new();
    for row in blocks.iter().flat_map(|block| &block.applied.outbound) {
        newest.insert((row.topic, row.partition), row.seq);
    }
    newest.into_iter().map(|((topic, partition), seq)| Cursor { topic, partition, seq }).collect()
}

#[test]
fn unconfirmed_outbox_rows_are_never_pruned() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    let blocks = commit_blocks(&mut store, &BlockShape::default(), 20);
    store.prune(&horizon(20, 20)).unwrap();
    assert!((1..=20).all(|height| !store.reader().outbox(Height::new(height)).unwrap().is_empty()));

    // All partitions are confirmed up to height 12, except one that stops before its leaf of height 8.
    let mut confirmed = cursors(&blocks[..12]);
    let late = blocks[7].applied.outbound.last().unwrap();
    let lagging = confirmed.iter_mut().find(|one| (one.topic, one.partition) == (late.topic, late.partition));
    lagging.unwrap().seq = late.seq - 1;
    store.prune(&Horizon { confirmed: &confirmed, ..horizon(20, 20) }).unwrap();
    for height in 1..=20 {
        let kept = !store.reader().outbox(Height::new(height)).unwrap().is_empty();
        assert_eq!(kept, height >= 8, "height {height}");
    }
    for row in blocks[8..].iter().flat_map(|block| &block.applied.outbound) {
        let found = store.reader().outbox_above(row.topic, row.partition, row.seq - 1, 1).unwrap();
        assert_eq!(&found[0].row, row, "a retained leaf is found by its sequence number");
    }
    let all = cursors(&blocks);
    store.prune(&Horizon { confirmed: &all, ..horizon(20, 20) }).unwrap();
    assert_eq!(store.reader().outbox_from(Height::ZERO).unwrap(), None);
    drop(store);
    // Sequence numbers continue after a restart, although all leaves are pruned.
    let mut store = dir.open();
    assert!(all.iter().all(|one| store.reader().outbox_head(one.topic, one.partition) == one.seq));
    commit_blocks(&mut store, &BlockShape::default(), 2);
    assert_eq!(store.reader().outbox_above(2, 0, 20, 10).unwrap().len(), 2);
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
            let (mut read, mut subject) = (0_u64, 0);
            while !done.load(Ordering::SeqCst) || read == 0 {
                subject = (subject + 7) % 40;
                // The oldest height is pruned next, so reading it provokes the race.
                let height = reader.oldest();
                let key = format!("subject/{subject:08}");
                match reader.proof(height, key.as_bytes()) {
                    Ok(_) => read += 1,
                    Err(StateError::Pruned { .. }) => {}
                    Err(other) => panic!("height {height}: {other}"),
                }
                match reader.items(reader.oldest_journal()) {
                    Ok(_) | Err(StateError::Pruned { .. }) => {}
                    Err(other) => panic!("items: {other}"),
                }
            }
            read
        });
        for height in 4..60 {
            commit_blocks(&mut store, &shape, 1);
            store.prune(&horizon(height - 1, height - 1)).unwrap();
        }
        done.store(true, Ordering::SeqCst);
        assert!(reading.join().unwrap() > 0);
    });
}

#[test]
fn key_deleted_again_above_horizon_is_still_scanned() {
    let dir = TestDir::new(1);
    let mut store = dir.open();
    // The key is deleted, recreated and deleted again. Pruning removes only the first tombstone.
    let shape = BlockShape { items: 1, rows: 1, subjects: 1, delete_one_in: 1, ..BlockShape::default() };
    commit_blocks(&mut store, &shape, 3);
    let ends: Vec<_> = (0..=3).map(|height| store.reader().at(Height::new(height)).unwrap()).collect();
    let there: Vec<_> = ends.iter().map(|at| at.first(b"subject/", b"subject0").unwrap().is_some()).collect();
    assert_eq!(there, [true, false, true, false]);
    drop(ends);
    store.prune(&horizon(2, 0)).unwrap();
    let at =
        |height| store.reader().at(Height::new(height)).unwrap().first(b"subject/", b"subject0").unwrap();
    assert!(at(2).is_some(), "a scan at a retained height missed the key");
    assert!(at(3).is_none());
}

#[test]
fn pruning_nine_tenths_shrinks_the_disk_in_proportion() {
    let dir = TestDir::new(500);
    let mut store = dir.open();
    let shape = BlockShape { items: 200, rows: 100, subjects: 500, ..BlockShape::default() };
    let blocks = commit_blocks(&mut store, &shape, 100);
    store.compact().unwrap();
    let size = |store: &StateStore, names: &[&str]| -> u64 {
        let all = store.reader().table_bytes().unwrap();
        all.iter().filter(|(name, _)| names.contains(name)).map(|(_, bytes)| *bytes).sum()
    };
    let of_height = ["events", "cases", "subjects", "items", "outbox"];
    let of_state = ["nodes", "values", "stale"];
    let before = [size(&store, &of_height), size(&store, &of_state)];
    let confirmed = cursors(&blocks[..90]);
    store.prune(&Horizon { confirmed: &confirmed, ..horizon(91, 91) }).unwrap();
    store.compact().unwrap();
    let after = [size(&store, &of_height), size(&store, &of_state)];
    assert!(after[0] * 100 < before[0] * 15, "{before:?} bytes shrank only to {after:?}");
    // The state keeps the newest version of each row in addition to the ten retained heights.
    assert!(after[1] * 100 < before[1] * 25, "{before:?} bytes shrank only to {after:?}");
}
