//! The scrub names damage in both stores, and finds none in sound stores that change meanwhile.

use std::path::PathBuf;

use cybermesh_blocks::BlockShape;
use cybermesh_executor::tree;
use cybermesh_model::rows::{Space, keys};
use cybermesh_proto::snapshot::{PartRequest, TreeName};
use cybermesh_proto::{BlockId, Digest, Epoch, Height};
use cybermesh_state::scrub::{Damage, Scrub};
use cybermesh_state::{Payload, PayloadStore, StateError, StateReader, StateStore, Store, damage};

use crate::common::{TestDir, horizon, memory, owner};

const SHAPE: BlockShape =
    BlockShape { seed: 1, items: 3, batch_items: 2, item_bytes: 50, rows: 6, subjects: 30, delete_one_in: 3 };

fn path_of(dir: &TestDir, store: Store) -> PathBuf {
    dir.directory().join(store.name())
}

fn open_payload(dir: &TestDir) -> PayloadStore {
    PayloadStore::open(&path_of(dir, Store::Payload), &owner(), &memory()).unwrap()
}

fn commit(state: &mut StateStore, payload: &PayloadStore) {
    commit_shaped(state, payload, &SHAPE);
}

fn commit_shaped(state: &mut StateStore, payload: &PayloadStore, shape: &BlockShape) {
    let block = cybermesh_blocks::next_block(state.reader(), &owner(), shape).unwrap();
    let height = block.header.height;
    let batches = block.batches.iter().map(|batch| Payload::Batch(height, batch.reference.id, &batch.bytes));
    let others = [Payload::Certificate(height, b"certificate"), Payload::EpochChange(Epoch::ZERO, b"change")];
    payload.put(&batches.chain(others).collect::<Vec<_>>()).unwrap();
    state.commit(&block.commit()).unwrap();
}

fn closed_stores(rows: u64, heights: usize) -> TestDir {
    let dir = TestDir::new(rows);
    PayloadStore::create(&path_of(&dir, Store::Payload), &owner(), &memory()).unwrap();
    let mut state = dir.open();
    let payload = open_payload(&dir);
    (0..heights).for_each(|_| commit(&mut state, &payload));
    dir
}

/// Runs a pass that restarts from its saved position after every step. The second read must confirm each
/// failure, so it hides no false finding.
pub fn pass(state: &StateReader, payload: &PayloadStore) -> Vec<Damage> {
    let mut scrub = Scrub::default();
    let mut found = Vec::new();
    while !scrub.is_done() {
        match scrub.step(state, payload) {
            Ok(damage) => assert_eq!(damage, None, "one read is no proof"),
            Err(error) => found.push(scrub.step(state, payload).unwrap().ok_or(error).unwrap()),
        }
        scrub = Scrub::from_bytes(&scrub.to_bytes()).unwrap();
    }
    found
}

fn damage_of(dir: &TestDir) -> Vec<Damage> {
    pass(dir.open().reader(), &open_payload(dir))
}

#[track_caller]
fn expect_first(dir: &TestDir, store: Store, text: &str) {
    let found = damage_of(dir);
    let is_named =
        found.first().is_some_and(|one| one.store == store && one.error.to_string().contains(text));
    assert!(is_named, "expected `{text}`, found {found:?}");
}

#[test]
fn one_pass_names_a_changed_byte_in_every_family() {
    let dir = closed_stores(2500, 70);
    assert_eq!(damage_of(&dir), []);
    open_payload(&dir).put(&[Payload::Block(Height::new(90), BlockId(Digest::ZERO), b"block")]).unwrap();
    expect_first(&dir, Store::Payload, "does not match its ID");
    let mut state = dir.open();
    state.reader().flush_index().unwrap();
    state.compact().unwrap();
    // The columns of a large block have rows in `parts`.
    commit_shaped(
        &mut state,
        &open_payload(&dir),
        &BlockShape { items: 2000, batch_items: 100, subjects: 2000, ..SHAPE },
    );
    commit(&mut state, &open_payload(&dir));
    let mut families = Vec::new();
    for family in Store::State.families() {
        // Row 1,024 is the first of a second step.
        let nth = if family == "rows" { 1024 } else { 1 };
        damage::corrupt(state.reader(), family, nth).unwrap();
        families.push((Store::State, family));
    }
    // A store with damaged marks does not open.
    for family in Store::Payload.families().filter(|family| *family != "marks") {
        damage::corrupt(path_of(&dir, Store::Payload), family, 0).unwrap();
        families.push((Store::Payload, family));
    }
    let found = pass(state.reader(), &open_payload(&dir));
    for (store, family) in families {
        let names = |one: &Damage| one.store == store && one.error.to_string().starts_with(family);
        assert!(found.iter().any(names), "{family} is not among {found:?}");
    }
}

#[test]
fn changed_row_with_a_valid_checksum_is_found_by_its_hash() {
    let cases = [
        (Store::State, "heads", 1, "the heads differ"),
        (Store::State, "decisions", 1, "the next decision differs"),
        (Store::State, "headers", 1, "the header differs"),
        (Store::State, "items", 1, "the outcomes differ"),
        (Store::State, "audit", 1, "the leaf differs from its tile"),
        (Store::State, "outbox", 1, "a leaf differs from its hash"),
        (Store::Payload, "batches", 1, "does not match its ID"),
    ];
    for (store, family, nth, text) in cases {
        let dir = closed_stores(200, 4);
        damage::forge(path_of(&dir, store), family, nth, |value| *value.last_mut().unwrap() ^= 1).unwrap();
        expect_first(&dir, store, text);
    }
}

#[test]
fn scrub_and_start_name_the_subtree_of_a_damaged_missing_or_extra_row() {
    type Fault = fn(&StateReader) -> Result<(), StateError>;
    // The six subtrees have about 1,100 rows each, which is more than one step.
    let cases: [(&str, Fault); 10] = [
        ("Subjects of acme", |store| damage::corrupt(store, "rows", 1500).map(drop)),
        ("Rules of acme", |store| damage::forge(store, "rows", 5000, |row| *row.last_mut().unwrap() ^= 1)),
        ("Rules of acme", |store| damage::forge(store, "rows", 5000, Vec::clear)),
        ("Subjects of *", |store| damage::delete_row(store, "rows", 0)),
        ("Rules of globex", |store| damage::delete_row(store, "rows", 6599)),
        ("Rules of globex", |store| damage::forge_row(store, &cybermesh_blocks::key(10_000), b"extra")),
        ("Due of *", |store| damage::forge_row(store, &keys::single(Space::Due), b"extra")),
        ("Subjects of globex", |store| damage::corrupt(store, "entries", 2).map(drop)),
        ("Subjects of globex", |store| damage::forge(store, "entries", 2, |entry| entry[0] ^= 1)),
        ("Rules of *", |store| damage::delete_row(store, "entries", 3)),
    ];
    for (number, (subtree, fault)) in cases.into_iter().enumerate() {
        let dir = closed_stores(6600, 0);
        let mut state = dir.open();
        let payload = open_payload(&dir);
        fault(state.reader()).unwrap();
        commit_shaped(&mut state, &payload, &BlockShape { rows: 0, ..SHAPE });
        let damage = pass(state.reader(), &payload).into_iter().next();
        let by_scrub = damage.filter(|damage| damage.store == Store::State).map(|damage| damage.error);
        drop(state);
        for error in [by_scrub, dir.try_open().err()] {
            let is_named = |error: &StateError| error.to_string().contains(&format!("the subtree {subtree}"));
            assert!(error.as_ref().is_some_and(is_named), "case {number}: {error:?}");
        }
    }
}

#[test]
fn row_that_is_forged_on_disk_is_never_served() {
    let dir = closed_stores(30, 0);
    let mut state = dir.open();
    let key = cybermesh_blocks::key(0);
    let before = state.reader().current().proof(&key).unwrap().value;
    damage::forge_row(state.reader(), &key, b"forged").unwrap();
    commit_shaped(&mut state, &open_payload(&dir), &BlockShape { rows: 0, ..SHAPE });
    assert_eq!(state.reader().current().proof(&key).unwrap().value, before);
}

fn all_rules(height: Height) -> PartRequest {
    PartRequest::all(height, TreeName::new(keys::subtree(Space::Rules, cybermesh_blocks::TENANT)).unwrap())
}

#[test]
fn changed_hash_in_an_old_tile_of_the_history_is_found() {
    let dir = closed_stores(30, 260);
    // The audit log comes first, with one row for each height and one for each of its four full tiles.
    damage::forge(dir.path(), "tiles", 264 + 100, |hash| hash[0] ^= 1).unwrap();
    expect_first(&dir, Store::State, "the tile differs from the next level");
}

#[test]
fn lost_row_is_found() {
    let cases = [
        (Store::State, "heads", 1, "missing row"),
        (Store::State, "decisions", 1, "missing row"),
        (Store::State, "outbox", 1, "the leaves differ"),
        (Store::Payload, "heights", 1, "missing row"),
    ];
    for (store, family, nth, text) in cases {
        let dir = closed_stores(200, 4);
        damage::delete_row(path_of(&dir, store), family, nth).unwrap();
        expect_first(&dir, store, text);
    }
}

#[test]
fn lost_batch_of_a_decided_block_is_damage_of_the_payload_store() {
    let dir = closed_stores(30, 4);
    let batch = dir.open().reader().batches(Height::new(2)).unwrap()[0];
    open_payload(&dir).drop_batches(&[batch.id]).unwrap();
    expect_first(&dir, Store::Payload, "of height 2");
}

#[test]
fn failure_that_the_second_read_does_not_repeat_is_no_damage() {
    let dir = closed_stores(30, 4);
    let mut scrub = Scrub::default();
    let mut next_finding = || {
        let state = dir.open();
        let payload = open_payload(&dir);
        let step = || (!scrub.is_done()).then(|| scrub.step(state.reader(), &payload));
        std::iter::from_fn(step).find_map(Result::transpose)
    };
    let faults = ["headers", "items"].map(|family| damage::corrupt(dir.path(), family, 1).unwrap());
    for fault in faults {
        assert!(next_finding().unwrap().unwrap_err().is_corruption());
        fault.undo(&dir.path()).unwrap();
    }
    assert_eq!(next_finding(), None);
}

#[test]
fn changed_row_below_the_floor_is_no_damage() {
    let dir = closed_stores(30, 6);
    // The store keeps one header below the floor, so the header of height 1 expires at floor 3.
    for (family, row) in [("headers", 0), ("outbox", 1)] {
        damage::corrupt(dir.path(), family, row).unwrap();
    }
    let mut state = dir.open();
    let payload = open_payload(&dir);
    for (floor, is_clean) in [(2, false), (3, true)] {
        state.prune(&horizon(floor, floor)).unwrap();
        assert_eq!(pass(state.reader(), &payload).is_empty(), is_clean, "floor {floor}");
    }
}

#[test]
fn write_after_a_compaction_of_a_damaged_file_reports_corruption() {
    let dir = closed_stores(30, 20);
    open_payload(&dir).compact().unwrap();
    let files = std::fs::read_dir(path_of(&dir, Store::Payload)).unwrap().map(|entry| entry.unwrap().path());
    let tables = files.filter(|file| file.extension().is_some_and(|extension| extension == "sst"));
    let table = tables.max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[10] ^= 1;
    std::fs::write(table, bytes).unwrap();
    let payload = open_payload(&dir);
    payload.compact().unwrap_err();
    let error = payload.put(&[Payload::Certificate(Height::new(21), b"certificate")]).unwrap_err();
    assert!(error.is_corruption() && PayloadStore::is_origin_of(&error), "{error:?}");
}

#[test]
fn commits_and_pruning_during_reads_look_like_no_damage() {
    let dir = closed_stores(30, 20);
    let mut state = dir.open();
    let payload = open_payload(&dir);
    let reader = state.reader().clone();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for floor in 0..600 {
                commit(&mut state, &payload);
                state.prune(&horizon(floor + 10, floor)).unwrap();
                if floor % 50 == 0 {
                    reader.flush_index().unwrap();
                    reader.merge_all_segments(true).unwrap();
                }
                reader.reclaim(&payload, 0).unwrap();
            }
        });
        while !writer.is_finished() {
            assert_eq!(pass(&reader, &payload), []);
            match reader.at(reader.oldest_version()) {
                Ok(version) => drop(tree::part(&version, &all_rules(version.height())).unwrap()),
                Err(error) => assert!(matches!(error, StateError::Pruned { .. }), "{error}"),
            }
        }
    });
    state.compact().unwrap();
    payload.compact().unwrap();
    assert_eq!(pass(&reader, &payload), []);
}
