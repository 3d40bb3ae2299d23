//! Tests the decoder of batches that shares their buffer.

use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::consensus::{Batch, BatchHeader};
use cybermesh_proto::keys::ValidatorSignature;
use cybermesh_proto::wire::decode_shared;
use cybermesh_proto::wire::{Bytes, List, decode_canonical, encode_canonical};
use cybermesh_proto::{BatchSeq, ChainId, Digest, Epoch, Height, ValidatorIndex};

fn encoded(kinds: [ItemKind; 2]) -> Bytes {
    let items = kinds.map(|kind| kind.item(vec![7; 30]).unwrap());
    let header = BatchHeader {
        chain: ChainId(Digest::ZERO),
        author: ValidatorIndex::default(),
        epoch: Epoch::ZERO,
        batch_seq: BatchSeq::new(1),
        reg: Height::ZERO,
        count: Batch::transaction_count(&items),
        bytes: Batch::item_bytes(&items),
        root: Batch::root(&items),
    };
    let signature = ValidatorSignature::new(vec![1; 64]).unwrap();
    encode_canonical(&Batch {
        header,
        signature,
        items: List::from(items),
    })
    .into()
}

#[test]
fn bundles_share_the_buffer_of_their_batch() {
    let bytes = encoded([ItemKind::Event; 2]);
    let batch: Batch = decode_shared(&bytes).unwrap();
    assert!(
        batch
            .items
            .iter()
            .all(|item| bytes.as_ptr_range().contains(&item.bytes().as_ptr()))
    );
}

#[test]
fn each_changed_byte_gets_the_verdict_of_the_general_decoder() {
    let agree = |bytes: Vec<u8>| {
        assert_eq!(
            decode_canonical::<Batch>(&bytes),
            decode_shared(&bytes.into())
        )
    };
    for bytes in
        [ItemKind::Event, ItemKind::Redrive].map(|second| encoded([ItemKind::Event, second]))
    {
        agree([&bytes[..], &[0x82, 1, 0x40]].concat());
        for at in 0..bytes.len() {
            agree(bytes[..at].to_vec());
            for value in [
                0, 1, 2, 0x18, 0x40, 0x58, 0x59, 0x78, 0x81, 0x82, 0x83, 0x9f, 0xff,
            ] {
                let mut changed = bytes.to_vec();
                changed[at] = value;
                agree(changed);
            }
        }
    }
}
