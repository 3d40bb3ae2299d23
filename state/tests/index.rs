//! The indexes by ID and by case give the same answers from memory and from table files, for each tenant.

use std::collections::BTreeMap;

use cybermesh_blocks::{BlockShape, TENANT, TestBlock};
use cybermesh_proto::{Digest, Height, ItemId};
use cybermesh_state::{Horizon, ItemPosition, Page, PayloadStore, StateReader, StateStore};

use crate::common::{CASE, TestDir, commit_blocks, commit_edited, commit_one_case, horizon, memory, owner};

/// One name is a prefix of the other. The longest name fills the prefix that the bloom filter covers.
const TENANTS: [&str; 3] = [TENANT, "acme2", "a-tenant-with-a-name-of-more-than-34-bytes"];
const SHAPE: BlockShape = BlockShape {
    seed: 1,
    items: 30,
    batch_items: 30,
    item_bytes: 20,
    rows: 0,
    subjects: 12,
    delete_one_in: 0,
};

/// Commits blocks in which all tenants use the same cases.
fn commit_for_tenants(store: &mut StateStore, blocks: &mut Vec<TestBlock>, count: usize) {
    let mut tenants = TENANTS.iter().cycle();
    blocks.extend(commit_edited(store, &SHAPE, count, |event| {
        event.tenant = (*tenants.next().unwrap()).into();
        event.correlation = format!("case of {}", event.subject).into();
    }));
}

/// Collects all pages of a search.
fn all_pages(search: impl Fn(Option<ItemPosition>, usize) -> Page) -> Vec<ItemPosition> {
    let mut page = search(None, 3);
    let mut positions = page.positions;
    while page.next.is_some() {
        page = search(page.next, 3);
        assert!((1..=3).contains(&page.positions.len()));
        positions.append(&mut page.positions);
    }
    assert_eq!(search(None, 1000), Page { positions: positions.clone(), next: None });
    positions
}

fn expect_all_found(reader: &StateReader, blocks: &[TestBlock]) {
    let mut cases: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for block in blocks {
        for (index, item) in (0..).zip(&block.applied.items) {
            let position = ItemPosition { height: block.header.height, index };
            assert_eq!(reader.positions_of(&item.id).unwrap(), [position]);
            assert_eq!(reader.ids_with_prefix(&item.id.0.as_bytes()[..8]).unwrap(), [item.id]);
            if let Some(found_by) = &item.search_keys {
                cases.entry((&found_by.tenant, &found_by.correlation)).or_default().push(position);
            }
        }
    }
    assert!(cases.values().any(|positions| positions.len() > 6));
    for ((tenant, case), expected) in cases {
        assert_eq!(
            all_pages(|from, limit| reader.by_correlation_id(tenant, case, from, limit).unwrap()),
            expected
        );
        assert_eq!(reader.by_correlation_id("globex", case, None, 10).unwrap(), Page::default());
    }
    let by_prefix = reader.by_correlation_id(TENANT, "case of ip 10.0.0", None, 10).unwrap();
    assert_eq!(by_prefix, Page::default(), "a prefix is another case");
    assert_eq!(reader.positions_of(&ItemId(Digest::ZERO)).unwrap(), []);
    assert!(reader.by_correlation_id(TENANT, "x", None, 1001).is_err());
}

#[test]
fn memory_and_table_files_give_the_same_answers_for_each_tenant() {
    let dir = TestDir::new(1);
    let mut store = dir.open();
    let mut blocks = Vec::new();
    for round in 0..3 {
        commit_for_tenants(&mut store, &mut blocks, 10);
        let in_files = store.reader().count_rows("index").unwrap();
        assert_eq!(in_files, round * 10 * (30 + 29), "a commit writes no key of the index");
        expect_all_found(store.reader(), &blocks);
        drop(store);
        store = dir.open();
        expect_all_found(store.reader(), &blocks);
        store.reader().flush_index().unwrap();
        expect_all_found(store.reader(), &blocks);
    }
    store.prune(&Horizon { undo: Height::new(28), ..horizon(0, 0) }).unwrap();
    store.compact().unwrap();
    assert_eq!(store.reader().count_rows("unindexed").unwrap(), 2, "only a rollback needs these rows");
    drop(store);
    expect_all_found(dir.open().reader(), &blocks);
}

#[test]
fn search_during_the_writing_of_a_file_misses_no_key() {
    let dir = TestDir::new(1);
    let mut store = dir.open();
    let reader = store.reader().clone();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| commit_one_case(&mut store, &BlockShape { items: 2, ..SHAPE }, 100));
        scope.spawn(|| {
            for _ in 0..50 {
                reader.flush_index().unwrap();
            }
        });
        while !writer.is_finished() {
            let newest = reader.newest().height.get();
            let found = reader.by_correlation_id(TENANT, CASE, None, 1000).unwrap().positions;
            let heights: Vec<_> = found.iter().map(|position| position.height.get()).collect();
            assert_eq!(heights, Vec::from_iter(1..=newest.max(found.len() as u64)));
        }
    });
    drop((store, reader));
    assert_eq!(dir.open().reader().by_correlation_id(TENANT, CASE, None, 1000).unwrap().positions.len(), 100);
}

#[test]
fn keys_leave_memory_when_a_file_is_due_or_their_limit_is_reached() {
    let dir = TestDir::new(1);
    let mut store = dir.open();
    let path = dir.directory().join("payload");
    PayloadStore::create(&path, &owner(), &memory()).unwrap();
    let payload = PayloadStore::open(&path, &owner(), &memory()).unwrap();
    let in_files = |store: &StateStore| store.reader().count_rows("index").unwrap();
    // A block has 74,999 keys. A file is due at 131,072 keys, and a commit writes it at twice that number.
    let large = BlockShape { items: 37_500, batch_items: 1000, subjects: 100_000, ..SHAPE };
    for blocks_in_files in [0, 2] {
        commit_blocks(&mut store, &large, 1);
        store.reader().reclaim(&payload, 0).unwrap();
        assert_eq!(in_files(&store), blocks_in_files * 74_999);
    }
    commit_blocks(&mut store, &large, 4);
    assert_eq!(in_files(&store), 2 * 74_999);
    commit_blocks(&mut store, &SHAPE, 1);
    assert_eq!(in_files(&store), 6 * 74_999);
}
