//! Compares the checks of canonical Protobuf with decoding and encoding again.

use cybermesh_proto::event::encoding::{
    BUNDLE, EVENT, PAYLOAD_FIELD, SIGNED_EVENT, Schema, check_event, check_framing, last_number,
    split_around, walk_event,
};
use cybermesh_proto::limits::EVENT_BYTES_MAX;
use cybermesh_proto::message::pb::event::v1 as pb;
use cybermesh_proto::wire::Bytes;
use proptest::prelude::*;
use prost::Message;

/// An event with every field. The literal has no `..`, so a new field does not compile without
/// a place here.
fn full_event() -> pb::Event {
    let text = || "a".to_owned();
    let signatures = vec![
        pb::Signature {
            kid: vec![1],
            alg: -2,
            sig: vec![3].into()
        };
        2
    ];
    pb::Event {
        r#type: text(),
        schema_version: u32::MAX,
        network: text(),
        tenant: text(),
        producer: vec![1],
        stream: u32::MAX,
        seq: u64::MAX,
        created_at_ms: 1 << 40,
        entity_kind: text(),
        entity_value: text(),
        resource: text(),
        severity_id: u32::MAX,
        confidence_bp: u32::MAX,
        trace: Some(pb::Trace {
            correlation_id: text(),
            user: text(),
            tenant_user: text(),
            device: text(),
            traceparent: text(),
        }),
        layer: u32::MAX,
        device_id: text(),
        clearance: u32::MAX,
        tlp: i32::MAX,
        content_type: text(),
        payload: vec![7; 3].into(),
        content_sha256: vec![1],
        encryption: Some(pb::Encryption {
            scheme: u32::MAX,
            recipient: vec![1],
            encapsulation: vec![1],
            reader: text(),
            person: text(),
        }),
        custody: vec![
            pb::CustodyHop {
                kid: vec![1],
                at_ms: u64::MAX,
                note: text(),
                signatures
            };
            2
        ],
        labels: vec![
            pb::Label::default(),
            pb::Label {
                name: text(),
                value: text(),
            },
        ],
        title: text(),
    }
}

fn agrees_with_encoding_again<M: Message + Default>(schema: &Schema, bytes: &[u8]) -> bool {
    let expected = M::decode(bytes).is_ok_and(|message| message.encode_to_vec() == bytes);
    let is_accepted = schema.check(bytes, usize::MAX).is_ok()
        && schema.decode::<M>(&Bytes::copy_from_slice(bytes)).is_ok();
    is_accepted == expected
}

/// Replaces each byte by each value, and cuts the message at each byte.
fn check_every_change<M: Message + Default>(schema: &Schema, message: &M) {
    let bytes = message.encode_to_vec();
    schema.check(&bytes, usize::MAX).unwrap();
    for at in 0..bytes.len() {
        assert!(
            agrees_with_encoding_again::<M>(schema, &bytes[..at]),
            "cut at {at}"
        );
        for value in 0..=u8::MAX {
            let mut changed = bytes.clone();
            changed[at] = value;
            assert!(
                agrees_with_encoding_again::<M>(schema, &changed),
                "byte {at} is {value}"
            );
        }
    }
}

#[test]
fn each_changed_byte_gets_the_verdict_of_encoding_again() {
    let event = full_event();
    let signatures = event.custody[0].signatures.clone();
    check_every_change(&EVENT, &event);
    let events = vec![vec![1].into(), Bytes::new()];
    check_every_change(
        &BUNDLE,
        &pb::Bundle {
            events,
            signatures: signatures.clone(),
            nonces: vec![1],
        },
    );
    let (event, nonce, path) = (vec![1].into(), vec![1], vec![1]);
    let signed = pb::SignedEvent {
        event,
        signatures,
        nonce,
        index: u32::MAX,
        others: u32::MAX,
        path,
    };
    check_every_change(&SIGNED_EVENT, &signed);
}

#[test]
fn one_walk_gives_what_the_check_and_prost_give_for_each_changed_byte() {
    let expect_equal = |bytes: Bytes| {
        let expected = EVENT
            .check(&bytes, EVENT_BYTES_MAX)
            .and_then(|()| EVENT.decode::<pb::Event>(&bytes))
            .ok();
        let expected = expected.map(|event| {
            (
                event,
                split_around(&bytes, PAYLOAD_FIELD)[1],
                last_number(&bytes),
            )
        });
        let found =
            walk_event(&bytes).map(|found| (found.event, &bytes[found.payload], found.last_field));
        assert_eq!(found, expected, "{bytes:x?}");
    };
    let bytes = full_event().encode_to_vec();
    assert_eq!(
        walk_event(&bytes.clone().into()).unwrap().event,
        full_event()
    );
    for at in 0..bytes.len() {
        expect_equal(bytes[..at].to_vec().into());
        for value in 0..=u8::MAX {
            let mut changed = bytes.clone();
            changed[at] = value;
            expect_equal(changed.into());
        }
    }
}

#[test]
fn fields_of_a_later_version_need_only_their_framing() {
    let known = full_event().encode_to_vec();
    let with = |tail: &[u8]| check_event(&[&known, tail].concat()).ok();
    assert_eq!(
        with(&[0xd0, 1, 0, 0xda, 1, 1, 0xff, 0xda, 1, 0]),
        Some(known.len())
    );
    let descending = [0xd8, 1, 1, 0xd0, 1, 1];
    let second_title = [0xca, 1, 1, b'a', 0xd0, 1, 1];
    for tail in [
        &descending[..],
        &second_title,
        &[0xd0, 1],
        &[0xd0, 1, 0x81, 0],
        &[0xd5, 1, 0, 0, 0, 0],
    ] {
        assert_eq!(with(tail), None, "{tail:x?}");
    }
}

#[test]
fn payload_has_one_place_and_one_form() {
    let (before, payload, after) = (&[8, 1][..], &[0xa2, 1, 1, 7][..], &[0xaa, 1, 1, 9][..]);
    assert!(check_framing(&[before, payload, after].concat()).is_ok());
    let others = [
        [payload, before, after].concat(),
        [before, after, payload].concat(),
        [before, payload, after, after].concat(),
        [before, payload, payload, after].concat(),
        [before, &[0xa2, 1, 0], after].concat(),
        [before, &[0xa0, 1, 7], after].concat(),
        [before, &[0xa2, 1, 0x81, 0, 7], after].concat(),
    ];
    for other in others {
        assert!(check_framing(&other).is_err(), "{other:x?}");
    }
}

proptest! {
    #[test]
    fn spliced_bytes_get_the_verdict_of_encoding_again(
        at in any::<prop::sample::Index>(),
        removed in 0..4_usize,
        added in prop::collection::vec(prop::sample::select(vec![0_u8, 1, 0x10, 0x12, 0x30, 0x80, 0xff]), 0..4),
    ) {
        let mut bytes = full_event().encode_to_vec();
        let at = at.index(bytes.len());
        bytes.splice(at..bytes.len().min(at + removed), added);
        prop_assert!(agrees_with_encoding_again::<pb::Event>(&EVENT, &bytes));
    }
}
