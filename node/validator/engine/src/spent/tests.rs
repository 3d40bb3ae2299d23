//! Tests of the replay protection, with a real state store.

use cybermesh_blocks::{BlockShape, TestBlock, block_with_state};
use cybermesh_fixtures::events::{anomaly, bundle, signed, signed_redrive};
use cybermesh_fixtures::keys::NamedSigner;
use cybermesh_keys::Signer as _;
use cybermesh_model::rows::PrincipalRow;
use cybermesh_model::view::Writes;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{
    self as control, GapProof, GovernanceTransaction, Redrive, RevokePrincipal,
};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::wire::encode_canonical;
use prost::Message as _;

use super::*;
use crate::test_node::TestNode;

fn decide(node: &mut TestNode, items: &[Item]) {
    let batch = node.batch_of(1, 1, items.to_vec());
    node.apply_first_with(&[batch]);
}

fn block_writing(node: &TestNode, writes: Writes) -> TestBlock {
    let state = &node.shared.state;
    let tree = state
        .current()
        .tree()
        .update(&writes, |_| Digest::ZERO)
        .unwrap();
    block_with_state(state, &node.owner(), &BlockShape::default(), writes, tree)
}

/// Commits a block that writes these rows.
fn write_rows(node: &mut TestNode, writes: Writes) {
    let block = block_writing(node, writes);
    node.state
        .as_mut()
        .unwrap()
        .commit(&block.commit())
        .unwrap();
}

fn spent(node: &TestNode, item: &CheckedItem) -> Spent {
    check(
        &node.shared.state,
        node.shared.genesis.chain(),
        item,
        &mut FreshSeqs::default(),
    )
    .unwrap()
}

/// Returns "admitted", "known", or the name of the refusal's code.
fn answer(node: &TestNode, item: Item) -> &'static str {
    match spent(node, &node.checked(item)) {
        Spent::No => "admitted",
        Spent::Decided => "known",
        Spent::Refused(refusal) => refusal.code.name(),
    }
}

fn refusal(node: &TestNode, item: &CheckedItem) -> Refusal {
    let Spent::Refused(refusal) = spent(node, item) else {
        panic!("the item is not refused")
    };
    refusal
}

fn event(node: &TestNode, stream: u32, seq: u64) -> Item {
    ItemKind::Event
        .item(signed(
            &Event {
                stream,
                seq,
                ..anomaly(&node.producer, seq % 1_000_000)
            },
            &node.producer,
        ))
        .unwrap()
}

#[test]
fn jump_is_admitted_and_a_stream_beyond_the_limit_is_not() {
    let mut node = TestNode::new();
    // A producer may have 64 streams, so the block rejects the event of the 65th.
    let events: Vec<_> = (0..=64)
        .map(|stream| event(&node, stream, 1 << 40))
        .collect();
    decide(&mut node, &events);

    assert_eq!(answer(&node, event(&node, 0, 1 << 40)), "known");
    assert_eq!(
        answer(&node, event(&node, 0, 1)),
        "admitted",
        "a number below the jump"
    );
    assert_eq!(
        answer(&node, event(&node, 0, 1 << 50)),
        "admitted",
        "a second jump"
    );
    assert_eq!(
        answer(&node, event(&node, 64, 1 << 40)),
        "event.too_many_streams"
    );
}

/// Returns the revocation of an unknown user, which these administrators have signed.
fn revocation(node: &TestNode, signers: &[&str]) -> Item {
    let transaction = GovernanceTransaction {
        chain: node.shared.genesis.chain().0.as_bytes().to_vec(),
        valid_until_ms: clock::now().ms() + 86_400_000,
        nonce: vec![0; 16],
        reason: "stolen".into(),
        action: Some(Action::RevokePrincipal(RevokePrincipal {
            name: "user:sso/eve".into(),
        })),
    };
    let mut bytes = control::SignedGovernance {
        transaction: transaction.encode_to_vec(),
        signatures: Vec::new(),
    }
    .encode_to_vec();
    for name in signers {
        let signer = NamedSigner::validator(name);
        let motion = SignedGovernance::decode_proposed(&bytes).unwrap();
        let signatures = signer.sign(&motion.signing_bytes()).unwrap();
        bytes = motion.signed_by(signer.key_list().kid(), signatures);
    }
    ItemKind::Governance.item(bytes).unwrap()
}

#[test]
fn revocation_without_room_is_admitted_only_with_a_quorum() {
    let mut node = TestNode::new();
    assert_eq!(answer(&node, revocation(&node, &["admin-1"])), "admitted");

    let principals = (0..10_000).map(|number| {
        let key = keys::by_name(Space::Principals, &format!("user:sso/{number:05}"));
        (key, Some(encode_canonical(&PrincipalRow::default())))
    });
    write_rows(&mut node, principals.collect());

    assert_eq!(
        answer(&node, revocation(&node, &["admin-1"])),
        "governance.quorum_lost"
    );
    assert_eq!(
        answer(&node, revocation(&node, &["admin-1", "admin-2"])),
        "admitted"
    );
}

fn bundle_of(node: &TestNode, seqs: std::ops::RangeInclusive<u64>) -> Item {
    let events: Vec<_> = seqs.map(|seq| anomaly(&node.producer, seq)).collect();
    ItemKind::Event
        .item(bundle(&node.producer, &events))
        .unwrap()
}

#[test]
fn bundle_is_admitted_only_with_an_unused_number() {
    let mut node = TestNode::new();
    let decided = [1..=3, 4..=5, 7..=9].map(|seqs| bundle_of(&node, seqs));
    decide(&mut node, &decided);

    assert_eq!(answer(&node, bundle_of(&node, 1..=3)), "known");
    assert_eq!(
        answer(&node, bundle_of(&node, 2..=5)),
        "known",
        "two bundles have decided these events"
    );
    assert_eq!(
        answer(&node, bundle_of(&node, 4..=8)),
        "admitted",
        "number 6 is unused"
    );
    assert_eq!(
        answer(&node, bundle_of(&node, 8..=10)),
        "admitted",
        "number 10 is unused"
    );

    // The second event differs from the one that has used its number.
    let mut events = [1, 2, 3].map(|seq| anomaly(&node.producer, seq));
    events[1].severity_id = 1;
    let item = node.checked(
        ItemKind::Event
            .item(bundle(&node.producer, &events))
            .unwrap(),
    );
    let refusal = refusal(&node, &item);
    assert_eq!((refusal.code, refusal.event), (Code::EventSeqUsed, Some(1)));
    assert!(
        refusal
            .note
            .starts_with("event 2 of 3: seq 2 of stream 0 is used"),
        "{refusal}"
    );
}

#[test]
fn full_window_admits_only_unused_numbers_of_its_bitmaps_until_the_wait_ends() {
    let mut node = TestNode::new();
    let Parameters {
        chunks_max, gap_ms, ..
    } = Parameters::default();
    let passed_ms = clock::now().ms();
    // The window is full. Its only stored bitmap covers 2,049 to 3,072, of which 3,072 is used.
    let stream = Stream {
        top: 3072,
        chunks: chunks_max + 1,
        passed_ms,
        ..Stream::default()
    };
    let mut chunk = Chunk::new(passed_ms, 0);
    chunk.set(1023);
    let producer = ProducerId {
        tenant: "acme",
        kid: node.producer.key_list().kid(),
    };
    let writes = vec![
        (keys::stream(producer, 0), Some(encode_canonical(&stream))),
        (keys::chunk(producer, 0, 2), Some(encode_canonical(&chunk))),
    ];
    write_rows(&mut node, writes);

    assert_eq!(
        answer(&node, bundle_of(&node, 2047..=2048)),
        "event.window_full"
    );
    assert_eq!(answer(&node, bundle_of(&node, 2048..=2049)), "admitted");
    assert_eq!(
        answer(&node, bundle_of(&node, 3072..=3072)),
        "event.seq_used"
    );
    assert_eq!(
        answer(&node, bundle_of(&node, 3072..=3073)),
        "event.window_full"
    );

    // The window may close its oldest holes after `gap_ms`.
    let item = bundle_of(&node, 3073..=3074);
    let mut fresh = FreshSeqs::default();
    let mut outcome_after = |ms| {
        bundle_outcome(
            &node.shared.state,
            item.bundle().unwrap(),
            passed_ms + ms,
            &mut fresh,
        )
        .unwrap()
    };
    let code = Code::EventWindowFull;
    assert_eq!(
        outcome_after(0),
        Some(NoEffect {
            code,
            retry_after_ms: Some(gap_ms)
        })
    );
    assert_eq!(
        outcome_after(gap_ms - 1),
        Some(NoEffect {
            code,
            retry_after_ms: Some(1)
        })
    );
    assert_eq!(outcome_after(gap_ms), None);

    let dense = encode_canonical(&Stream { full: 1, ..stream });
    write_rows(&mut node, vec![(keys::stream(producer, 0), Some(dense))]);
    assert_eq!(
        answer(&node, item),
        "admitted",
        "a full bitmap does not count"
    );
}

#[test]
fn bundle_is_deferred_and_not_called_used_while_its_tenant_has_no_budget_of_lookups() {
    let mut node = TestNode::new();
    let producer = ProducerId {
        tenant: "acme",
        kid: node.producer.key_list().kid(),
    };
    let mut chunk = Chunk::new(0, 0);
    chunk.set(0);
    let stream = Stream {
        top: 1,
        chunks: 1,
        ..Stream::default()
    };
    let mut writes = vec![
        (keys::stream(producer, 0), Some(encode_canonical(&stream))),
        (keys::chunk(producer, 0, 0), Some(encode_canonical(&chunk))),
    ];
    // Each flush adds a run to the index, and a lookup in many runs uses the tenant's budget.
    for _ in 0..40 {
        write_rows(&mut node, std::mem::take(&mut writes));
        node.shared.state.flush_index().unwrap();
    }

    let item = node.checked(bundle_of(&node, 1..=1));
    let mut refusals = (0..10_000).map(|_| refusal(&node, &item));
    assert_eq!(refusals.next().unwrap().code, Code::EventSeqUsed);
    let deferred = refusals
        .find(|refusal| refusal.code != Code::EventSeqUsed)
        .unwrap();
    assert_eq!(deferred.code, Code::MempoolFull);
    assert!(deferred.retry_after_ms.is_some());
}

#[test]
fn replays_of_an_old_bundle_use_up_the_budget_of_lookups() {
    let mut node = TestNode::new();
    let decided = [bundle_of(&node, 1..=256)];
    decide(&mut node, &decided);
    // Each event now costs a read of the index's only run.
    node.shared.state.flush_index().unwrap();

    let item = node.checked(bundle_of(&node, 1..=256));
    assert!(matches!(spent(&node, &item), Spent::Decided));
    let deferred = (0..2000)
        .map(|_| spent(&node, &item))
        .find(|answer| !matches!(answer, Spent::Decided));
    let Some(Spent::Refused(deferred)) = deferred else {
        panic!("the replays are free")
    };
    assert_eq!(deferred.code, Code::MempoolFull);
    assert!(deferred.retry_after_ms.is_some());
}

/// Returns a redrive that an operator of acme signs, with a proof of a gap at `height`.
fn redrive(node: &TestNode, tenant: &str, attempt: u32, height: u64) -> Item {
    let redrive = Redrive {
        chain: node.shared.genesis.chain().0.as_bytes().to_vec(),
        operator: node.service.key_list().kid().0.as_bytes().to_vec(),
        origin: signed(
            &Event {
                tenant: tenant.into(),
                ..anomaly(&node.producer, 1)
            },
            &node.producer,
        ),
        attempt,
        migration: None,
        proof: Some(Proof::Gap(GapProof {
            height,
            index: 1,
            ..GapProof::default()
        })),
    };
    ItemKind::Redrive
        .item(signed_redrive(&redrive, &node.service))
        .unwrap()
}

#[test]
fn operator_learns_nothing_about_the_redrives_of_another_tenant() {
    let mut node = TestNode::new();
    let kid = node.producer.key_list().kid();
    let done = encode_canonical(&Redriven {
        attempts: 1,
        applied: 1,
    });
    let row = |tenant| {
        (
            keys::redriven(ProducerId { tenant, kid }, 0, 1),
            Some(done.clone()),
        )
    };
    write_rows(&mut node, vec![row("acme"), row("globex")]);

    assert_eq!(
        answer(&node, redrive(&node, "acme", 0, 0)),
        "redrive.repeated"
    );
    assert_eq!(answer(&node, redrive(&node, "globex", 0, 0)), "admitted");
}

#[test]
fn redrive_that_used_no_attempt_is_readmitted_only_when_its_root_is_known() {
    let mut node = TestNode::new();
    let wrong_attempt = redrive(&node, "acme", 1, 0);
    let foreign = redrive(&node, "globex", 0, 0);
    let root_still_unknown = redrive(&node, "acme", 0, 9);
    let root_now_known = redrive(&node, "acme", 0, 0);
    let ordered = [
        &wrong_attempt,
        &foreign,
        &root_still_unknown,
        &root_now_known,
    ]
    .map(Item::clone);
    decide(&mut node, &ordered);

    assert_eq!(answer(&node, wrong_attempt), "known");
    assert_eq!(answer(&node, foreign), "authz.deny.tenant");
    assert_eq!(answer(&node, root_still_unknown), "redrive.root_unknown");
    assert_eq!(answer(&node, root_now_known), "admitted");

    let never_ordered = redrive(&node, "acme", 0, 1);
    assert_eq!(answer(&node, never_ordered), "admitted");
}
