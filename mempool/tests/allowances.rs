//! Tests of the quotas, priorities and weights that policies set. Real pools admit, and the real
//! executor counts.

use cybermesh_effects::items::{bundle, event, governance, signed, with_payload};
use cybermesh_effects::system_items::{amend, parameters};
use cybermesh_effects::{Account, BEGIN_MS, Setup, TestChain};
use cybermesh_mempool::{Admission, CheckedBatch, ItemOutcome, Lane};
use cybermesh_model::condition::{Condition, Node as Test};
use cybermesh_model::policy::{Per, Policy, PolicyId, Priority, Quota, Rate};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{AmendKey, PolicyMode, SetPolicy};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::wire::{Text, encode_canonical};
use cybermesh_proto::{Code, Refusal};

use crate::common::severity::{FATAL, HIGH, INFORMATIONAL, MEDIUM};
use crate::common::{Node, detector, event_of, events, first_event};

const MINUTE_MS: u64 = 60_000;

/// Four pools in front of one chain.
struct Cluster {
    nodes: Vec<Node>,
    chain: TestChain,
    now_ms: u64,
    /// The revision of the tenant's only policy.
    revision: u64,
}

impl Cluster {
    fn new(accounts: &[&Account]) -> Self {
        let setup = Setup {
            accounts: accounts.iter().copied().cloned().collect(),
            ..Setup::default()
        };
        let nodes = (0..4).map(|_| Node::new(accounts)).collect();
        Self {
            nodes,
            chain: TestChain::new(&setup),
            now_ms: BEGIN_MS + 1000,
            revision: 0,
        }
    }

    fn govern(&mut self, action: Action) {
        let nonce = self.chain.parent.height.get();
        let until_ms = self.chain.until_ms();
        let item = |chain| {
            governance(
                chain,
                until_ms,
                nonce,
                action.clone(),
                &["admin-1", "admin-2"],
            )
        };
        assert_eq!(
            self.chain
                .block(self.now_ms, vec![item(self.chain.chain.id)]),
            [Code::GovernanceApplied]
        );
        for node in &mut self.nodes {
            let checked = node
                .registry
                .check(item(node.registry.rules.chain))
                .unwrap();
            let batch = node.registry.batch(1, nonce + 1, 1000, vec![checked]);
            node.apply(&[&batch], Code::GovernanceApplied);
        }
    }

    fn set_policy(&mut self, quotas: Vec<Quota>, weight: Option<u8>) {
        let id = PolicyId {
            tenant: Text::new("acme").unwrap(),
            name: Text::new("limits").unwrap(),
        };
        let policy = encode_canonical(&Policy {
            id,
            quotas,
            weight,
            ..Policy::defaults()
        });
        let mode = PolicyMode::Enabled.into();
        self.govern(Action::SetPolicy(SetPolicy {
            policy,
            revision: self.revision,
            mode,
        }));
        self.revision += 1;
    }

    fn submit_to(&mut self, index: usize, item: Item) -> Admission {
        let node = &mut self.nodes[index];
        let mut items = [node.registry.check(item).unwrap()];
        node.pool
            .limit(&self.chain.store, self.now_ms, &mut items)
            .unwrap();
        let [item] = items;
        node.pool.admit(node.now, item)
    }

    /// Submits these events of a producer to the first node, and returns the number of accepted
    /// ones.
    fn accepted(&mut self, account: &Account, seqs: std::ops::RangeInclusive<u64>) -> usize {
        let mut accepted = 0;
        for seq in seqs {
            if self.submit_to(0, event_of(account, seq, HIGH, 0)) == Admission::Accepted {
                accepted += 1;
            }
        }
        accepted
    }

    fn refusal(&mut self, item: Item) -> Refusal {
        match self.submit_to(0, item) {
            Admission::Refused(refusal) => refusal,
            other => panic!("{other:?}"),
        }
    }

    /// Decides a block with one batch of each node, and returns the number of its events.
    fn decide(&mut self) -> usize {
        for node in &mut self.nodes {
            node.wait(100_000);
        }
        let batches: Vec<CheckedBatch> = self.nodes.iter_mut().filter_map(Node::pack).collect();
        let items: Vec<_> = batches
            .iter()
            .flat_map(|batch| batch.batch().items.to_vec())
            .collect();
        let codes = self.chain.block(self.now_ms, items);
        for node in &mut self.nodes {
            node.apply_all(&batches);
        }
        codes.len()
    }
}

fn per_minute(per: Per, events: u64) -> Quota {
    let events = Some(Rate {
        amount: events,
        period_ms: MINUTE_MS,
    });
    Quota {
        condition: Condition::default(),
        per,
        events,
        bytes: None,
        priority: None,
    }
}

/// Returns a quota for each producer that limits only bytes.
fn bytes_per_minute(bytes: u64) -> Quota {
    let bytes = Some(Rate {
        amount: bytes,
        period_ms: MINUTE_MS,
    });
    Quota {
        condition: Condition::default(),
        per: Per::Producer,
        events: None,
        bytes,
        priority: None,
    }
}

fn limited(accounts: &[&Account], quotas: Vec<Quota>) -> Cluster {
    let mut cluster = Cluster::new(accounts);
    cluster.set_policy(quotas, None);
    cluster
}

/// Returns a command that the executor rejects, because its payload is junk of this size.
fn junk_command(operator: &Account, seq: u64, verb: &str, bytes: usize) -> Item {
    let command = Event {
        r#type: format!("Rule.{verb}.v1"),
        ..event(operator, 0, seq, BEGIN_MS, "ip", "192.0.2.1")
    };
    signed(
        operator,
        &with_payload(command, "text/plain", vec![7; bytes]),
    )
}

#[test]
fn commands_use_up_a_quota_but_never_hold_back_a_lift() {
    let operator = Account::operator("op", "acme");
    let mut cluster = limited(&[&operator], vec![per_minute(Per::Tenant, 3)]);
    let oversized = junk_command(&operator, 1, "DenyList", 2048);
    assert!(
        cluster.nodes[0].registry.check(oversized).is_err(),
        "a command has at most 2 KiB"
    );

    for seq in 1..=3 {
        assert_eq!(
            cluster.submit_to(0, junk_command(&operator, seq, "DenyList", 100)),
            Admission::Accepted
        );
    }
    let undecided = cluster.refusal(junk_command(&operator, 4, "DenyList", 100));
    assert_eq!(
        (undecided.code, undecided.retry_after_ms),
        (Code::QuotaExceeded, Some(20_000))
    );
    assert_eq!(cluster.decide(), 3);
    assert_eq!(
        cluster.refusal(junk_command(&operator, 4, "DenyList", 100)),
        undecided
    );

    for (seq, verb) in [(4, "Lift"), (5, "Suspend")] {
        assert_eq!(
            cluster.submit_to(0, junk_command(&operator, seq, verb, 100)),
            Admission::Accepted
        );
    }
}

/// Returns how many events of 30 KB a key gets through at once, with a default of 100 KB an hour.
fn burst_beside_the_default(quotas: Vec<Quota>) -> usize {
    let account = detector("a", "acme");
    let mut cluster = limited(&[&account], quotas);
    cluster.govern(parameters(&[("key_bytes_per_hour", 100_000)]));
    let mut accepted = 0;
    for seq in 1..=10 {
        cluster.submit_to(0, event_of(&account, seq, HIGH, 30_000));
        accepted += cluster.decide();
    }
    accepted
}

#[test]
fn default_quota_applies_unless_a_policy_limits_the_bytes_of_the_producer() {
    let for_tenant = Quota {
        per: Per::Tenant,
        ..bytes_per_minute(1_000_000)
    };
    assert_eq!(burst_beside_the_default(Vec::new()), 3);
    assert_eq!(
        burst_beside_the_default(vec![per_minute(Per::Producer, 99)]),
        3
    );
    assert_eq!(burst_beside_the_default(vec![for_tenant]), 3);
    assert_eq!(burst_beside_the_default(vec![bytes_per_minute(200_000)]), 6);
    assert_eq!(burst_beside_the_default(vec![bytes_per_minute(40_000)]), 1);
}

#[test]
fn default_quota_names_its_parameter_and_leaves_other_keys_alone() {
    let (flooder, other) = (detector("a", "acme"), detector("b", "acme"));
    let mut cluster = Cluster::new(&[&flooder, &other]);
    cluster.govern(parameters(&[("key_bytes_per_hour", 100_000)]));
    for seq in 1..=3 {
        cluster.submit_to(0, event_of(&flooder, seq, HIGH, 30_000));
    }

    let note = cluster.refusal(event_of(&flooder, 4, HIGH, 30_000)).note;
    let start = "the producer has used up its quota of 100000 bytes in 3600 s (the parameter key_bytes_per_hour)";
    assert!(note.starts_with(start), "{note}");
    assert_eq!(cluster.accepted(&other, 1..=3), 3);
}

#[test]
fn event_over_quota_is_refused_until_exactly_the_named_time() {
    let account = detector("a", "acme");
    let mut cluster = limited(&[&account], vec![per_minute(Per::Producer, 10)]);
    assert_eq!(cluster.accepted(&account, 1..=6), 6);
    assert_eq!(cluster.decide(), 6);
    assert_eq!(
        cluster.accepted(&account, 7..=20),
        4,
        "decided and undecided events count once each"
    );
    let refusal = cluster.refusal(event_of(&account, 11, HIGH, 0));
    assert_eq!(
        (refusal.code, refusal.retry_after_ms),
        (Code::QuotaExceeded, Some(6000))
    );
    let note = "the producer has used up its quota of 10 events in 60 s (policy limits of acme); the event fits in 6000 ms";
    assert_eq!(refusal.note, note);
    cluster.decide();
    cluster.now_ms += 5999;
    assert_eq!(cluster.accepted(&account, 11..=11), 0);
    cluster.now_ms += 1;
    assert_eq!(cluster.accepted(&account, 11..=12), 1);
}

#[test]
fn repeated_event_is_known_and_uses_no_quota() {
    let account = detector("a", "acme");
    let mut cluster = limited(&[&account], vec![per_minute(Per::Producer, 3)]);
    // The first event is decided, and the second stays in the pool.
    assert_eq!(cluster.accepted(&account, 1..=1), 1);
    assert_eq!(cluster.decide(), 1);
    assert_eq!(cluster.accepted(&account, 2..=2), 1);

    for seq in [1, 2, 1, 2] {
        assert_eq!(
            cluster.submit_to(0, event_of(&account, seq, HIGH, 0)),
            Admission::Known
        );
    }
    assert_eq!(
        cluster.accepted(&account, 3..=3),
        1,
        "the repetitions have used no quota"
    );

    // With the quota used up, a repetition is still known, and not refused.
    for seq in [1, 2, 1, 2] {
        assert_eq!(
            cluster.submit_to(0, event_of(&account, seq, HIGH, 0)),
            Admission::Known
        );
    }
    assert_eq!(cluster.accepted(&account, 4..=4), 0);
}

#[test]
fn dropped_events_give_their_quota_back() {
    let account = detector("a", "acme");
    let mut cluster = limited(&[&account], vec![per_minute(Per::Producer, 3)]);
    assert_eq!(cluster.accepted(&account, 1..=9), 3);
    let batch = cluster.nodes[0].pack().unwrap();
    cluster.nodes[0].apply(&[&batch], Code::AuthzDenyType);
    assert_eq!(cluster.accepted(&account, 1..=9), 3);
}

#[test]
fn producers_have_their_own_quotas_and_share_that_of_the_tenant() {
    let first = detector("a", "acme");
    let second = detector("b", "acme");
    let foreign = detector("c", "globex");
    let quotas = vec![per_minute(Per::Producer, 4), per_minute(Per::Tenant, 6)];
    let mut cluster = limited(&[&first, &second, &foreign], quotas);

    assert_eq!(cluster.accepted(&first, 1..=9), 4);
    assert_eq!(
        cluster.accepted(&second, 1..=9),
        2,
        "the tenant has only two events left"
    );
    assert_eq!(
        cluster.accepted(&foreign, 1..=9),
        9,
        "the other tenant has no policy"
    );
    let refusal = cluster.refusal(event_of(&second, 3, HIGH, 0));
    assert!(
        refusal
            .note
            .starts_with("the tenant has used up its quota of 6 events"),
        "{refusal}"
    );
}

#[test]
fn operator_over_quota_can_still_send_commands() {
    let account = Account::new("a", "acme", Role::Producer, &["Anomaly.*", "Rule.*"]);
    let mut cluster = limited(&[&account], vec![per_minute(Per::Producer, 1)]);
    assert_eq!(cluster.accepted(&account, 1..=2), 1);
    let lift = Event {
        r#type: "Rule.Lift.v1".into(),
        ..event(&account, 0, 3, BEGIN_MS, "ip", "203.0.113.7")
    };
    assert_eq!(
        cluster.submit_to(0, signed(&account, &lift)),
        Admission::Accepted
    );
}

#[test]
fn event_larger_than_the_whole_quota_passes_an_unused_quota_and_is_paid_for() {
    let account = detector("a", "acme");
    let mut cluster = limited(&[&account], vec![bytes_per_minute(10_000)]);
    let large = |seq| event_of(&account, seq, HIGH, 30_000);
    assert_eq!(cluster.submit_to(0, large(1)), Admission::Accepted);
    cluster.decide();

    // At 10,000 bytes a minute, each byte takes 6 ms to repay.
    let wait_ms = cluster.refusal(large(2)).retry_after_ms.unwrap();
    assert_eq!(
        wait_ms,
        6 * large(1).bundle().unwrap().first().charged_bytes()
    );
    cluster.now_ms += wait_ms;
    assert_eq!(cluster.submit_to(0, large(2)), Admission::Accepted);
}

#[test]
fn changed_policy_and_changed_group_apply_to_the_next_event() {
    let account = detector("a", "acme");
    let mut cluster = Cluster::new(&[&account]);
    assert_eq!(cluster.accepted(&account, 1..=10), 10);
    let bulk = Quota {
        condition: Condition(vec![Test::Group("bulk".into())]),
        ..per_minute(Per::Producer, 5)
    };
    cluster.set_policy(vec![bulk, per_minute(Per::Producer, 2)], None);
    assert_eq!(cluster.accepted(&account, 11..=20), 2);
    cluster.govern(Action::AmendKey(AmendKey {
        groups: vec!["bulk".into()],
        ..amend(&account, 10_000)
    }));
    assert_eq!(cluster.accepted(&account, 21..=30), 5);
    cluster.set_policy(Vec::new(), None);
    assert_eq!(cluster.accepted(&account, 31..=40), 10);
}

#[test]
fn priority_lowers_a_lane_but_never_raises_it() {
    let account = detector("a", "acme");
    let quota = Quota {
        events: None,
        priority: Some(Priority::Normal),
        ..per_minute(Per::Producer, 1)
    };
    let mut cluster = limited(&[&account], vec![quota]);
    for severity in [FATAL, HIGH, MEDIUM, INFORMATIONAL] {
        cluster.submit_to(0, event_of(&account, severity.into(), severity, 0));
    }
    let lanes = cluster.nodes[0]
        .pool
        .load()
        .lanes
        .into_iter()
        .map(|(lane, load)| (lane, load.transactions));
    assert_eq!(
        lanes.collect::<Vec<_>>(),
        [(Lane::Normal, 3), (Lane::Low, 1)]
    );
}

/// Overdraws a quota of bytes with a bundle of changed events, and asserts that the pool and the
/// chain demand the same wait. Returns that wait.
fn wait_ms_after_bundle(change: impl Fn(&mut Event)) -> u64 {
    let account = Account::new("a", "acme", Role::Producer, &["Anomaly.*", "Evidence.*"]);
    let mut cluster = limited(&[&account], vec![bytes_per_minute(100)]);
    let mut events = events(&account, 1..=8);
    for event in &mut events {
        change(event);
    }
    assert_eq!(
        cluster.submit_to(0, bundle(&account, &events)),
        Admission::Accepted
    );

    let counted_by_pool = cluster.refusal(event_of(&account, 9, HIGH, 0));
    cluster.decide();
    let counted_by_chain = cluster.refusal(event_of(&account, 9, HIGH, 0));
    assert_eq!(counted_by_chain, counted_by_pool);
    counted_by_pool.retry_after_ms.unwrap()
}

#[test]
fn pool_and_chain_charge_the_same_bytes_for_findings_evidence_and_invalid_subjects() {
    let finding = wait_ms_after_bundle(|_| {});
    let evidence = wait_ms_after_bundle(|event| event.r#type = "Evidence.Pcap.v1".into());
    let invalid = wait_ms_after_bundle(|event| event.entity_value = "none".into());

    // A record of evidence and a dead letter each repeat the signatures of the whole bundle.
    assert!(
        finding < evidence && finding < invalid,
        "{finding} {evidence} {invalid}"
    );
}

#[test]
fn tenants_share_by_weight() {
    let heavy = detector("x", "acme");
    let light = detector("y", "light");
    let mut cluster = Cluster::new(&[&heavy, &light]);
    cluster.set_policy(Vec::new(), Some(3));
    for seq in 1..=30 {
        cluster.submit_to(0, event_of(&heavy, seq, HIGH, 60_000));
        cluster.submit_to(0, event_of(&light, seq, HIGH, 60_000));
    }
    let items = cluster.nodes[0].pack().unwrap().items();
    let of_heavy = items
        .iter()
        .filter(|item| first_event(item).producer() == heavy.kid())
        .count();
    assert_eq!(items.len(), 9);
    assert_eq!(of_heavy, 7, "the weights are 3 to 1");
}

#[test]
fn flood_through_four_restarting_nodes_gets_one_quota() {
    let account = detector("a", "acme");
    let mut cluster = limited(&[&account], vec![per_minute(Per::Producer, 60)]);
    let mut decided = 0;
    for second in 0..300 {
        for number in 0..10 {
            cluster.submit_to(
                number % 4,
                event_of(&account, 10 * second + number as u64 + 1, HIGH, 0),
            );
        }
        if second % 7 == 0 {
            cluster.nodes[second as usize % 4] = Node::new(&[&account]);
        }
        decided += cluster.decide();
        cluster.now_ms += 1000;
    }
    assert!(
        (355..=365).contains(&decided),
        "a burst of 60, and one event a second: {decided}"
    );
}

#[test]
fn ordered_events_that_use_no_sequence_number_still_use_the_quota() {
    for code in [
        Code::EventWindowFull,
        Code::EventTooManyStreams,
        Code::EventSeqTaken,
        Code::EventSeqUsed,
    ] {
        let account = detector("a", "acme");
        let mut cluster = limited(&[&account], vec![per_minute(Per::Producer, 3)]);
        assert_eq!(cluster.accepted(&account, 1..=9), 3);
        let batch = cluster.nodes[0].pack().unwrap();
        cluster.nodes[0].apply(&[&batch], code);
        assert_eq!(cluster.accepted(&account, 4..=9), 0, "{code:?}");
        cluster.now_ms += MINUTE_MS;
        assert_eq!(cluster.accepted(&account, 4..=9), 3);
    }
}

#[test]
fn bundle_overdraws_a_quota_once_and_the_producer_repays_it() {
    let account = detector("a", "acme");
    let mut cluster = limited(&[&account], vec![per_minute(Per::Producer, 10)]);
    let bundle = |seqs| bundle(&account, &events(&account, seqs));
    assert_eq!(cluster.submit_to(0, bundle(1..=9)), Admission::Accepted);
    assert_eq!(
        cluster.submit_to(0, bundle(10..=30)),
        Admission::Accepted,
        "its first event fits"
    );

    // The producer owes 20 events and needs one more, at 6 s each.
    let undecided = cluster.refusal(bundle(31..=32));
    assert_eq!(undecided.retry_after_ms, Some(126_000));
    assert_eq!(undecided.event, Some(0));
    assert_eq!(cluster.decide(), 30);
    assert_eq!(
        cluster.refusal(bundle(31..=32)),
        undecided,
        "the chain counts as the pool did"
    );
    cluster.now_ms += 126_000;
    assert_eq!(cluster.submit_to(0, bundle(31..=32)), Admission::Accepted);
}

#[test]
fn limited_event_gives_its_priority_and_its_refusal_to_the_bundle() {
    let account = Account::new("a", "acme", Role::Producer, &["Anomaly.*", "Rule.*"]);
    let quota = Quota {
        priority: Some(Priority::Low),
        ..per_minute(Per::Producer, 1)
    };
    let mut cluster = limited(&[&account], vec![quota]);
    let after_command = |seqs| {
        let mut events = events(&account, seqs);
        events[0].r#type = "Rule.Lift.v1".into();
        events[0].severity_id = FATAL;
        bundle(&account, &events)
    };
    assert_eq!(
        cluster.submit_to(0, after_command(1..=2)),
        Admission::Accepted
    );
    assert_eq!(
        cluster.nodes[0]
            .pool
            .load()
            .lanes
            .into_keys()
            .collect::<Vec<_>>(),
        [Lane::Low]
    );
    let refusal = cluster.refusal(after_command(3..=5));
    assert_eq!(refusal.event, Some(1));
    assert_eq!(refusal.retry_after_ms, Some(MINUTE_MS));
}

#[test]
fn used_numbers_beside_a_new_one_are_billed() {
    let account = detector("a", "acme");
    let mut cluster = limited(&[&account], vec![per_minute(Per::Producer, 10)]);
    cluster.submit_to(0, bundle(&account, &events(&account, 1..=8)));
    let node = &mut cluster.nodes[0];
    let batch = node.pack().unwrap();
    let mut codes = vec![Code::EventSeqUsed; 8];
    codes[0] = Code::EventApplied;
    let outcome = ItemOutcome {
        id: batch.items()[0].id(),
        codes,
        batch: 0,
    };
    node.pool.applied(
        node.now,
        node.registry.applied,
        &[batch.reference()],
        &[outcome],
    );
    assert_eq!(
        cluster.accepted(&account, 9..=20),
        3,
        "the test's chain has not counted the applied event"
    );
}
