//! Compares the fast codec of a subject's row with the general one.

use cybermesh_model::counter::Count;
use cybermesh_model::counter::{Counter, CounterId};
use cybermesh_model::rows::Row as _;
use cybermesh_model::score::Entry;
use cybermesh_model::score::{PublishedScore, SubjectRow};
use cybermesh_model::subject_codec::read;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::wire::{List, decode_canonical};
use cybermesh_proto::{Digest, ItemId, Kid};

/// The numbers on both sides of each change in the length of a head.
const EDGES: [u64; 10] = [
    0,
    23,
    24,
    255,
    256,
    65_535,
    65_536,
    (1 << 32) - 1,
    1 << 32,
    u64::MAX,
];

/// Returns a row in which each number is as near to `number` as its type allows, and each list
/// has `length` elements.
fn row(number: u64, length: usize) -> SubjectRow {
    let kid = Kid(Digest::new([1; 32]));
    let short = u16::try_from(number).unwrap_or(u16::MAX);
    let long = u32::try_from(number).unwrap_or(u32::MAX);
    let clause = u8::try_from(number).unwrap_or(u8::MAX);
    let counter = Counter {
        id: CounterId {
            is_own: true,
            revision: number,
            clause,
            is_doubted: false,
        },
        offences: long,
        until_ms: number / 2,
        counts: vec![
            Count {
                at_ms: number,
                value: long,
                kid
            };
            length
        ],
    };
    SubjectRow {
        ages_from_ms: number,
        entries: vec![
            Entry {
                kid,
                event: ItemId(Digest::new([2; 32])),
                weight: short,
                at_ms: 7
            };
            length
        ],
        published: PublishedScore {
            at_ms: number / 3,
            scores: List::truncated(vec![short; length]),
        },
        counts_from_ms: number / 5,
        counters: vec![counter; length],
        is_restricted: number.is_multiple_of(2),
    }
}

#[test]
fn rows_have_the_bytes_of_the_general_encoder() {
    for (number, length) in EDGES
        .into_iter()
        .flat_map(|number| [0, 1, 8, 24].map(|length| (number, length)))
    {
        let row = row(number, length);
        assert_eq!(row.to_bytes(), encode_canonical(&row));
        assert_eq!(read(&row.to_bytes()), Some(row));
    }
}

#[test]
fn each_changed_byte_gets_the_verdict_of_the_general_decoder() {
    let agree = |bytes: &[u8]| assert_eq!(read(bytes), decode_canonical(bytes).ok(), "{bytes:x?}");
    for bytes in [row(24, 1), row(65_536, 1), row(1 << 32, 0)].map(|row| row.to_bytes()) {
        agree(&[bytes.as_slice(), &[0]].concat());
        for at in 0..bytes.len() {
            agree(&bytes[..at]);
            for value in [
                0, 23, 24, 25, 26, 27, 28, 0x20, 0x40, 0x58, 0x60, 0x80, 0x81, 0x9f, 0xc0, 0xf4,
                0xf6,
            ] {
                let mut changed = bytes.clone();
                changed[at] = value;
                agree(&changed);
            }
        }
    }
}

#[test]
fn list_beyond_its_limit_is_refused_by_both_decoders() {
    let mut long = row(1, 1);
    long.entries = vec![long.entries[0]; 222];
    assert_eq!(read(&long.to_bytes()), None);
    assert!(decode_canonical::<SubjectRow>(&long.to_bytes()).is_err());
}
