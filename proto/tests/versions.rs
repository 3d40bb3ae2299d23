//! Pins the rules and limits of each version. A chain cannot be replayed by a binary in which one
//! of them differs.

use cybermesh_proto::consensus::Decision;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::protocol::{check_not_too_new, support_in_this_thread};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Code, Protocol, Supported, limits};

/// Only a new field may change a hash, and its value must keep the behaviour of that version.
#[test]
fn table_of_each_version_is_frozen() {
    for (version, hash) in [
        (
            1,
            "e0907ddc14050de80e863b0216032d165a41c701d2d83430bfadebf4043d45bf",
        ),
        (
            2,
            "ad2cc2599e5ee41d8a0cd428fe32c92c951154f1504bc78bd280a72331d1dd46",
        ),
        (
            3,
            "178e1b5cf34b94870bf6b16c300bb05914483418291810a8bc02439ea3ee77fe",
        ),
    ] {
        let table = format!("{:?}", Protocol::of(version).unwrap());
        assert_eq!(sha256(&[table.as_bytes()]).to_string(), hash, "{table}");
    }
    assert_eq!([0, 4].map(Protocol::of), [None; 2]);
}

macro_rules! pinned {
    ($($name:ident = $value:literal,)+) => { [$((stringify!($name), limits::$name == $value),)+] };
}

#[test]
fn limits_of_all_versions_are_frozen() {
    let pinned = pinned! {
        ITEM_BYTES_MAX = 262_144,
        VALIDATORS_MAX = 128,
        HYBRID_VALIDATORS_MAX = 31,
        VALIDATORS_MIN = 4,
        QC_BYTES_MAX = 81_920,
        TC_BYTES_MAX = 163_840,
        GOSSIP_BYTES_MAX = 262_144,
        BLOCK_BATCHES_MAX = 512,
        BLOCK_BYTES_MAX = 16_777_216,
        BATCH_BYTES_MAX = 4_194_304,
        BATCH_TRANSACTIONS_MAX = 4096,
        BLOCK_TRANSACTIONS_MAX = 16_384,
        BUNDLE_EVENTS_MAX = 256,
        BUNDLE_BYTES_MAX = 262_144,
        BUNDLE_BYTES_SAFE = 131_072,
        NONCE_BYTES = 16,
        EVENT_BYTES_MAX = 65_536,
        MIGRATED_BYTES_MAX = 98_304,
        SIGNED_EVENT_OVERHEAD_MAX = 16_384,
        EVENT_TEXT_MAX = 256,
        CUSTODY_HOPS_MAX = 16,
        SIGNATURES_MAX = 4,
        SIGNATURES_READ_MAX = 16,
        KEY_TYPES_MAX = 64,
        NAME_BYTES_MAX = 64,
        VALUE_BYTES_MAX = 256,
        ADMINISTRATORS_MAX = 16,
        GENESIS_KEYS_MAX = 4096,
        GENESIS_PRINCIPALS_MAX = 1024,
        PROTECTED_MAX = 128,
        TOPICS_MAX = 32,
        PARTITIONS_MAX = 4096,
        GENESIS_BYTES_MAX = 16_777_216,
        PROOF_STEPS_MAX = 64,
        DECISION_BYTES_MAX = 4096,
        EPOCH_CHANGE_BYTES_MAX = 1_048_576,
        EPOCH_CHANGES_MAX = 1024,
        RECEIPT_BYTES_MAX = 67_108_864,
        RESPONSE_BLOCKS_MAX = 64,
        GOVERNANCE_BYTES_MAX = 131_072,
        STATE_KEY_BYTES_MAX = 600,
        STATE_VALUE_BYTES_MAX = 1_048_576,
        STATE_PROOF_STEPS_MAX = 256,
        STATE_RANGE_LEAVES_MAX = 4098,
        STATE_RANGE_SHAPE_MAX = 65_536,
        PARAMETERS_MAX = 64,
        RULE_REQUEST_BYTES_MAX = 1024,
        LIST_NAME_BYTES_MAX = 32,
        LABELS_MAX = 16,
        LABELS_BYTES_MAX = 1024,
        GROUPS_MAX = 8,
        POLICY_BYTES_MAX = 65_536,
    };
    for (name, is_unchanged) in pinned {
        assert!(
            is_unchanged,
            "{name} must move into the table of versions before it can change"
        );
    }
    assert_eq!(
        include_str!("../src/limits.rs")
            .matches("pub const ")
            .count(),
        pinned.len(),
        "pin each limit"
    );
}

#[test]
fn binary_supports_versions_for_tests_only_on_request() {
    assert_eq!(Supported::by_this_binary().to_string(), "1");
    assert_eq!(check_not_too_new(2).unwrap_err().code, Code::ProtocolTooNew);
    support_in_this_thread(2);
    let range = Supported::by_this_binary();
    assert_eq!(range.to_string(), "1 to 2");
    assert_eq!(
        [0, 1, 2, 3].map(|version| range.contains(version)),
        [false, true, true, false]
    );
    assert_eq!(
        [2, 3].map(|version| check_not_too_new(version).is_ok()),
        [true, false]
    );
    support_in_this_thread(4);
    assert_eq!(Supported::by_this_binary().max, 1, "no table has version 4");
}

#[test]
fn text_is_malformed_and_only_an_array_can_have_an_unknown_format() {
    let code = |bytes: &[u8]| decode_canonical::<Decision>(bytes).unwrap_err().code;
    assert_eq!(code(b"Dear auditor, all is well."), Code::WireMalformed);
    assert_eq!(code(&[0x81, 3]), Code::WireVersion);
}
