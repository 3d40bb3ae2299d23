//! Tests the row with the outcomes of a block.

use cybermesh_executor::context::applied::DecidedItem;
use cybermesh_proto::consensus::BatchRef;
use cybermesh_proto::{BatchId, BatchSeq, Digest, ItemId, ValidatorIndex};
use cybermesh_state::store::items::{ItemEntry, decode, encode, find};
use proptest::prelude::*;

fn reference(number: u8) -> BatchRef {
    BatchRef {
        id: BatchId(Digest::new([number; 32])),
        author: ValidatorIndex::default(),
        batch_seq: BatchSeq::new(1),
    }
}

fn item(batch: u32, position: u32, outcome: u16) -> DecidedItem {
    DecidedItem {
        id: ItemId(Digest::ZERO),
        outcome,
        batch,
        position,
        search_keys: None,
    }
}

/// Generates items of three batches, with so few values that runs of several items occur.
fn any_item() -> impl Strategy<Value = DecidedItem> {
    (0_u32..3, 0_u32..6, 0_u16..3)
        .prop_map(|(batch, position, outcome)| item(batch, position, outcome))
}

proptest! {
    #[test]
    fn items_round_trip(items in prop::collection::vec(any_item(), 0..60)) {
        let batches: Vec<_> = (0..3).map(reference).collect();
        let row = encode(&batches, &items).unwrap();
        let (decoded_batches, runs) = decode(&row).unwrap();
        prop_assert_eq!(&decoded_batches, &batches);

        for (index, item) in (0..).zip(&items) {
            let batch = batches[item.batch as usize];
            let expected = ItemEntry { batch, index_in_batch: item.position, outcome: item.outcome };
            prop_assert_eq!(find(&decoded_batches, &runs, index), Some(expected));
        }
        prop_assert_eq!(find(&decoded_batches, &runs, items.len() as u32), None);

        let mut expanded = Vec::new();
        for run in &runs {
            for nth in 0..run.count {
                expanded.push(item(run.batch, run.first_index + nth, run.outcome));
            }
        }
        prop_assert_eq!(expanded, items);
    }
}

#[test]
fn equal_outcomes_encode_as_one_run() {
    let items: Vec<_> = (0..5000).map(|position| item(0, position, 1)).collect();
    let row = encode(&[reference(1)], &items).unwrap();

    let (_, runs) = decode(&row).unwrap();
    assert_eq!(runs.len(), 1);
    assert!(row.len() < 64, "{} bytes", row.len());
}
