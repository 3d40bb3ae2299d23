//! Tests of bundles, which the pool treats as one item while its limits count their events.

use std::ops::RangeInclusive;

use cybermesh_effects::Account;
use cybermesh_effects::items::{bundle, with_payload};
use cybermesh_mempool::{
    Admission, Availability, BlockSummary, CheckError, CheckedBatch, DiskSpace, Effect, Input,
    ItemOutcome, Lane,
};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{BlockId, Code, Digest, Epoch, Refusal};

use crate::common::driver::Driver;
use crate::common::severity::{CRITICAL, FATAL, HIGH, INFORMATIONAL, LOW, MEDIUM};
use crate::common::{
    Node, TestRegistry, code, detector, event_of, events, first_event, refusal_code, test_detector,
};

fn plain(account: &Account, seqs: RangeInclusive<u64>) -> Item {
    bundle(account, &events(account, seqs))
}

/// Returns a peer's batch of `count` copies of a bundle of 256 tiny events.
fn tiny_events(
    registry: &TestRegistry,
    epoch: Epoch,
    author: u16,
    number: u64,
    count: usize,
) -> CheckedBatch {
    let item = registry.check(plain(&test_detector(), 1..=256)).unwrap();
    registry.batch_of(epoch, author, number, 1000, vec![item; count])
}

/// Returns the refusal of a bundle of four events, of which `change` has spoilt the third.
fn refusal_of_third_event(change: fn(Event) -> Event) -> Refusal {
    let account = test_detector();
    let mut registry = TestRegistry::new(&[&account], 4);
    registry.rules.limits.event_bytes = 4096;
    let mut events = events(&account, 1..=4);
    events[2] = change(events[2].clone());

    match registry.check(bundle(&account, &events)) {
        Err(CheckError::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    }
}

#[test]
fn forbidden_event_fails_its_bundle_and_is_named() {
    let refusal = refusal_of_third_event(|event| Event {
        r#type: "Rule.Allow.v1".into(),
        ..event
    });
    assert_eq!(
        (refusal.code, refusal.event),
        (Code::AuthzDenyType, Some(2))
    );
    assert_eq!(refusal.note, "event 3 of 4: the key may not sign this type");
}

#[test]
fn oversized_event_fails_its_bundle_and_is_named() {
    let refusal = refusal_of_third_event(|event| with_payload(event, "text/plain", vec![0; 5000]));
    assert_eq!(
        (refusal.code, refusal.event),
        (Code::EventTooLarge, Some(2))
    );
    assert!(refusal.note.starts_with("event 3 of 4: "), "{refusal}");
}

#[test]
fn bundle_that_might_not_fit_a_batch_is_refused() {
    let account = test_detector();
    let registry = TestRegistry::new(&[&account], 4);
    let large: Vec<_> = events(&account, 1..=4)
        .into_iter()
        .map(|event| with_payload(event, "text/plain", vec![0; 60_000]))
        .collect();

    assert!(registry.check(bundle(&account, &large[..3])).is_ok());
    assert_eq!(
        code(registry.check(bundle(&account, &large))),
        Code::EventTooLarge
    );
}

/// Returns the lane of a bundle whose events have these severities.
fn lane_of(severities: &[u32]) -> Lane {
    let account = test_detector();
    let mut events = events(&account, 1..=severities.len() as u64);
    for (event, severity) in events.iter_mut().zip(severities) {
        event.severity_id = *severity;
    }
    TestRegistry::new(&[&account], 4)
        .check(bundle(&account, &events))
        .unwrap()
        .lane()
}

#[test]
fn bundle_takes_the_lane_of_its_most_urgent_event() {
    assert_eq!(lane_of(&[INFORMATIONAL, CRITICAL, MEDIUM]), Lane::Critical);
    assert_eq!(lane_of(&[INFORMATIONAL, LOW, HIGH]), Lane::High);
    assert_eq!(lane_of(&[INFORMATIONAL, INFORMATIONAL, LOW]), Lane::Low);
}

#[test]
fn all_large_bundles_share_one_lane() {
    let mut severities = [MEDIUM; 16];
    severities[3] = FATAL;
    assert_eq!(lane_of(&severities[..15]), Lane::Critical);
    assert_eq!(lane_of(&severities), Lane::Normal);
}

fn operator(tenant: &str) -> Account {
    Account::new(
        &format!("operator-of-{tenant}"),
        tenant,
        Role::Producer,
        &["Rule.*"],
    )
    .ed25519_only()
}

/// Returns a bundle with one event of each type, from sequence number `first` on.
fn commands(account: &Account, first: u64, types: &[&str], payload: usize) -> Item {
    let events = events(account, first..=first + 255)
        .into_iter()
        .zip(types)
        .map(|(event, name)| {
            with_payload(
                Event {
                    r#type: (*name).into(),
                    ..event
                },
                "text/plain",
                vec![0; payload],
            )
        });
    bundle(account, &events.collect::<Vec<_>>())
}

/// Returns a bundle of lifts that takes over a third of a tenant's part of the system lane.
fn large_lifts(account: &Account, number: u64) -> Item {
    commands(account, 1 + 15 * number, &["Rule.Lift.v1"; 15], 500)
}

#[test]
fn only_a_small_bundle_of_nothing_but_remedies_takes_the_system_lane() {
    let account = operator("acme");
    let registry = TestRegistry::new(&[&account], 4);
    let lane = |types: &[&str], payload| {
        registry
            .check(commands(&account, 1, types, payload))
            .unwrap()
            .lane()
    };

    assert_eq!(lane(&["Rule.Suspend.v1", "Rule.Lift.v1"], 10), Lane::System);
    assert_eq!(lane(&["Rule.Lift.v1"; 15], 10), Lane::System);
    assert_eq!(lane(&["Rule.Lift.v1"; 16], 10), Lane::Normal);
    assert_eq!(lane(&["Rule.Lift.v1", "Rule.Allow.v1"], 10), Lane::Normal);
}

#[test]
fn flood_of_lifts_leaves_the_system_lane_to_the_kill_switch_of_another_tenant() {
    let flooder = operator("acme");
    let other = operator("globex");
    let mut node = Node::new(&[&flooder, &other]);
    for number in 0..200 {
        assert_eq!(
            node.submit(large_lifts(&flooder, number)),
            Admission::Accepted
        );
    }
    assert_eq!(
        node.submit(commands(&other, 1, &["Rule.Suspend.v1"], 10)),
        Admission::Accepted
    );

    let items = node.pack().unwrap().items();
    let producers: Vec<_> = items
        .iter()
        .map(|item| first_event(item).producer())
        .collect();
    assert_eq!(producers, [flooder.kid(), flooder.kid(), other.kid()]);
}

#[test]
fn flood_of_lifts_leaves_the_system_lane_to_the_kill_switch_of_a_colleague() {
    let flooder = operator("acme");
    let colleague = Account::new("on-call", "acme", Role::Producer, &["Rule.*"]).ed25519_only();
    let mut node = Node::new(&[&flooder, &colleague]);
    for seq in 1..=200 {
        assert_eq!(
            node.submit(commands(&flooder, seq, &["Rule.Lift.v1"], 10)),
            Admission::Accepted
        );
    }
    assert!(
        node.pool.load().lanes.contains_key(&Lane::High),
        "the lifts exceed the tenant's share"
    );
    node.submit(commands(&colleague, 1, &["Rule.Suspend.v1"], 10));

    let items = node.pack().unwrap().items();
    assert_eq!(
        first_event(items.last().unwrap()).producer(),
        colleague.kid()
    );
}

#[test]
fn sender_that_keeps_four_system_batches_undecided_delays_the_kill_switch_by_one_block() {
    let flooder = operator("acme");
    let other = operator("globex");
    let mut node = Node::new(&[&flooder, &other]);
    for seq in 1..=4 {
        node.submit(commands(&flooder, seq, &["Rule.Lift.v1"], 10));
        node.pack().unwrap();
    }
    node.submit(commands(&other, 1, &["Rule.Suspend.v1"], 10));
    assert!(node.pack().is_none());

    node.apply(&[], Code::EventApplied);
    assert_eq!(
        first_event(&node.pack().unwrap().items()[0]).producer(),
        other.kid()
    );
}

#[test]
fn surplus_lifts_stay_out_of_the_system_lane_after_a_second_check() {
    let flooder = operator("acme");
    let other = operator("globex");
    let mut node = Node::new(&[&flooder, &other]);
    for seq in 1..=8 {
        node.submit(large_lifts(&flooder, seq - 1));
        node.wait(1_000_000);
        // The signer checks a bundle with a chain of custody again.
        let draft = node.pool.pack(node.now).unwrap();
        let checked = draft
            .items
            .iter()
            .map(|item| node.registry.check(item.item().clone()).unwrap());
        let batch = node
            .registry
            .batch(0, seq, draft.reg.get(), checked.collect());
        node.pool.add_own_batch(node.now, &batch);
    }

    node.number = 8;
    node.submit(commands(&other, 1, &["Rule.Suspend.v1"], 10));
    assert_eq!(
        first_event(&node.pack().unwrap().items()[0]).producer(),
        other.kid()
    );
}

#[test]
fn low_disk_admits_128_lifts_of_a_key_until_it_has_had_space_again() {
    let account = operator("acme");
    let mut node = Driver::new();
    node.registry.register(&account, 0);
    node.run(Input::Disk(DiskSpace::Low));
    let admit = |node: &mut Driver, seq| {
        let item = commands(&account, seq, &["Rule.Lift.v1"], 10);
        let lift = node.registry.check(item).unwrap();
        let outcome = ItemOutcome {
            id: lift.id(),
            codes: vec![Code::EventApplied],
            batch: 0,
        };
        let admission = node.admit(lift);
        let block = node.block(1000 + seq, &[]);
        node.run(Input::Applied(BlockSummary::new(&block), vec![outcome]));
        admission
    };

    for seq in 1..=128 {
        assert_eq!(admit(&mut node, seq), Admission::Accepted);
    }
    assert_eq!(
        refusal_code(admit(&mut node, 129)),
        Some(Code::NodeDiskFull)
    );
    node.run(Input::Disk(DiskSpace::Ample));
    node.run(Input::Disk(DiskSpace::Low));
    assert_eq!(admit(&mut node, 130), Admission::Accepted);
}

#[test]
fn lifts_work_on_a_low_disk_but_cannot_use_up_its_reserve() {
    let (flooder, colleague) = (operator("acme"), operator("globex"));
    let mut node = Driver::new();
    node.registry.register(&flooder, 0);
    node.registry.register(&colleague, 0);
    node.run(Input::Disk(DiskSpace::Low));

    let lift = |node: &Driver, account, seq| {
        let item = commands(account, seq, &["Rule.Lift.v1"], 10);
        node.registry.check(item).unwrap()
    };
    let is_vote = |effect: &Effect| matches!(effect, Effect::BatchesAvailable(_));
    let gets_a_vote = |node: &mut Driver, height, author, items| {
        let batch = node.registry.batch(author, height, 1000, items);
        node.push(&batch);
        let effects = node.run(Input::Fetch(node.block(height, &[&batch]), None));
        effects.iter().any(is_vote)
    };
    assert_eq!(node.admit(lift(&node, &flooder, 500)), Admission::Accepted);

    // A peer with a free disk admits any number of lifts.
    let share = (1..=128).map(|seq| lift(&node, &flooder, seq)).collect();
    assert!(gets_a_vote(&mut node, 1001, 1, share));
    let of_colleague = vec![lift(&node, &colleague, 1)];
    assert!(gets_a_vote(&mut node, 1002, 1, of_colleague));
    let through_another_peer = vec![lift(&node, &flooder, 129)];
    assert!(gets_a_vote(&mut node, 1003, 2, through_another_peer));

    let excess = vec![lift(&node, &flooder, 130)];
    assert!(!gets_a_vote(&mut node, 1004, 1, excess));
    assert!(node.run(Input::Disk(DiskSpace::Ample)).iter().any(is_vote));
}

#[test]
fn batch_ends_before_the_bundle_that_exceeds_its_transactions() {
    let account = test_detector();
    let mut node = Node::new(&[&account]);
    // The first window is smaller than a batch, and grows with each timely decision.
    for number in 100..160 {
        node.submit(plain(&account, 250 * number + 1..=250 * (number + 1)));
    }
    while node.pool.pack_at().is_some() {
        node.wait(1_000_000);
        let batches = node.pack_all();
        node.apply_all(&batches);
    }

    for number in 0..17 {
        assert_eq!(
            node.submit(plain(&account, 250 * number + 1..=250 * (number + 1))),
            Admission::Accepted
        );
    }
    assert_eq!(node.pool.load().lanes[&Lane::Normal].transactions, 4250);

    // A batch among four validators has at most 4,096 transactions.
    let batch = node.pack().unwrap();
    assert_eq!(batch.items().len(), 16);
    assert_eq!(batch.batch().header.count.get(), 4000);
    assert!(node.registry.check_batch(&batch).is_ok());
}

#[test]
fn batch_above_its_share_of_transactions_is_refused() {
    let mut registry = TestRegistry::new(&[&test_detector()], 4);
    registry.change_epoch(900, 16);

    // Each of 16 validators gets 1,024 transactions, which are four of these bundles.
    assert!(
        registry
            .check_batch(&tiny_events(&registry, Epoch::new(1), 1, 1, 4))
            .is_ok()
    );
    assert_eq!(
        code(registry.check_batch(&tiny_events(&registry, Epoch::new(1), 1, 1, 5))),
        Code::BatchItems
    );
}

#[test]
fn author_of_tiny_events_gets_its_share_of_transactions_and_cannot_overfill_a_block() {
    let mut node = Node::new(&[&test_detector()]);
    let mut batches: Vec<_> = (1..=5)
        .map(|number| tiny_events(&node.registry, Epoch::ZERO, 1, number, 16))
        .collect();
    batches.push(tiny_events(&node.registry, Epoch::ZERO, 2, 1, 1));
    node.add_batches(&batches);

    // Each batch of author 1 has 4,096 events, which is a quarter of a block.
    let authors = node
        .pool
        .choose(&node.next_block(), &[])
        .into_iter()
        .map(|batch| u16::from(batch.author));
    assert_eq!(authors.collect::<Vec<_>>(), [1, 2, 1, 1]);

    let named: Vec<_> = batches.iter().map(CheckedBatch::reference).collect();
    let block = BlockId(Digest::ZERO);
    let params = node.next_block();
    assert_eq!(
        node.pool.validate(block, &params, &named[..4]),
        Availability::Available
    );
    assert!(matches!(
        node.pool.validate(block, &params, &named[1..]),
        Availability::Refused(_)
    ));
}

#[test]
fn tiny_events_weigh_a_kibibyte_in_the_queue_and_in_the_pool() {
    let tiny = test_detector();
    let large = detector("large", "acme");
    let mut node = Node::with(&[&tiny, &large], |settings| settings.bytes_max = 8 << 20);
    for seq in 1..=16 {
        node.submit(event_of(&large, seq, MEDIUM, 60_000));
    }

    // The flooder's share is below 3 MiB, which holds fewer than 48 bundles of 64 KiB.
    let flood = (0..).map(|number| node.submit(plain(&tiny, 64 * number + 1..=64 * (number + 1))));
    let accepted = flood
        .take_while(|admission| *admission == Admission::Accepted)
        .count();
    assert!((16..48).contains(&accepted), "{accepted} bundles");

    // A bundle of 64 tiny events weighs about as much as one large event.
    let items = node.pack().unwrap().items();
    let of_large = items
        .iter()
        .filter(|item| first_event(item).producer() == large.kid())
        .count();
    assert!(
        of_large.abs_diff(items.len() - of_large) <= 2,
        "{of_large} of {} items",
        items.len()
    );
}

#[test]
fn bundle_with_a_non_final_outcome_is_dropped_with_only_its_undecided_events() {
    let account = test_detector();
    let mut node = Node::new(&[&account]);
    node.submit(plain(&account, 1..=4));
    let batch = node.pack().unwrap();
    let item = batch.items().remove(0);
    let codes = vec![
        Code::EventSeqUsed,
        Code::EventApplied,
        Code::EventWindowFull,
        Code::EventWindowFull,
    ];
    let outcome = ItemOutcome {
        id: item.id(),
        codes,
        batch: 0,
    };
    node.pool.applied(
        node.now,
        node.registry.applied,
        &[batch.reference()],
        &[outcome],
    );
    let dropped = node.pool.take_dropped().remove(0);
    assert_eq!(
        (dropped.id, &dropped.ids[..]),
        (item.id(), &item.ids()[2..])
    );
    assert_eq!(
        (dropped.reason.code, dropped.reason.event),
        (Code::EventWindowFull, Some(2))
    );
    assert_eq!(node.submit(plain(&account, 1..=4)), Admission::Accepted);
}
