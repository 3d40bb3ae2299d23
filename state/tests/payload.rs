//! Tests of the payload store: lookup by ID, dropping by height, and size limits.

use cybermesh_blocks::BlockShape;
use cybermesh_fixtures::cluster::producer;
use cybermesh_fixtures::events::{anomaly, bundle};
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::consensus::{Batch, Block};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::{Algorithm, ValidatorSignature};
use cybermesh_proto::limits::{EPOCH_CHANGE_BYTES_MAX, QC_BYTES_MAX};
use cybermesh_proto::wire::{Wire as _, decode_canonical};
use cybermesh_proto::{BatchId, BlockId, Digest, Epoch, Height};
use cybermesh_state::{InstanceId, Owner, Payload, PayloadStore, StateError, StateStore, damage};
use tempfile::TempDir;

use crate::common::{self, memory, owner};

fn fresh() -> (TempDir, PayloadStore) {
    let directory = TempDir::new().unwrap();
    PayloadStore::create(&directory.path().join("payload"), &owner(), &memory()).unwrap();
    let store = open(&directory);
    (directory, store)
}

fn open(directory: &TempDir) -> PayloadStore {
    PayloadStore::open(&directory.path().join("payload"), &owner(), &memory()).unwrap()
}

fn id(number: u64) -> Digest {
    sha256(&[&number.to_be_bytes()])
}

fn sum(sizes: Vec<(&'static str, u64)>) -> u64 {
    sizes.into_iter().map(|(_, size)| size).sum()
}

#[test]
fn deferred_certificate_is_readable_at_once_and_durable_after_the_next_put() {
    let (directory, store) = fresh();
    let [first, second] = [1, 2].map(|height| (Height::new(height.into()), vec![height]));
    store.defer_certificate(first.0, first.1.clone());
    store.put(&[Payload::Block(Height::ZERO, BlockId(id(0)), b"block")]).unwrap();
    store.defer_certificate(second.0, second.1.clone());
    assert_eq!(store.certificate_from(Height::ZERO).unwrap().as_ref(), Some(&first));
    assert_eq!(store.certificate_from(second.0).unwrap().as_ref(), Some(&second));
    assert_eq!(store.certificate_to(Height::new(9)).unwrap(), Some(second));
    assert_eq!(store.synced_certificate_to(Height::new(9)).unwrap().as_ref(), Some(&first));
    drop(store);
    assert_eq!(open(&directory).certificate_to(Height::new(9)).unwrap(), Some(first));
}

#[test]
fn dropping_one_batch_keeps_rest_of_height() {
    let (directory, store) = fresh();
    let ids = [0, 1, 2].map(|number| BatchId(id(number)));
    store
        .put(&ids[..2].iter().map(|id| Payload::Batch(Height::ZERO, *id, b"batch")).collect::<Vec<_>>())
        .unwrap();
    store.drop_batches(&[ids[0], ids[2]]).unwrap();
    drop(store);
    let store = open(&directory);
    assert_eq!(store.batches_between(Height::ZERO, Height::ZERO).unwrap(), ids[1..2]);
    assert_eq!((store.batch(&ids[0]).unwrap(), store.contains_batch(&ids[0]).unwrap()), (None, false));
    assert_eq!(store.batch(&ids[1]).unwrap().as_deref(), Some(b"batch".as_slice()));
}

#[test]
fn batch_dropped_during_read_is_not_reported_as_damaged() {
    let (_directory, store) = fresh();
    let batch = BatchId(id(1));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for _ in 0..100 {
                store.put(&[Payload::Batch(Height::ZERO, batch, b"batch")]).unwrap();
                store.drop_batches(&[batch]).unwrap();
            }
        });
        while !writer.is_finished() {
            assert!(store.batch(&batch).unwrap().is_none_or(|bytes| bytes == b"batch"));
        }
    });
}

#[test]
fn payloads_survive_restart() {
    let (directory, store) = fresh();
    let block = BlockId(id(1));
    let items = [
        Payload::Batch(Height::ZERO, BatchId(id(0)), b"batch"),
        Payload::Block(Height::ZERO, block, b"block"),
        Payload::Certificate(Height::new(5), b"certificate"),
        Payload::EpochChange(Epoch::ZERO, b"epoch change"),
    ];
    store.put(&items).unwrap();
    drop(store);
    let store = open(&directory);
    assert_eq!(store.batch(&BatchId(id(0))).unwrap().as_deref(), Some(b"batch".as_slice()));
    assert!(store.contains_batch(&BatchId(id(0))).unwrap());
    assert_eq!(store.block(&block).unwrap().as_deref(), Some(b"block".as_slice()));
    assert_eq!(store.epoch_change(Epoch::ZERO).unwrap().as_deref(), Some(b"epoch change".as_slice()));
    let certificate = Some((Height::new(5), b"certificate".to_vec()));
    assert_eq!(store.certificate_from(Height::new(2)).unwrap(), certificate);
    assert_eq!(store.certificate_from(Height::new(6)).unwrap(), None);
    assert_eq!(store.certificate_to(Height::new(5)).unwrap(), certificate);
    assert_eq!(store.certificate_to(Height::new(4)).unwrap(), None);
    assert_eq!(store.batch(&BatchId(id(1))).unwrap(), None);
}

#[test]
fn second_put_keeps_first_bytes_and_height() {
    let (_directory, store) = fresh();
    let batch = BatchId(id(0));
    store.put(&[Payload::Batch(Height::new(1), batch, b"first")]).unwrap();
    store.put(&[Payload::Batch(Height::new(2), batch, b"again")]).unwrap();
    assert_eq!(store.batch(&batch).unwrap().as_deref(), Some(b"first".as_slice()));
    drop_below(&store, 2, 2);
    assert_eq!(store.batch(&batch).unwrap(), None);
}

fn drop_below(store: &PayloadStore, blocks: u64, batches: u64) {
    while store.drop_below(Height::new(blocks), Height::new(batches)).unwrap() {}
}

#[test]
fn blocks_and_batches_are_dropped_in_steps_below_their_own_floors() {
    let (directory, store) = fresh();
    let bodies = (0..3000).flat_map(|number| {
        let height = Height::new(number / 100);
        [Payload::Batch(height, BatchId(id(number)), b"a"), Payload::Block(height, BlockId(id(number)), b"b")]
    });
    store.put(&Vec::from_iter(bodies)).unwrap();
    assert!(store.drop_below(Height::new(25), Height::new(12)).unwrap());
    store.compact().unwrap();
    assert!((0..3000).all(|number| store.block(&BlockId(id(number))).is_ok()));
    drop_below(&store, 25, 12);
    store.compact().unwrap();
    drop(store);
    let store = open(&directory);
    for number in 0..3000 {
        assert_eq!(store.batch(&BatchId(id(number))).unwrap().is_some(), number >= 1200, "batch {number}");
        assert_eq!(store.block(&BlockId(id(number))).unwrap().is_some(), number >= 2500, "block {number}");
    }
}

#[test]
fn late_body_below_the_floor_is_ignored_but_a_replay_after_a_restart_stores_it() {
    let (directory, store) = fresh();
    let is_stored = |store: PayloadStore| {
        store.put(&[Payload::Block(Height::new(1), BlockId(id(1)), b"block")]).unwrap();
        store.compact().unwrap();
        store.block(&BlockId(id(1))).unwrap().is_some()
    };
    drop_below(&store, 5, 5);
    assert!(!is_stored(store));
    assert!(is_stored(open(&directory)));
}

#[test]
fn files_below_the_floor_are_deleted_without_a_compaction() {
    let (_directory, store) = fresh();
    let body = Rng::new(7).bytes(50_000);
    store.put(&[Payload::Certificate(Height::new(9), &body)]).unwrap();
    store.compact().unwrap();
    drop_below(&store, 9, 9);
    assert_eq!(store.certificate_to(Height::new(9)).unwrap(), Some((Height::new(9), body)));
    drop_below(&store, 10, 10);
    assert!(sum(store.table_bytes().unwrap()) < 5000);
}

#[test]
fn batch_stays_while_a_retained_block_can_have_ordered_it() {
    let (_directory, store) = fresh();
    let dir = common::TestDir::new(10);
    let mut state = dir.open();
    common::commit_blocks(&mut state, &BlockShape::default(), 10);
    store.put(&[4, 5].map(|reg| Payload::Batch(Height::new(reg), BatchId(id(reg)), b"batch"))).unwrap();
    state.prune(&common::horizon(10, 8)).unwrap();
    assert!(!state.reader().reclaim(&store, 3).unwrap());
    assert_eq!(store.batches_between(Height::ZERO, Height::new(10)).unwrap(), [BatchId(id(5))]);
}

#[test]
fn signature_expires_with_the_blocks_that_can_order_its_batch_and_the_items_stay() {
    let (directory, store) = fresh();
    let dir = common::TestDir::new(10);
    let mut state = dir.open();
    common::commit_blocks(&mut state, &BlockShape::default(), 10);
    let [old, new] = [4, 5].map(|reg| {
        let batch = cybermesh_blocks::batch(owner().chain, reg, vec![vec![7; 40]]);
        store.put(&[Payload::Batch(Height::new(reg), batch.reference.id, &batch.bytes)]).unwrap();
        batch
    });
    assert_eq!(store.signed_batch(&old.reference.id).unwrap(), Some(old.bytes));

    state.prune(&common::horizon(8, 0)).unwrap();
    while state.reader().reclaim(&store, 3).unwrap() {}
    let check = |store: &PayloadStore| {
        assert_eq!(store.signed_batch(&old.reference.id).unwrap(), None);
        assert_eq!(store.signed_batch(&new.reference.id).unwrap().as_ref(), Some(&new.bytes));
        let kept: Batch = decode_canonical(&store.batch(&old.reference.id).unwrap().unwrap()).unwrap();
        assert_eq!((kept.header.id(), kept.items.to_vec()), (old.reference.id, old.items.clone()));
        assert_eq!(kept.signature, ValidatorSignature::new(Vec::new()).unwrap());
    };
    check(&store);

    // A restart forgets the floor, so only a deleted row gives the same answers.
    store.compact().unwrap();
    drop(store);
    check(&open(&directory));
}

#[test]
fn growth_counts_each_window_once_and_learns_the_compression() {
    let (_directory, store) = fresh();
    let dir = common::TestDir::new(10);
    let state = dir.open();
    let growth_kb = |number| {
        let batch = Payload::Batch(Height::ZERO, BatchId(id(number)), &[7; 900_000]);
        let block = Rng::new(number).bytes(50_000);
        store.put(&[batch, Payload::Block(Height::ZERO, BlockId(id(number)), &block)]).unwrap();
        let growth = state.reader().take_growth(&store).unwrap();
        (growth.blocks / 1000, growth.events / 1000)
    };

    assert_eq!(growth_kb(1), (50, 900));
    store.compact().unwrap();
    assert!(matches!(growth_kb(2), (50, 1..10)));
}

#[test]
fn dropping_certificates_keeps_epoch_changes() {
    let (_directory, store) = fresh();
    for height in 1..=20 {
        let height = Height::new(height);
        store.put(&[Payload::Certificate(height, b"c")]).unwrap();
    }
    store.put(&[Payload::EpochChange(Epoch::ZERO, b"h")]).unwrap();
    drop_below(&store, 15, 0);
    assert_eq!(store.certificate_from(Height::ZERO).unwrap().unwrap().0, Height::new(15));
    assert!(store.epoch_change(Epoch::ZERO).unwrap().is_some());
}

#[test]
fn oversized_body_fails_entire_put() {
    let (_directory, store) = fresh();
    let fine = Payload::Batch(Height::ZERO, BatchId(id(0)), b"batch");
    let large = vec![0; EPOCH_CHANGE_BYTES_MAX + 1];
    let certificate = vec![0; QC_BYTES_MAX + 1];
    let block = vec![0; Block::BYTES_MAX + 1];
    let batch = vec![0; Batch::BYTES_MAX + 1];
    for item in [
        Payload::EpochChange(Epoch::ZERO, &large),
        Payload::Certificate(Height::ZERO, &certificate),
        Payload::Block(Height::ZERO, BlockId(id(0)), &block),
        Payload::Batch(Height::ZERO, BatchId(id(1)), &batch),
    ] {
        assert!(matches!(store.put(&[fine, item]), Err(StateError::TooLarge { .. })));
    }
    assert_eq!(store.batch(&BatchId(id(0))).unwrap(), None);
}

#[test]
fn oversized_put_is_refused() {
    let (_directory, store) = fresh();
    let batch = vec![0; Batch::BYTES_MAX];
    let items: Vec<_> =
        (0..16).map(|number| Payload::Batch(Height::ZERO, BatchId(id(number)), &batch)).collect();
    assert!(matches!(store.put(&items), Err(StateError::TooLarge { .. })));
    assert!(!store.contains_batch(&BatchId(id(0))).unwrap());
}

#[test]
fn foreign_and_missing_stores_give_different_errors() {
    let (directory, store) = fresh();
    drop(store);
    let path = directory.path().join("payload");
    let other = Owner { instance: InstanceId([2; 16]), ..owner() };
    assert!(matches!(PayloadStore::open(&path, &other, &memory()), Err(StateError::Mismatch { .. })));
    let nowhere = directory.path().join("nowhere");
    assert!(matches!(PayloadStore::open(&nowhere, &owner(), &memory()), Err(StateError::Missing { .. })));
    assert!(!nowhere.exists(), "opening created the missing store");
}

#[test]
fn single_item_is_read_from_chunked_batch() {
    let (directory, store) = fresh();
    let (writes, tree) = cybermesh_blocks::genesis_rows(10).unwrap();
    let at = directory.path().join("state");
    StateStore::create(&at, &owner(), &memory(), &cybermesh_blocks::initial_state(&writes, &tree)).unwrap();
    let state = StateStore::open(&at, &owner(), &memory()).unwrap();
    let shape = BlockShape {
        seed: 1,
        items: 500,
        batch_items: 500,
        item_bytes: 700,
        rows: 1,
        subjects: 10,
        delete_one_in: 0,
    };
    let generated = &cybermesh_blocks::next_block(state.reader(), &owner(), &shape).unwrap().batches[0];
    let (id, batch) = (generated.reference.id, decode_canonical::<Batch>(&generated.bytes).unwrap());
    store.put(&[Payload::Batch(Height::ZERO, id, &generated.bytes)]).unwrap();
    assert_eq!(store.signed_batch(&id).unwrap().as_ref(), Some(&generated.bytes));
    for (index, item) in (0..).zip(batch.items.iter()) {
        assert_eq!(store.item(&id, index).unwrap(), Some((item.clone(), 0)), "item {index}");
    }
    assert_eq!(store.item(&id, 500).unwrap(), None);
    // After a chunk is lost, reading the batch fails. Reading an item either fails or returns the original
    // item.
    drop(store);
    let at = directory.path().join("payload");
    for nth in [1, 0] {
        damage::delete_row(&at, "batches", nth).unwrap();
        let store = open(&directory);
        assert!(matches!(store.batch(&id), Err(StateError::Damaged { .. })));
        let read = |index| store.item(&id, index);
        let lost = (0..).zip(batch.items.iter()).filter(|(index, item)| match read(*index) {
            Ok(found) => found != Some(((*item).clone(), 0)),
            Err(_) => false,
        });
        assert_eq!(lost.count(), 0);
        assert!((0..500).any(|index| read(index).is_err()));
    }
    let store = open(&directory);
    drop_below(&store, 3, 3);
    assert_eq!((store.batch(&id).unwrap(), store.item(&id, 0).unwrap()), (None, None));
}

#[test]
fn each_event_is_found_among_bundles_of_all_sizes_and_other_items() {
    let key = producer("det-1", Algorithm::MlDsa44);
    let of_size = |count| bundle(&key, &Vec::from_iter((1..=count).map(|seq| anomaly(&key, seq))));
    let contents =
        vec![of_size(3), of_size(1), vec![7; 40], of_size(256), of_size(2), of_size(64), of_size(5)];
    let batch = cybermesh_blocks::batch(owner().chain, 1, contents);
    let (_directory, store) = fresh();
    store.put(&[Payload::Batch(Height::ZERO, batch.reference.id, &batch.bytes)]).unwrap();
    let places =
        batch.items.iter().flat_map(|item| (0..item.transaction_count()).map(move |nth| (item.clone(), nth)));
    let found: Vec<_> = (0..).map_while(|index| store.item(&batch.reference.id, index).unwrap()).collect();
    assert!(found.len() == 332 && found.into_iter().eq(places));
}

#[test]
fn store_without_its_signatures_fails_open() {
    let (directory, store) = fresh();
    drop(store);
    let (path, options) = (directory.path().join("payload"), rocksdb::Options::default());
    let families = rocksdb::DB::list_cf(&options, &path).unwrap();
    rocksdb::DB::open_cf(&options, &path, families).unwrap().drop_cf("signatures").unwrap();

    assert!(matches!(PayloadStore::open(&path, &owner(), &memory()), Err(StateError::Disk { .. })));
}

#[test]
fn store_with_later_layout_is_refused_by_its_format() {
    let (directory, store) = fresh();
    drop(store);
    let path = directory.path().join("payload");
    let options = rocksdb::Options::default();
    let families = rocksdb::DB::list_cf(&options, &path).unwrap();
    let mut db = rocksdb::DB::open_cf(&options, &path, families).unwrap();
    for name in ["periods", "arrivals"] {
        db.create_cf(name, &options).unwrap();
    }
    db.drop_cf("epoch_changes").unwrap();
    drop(db);
    std::fs::write(path.join("FORMAT"), "31\nprotocol 40\n").unwrap();

    let checked = PayloadStore::check(&path, &owner(), &memory());
    let opened = PayloadStore::open(&path, &owner(), &memory()).map(drop);
    for result in [checked, opened] {
        assert!(matches!(result, Err(StateError::TooNew { .. })), "{result:?}");
    }
}
