//! Tests redrives of events whose sequence numbers were closed unused. No validator has verified such an
//! event before.

use cybermesh_effects::chain::{BEGIN_MS, genesis};
use cybermesh_effects::items::{event, signed, signed_with, with_payload};
use cybermesh_effects::proofs::History;
use cybermesh_effects::system_items::{chain_of, decide};
use cybermesh_effects::{Account, Setup, TestChain, codes};
use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_model::rows::Space;
use cybermesh_proto::Code;
use cybermesh_proto::audit::{AuditEntry, AuditLeaf};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::{Algorithm, MlDsa, SignatureCheck, Zip215Item};
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::message::pb::control::v1::redrive::Proof;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::wire::{decode_canonical, encode_canonical};

use crate::windows::limit_chunks;

const NOW: u64 = BEGIN_MS + 1000;

fn operator() -> Account {
    Account::new("svc", "acme", Role::Service, &[])
}

fn history(accounts: &[&Account]) -> History {
    let accounts = accounts.iter().map(|&one| one.clone()).collect();
    History::new(TestChain::new(&Setup { accounts, ..Setup::default() }))
}

fn code(history: &mut History, now: u64, item: Item) -> Code {
    codes(&history.block(now, vec![item]))[0]
}

/// Returns a history whose stream has closed gaps. Audit leaves 1 and 2 report them, leaf 3 closes
/// 1–1024 with a bitmap (5 and 6 are used), and leaf 4 closes 1025–264192 without a bitmap.
fn with_gaps() -> (History, Account) {
    let det = Account::producer("det-1", "acme");
    let mut history = history(&[&det, &operator()]);
    let item_for = |seq, at| signed(&det, &event(&det, 0, seq, at, "mailbox", "x@y"));
    history.block(NOW - 1, vec![limit_chunks(&history.fixture, 1)]);
    let far = 1 << 40;
    let first = history.block(NOW, [5, 264_193, far].map(|seq| item_for(seq, NOW)).into());
    assert_eq!(codes(&first), [Code::EventApplied, Code::EventApplied, Code::EventWindowFull]);
    for (seq, after) in [(6, 400_000), (far, 600_000)] {
        let applied = history.block(NOW + after, vec![item_for(seq, NOW + after)]);
        assert_eq!(codes(&applied), [Code::EventApplied]);
    }
    history.block(NOW + 600_001, vec![]);
    (history, det)
}

fn entries(history: &History) -> Vec<AuditEntry> {
    history.audit.iter().map(|leaf| decode_canonical::<AuditLeaf>(leaf).unwrap().entry).collect()
}

#[test]
fn closed_seq_can_be_redriven_only_if_unused() {
    let (mut history, det) = with_gaps();
    let entries = entries(&history);
    assert_eq!(entries.len(), 6, "{entries:?}");
    assert!(matches!(entries[1], AuditEntry::Gap(_)), "{entries:?}");
    let AuditEntry::GapClosed(with_bitmap) = &entries[3] else { panic!("{entries:?}") };
    let AuditEntry::GapClosed(range) = &entries[4] else { panic!("{entries:?}") };
    assert_eq!(
        (with_bitmap.first.get(), with_bitmap.last.get(), with_bitmap.bitmap.is_some()),
        (1, 1024, true)
    );
    assert_eq!((range.first.get(), range.last.get(), range.bitmap), (1025, 264_192, None));
    let now = NOW + 1_300_000;
    let (yes, no) = (Code::RedriveApplied, Code::RedriveProof);
    let cases = [
        (3, 0, 1, yes),
        (3, 0, 4, yes),
        (3, 0, 5, no),
        (3, 0, 6, no),
        (3, 0, 7, yes),
        (3, 0, 1024, yes),
        (3, 0, 1025, no),
        (3, 1, 1, no),
        (4, 0, 1023, no),
        (4, 0, 1025, yes),
        (4, 0, 264_192, yes),
        (4, 0, 264_193, no),
        (4, 1, 1025, no),
        (1, 0, 8, no),
        (2, 0, 1026, no),
        (3, 0, i64::MAX as u64, no),
    ];
    for (leaf, stream, seq, expected) in cases {
        let origin = signed(&det, &event(&det, stream, seq, now, "user", &format!("{leaf}-{stream}-{seq}")));
        let redrive = history.redrive(&operator(), &origin, 0, Proof::Gap(history.gap(leaf)));
        assert_eq!(code(&mut history, now, redrive), expected, "leaf {leaf}, stream {stream}, seq {seq}");
    }
    assert_eq!(history.fixture.rows(Space::Subjects).len(), 6);
}

#[test]
fn closed_seq_accepts_only_the_first_redrive() {
    let (mut history, det) = with_gaps();
    let now = NOW + 1_300_000;
    let origins = ["mallory", "eve"].map(|name| signed(&det, &event(&det, 0, 7, now, "user", name)));
    let proof = || Proof::Gap(history.gap(3));
    let items: Vec<_> =
        origins.iter().map(|origin| history.redrive(&operator(), origin, 0, proof())).collect();
    let third = history.redrive(&operator(), &origins[1], 1, proof());
    let applied = history.block(now, [items, vec![third]].concat());
    assert_eq!(codes(&applied), [Code::RedriveApplied, Code::RedriveRepeated, Code::RedriveRepeated]);
    let applied = history.block(now + 1, origins.to_vec());
    assert_eq!(codes(&applied), [Code::EventSeqUsed; 2], "a closed number accepts no direct event");
}

#[test]
fn a_gap_proof_of_another_producer_or_an_altered_leaf_proves_nothing() {
    let (mut history, det) = with_gaps();
    let now = NOW + 1_300_000;
    let good = history.gap(3);
    let forged = {
        let mut leaf: AuditLeaf = decode_canonical(&good.leaf).unwrap();
        let AuditEntry::GapClosed(range) = &mut leaf.entry else { panic!() };
        range.bitmap = None;
        pb::GapProof { leaf: encode_canonical(&leaf), ..good.clone() }
    };
    let wrong_index = pb::GapProof { index: 4, ..good.clone() };
    let no_leaf = pb::GapProof { leaf: vec![1, 2, 3], ..good.clone() };
    for proof in [forged, wrong_index, no_leaf] {
        let origin = signed(&det, &event(&det, 0, 7, now, "user", "mallory"));
        let redrive = history.redrive(&operator(), &origin, 0, Proof::Gap(proof));
        assert_eq!(code(&mut history, now, redrive), Code::RedriveProof);
    }
    for height in [history.height() + 1, i64::MAX as u64] {
        let origin = signed(&det, &event(&det, 0, 7, now, "user", "mallory"));
        let proof = pb::GapProof { height, ..good.clone() };
        let redrive = history.redrive(&operator(), &origin, 0, Proof::Gap(proof));
        assert_eq!(code(&mut history, now, redrive), Code::RedriveRootUnknown);
    }
    let outsider = Account::producer("det-2", "acme");
    let origin = signed(&outsider, &event(&outsider, 0, 7, now, "user", "mallory"));
    let redrive = history.redrive(&operator(), &origin, 0, Proof::Gap(good));
    assert_eq!(code(&mut history, now, redrive), Code::RedriveProof);
}

/// Refuses every ML-DSA signature.
struct NoPostQuantum;

impl SignatureCheck for NoPostQuantum {
    fn ed25519_zip215(&self, item: Zip215Item<'_>) -> bool {
        AcceptAll.ed25519_zip215(item)
    }

    fn ed25519_strict(&self, key: &[u8; 32], message: &[u8], signature: &[u8; 64]) -> bool {
        AcceptAll.ed25519_strict(key, message, signature)
    }

    fn ml_dsa(&self, _level: MlDsa, _key: &[u8], _message: &[u8], _signature: &[u8]) -> bool {
        false
    }

    fn ed25519_key_is_valid(&self, key: &[u8; 32]) -> bool {
        AcceptAll.ed25519_key_is_valid(key)
    }
}

#[test]
fn gap_redrive_verifies_the_event_signatures() {
    let (mut history, det) = with_gaps();
    let now = NOW + 1_300_000;
    let origin = signed(&det, &event(&det, 0, 7, now, "user", "mallory"));
    let half = signed_with(&det, &event(&det, 0, 8, now, "user", "mallory"), &[Algorithm::Ed25519]);
    let [full, lacking] =
        [&origin, &half].map(|one| history.redrive(&operator(), one, 0, Proof::Gap(history.gap(3))));
    let header = history.fixture.header(now);
    let applied = decide(&mut history.fixture.clone(), &header, vec![full.clone()], &NoPostQuantum).unwrap();
    assert_eq!(codes(&applied), [Code::RedriveRejected], "the ML-DSA signature is invalid");
    assert_eq!(
        codes(&history.block(now, vec![lacking, full])),
        [Code::RedriveRejected, Code::RedriveApplied]
    );
}

#[test]
fn an_event_above_the_limit_of_the_chain_does_not_come_in_by_a_redrive() {
    let det = Account::producer("det-1", "acme");
    let mut genesis = genesis(&Setup { accounts: vec![det.clone(), operator()], ..Setup::default() });
    genesis.limits.event_bytes = 1024;
    let mut history = History::new(chain_of(genesis));
    history.block(NOW - 1, vec![limit_chunks(&history.fixture, 1)]);
    let item_for = |seq, at| signed(&det, &event(&det, 0, seq, at, "mailbox", "x@y"));
    history.block(NOW, vec![item_for(2000, NOW)]);
    history.block(NOW + 600_000, vec![item_for(3000, NOW)]);
    history.block(NOW + 600_001, vec![]);
    let sized = |payload: usize| {
        with_payload(event(&det, 0, 7, NOW, "user", "mallory"), "text/plain", vec![b'x'; payload])
    };
    let bytes = |event: &Event| prost::Message::encoded_len(event);
    let fitting = 1024 - (bytes(&sized(500)) - 500);
    assert_eq!((bytes(&sized(fitting)), bytes(&sized(fitting + 1))), (1024, 1025));
    let ask = |attempt, event: &Event| {
        history.redrive(&operator(), &signed(&det, event), attempt, Proof::Gap(history.gap(1)))
    };
    let items = vec![ask(0, &sized(fitting + 1)), ask(1, &sized(fitting))];
    assert_eq!(codes(&history.block(NOW + 600_002, items)), [Code::RedriveRejected, Code::RedriveApplied]);
}
