//! The held-check: a function of bytes and registry at `reg`.
#![allow(clippy::unwrap_used, clippy::panic, missing_docs)]

mod common;

use common::{Book, admins, code, event_of, sensor, small_event};
use cybermesh_effects::items::{event, governance, signed, signed_with};
use cybermesh_effects::system_items::{administrators, report, two_votes};
use cybermesh_effects::{Account, BEGIN_MS, Setup, TestChain};
use cybermesh_mempool::{BatchDraft, CheckError, Lane};
use cybermesh_proto::agree::Item;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::event::v1::{CustodyHop, Event};
use cybermesh_proto::message::signature_list;
use cybermesh_proto::{BatchSeq, Code, Epoch, Height, ValidatorIndex};

fn sensor_7() -> Account {
    Account::new("sensor-7", "acme", Role::Producer, &["Anomaly.*"])
}

#[test]
fn a_registry_that_is_not_applied_here_yet_is_waited_for() {
    let person = sensor_7();
    let mut book = Book::new(&[&person], 4);
    let item = book.check(event_of(&person, 1, 4, 0)).unwrap();
    let batch = book.received(&book.batch(1, 1, 1000, vec![item]));
    book.applied = Height::new(999);
    assert_eq!(book.checker().check_batch(batch.clone()).unwrap_err(), CheckError::Wait(Height::new(1000)));
    book.applied = Height::new(1000);
    assert!(book.checker().check_batch(batch).is_ok());
}

#[test]
fn a_batch_is_judged_by_its_registry_and_not_by_the_height_of_who_judges() {
    let person = sensor_7();
    let mut book = Book::new(&[&person], 4);
    let item = book.check(event_of(&person, 1, 4, 0)).unwrap();
    let batch = book.received(&book.batch(1, 1, 1000, vec![item]));
    // The key ends right after; and two registry lags later nobody may name the batch any more.
    book.end_key(&person, 1001);
    for applied in [1000, 1001, 1255] {
        book.applied = Height::new(applied);
        assert!(book.checker().check_batch(batch.clone()).is_ok(), "{applied}");
    }
    book.applied = Height::new(1256);
    assert_eq!(code(book.checker().check_batch(batch)), Code::BatchRegistryAge);
}

#[test]
fn a_key_that_had_ended_at_reg_convicts_the_author() {
    let person = sensor_7();
    let mut book = Book::new(&[&person], 4);
    let item = book.check(event_of(&person, 1, 4, 0)).unwrap();
    let batch = book.received(&book.batch(1, 1, 1000, vec![item]));
    book.end_key(&person, 1000);
    assert_eq!(code(book.checker().check_batch(batch)), Code::AuthnDenyRevoked);
}

#[test]
fn one_bad_item_refuses_the_whole_batch_and_is_named() {
    let (person, stranger) = (sensor_7(), sensor("stranger", "acme"));
    let both = Book::new(&[&person, &stranger], 4);
    let items = [event_of(&person, 1, 4, 0), small_event(&stranger, 1, 4)];
    let items = items.map(|item| both.check(item).unwrap()).to_vec();
    let batch = both.batch(1, 1, 1000, items);
    let book = Book::new(&[&person], 4);
    match book.checker().check_batch(book.received(&batch)) {
        Err(CheckError::Refused(refusal)) => {
            assert_eq!(refusal.code, Code::AuthnDenyUnknownKey);
            assert!(refusal.note.starts_with("item 1:"), "{refusal}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn keys_of_another_role_or_with_a_half_missing_are_refused() {
    let person = sensor_7();
    let operator = Account::new("operator", "acme", Role::Service, &[]);
    let book = Book::new(&[&person, &operator], 4);
    assert_eq!(code(book.check(event_of(&operator, 1, 4, 0))), Code::AuthnDenyUnknownKey);
    let half =
        signed_with(&person, &event(&person, 0, 1, BEGIN_MS, "ip", "192.0.2.1"), &[Algorithm::Ed25519]);
    assert_eq!(code(book.check(half)), Code::AuthnDenyHalfMissing);
}

#[test]
fn what_the_executor_would_refuse_is_refused_at_the_door_but_not_in_a_batch() {
    let person = sensor_7();
    let mut book = Book::new(&[&person], 4);
    let mut foreign = event(&person, 0, 1, BEGIN_MS, "ip", "192.0.2.1");
    foreign.tenant = "other".into();
    assert_eq!(code(book.check(signed(&person, &foreign))), Code::AuthzDenyTenant);
    let mut verdict = event(&person, 0, 1, BEGIN_MS, "ip", "192.0.2.1");
    verdict.r#type = "Verdict.Confirm.v1".into();
    let verdict = signed(&person, &verdict);
    assert_eq!(code(book.check(verdict.clone())), Code::AuthzDenyType);

    // Another node's registry let it pass; ours at the same height is the same, so this one was packed by a liar.
    let liar = Account::new("sensor-7", "acme", Role::Producer, &["*", "Verdict.*"]);
    let item = Book::new(&[&liar], 4).check(verdict).unwrap();
    let batch = Book::new(&[&liar], 4).batch(1, 1, 1000, vec![item]);
    assert!(book.checker().check_batch(book.received(&batch)).is_ok());
    book.broken = true;
    assert!(matches!(book.checker().check_batch(book.received(&batch)), Err(CheckError::Unreadable(_))));
}

/// An event that a holder of evidence has signed, too, at a time that may be before that of the hop before.
fn in_custody(person: &Account, holder: &Account, times: [u64; 2]) -> Item {
    let mut event = event(person, 0, 1, BEGIN_MS, "ip", "192.0.2.1");
    let halves = || {
        holder.key.bundle.keys().iter().map(|key| (key.algorithm, vec![0; key.algorithm.signature_bytes()]))
    };
    event.custody = times
        .map(|at_ms| CustodyHop {
            kid: holder.kid().0.as_bytes().to_vec(),
            at_ms,
            note: "archived".into(),
            signatures: signature_list(holder.kid(), halves().collect()),
        })
        .to_vec();
    signed(person, &event)
}

#[test]
fn every_replica_refuses_a_batch_with_a_broken_chain_of_custody() {
    let (person, holder) = (sensor_7(), sensor("archive", "acme"));
    let book = Book::new(&[&person, &holder], 4);
    let sound = book.check(in_custody(&person, &holder, [1, 2])).unwrap();
    assert!(book.checker().check_batch(book.received(&book.batch(1, 1, 1000, vec![sound]))).is_ok());
    assert_eq!(code(book.check(in_custody(&person, &holder, [2, 1]))), Code::EventCustody);

    // A dishonest author checks nothing: here, it knows a holder that no other replica knows.
    let stranger = sensor("stranger", "acme");
    let liar = Book::new(&[&person, &stranger], 4);
    let forged = liar.check(in_custody(&person, &stranger, [1, 2])).unwrap();
    let batch = liar.batch(1, 1, 1000, vec![forged]);
    assert_eq!(code(book.checker().check_batch(book.received(&batch))), Code::EventCustody);
}

#[test]
fn an_event_whose_holder_ended_while_it_waited_taints_no_batch() {
    let (person, holder) = (sensor_7(), sensor("archive", "acme"));
    let mut book = Book::new(&[&person, &holder], 4);
    let item = book.check(in_custody(&person, &holder, [1, 2])).unwrap();
    book.end_key(&holder, 1001);
    book.applied = Height::new(1001);
    let (epoch, author) = (Epoch::ZERO, ValidatorIndex::default());
    let parcel = BatchDraft { epoch, author, reg: book.applied, items: vec![item] };
    let drafted = book.checker().recheck(&parcel, BatchSeq::new(1)).unwrap();
    assert!(drafted.unsigned.is_none());
    assert_eq!(drafted.refused[0].1.code, Code::EventCustody);
}

#[test]
fn a_refusal_for_tenant_or_network_names_both_of_them() {
    let person = sensor_7();
    let book = Book::new(&[&person], 4);
    let note = |change: fn(&mut Event)| {
        let mut event = event(&person, 0, 1, BEGIN_MS, "ip", "192.0.2.1");
        change(&mut event);
        match book.check(signed(&person, &event)) {
            Err(CheckError::Refused(refusal)) if refusal.code == Code::AuthzDenyTenant => refusal.note,
            other => panic!("{other:?}"),
        }
    };
    let tenant = note(|event| event.tenant = "other".into());
    assert!(tenant.contains("\"other\"") && tenant.contains("\"acme\""), "{tenant}");
    let network = note(|event| event.network = "staging".into());
    assert!(network.contains("\"staging\"") && network.contains(&book.rules.network), "{network}");
}

#[test]
fn a_revoked_key_is_told_from_one_that_was_never_registered() {
    let (person, stranger) = (sensor_7(), sensor("stranger", "acme"));
    let mut book = Book::new(&[&person], 4);
    book.end_key(&person, 900);
    assert_eq!(code(book.check(event_of(&person, 1, 4, 0))), Code::AuthnDenyRevoked);
    assert_eq!(code(book.check(small_event(&stranger, 1, 4))), Code::AuthnDenyUnknownKey);
}

#[test]
fn a_batch_whose_administrators_are_not_kept_any_more_is_too_old() {
    let mut book = Book::new(&[], 4);
    let action = administrators(2, &["admin-1", "admin-2"].map(cybermesh_fixtures::fake::bundle));
    let item = book.check(governance(book.rules.chain, 2000, 1, action, &["admin-1", "admin-2"])).unwrap();
    let batch = book.received(&book.batch(1, 1, 1000, vec![item]));
    book.administrators = None;
    assert_eq!(code(book.checker().check_batch(batch)), Code::BatchRegistryAge);
}

#[test]
fn an_event_above_the_limit_of_this_chain_is_refused() {
    let person = sensor_7();
    let mut book = Book::new(&[&person], 4);
    let item = event_of(&person, 1, 4, 5000);
    assert!(book.check(item.clone()).is_ok());
    book.rules.limits.event_bytes = 4096;
    assert_eq!(code(book.check(item)), Code::EventTooLarge);
}

#[test]
fn a_batch_above_its_authors_part_of_a_block_is_refused_after_the_set_has_grown() {
    let person = sensor_7();
    let mut book = Book::new(&[&person], 4);
    book.hand_over(900, 64);
    let items: Vec<_> = (1..=5).map(|seq| book.check(event_of(&person, seq, 4, 60_000)).unwrap()).collect();
    let batch = |epoch, items| book.received(&book.batch_of(epoch, 1, 1, 1000, items));
    let (old, new) = (book.committees[0].committee.epoch, book.committees[1].committee.epoch);
    // One of 64 may have 256 KiB, one of 4 a whole MiB.
    assert!(book.checker().check_batch(batch(old, items.clone())).is_ok());
    assert_eq!(code(book.checker().check_batch(batch(new, items.clone()))), Code::BatchItems);
    assert!(book.checker().check_batch(batch(new, items[..4].to_vec())).is_ok());
}

#[test]
fn governance_takes_the_administrators_of_reg() {
    let mut book = Book::new(&[], 4);
    let action = administrators(2, &["admin-1", "admin-2"].map(cybermesh_fixtures::fake::bundle));
    let transaction = governance(book.rules.chain, 2000, 1, action, &["admin-1", "admin-2"]);
    assert_eq!(book.check(transaction.clone()).unwrap().lane(), Lane::System);
    book.administrators = admins(&["admin-1", "admin-2", "admin-3"], 3);
    assert_eq!(code(book.check(transaction.clone())), Code::GovernanceQuorum);
    book.administrators = admins(&["admin-1", "admin-4"], 1);
    assert_eq!(code(book.check(transaction)), Code::AuthnDenyUnknownKey);
}

#[test]
fn evidence_and_reports_count_from_the_beginning_of_their_epoch_until_a_registry_lag_after_its_end() {
    let world = TestChain::new(&Setup::default());
    let mut book = Book::new(&[], 4);
    book.hand_over(900, 4);
    let (misdeed, words) = (two_votes(&world, 2, 0, 5), report(&world, 1, 1, &[(0, 0, 1)]));
    for item in [misdeed, words] {
        let at = |reg| book.checker().check_items(vec![item.clone()], Height::new(reg)).pop().unwrap();
        assert_eq!(at(1000).unwrap().lane(), Lane::System);
        assert!(at(1000).is_ok());
    }
    book.applied = Height::new(1029);
    let late =
        |reg| book.checker().check_items(vec![two_votes(&world, 2, 0, 5)], Height::new(reg)).pop().unwrap();
    assert!(late(1028).is_ok());
    assert_eq!(code(late(1029)), Code::BatchEvidenceAge);
    let early =
        |reg| book.checker().check_items(vec![two_votes(&world, 2, 1, 5)], Height::new(reg)).pop().unwrap();
    assert!(early(900).is_ok());
    assert_eq!(code(early(899)), Code::EpochOther);
}
