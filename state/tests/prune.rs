//! Pruning leaves retained heights unchanged, reports older heights as pruned, and frees disk space.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use cybermesh_executor::view::View as _;
use cybermesh_proto::Height;
use cybermesh_proto::merkle::{leaf_hash, verify_inclusion};
use cybermesh_state::fixtures::BlockShape;
use cybermesh_state::store::Log;
use cybermesh_state::{Horizon, StateError, StateStore};
use proptest::prelude::*;

use crate::common::{TestDir, commit_blocks};

fn horizon(state: u64, journal: u64) -> Horizon {
    Horizon { state: Height::new(state), journal: Height::new(journal) }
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
        prop_assert_eq!(store.reader().count_rows("keys").unwrap(), kept);
        prop_assert_eq!(store.reader().count_rows("replaced").unwrap(), 0);
        store.compact().unwrap();
        prop_assert_eq!(store.reader().count_rows("stale").unwrap(), 1);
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
fn pruned_journal_is_invisible_before_and_after_compaction() {
    let dir = TestDir::new(10);
    let mut store = dir.open();
    let blocks = commit_blocks(&mut store, &BlockShape { subjects: 1, ..BlockShape::default() }, 12);
    let cursor = store.reader().by_subject("ip", "10.0.0.0", None, 1).unwrap().next;
    store.prune(&horizon(10, 9)).unwrap();
    drop(store);
    let store = dir.open();
    let reader = store.reader();
    for _ in 0..2 {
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
        assert_eq!(reader.by_subject("ip", "10.0.0.0", None, 1).unwrap().positions[0].height, floor);
        assert!(is_pruned(reader.by_subject("ip", "10.0.0.0", cursor, 1)));
        assert_eq!(reader.outbox_from(Height::ZERO).unwrap(), Some(floor));
        assert_eq!(reader.outbox_above(2, 0, 0, 1).unwrap()[0].height, floor);
        assert_eq!(reader.time_of(floor).unwrap(), blocks[8].applied.decision.time_us);
        store.compact().unwrap();
    }
    let rows = ["events", "subjects", "outbox", "decisions"].map(|name| reader.count_rows(name).unwrap());
    assert_eq!(rows, [4 * 40, 4, 4, 5]);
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
    let heads = |store: &StateStore| Vec::from_iter((0..12).map(|one| store.reader().outbox_head(1, one)));
    let before = heads(&store);
    for floor in [256, 257, 520] {
        store.prune(&horizon(floor, floor)).unwrap();
        drop(store);
        store = dir.open();
        let reader = store.reader();
        assert_eq!(heads(&store), before);
        assert_eq!(reader.outbox_above(2, 0, floor - 1, 1).unwrap()[0].row.seq, floor);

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
fn one_step_prunes_only_a_few_whole_heights() {
    let dir = TestDir::new(600);
    let mut store = dir.open();
    commit_blocks(&mut store, &BlockShape { rows: 600, subjects: 600, ..BlockShape::default() }, 3);
    for floor in 1..=3 {
        assert_eq!(store.prune_step(&horizon(3, 3)).unwrap(), floor < 3);
        drop(store);
        store = dir.open();
        assert_eq!([store.reader().oldest(), store.reader().oldest_journal()], [Height::new(floor); 2]);
    }
    assert_eq!(store.reader().count_rows("replaced").unwrap(), 0);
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
    commit_blocks(&mut store, &shape, 100);
    store.compact().unwrap();
    let size = |store: &StateStore, names: &[&str]| -> u64 {
        let all = store.reader().table_bytes().unwrap();
        all.iter().filter(|(name, _)| names.contains(name)).map(|(_, bytes)| *bytes).sum()
    };
    let of_height = ["events", "cases", "subjects", "items", "outbox"];
    let of_state = ["nodes", "replaced", "stale"];
    let before = [size(&store, &of_height), size(&store, &of_state)];
    store.prune(&horizon(91, 91)).unwrap();
    store.compact().unwrap();
    let after = [size(&store, &of_height), size(&store, &of_state)];
    assert!(after[0] * 100 < before[0] * 15, "{before:?} bytes shrank only to {after:?}");
    // The state keeps the newest version of each row in addition to the ten retained heights.
    assert!(after[1] * 100 < before[1] * 25, "{before:?} bytes shrank only to {after:?}");
}
