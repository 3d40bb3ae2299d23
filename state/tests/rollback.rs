//! After a rollback, a store equals one that never had the undone results.

use cybermesh_blocks::BlockShape;
use cybermesh_executor::context::applied::Quarantined;
use cybermesh_executor::tree::TreeView as _;
use cybermesh_model::view::View as _;
use cybermesh_proto::{Height, TimeUs, ValidatorIndex};
use cybermesh_state::search::{Column, Order, Paging, SLICE_BYTES, events};
use cybermesh_state::{Commit, Payload, PayloadStore, StateError, StateReader, StateStore, Store, damage};

use crate::common::{TestDir, commit_blocks, horizon, memory, owner};
use crate::scrub::pass;

const RIGHT: BlockShape =
    BlockShape { seed: 1, items: 3, batch_items: 2, item_bytes: 20, rows: 6, subjects: 12, delete_one_in: 2 };
const WRONG: BlockShape = BlockShape { seed: 2, items: 9, subjects: 40, ..RIGHT };

/// A closed state store with its open payload store.
struct Node {
    dir: TestDir,
    payload: PayloadStore,
}

impl Node {
    fn at(height: u64) -> Self {
        let dir = TestDir::new(5);
        let path = dir.directory().join("payload");
        PayloadStore::create(&path, &owner(), &memory()).unwrap();
        let node = Self { payload: PayloadStore::open(&path, &owner(), &memory()).unwrap(), dir };
        node.extend(&RIGHT, height);
        node
    }

    /// Commits blocks, each with a consensus context of its own.
    fn extend(&self, shape: &BlockShape, blocks: u64) -> StateStore {
        let mut store = self.dir.open();
        let mut batches = Vec::new();
        for _ in 0..blocks {
            let mut block = cybermesh_blocks::next_block(store.reader(), &owner(), shape).unwrap();
            let begin = block.header.height;
            block.applied.due = Some(TimeUs::new(begin.get() + shape.seed));
            block.applied.quarantines =
                vec![Quarantined { validator: ValidatorIndex::default(), begin, end: None }];
            store.commit(&block.commit()).unwrap();
            batches.extend(block.batches.into_iter().map(|batch| (begin, batch)));
        }
        let payloads =
            batches.iter().map(|(height, batch)| Payload::Batch(*height, batch.reference.id, &batch.bytes));
        self.payload.put(&Vec::from_iter(payloads)).unwrap();
        store
    }

    /// Compares all rows, after both stores have written their index files. Segments are compared by their rows.
    fn expect_equal(&self, other: &Self) {
        let stores = [self.dir.open(), other.dir.open()];
        let readers = stores.each_ref().map(StateStore::reader);
        for reader in readers {
            reader.flush_index().unwrap();
        }
        for family in Store::State.families().filter(|family| !["segments", "parts"].contains(family)) {
            let [found, expected] = readers.map(|reader| Vec::from_iter(reader.all_rows(family).unwrap()));
            assert!(found == expected, "{family} differs: {} and {} rows", found.len(), expected.len());
        }
        let [found, expected] = readers.map(searchable_rows);
        assert_eq!(found, expected);
        assert_eq!(pass(readers[0], &self.payload), []);
    }
}

/// Returns the events of the segments with their columns.
fn searchable_rows(reader: &StateReader) -> String {
    let columns = &Vec::from_iter((0..=events::CASE.0).map(Column));
    let paging = Paging { order: Order::OldestFirst, from: None, limit: 1000, budget: SLICE_BYTES, columns };
    format!("{:?}", reader.find(&cybermesh_blocks::all_events(reader), &paging).unwrap())
}

#[test]
fn store_equals_one_that_never_had_the_results_and_takes_other_results() {
    // The last case takes two steps, and passes the end of a tile of both logs.
    for (certified, undone) in [(0, 3), (7, 0), (7, 1), (200, 70)] {
        let [node, never] = [Node::at(certified), Node::at(certified)];
        node.extend(&WRONG, undone).roll_back(Height::new(certified)).unwrap();
        node.expect_equal(&never);
        let segments = |node: &Node| node.dir.open().reader().count_rows("segments").unwrap();
        assert_eq!(segments(&node), segments(&never));
        for node in [&node, &never] {
            node.extend(&RIGHT, undone + 1);
        }
        node.expect_equal(&never);
    }
}

#[test]
fn undone_events_leave_index_files_and_merged_segments() {
    let [node, never] = [Node::at(20), Node::at(20)];
    let store = node.extend(&WRONG, 10);
    store.reader().flush_index().unwrap();
    store.reader().merge_all_segments(true).unwrap();
    store.compact().unwrap();
    assert_eq!(store.reader().count_rows("segments"), Ok(1));
    store.roll_back(Height::new(20)).unwrap();
    // The keys of these blocks are in no file, so the start must read them from below the earlier floor.
    for node in [&node, &never] {
        node.extend(&RIGHT, 12);
    }
    node.expect_equal(&never);
}

#[test]
fn height_without_undo_records_is_refused_and_the_synced_generation_stays() {
    let dir = TestDir::new(5);
    let mut store = dir.open();
    commit_blocks(&mut store, &RIGHT, 9);
    let block = cybermesh_blocks::next_block(store.reader(), &owner(), &RIGHT).unwrap();
    store.commit(&Commit { synced_generation: 7, ..block.commit() }).unwrap();
    store.prune(&horizon(4, 4)).unwrap();
    store.compact().unwrap();
    let [height, oldest, newest] = [3, 4, 10].map(Height::new);
    assert_eq!(store.roll_back(height), Err(StateError::Pruned { height, oldest }));
    assert_eq!(dir.open().roll_back(newest.next()), Err(StateError::Ahead { height: newest.next(), newest }));
    assert_eq!(dir.open().reader().newest().height, newest);
    dir.open().roll_back(oldest).unwrap();
    let store = dir.open();
    assert_eq!((store.reader().newest().height, store.reader().synced_generation()), (oldest, 7));
}

#[test]
fn forged_undo_record_is_refused_before_any_change() {
    let dir = TestDir::new(30);
    commit_blocks(&mut dir.open(), &RIGHT, 5);
    // The byte is in the id of the first entry.
    damage::forge(dir.path(), "undo", 2, |record| record[7] ^= 1).unwrap();
    assert!(matches!(dir.open().roll_back(Height::new(1)), Err(StateError::Mismatch { .. })));
    assert_eq!(dir.open().reader().newest().height, Height::new(5));
}

#[test]
fn rewound_state_has_the_rows_of_each_height_down_to_the_floor() {
    let dir = TestDir::new(12);
    let mut store = dir.open();
    let mut versions = Vec::new();
    for _ in 0..12 {
        versions.push(store.reader().current());
        commit_blocks(&mut store, &RIGHT, 1);
    }
    store.prune(&horizon(2, 2)).unwrap();
    let mut rewound = store.reader().current();
    for version in versions[2..].iter().rev() {
        rewound = store.reader().version_before(&rewound).unwrap().unwrap();
        assert_eq!((rewound.height(), rewound.tree()), (version.height(), version.tree()));
        for key in (0..RIGHT.subjects).map(cybermesh_blocks::key) {
            assert_eq!(rewound.first(&key, &[0xff]), version.first(&key, &[0xff]));
            assert_eq!(rewound.get(&key), version.get(&key));
        }
    }
    assert!(store.reader().version_before(&rewound).unwrap().is_none());
}
