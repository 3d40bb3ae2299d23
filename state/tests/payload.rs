//! Tests of the payload store: lookup by ID, dropping by period, and size limits.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, missing_docs)]

mod common;

use std::collections::BTreeSet;

use common::{memory, owner};
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::consensus::{Batch, Block};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::{EPOCH_CHANGE_BYTES_MAX, QC_BYTES_MAX};
use cybermesh_proto::wire::{Wire as _, decode_canonical};
use cybermesh_proto::{BatchId, BlockId, Digest, Epoch, Height};
use cybermesh_state::fixtures::{self, BlockShape};
use cybermesh_state::{InstanceId, Owner, Payload, PayloadStore, Period, StateError, StateStore};
use tempfile::TempDir;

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
fn dropping_one_batch_keeps_rest_of_period() {
    let (directory, store) = fresh();
    let ids = [0, 1, 2].map(|number| BatchId(id(number)));
    store
        .put(Period(3), &ids[..2].iter().map(|id| Payload::Batch(*id, b"batch")).collect::<Vec<_>>())
        .unwrap();
    store.drop_batches(&[ids[0], ids[2]]).unwrap();
    drop(store);
    let store = open(&directory);
    assert_eq!(store.batches_of(Period(3)).unwrap(), ids[1..2]);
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
                store.put(Period(0), &[Payload::Batch(batch, b"batch")]).unwrap();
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
        Payload::Batch(BatchId(id(0)), b"batch"),
        Payload::Block(block, b"block"),
        Payload::Certificate(Height::new(5), b"certificate"),
        Payload::EpochChange(Epoch::ZERO, b"epoch change"),
    ];
    store.put(Period(3), &items).unwrap();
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
fn second_put_keeps_first_bytes_and_period() {
    let (_directory, store) = fresh();
    let batch = BatchId(id(0));
    store.put(Period(1), &[Payload::Batch(batch, b"first")]).unwrap();
    store.put(Period(2), &[Payload::Batch(batch, b"again")]).unwrap();
    assert_eq!(store.batch(&batch).unwrap().as_deref(), Some(b"first".as_slice()));
    store.drop_below(Period(2), &BTreeSet::new()).unwrap();
    assert_eq!(store.batch(&batch).unwrap(), None);
}

#[test]
fn dropping_periods_retains_listed_bodies() {
    let (directory, store) = fresh();
    for number in 0..100_u64 {
        let items = [
            Payload::Batch(BatchId(id(number)), b"a batch"),
            Payload::Block(BlockId(id(number)), b"a block"),
        ];
        store.put(Period(number as u32 / 10), &items).unwrap();
    }
    store.put(Period(0), &[Payload::EpochChange(Epoch::ZERO, b"epoch change")]).unwrap();
    let keep: BTreeSet<_> = [id(3), id(45)].into_iter().collect();
    store.drop_below(Period(6), &keep).unwrap();
    drop(store);
    let store = open(&directory);
    for number in 0..100 {
        let stays = number >= 60 || number == 3 || number == 45;
        assert_eq!(store.batch(&BatchId(id(number))).unwrap().is_some(), stays, "batch {number}");
        assert_eq!(store.block(&BlockId(id(number))).unwrap().is_some(), stays, "block {number}");
    }
    assert!(store.epoch_change(Epoch::ZERO).unwrap().is_some());
    // A moved body is dropped with its new period.
    store.drop_below(Period(7), &BTreeSet::new()).unwrap();
    assert_eq!(store.batch(&BatchId(id(3))).unwrap(), None);
    assert!(store.batch(&BatchId(id(70))).unwrap().is_some());
}

#[test]
fn dropping_periods_frees_disk_space() {
    let (_directory, store) = fresh();
    let mut random = Rng::new(7);
    for number in 0..200_u64 {
        let body = random.bytes(50_000);
        store.put(Period(number as u32 / 20), &[Payload::Batch(BatchId(id(number)), &body)]).unwrap();
    }
    store.compact().unwrap();
    let before = sum(store.table_bytes().unwrap());
    store.drop_below(Period(9), &BTreeSet::new()).unwrap();
    store.compact().unwrap();
    let after = sum(store.table_bytes().unwrap());
    assert!(before > 9_000_000, "{before}");
    assert!(after * 100 < before * 13, "{before} bytes became {after}");
}

#[test]
fn dropping_certificates_keeps_epoch_changes() {
    let (_directory, store) = fresh();
    for height in 1..=20 {
        let height = Height::new(height);
        store.put(Period(0), &[Payload::Certificate(height, b"c")]).unwrap();
    }
    store.put(Period(0), &[Payload::EpochChange(Epoch::ZERO, b"h")]).unwrap();
    store.drop_certificates_below(Height::new(15)).unwrap();
    assert_eq!(store.certificate_from(Height::ZERO).unwrap().unwrap().0, Height::new(15));
    assert!(store.epoch_change(Epoch::ZERO).unwrap().is_some());
}

#[test]
fn oversized_body_fails_entire_put() {
    let (_directory, store) = fresh();
    let fine = Payload::Batch(BatchId(id(0)), b"batch");
    let large = vec![0; EPOCH_CHANGE_BYTES_MAX + 1];
    let certificate = vec![0; QC_BYTES_MAX + 1];
    let block = vec![0; Block::BYTES_MAX + 1];
    let batch = vec![0; Batch::BYTES_MAX + 1];
    for item in [
        Payload::EpochChange(Epoch::ZERO, &large),
        Payload::Certificate(Height::ZERO, &certificate),
        Payload::Block(BlockId(id(0)), &block),
        Payload::Batch(BatchId(id(1)), &batch),
    ] {
        assert!(matches!(store.put(Period(0), &[fine, item]), Err(StateError::TooLarge { .. })));
    }
    assert_eq!(store.batch(&BatchId(id(0))).unwrap(), None);
}

#[test]
fn oversized_put_is_refused() {
    let (_directory, store) = fresh();
    let batch = vec![0; Batch::BYTES_MAX];
    let items: Vec<_> = (0..16).map(|number| Payload::Batch(BatchId(id(number)), &batch)).collect();
    assert!(matches!(store.put(Period(0), &items), Err(StateError::TooLarge { .. })));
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
    let (writes, tree) = fixtures::genesis_rows(10).unwrap();
    let at = directory.path().join("state");
    StateStore::create(&at, &owner(), &memory(), &fixtures::initial_state(&writes, &tree)).unwrap();
    let state = StateStore::open(&at, &owner(), &memory(), &[]).unwrap();
    let shape = BlockShape {
        seed: 1,
        items: 500,
        batch_items: 500,
        item_bytes: 700,
        rows: 1,
        subjects: 10,
        delete_one_in: 0,
    };
    let generated = &fixtures::next_block(state.reader(), &owner(), &shape).unwrap().batches[0];
    let (id, batch) = (generated.reference.id, decode_canonical::<Batch>(&generated.bytes).unwrap());
    store.put(Period(1), &[Payload::Batch(id, &generated.bytes)]).unwrap();
    for period in [1, 2] {
        assert_eq!(store.batch(&id).unwrap().as_ref(), Some(&generated.bytes));
        for (index, item) in (0..).zip(batch.items.iter()) {
            assert_eq!(store.item(&id, index).unwrap().as_ref(), Some(item), "{index} in period {period}");
        }
        assert_eq!(store.item(&id, 500).unwrap(), None);
        store.drop_below(Period(2), &BTreeSet::from([id.0])).unwrap();
    }
    // After a chunk is lost, reading the batch fails. Reading an item either fails or returns the original
    // item.
    drop(store);
    let at = directory.path().join("payload");
    for nth in [1, 0] {
        fixtures::delete_chunk(&at, nth).unwrap();
        let store = open(&directory);
        assert!(matches!(store.batch(&id), Err(StateError::Damaged { .. })));
        let read = |index| store.item(&id, index);
        let lost = (0..).zip(batch.items.iter()).filter(|(index, item)| match read(*index) {
            Ok(found) => found.as_ref() != Some(*item),
            Err(_) => false,
        });
        assert_eq!(lost.count(), 0);
        assert!((0..500).any(|index| read(index).is_err()));
    }
    let store = open(&directory);
    store.drop_below(Period(3), &BTreeSet::new()).unwrap();
    assert_eq!((store.batch(&id).unwrap(), store.item(&id, 0).unwrap()), (None, None));
}

#[test]
fn store_with_old_layout_is_refused_with_explanation() {
    let (directory, store) = fresh();
    drop(store);
    let path = directory.path().join("payload");
    let options = rocksdb::Options::default();
    let families = rocksdb::DB::list_cf(&options, &path).unwrap();
    let mut db = rocksdb::DB::open_cf(&options, &path, families).unwrap();
    for name in ["qcs", "heights"] {
        db.create_cf(name, &options).unwrap();
    }
    db.drop_cf("epoch_changes").unwrap();
    drop(db);

    let checked = PayloadStore::check(&path, &owner(), &memory());
    let opened = PayloadStore::open(&path, &owner(), &memory()).map(drop);
    for result in [checked, opened] {
        let message = result.unwrap_err().to_string();
        assert!(message.contains("layout of another version"), "{message}");
    }
}
