//! The payload store: found by name, dropped by period, kept for ever, bounded.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, missing_docs)]

mod common;

use std::collections::BTreeSet;

use common::{memory, owner};
use cybermesh_proto::agree::{Batch, Block};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::{EPOCH_CHANGE_BYTES_MAX, QC_BYTES_MAX};
use cybermesh_proto::wire::{Wire as _, decode_canonical};
use cybermesh_proto::{BatchId, BlockId, Digest, Epoch, Height};
use cybermesh_state::made::{self, Random, Shape};
use cybermesh_state::{InstanceId, Owner, Payload, PayloadStore, Period, StateError, StateStore};
use tempfile::TempDir;

fn fresh() -> (TempDir, PayloadStore) {
    let folder = TempDir::new().unwrap();
    PayloadStore::create(&folder.path().join("payload"), &owner(), &memory()).unwrap();
    let store = open(&folder);
    (folder, store)
}

fn open(folder: &TempDir) -> PayloadStore {
    PayloadStore::open(&folder.path().join("payload"), &owner(), &memory()).unwrap()
}

fn id(number: u64) -> Digest {
    sha256(&[&number.to_be_bytes()])
}

fn sum(sizes: Vec<(&'static str, u64)>) -> u64 {
    sizes.into_iter().map(|(_, size)| size).sum()
}

#[test]
fn single_batches_are_dropped_and_others_of_their_period_stay() {
    let (folder, store) = fresh();
    let ids = [0, 1, 2].map(|number| BatchId(id(number)));
    store
        .put(Period(3), &ids[..2].iter().map(|id| Payload::Batch(*id, b"batch")).collect::<Vec<_>>())
        .unwrap();
    store.drop_batches(&[ids[0], ids[2]]).unwrap();
    drop(store);
    let store = open(&folder);
    assert_eq!(store.batches_of(Period(3)).unwrap(), ids[1..2]);
    assert_eq!((store.batch(&ids[0]).unwrap(), store.contains_batch(&ids[0]).unwrap()), (None, false));
    assert_eq!(store.batch(&ids[1]).unwrap().as_deref(), Some(b"batch".as_slice()));
}

#[test]
fn a_batch_that_is_dropped_while_it_is_read_is_not_reported_as_damaged() {
    let (_folder, store) = fresh();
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
fn what_was_put_is_found_after_a_restart() {
    let (folder, store) = fresh();
    let block = BlockId(id(1));
    let items = [
        Payload::Batch(BatchId(id(0)), b"batch"),
        Payload::Block(block, b"block"),
        Payload::Qc(block, b"qc"),
        Payload::At(Height::new(5), block),
        Payload::Certificate(Height::new(5), b"certificate"),
        Payload::EpochChange(Epoch::ZERO, b"epoch change"),
    ];
    store.put(Period(3), &items).unwrap();
    drop(store);
    let store = open(&folder);
    assert_eq!(store.batch(&BatchId(id(0))).unwrap().as_deref(), Some(b"batch".as_slice()));
    assert!(store.contains_batch(&BatchId(id(0))).unwrap());
    assert_eq!(store.block(&block).unwrap().as_deref(), Some(b"block".as_slice()));
    assert_eq!(store.qc(&block).unwrap().as_deref(), Some(b"qc".as_slice()));
    assert_eq!(store.block_at(Height::new(5)).unwrap(), Some(block));
    assert_eq!(store.block_at(Height::new(6)).unwrap(), None);
    assert_eq!(store.epoch_change(Epoch::ZERO).unwrap().as_deref(), Some(b"epoch change".as_slice()));
    let certificate = Some((Height::new(5), b"certificate".to_vec()));
    assert_eq!(store.certificate_from(Height::new(2)).unwrap(), certificate);
    assert_eq!(store.certificate_from(Height::new(6)).unwrap(), None);
    assert_eq!(store.certificate_to(Height::new(5)).unwrap(), certificate);
    assert_eq!(store.certificate_to(Height::new(4)).unwrap(), None);
    assert_eq!(store.batch(&BatchId(id(1))).unwrap(), None);
}

#[test]
fn what_was_put_twice_stays_where_it_was_first() {
    let (_folder, store) = fresh();
    let batch = BatchId(id(0));
    store.put(Period(1), &[Payload::Batch(batch, b"first")]).unwrap();
    store.put(Period(2), &[Payload::Batch(batch, b"again")]).unwrap();
    assert_eq!(store.batch(&batch).unwrap().as_deref(), Some(b"first".as_slice()));
    store.drop_below(Period(2), &BTreeSet::new()).unwrap();
    assert_eq!(store.batch(&batch).unwrap(), None);
}

#[test]
fn periods_go_but_for_what_is_still_needed() {
    let (folder, store) = fresh();
    for number in 0..100_u64 {
        let items =
            [Payload::Batch(BatchId(id(number)), b"a batch"), Payload::Qc(BlockId(id(number)), b"qc")];
        store.put(Period(number as u32 / 10), &items).unwrap();
    }
    store.put(Period(0), &[Payload::EpochChange(Epoch::ZERO, b"epoch change")]).unwrap();
    let keep: BTreeSet<_> = [id(3), id(45)].into_iter().collect();
    store.drop_below(Period(6), &keep).unwrap();
    drop(store);
    let store = open(&folder);
    for number in 0..100 {
        let stays = number >= 60 || number == 3 || number == 45;
        assert_eq!(store.batch(&BatchId(id(number))).unwrap().is_some(), stays, "batch {number}");
        assert_eq!(store.qc(&BlockId(id(number))).unwrap().is_some(), stays, "certificate {number}");
    }
    assert!(store.epoch_change(Epoch::ZERO).unwrap().is_some());
    // What moved goes with the period it moved into.
    store.drop_below(Period(7), &BTreeSet::new()).unwrap();
    assert_eq!(store.batch(&BatchId(id(3))).unwrap(), None);
    assert!(store.batch(&BatchId(id(70))).unwrap().is_some());
}

#[test]
fn dropping_nine_periods_of_ten_gives_the_disk_back() {
    let (_folder, store) = fresh();
    let mut random = Random::new(7);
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
fn certificates_below_a_height_go_and_epoch_changes_stay() {
    let (_folder, store) = fresh();
    for height in 1..=20 {
        let height = Height::new(height);
        store
            .put(Period(0), &[Payload::Certificate(height, b"c"), Payload::At(height, BlockId(id(1)))])
            .unwrap();
    }
    store.put(Period(0), &[Payload::EpochChange(Epoch::ZERO, b"h")]).unwrap();
    store.drop_heights_below(Height::new(15)).unwrap();
    assert_eq!(store.certificate_from(Height::ZERO).unwrap().unwrap().0, Height::new(15));
    assert_eq!(store.block_at(Height::new(14)).unwrap(), None);
    assert!(store.block_at(Height::new(15)).unwrap().is_some());
    assert!(store.epoch_change(Epoch::ZERO).unwrap().is_some());
}

#[test]
fn what_is_larger_than_its_message_can_be_is_refused_and_nothing_of_the_put_stays() {
    let (_folder, store) = fresh();
    let fine = Payload::Batch(BatchId(id(0)), b"batch");
    let large = vec![0; EPOCH_CHANGE_BYTES_MAX + 1];
    let qc = vec![0; QC_BYTES_MAX + 1];
    let block = vec![0; Block::BYTES_MAX + 1];
    let batch = vec![0; Batch::BYTES_MAX + 1];
    for item in [
        Payload::EpochChange(Epoch::ZERO, &large),
        Payload::Qc(BlockId(id(0)), &qc),
        Payload::Certificate(Height::ZERO, &qc),
        Payload::Block(BlockId(id(0)), &block),
        Payload::Batch(BatchId(id(1)), &batch),
    ] {
        assert!(matches!(store.put(Period(0), &[fine, item]), Err(StateError::TooLarge { .. })));
    }
    assert_eq!(store.batch(&BatchId(id(0))).unwrap(), None);
}

#[test]
fn one_put_has_a_limit() {
    let (_folder, store) = fresh();
    let batch = vec![0; Batch::BYTES_MAX];
    let items: Vec<_> = (0..16).map(|number| Payload::Batch(BatchId(id(number)), &batch)).collect();
    assert!(matches!(store.put(Period(0), &items), Err(StateError::TooLarge { .. })));
    assert!(!store.contains_batch(&BatchId(id(0))).unwrap());
}

#[test]
fn a_store_of_another_instance_and_a_missing_one_are_told_apart() {
    let (folder, store) = fresh();
    drop(store);
    let place = folder.path().join("payload");
    let other = Owner { instance: InstanceId([2; 16]), ..owner() };
    assert!(matches!(PayloadStore::open(&place, &other, &memory()), Err(StateError::Mismatch { .. })));
    let nowhere = folder.path().join("nowhere");
    assert!(matches!(PayloadStore::open(&nowhere, &owner(), &memory()), Err(StateError::Missing { .. })));
    assert!(!nowhere.exists(), "a missing store was made in silence");
}

#[test]
fn one_item_is_read_out_of_a_batch_of_many_pieces() {
    let (folder, store) = fresh();
    let (writes, tree) = made::first(10).unwrap();
    let at = folder.path().join("state");
    StateStore::create(&at, &owner(), &memory(), &made::first_of(&writes, &tree)).unwrap();
    let state = StateStore::open(&at, &owner(), &memory(), &[]).unwrap();
    let shape = Shape {
        seed: 1,
        items: 500,
        batch_items: 500,
        item_bytes: 700,
        rows: 1,
        subjects: 10,
        deleted_of: 0,
    };
    let made = &made::next(state.reader(), &owner(), &shape).unwrap().batches[0];
    let (id, batch) = (made.reference.id, decode_canonical::<Batch>(&made.bytes).unwrap());
    store.put(Period(1), &[Payload::Batch(id, &made.bytes)]).unwrap();
    for period in [1, 2] {
        assert_eq!(store.batch(&id).unwrap().as_ref(), Some(&made.bytes));
        for (place, item) in (0..).zip(batch.items.iter()) {
            assert_eq!(store.item(&id, place).unwrap().as_ref(), Some(item), "{place} in period {period}");
        }
        assert_eq!(store.item(&id, 500).unwrap(), None);
        store.drop_below(Period(2), &BTreeSet::from([id.0])).unwrap();
    }
    // Whichever piece is lost: the batch is refused, and each of its items is what it was, or refused.
    drop(store);
    let at = folder.path().join("payload");
    for nth in [1, 0] {
        made::lose_piece(&at, nth).unwrap();
        let store = open(&folder);
        assert!(matches!(store.batch(&id), Err(StateError::Damaged { .. })));
        let read = |place| store.item(&id, place);
        let lost = (0..).zip(batch.items.iter()).filter(|(place, item)| match read(*place) {
            Ok(found) => found.as_ref() != Some(*item),
            Err(_) => false,
        });
        assert_eq!(lost.count(), 0);
        assert!((0..500).any(|place| read(place).is_err()));
    }
    let store = open(&folder);
    store.drop_below(Period(3), &BTreeSet::new()).unwrap();
    assert_eq!((store.batch(&id).unwrap(), store.item(&id, 0).unwrap()), (None, None));
}
