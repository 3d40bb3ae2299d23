//! The store keeps the versions from the certified height on and those of the last seconds, and a reader keeps its own.

use cybermesh_blocks::BlockShape;
use cybermesh_model::rows::{Space, keys};
use cybermesh_model::view::View as _;
use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;
use cybermesh_state::{Commit, StateError, StateStore, Version, damage};
use cybermesh_verify::check_state;

use crate::common::{TestDir, commit_blocks, horizon, owner};

/// Each block changes half of the rows. Generated blocks are one second apart.
const SHAPE: BlockShape =
    BlockShape { seed: 1, items: 1, batch_items: 1, item_bytes: 9, rows: 15, subjects: 30, delete_one_in: 4 };

/// Commits blocks while the certificates stay at one height.
fn commit_uncertified(store: &mut StateStore, certified: u64, blocks: usize) {
    for _ in 0..blocks {
        let block = cybermesh_blocks::next_block(store.reader(), &owner(), &SHAPE).unwrap();
        store.commit(&Commit { certified: Height::new(certified), ..block.commit() }).unwrap();
    }
}

fn expect_proven(version: &Version, decision: &Decision) {
    for key in (0..SHAPE.subjects).map(cybermesh_blocks::key) {
        let proof = version.proof(&key).unwrap();
        check_state(&proof, decision).unwrap();
        assert_eq!(proof.value.map(|value| value.as_slice().to_vec()), version.get(&key).unwrap());
    }
}

/// Expects proofs at exactly the heights from `oldest` on.
#[track_caller]
fn expect_versions_from(store: &StateStore, oldest: u64) {
    let reader = store.reader();
    let pruned = StateError::Pruned { height: Height::new(oldest - 1), oldest: Height::new(oldest) };
    assert_eq!(reader.at(Height::new(oldest - 1)).err(), Some(pruned));
    for height in (oldest..=reader.newest().height.get()).map(Height::new) {
        expect_proven(&reader.at(height).unwrap(), &reader.decision(height).unwrap().unwrap());
    }
}

#[test]
fn held_version_stays_readable_while_blocks_are_written_and_pruned() {
    let dir = TestDir::new(30);
    let mut store = dir.open();
    let decision = commit_blocks(&mut store, &SHAPE, 3).pop().unwrap().applied.decision;
    let held = store.reader().current();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            commit_blocks(&mut store, &SHAPE, 40);
            store.prune(&horizon(43, 43)).unwrap();
            store.compact().unwrap();
        });
        while !writer.is_finished() {
            expect_proven(&held, &decision);
        }
    });
    assert!(matches!(store.reader().at(decision.height), Err(StateError::Pruned { .. })));
    expect_proven(&held, &decision);
}

#[test]
fn certified_version_stays_for_ten_seconds_after_it_was_replaced() {
    let dir = TestDir::new(30);
    let mut store = dir.open();
    commit_blocks(&mut store, &SHAPE, 30);
    expect_versions_from(&store, 19);
}

#[test]
fn many_writes_end_certified_versions_early() {
    let dir = TestDir::new(0);
    let mut store = dir.open();
    let large = BlockShape { rows: 33_000, subjects: 1_000_000, delete_one_in: 0, ..SHAPE };
    for oldest in [0, 1] {
        commit_blocks(&mut store, &large, 1);
        assert_eq!(store.reader().oldest_version(), Height::new(oldest));
    }
}

#[test]
fn uncertified_versions_stay_however_old_they_are() {
    let dir = TestDir::new(30);
    let mut store = dir.open();
    commit_blocks(&mut store, &SHAPE, 5);
    commit_uncertified(&mut store, 5, 30);
    expect_versions_from(&store, 5);
    commit_blocks(&mut store, &SHAPE, 1);
    expect_versions_from(&store, 25);
}

#[test]
fn restart_ahead_of_the_certificate_proves_every_height_from_the_certified_one() {
    let dir = TestDir::new(30);
    let mut store = dir.open();
    commit_blocks(&mut store, &SHAPE, 5);
    commit_uncertified(&mut store, 5, 15);
    store.prune(&horizon(5, 5)).unwrap();
    store.compact().unwrap();
    drop(store);
    let mut store = dir.open();
    expect_versions_from(&store, 20);
    store.restore_from(Height::new(5)).unwrap();
    expect_versions_from(&store, 5);
    commit_uncertified(&mut store, 7, 3);
    expect_versions_from(&store, 7);
}

#[test]
fn long_catch_up_keeps_the_certified_version_and_only_the_newest_others() {
    let dir = TestDir::new(30);
    let mut store = dir.open();
    commit_blocks(&mut store, &SHAPE, 5);
    commit_uncertified(&mut store, 5, 200);
    let expect_kept = |store: &StateStore, certified: u64| {
        let state = store.reader();
        let kept: Vec<_> = (0..=205).filter_map(|height| state.at(Height::new(height)).ok()).collect();
        assert!(
            kept.iter().map(|version| version.height().get()).eq([certified].into_iter().chain(77..=205))
        );
        assert_eq!(state.oldest_version().get(), certified);
        for version in &kept[..3] {
            expect_proven(version, &state.decision(version.height()).unwrap().unwrap());
        }
    };
    expect_kept(&store, 5);
    drop(store);
    let mut store = dir.open_from(5);
    expect_kept(&store, 5);
    store.restore_from(Height::new(40)).unwrap();
    expect_kept(&store, 40);
    commit_blocks(&mut store, &SHAPE, 1);
    expect_versions_from(&store, 195);
}

#[test]
fn forged_undo_record_restores_no_version() {
    // Byte 7 is in the id of the first entry, whose salt is then lost. A further byte begins a row that never ends.
    let forgeries: [fn(&mut Vec<u8>); 2] = [|record| record[7] ^= 1, |record| record.push(0)];
    for forgery in forgeries {
        let dir = TestDir::new(30);
        commit_blocks(&mut dir.open(), &SHAPE, 5);
        damage::forge(dir.path(), "undo", 2, forgery).unwrap();
        let mut store = dir.open();
        let refused = store.restore_from(Height::new(1));
        assert!(
            matches!(refused, Err(StateError::Mismatch { .. } | StateError::Damaged { .. })),
            "{refused:?}"
        );
        expect_versions_from(&store, 3);
    }
}

#[test]
fn unknown_tenant_and_invalid_key_have_no_proof() {
    let dir = TestDir::new(30);
    let version = dir.open().reader().current();
    assert_eq!(version.proof(&keys::subtree(Space::Rules, "initech")), None);
    assert_eq!(version.proof(b"no scope"), None);
    let empty = version.proof(&keys::subtree(Space::Streams, cybermesh_blocks::TENANT)).unwrap();
    assert_eq!((empty.value, empty.subtree.entry), (None, None));
}
