//! Tests that no item can abort a block. A failing item gets an outcome code and affects no other
//! item.

use std::collections::BTreeSet;
use std::sync::Once;

use cybermesh_effects::chain::BEGIN_MS;
use cybermesh_effects::items::{event, governance, signed, transactions};
use cybermesh_effects::policies::{TRUSTED, compiled};
use cybermesh_effects::scenario::Scenario;
use cybermesh_effects::system_items::{log_report, set_policy, two_votes};
use cybermesh_effects::{Account, Setup, TestChain, codes, trap};
use cybermesh_executor::context::applied::Applied;
use cybermesh_model::chain::Topic;
use cybermesh_model::history::ChangedRule;
use cybermesh_model::rows::{
    Activity, Conduct, KeyRow, Mode, Origin, PendingRule, Revision, Row, RuleRow, Space, Usage,
    decode, keys,
};
use cybermesh_model::score::{ENTRIES_MAX, SubjectRow};
use cybermesh_model::subject::Subject;
use cybermesh_model::view::Writes;
use cybermesh_proto::Code;
use cybermesh_proto::audit::{AuditEntry, AuditLeaf};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::message::pb::control::v1::RuleRecord;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::wire::decode_canonical;

use crate::audit_entries;
use crate::site::{FATAL, INFORMATIONAL};

const NOW: u64 = BEGIN_MS + 1000;
/// The latest date that an event can have.
const DATE_MAX_MS: u64 = (1 << 53) - 1;

fn panicking(account: &Account, seq: u64) -> Event {
    Event {
        r#type: trap::EVENT_TYPE.into(),
        severity_id: FATAL,
        ..event(account, 0, seq, NOW, "user", "mallory")
    }
}

/// Makes the events of [`panicking`] panic, and checks that the executor announces each such panic.
/// A node's panic hook would otherwise abort the process.
fn set_trap(fixture: &mut TestChain, now_ms: u64) {
    // The hook belongs to the process, in which other tests run too.
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if info.payload_as_str() == Some(trap::MESSAGE) {
                assert!(
                    cybermesh_executor::is_executing_item(),
                    "a panic outside of any item: {info}"
                );
            } else {
                report(info);
            }
        }));
    });

    fixture.set_trap(now_ms);
}

#[test]
fn panicking_event_is_rolled_back_and_consumes_its_seq() {
    let det = Account::producer("det-1", "acme");
    let mut fixture = TestChain::new(&Setup {
        accounts: vec![det.clone()],
        ..Setup::default()
    });
    set_trap(&mut fixture, NOW);
    let normal = |seq| signed(&det, &event(&det, 0, seq, NOW, "user", "mallory"));
    let (mut faulty, mut healthy) = (fixture.clone(), fixture);
    let applied = faulty.batches(
        NOW,
        vec![vec![
            normal(1),
            signed(&det, &panicking(&det, 2)),
            normal(3),
        ]],
    );
    assert_eq!(
        codes(&applied),
        [Code::EventApplied, Code::ExecutorFault, Code::EventApplied]
    );
    let leaf: AuditLeaf = decode_canonical(&applied.audit_leaves[0]).unwrap();
    assert_eq!(
        leaf.entry,
        AuditEntry::Fault(applied.items[1].id),
        "the audit log records the fault"
    );
    // The failed event's writes are rolled back, so only the two other events contribute to the
    // score.
    let without = Event {
        severity_id: INFORMATIONAL,
        confidence_bp: 0,
        ..panicking(&det, 2)
    };
    let without = Event {
        r#type: "Anomaly.Found.v1".into(),
        ..without
    };
    healthy.batches(
        NOW,
        vec![vec![normal(1), signed(&det, &without), normal(3)]],
    );
    let key = keys::score("acme", &Subject::parse("user", "mallory").unwrap());
    assert_eq!(
        faulty.row::<SubjectRow>(&key),
        healthy.row::<SubjectRow>(&key)
    );

    let again = faulty.block(NOW + 1, vec![signed(&det, &panicking(&det, 2)), normal(4)]);
    assert_eq!(
        again,
        [Code::EventSeqUsed, Code::EventApplied],
        "the redelivered event is a duplicate"
    );
}

#[test]
fn panic_in_a_bundle_spares_its_neighbours() {
    let det = Account::producer("det-1", "acme").in_group("trusted");
    let mut fixture = TestChain::new(&Setup {
        accounts: vec![det.clone()],
        ..Setup::default()
    });
    assert_eq!(
        fixture.set_policy(NOW, TRUSTED, Mode::Enabled),
        Code::GovernanceApplied
    );
    set_trap(&mut fixture, NOW);
    let mut events = [1, 2, 3].map(|seq| Event {
        severity_id: FATAL,
        ..event(&det, 0, seq, NOW, "user", "mallory")
    });
    events[1] = panicking(&det, 2);
    let item = cybermesh_effects::items::bundle(&det, &events);
    let outcomes = fixture.block(NOW, vec![item.clone()]);
    assert_eq!(
        outcomes,
        [Code::EventApplied, Code::ExecutorFault, Code::EventApplied]
    );
    assert_eq!(fixture.block(NOW, vec![item]), [Code::EventSeqUsed; 3]);
}

/// Returns what a block writes to the rows of subjects.
fn scores(applied: &Applied) -> Writes {
    applied
        .writes
        .iter()
        .filter(|(key, _)| Space::of(key) == Some(Space::Subjects))
        .cloned()
        .collect()
}

/// A panic at the end of a block makes all its items run with savepoints. Without the panic, they
/// change rows in place.
#[test]
fn run_with_savepoints_has_the_effects_of_the_run_without() {
    let (mut scenario, mut fixture) = Scenario::new(3);
    set_trap(&mut fixture, scenario.now_ms);
    let mut faults = 0;
    for number in 0..60 {
        let mut items = scenario.block(&fixture, 60);
        let expected = fixture.try_block(scenario.now_ms, vec![items.clone()]);
        let det = Account::producer("det-0", "acme");
        let last = Event {
            entity_kind: "mailbox".into(),
            ..panicking(&det, 500_000 + number)
        };
        items.push(signed(&det, &last));
        let applied = fixture.batches(scenario.now_ms, vec![items]);
        if codes(&applied).last() == Some(&Code::ExecutorFault) {
            faults += 1;
            assert_eq!(applied.items[..expected.items.len()], expected.items);
            assert_eq!(scores(&applied), scores(&expected));
            assert_eq!(applied.changed_rules, expected.changed_rules);
        }
    }
    assert!(faults > 5, "only {faults} blocks ran twice");
}

#[test]
fn a_block_full_of_panics_is_applied() {
    let det = Account::producer("det-1", "acme");
    let mut fixture = TestChain::new(&Setup {
        accounts: vec![det.clone()],
        ..Setup::default()
    });
    set_trap(&mut fixture, NOW);
    let items = (1..=500)
        .map(|seq| signed(&det, &panicking(&det, seq)))
        .collect();
    let codes = fixture.block(NOW, items);
    assert_eq!(codes, [Code::ExecutorFault; 500]);
}

#[test]
fn numbers_at_their_limits_have_a_code_and_move_nothing_else() {
    let det = Account::producer("det-1", "acme");
    let mut fixture = TestChain::new(&Setup {
        accounts: vec![det.clone()],
        ..Setup::default()
    });
    let seq_max = i64::MAX as u64;
    let with =
        |stream, seq, at_ms| signed(&det, &event(&det, stream, seq, at_ms, "user", "mallory"));
    let items = vec![
        with(0, 1, NOW),
        with(0, seq_max, NOW),
        with(u32::MAX, 1, 0),
        with(1, 1, DATE_MAX_MS),
    ];
    let applied = fixture.batches(NOW, vec![items]);
    let expected = [
        Code::EventApplied,
        Code::EventApplied,
        Code::EventAppliedLate,
        Code::EventDatedAhead,
    ];
    assert_eq!(codes(&applied), expected);
    let again = fixture.block(NOW + 1, vec![with(0, seq_max, NOW), with(0, 2, NOW)]);
    assert_eq!(again, [Code::EventSeqUsed, Code::EventApplied]);
}

#[test]
fn extreme_block_times_are_accepted() {
    let det = Account::producer("det-1", "acme").in_group("trusted");
    let mut fixture = TestChain::new(&Setup {
        accounts: vec![det.clone()],
        ..Setup::default()
    });
    let trust = set_policy(&compiled(TRUSTED), 0, Mode::Enabled);
    let trust = governance(fixture.chain.id, 1, 1, trust, &["admin-1", "admin-2"]);
    assert_eq!(fixture.block(0, vec![trust]), [Code::GovernanceApplied]);
    let item_for = |seq, at_ms| {
        signed(
            &det,
            &Event {
                severity_id: FATAL,
                ..event(&det, 0, seq, at_ms, "user", "mallory")
            },
        )
    };
    let far = ((1_u64 << 63) - 1) / 1000;
    for (seq, now) in [(1, 0), (2, 1), (3, NOW), (4, far)] {
        let codes = fixture.block(now, vec![item_for(seq, now.min(DATE_MAX_MS))]);
        assert!(
            matches!(codes[0], Code::EventApplied | Code::EventAppliedLate),
            "{now}: {codes:?}"
        );
    }
}

#[test]
fn meaningless_system_items_end_with_a_code() {
    let mut fixture = TestChain::new(&Setup::default());
    let evidence = |author, epoch| two_votes(&fixture, author, epoch, 3);
    let report = log_report(&fixture, 0, 1, 1);
    let items = vec![
        evidence(2, 0),
        evidence(2, 0),
        evidence(99, 0),
        evidence(1, 7),
        report,
    ];
    let expected = [
        Code::EvidenceApplied,
        Code::EvidenceRepeated,
        Code::EvidenceEpoch,
        Code::EvidenceEpoch,
        Code::ReportApplied,
    ];
    assert_eq!(fixture.block(NOW, items), expected);
}

#[test]
fn every_item_of_a_hostile_scenario_ends_with_a_code() {
    for seed in 900..904 {
        let (mut scenario, mut fixture) = Scenario::new(seed);
        for _ in 0..40 {
            let items: Vec<Item> = scenario.block(&fixture, 50);
            let count: usize = items.iter().map(Item::transaction_count).sum();
            let applied = fixture.batches(scenario.now_ms, vec![items]);
            assert_eq!(applied.items.len(), count);
            assert_eq!(applied.decision.tx.size.get(), count as u64);
            assert!(
                !codes(&applied).contains(&Code::ExecutorFault),
                "seed {seed}"
            );
        }
    }
}

/// The comparison with the reference covers only what the scenarios reach.
#[test]
fn hostile_scenarios_reach_the_codes_and_paths_of_agents_and_policies() {
    let mut reached = BTreeSet::new();
    for seed in 1..=6 {
        let (mut scenario, mut fixture) = Scenario::new(seed);
        for _ in 0..150 {
            let items = scenario.block(&fixture, 60);
            // The block that declares a key stolen also ends its rules.
            let rules_before = fixture.rows(Space::Rules);
            let applied = fixture.batches(scenario.now_ms, vec![items]);
            reached.extend(codes(&applied).iter().map(|code| code.name().to_owned()));
            for change in crate::fleet::changes(&applied) {
                reached.insert(change.split_once(' ').unwrap().1.to_owned());
            }

            if has_left_out(&applied) {
                reached.insert("left out".into());
            }
            for (key, value) in &applied.writes {
                let Some(value) = value else { continue };
                for (path, is_taken) in paths_of(key, value, &fixture, scenario.now_ms) {
                    if is_taken {
                        reached.insert(path.into());
                    }
                }
            }
            for (key, value) in rules_before {
                let rule: RuleRow = decode(&key, &value).unwrap();
                reached.insert(format!("{}@{}", rule.action.name(), rule.scope));
                if rests_on_stolen_key(&rule, &fixture) {
                    reached.insert("stolen".into());
                }
            }
        }
    }

    let of_agents = "agent.applied agent.request agent.repeated agent.name_taken agent.key agent.unknown agent.too_often \
        agent.clock ticket.scope ticket.used_up ticket.expired ticket.withdrawn absent>healthy healthy>stale \
        stale>unreachable stale>healthy unreachable>healthy healthy>absent deny@acme/edge \
        suspend@acme suspend@acme/edge source.unknown";
    let of_policies = "policy.denied, governance.policy, rule.pending_unknown, rule.own_request, shadow policy, disabled, \
        removed, proposed by its policy, shadow, too wide, beyond max_blocks, needs a second operator, \
        lift needs a second operator, renewal, second offence, distinct, approved, late, forgotten, quota, \
        verdict.recorded, verdict.own, command.expired, command.overtaken, producer.quarantined, rule.full, \
        too many in one /48, propose_if holds, protected list, full row, several cited events, refuted, \
        lowered conduct, key in quarantine, left out, stolen";
    let wanted = of_agents.split(' ').chain(of_policies.split(", "));
    let missing: Vec<_> = wanted.filter(|name| !reached.contains(*name)).collect();
    assert_eq!(missing, [""; 0]);
}

#[test]
fn hostile_scenarios_reach_the_codes_and_paths_of_lists_and_partners() {
    let mut reached = BTreeSet::new();
    for seed in 1..=6 {
        let (mut scenario, mut fixture) = Scenario::new(seed);
        for _ in 0..150 {
            let items = scenario.block(&fixture, 10);
            let applied = fixture.batches(scenario.now_ms, vec![items.clone()]);
            for (item, code) in transactions(&items).iter().zip(codes(&applied)) {
                if let Some(signed) = item.event() {
                    reached.insert(format!("{} {}", signed.event().r#type, code.name()));
                }
            }
            for record in crate::subtrees::records::<RuleRecord>(&applied, Topic::Policy) {
                reached.insert(format!("{:?} {:?}", record.origin(), record.ending()));
            }
            reached.extend(applied.changed_rules.iter().flat_map(paths_of_change));
        }
    }
    let wanted = "Rule.DenyList.v1 rule.request, Rule.DenyList.v1 rule.subject, Rule.DenyList.v1 rule.protected, \
        Rule.DenyList.v1 rule.full, Rule.AllowList.v1 rule.full, List Unlisted, List Expired, List Spared, List StolenKey, \
        list made, list renewed, list approved Approval, list approved Lift, list withdrawn Approval, list wildcard, \
        policy wildcard, policy unshareable, requested unshareable, Shared Withdrawn, Shared Lifted, Shared Expired, \
        Shared ClauseGone, shared made, shared renewed, shared by two, shared proposed TooWide, shared proposed TooMany, \
        shared proposed Shadow, shared approved Policy, shared withdrawn Policy";
    let missing: Vec<_> = wanted
        .split(", ")
        .filter(|name| !reached.contains(*name))
        .collect();
    assert_eq!(missing, [""; 0]);
}

/// Names the paths that the change of a rule has taken, each after the rule's origin.
fn paths_of_change(
    ChangedRule {
        kind, rule, held, ..
    }: &ChangedRule,
) -> Vec<String> {
    let origin = rule.origin.name();
    let mut paths = vec![match held {
        Some(reason) => format!("{origin} {} {reason:?}", kind.name()),
        None => format!("{origin} {}", kind.name()),
    }];
    if rule.subject.is_wildcard() {
        paths.push(format!("{origin} wildcard"));
    }
    if !rule.is_shareable {
        paths.push(format!("{origin} unshareable"));
    }
    if rule.partners().len() == 2 {
        paths.push(format!("{origin} by two"));
    }
    paths
}

fn has_left_out(applied: &Applied) -> bool {
    audit_entries(applied)
        .iter()
        .any(|entry| matches!(entry, AuditEntry::RulesLeftOut(_)))
}

fn rests_on_stolen_key(rule: &RuleRow, fixture: &TestChain) -> bool {
    let Some(cause) = &rule.cause else {
        return false;
    };
    cause.keys.iter().any(|kid| {
        fixture
            .row::<KeyRow>(&keys::by_kid(Space::Keys, kid))
            .unwrap()
            .stolen
    })
}

/// Returns the paths that can have written a row, each with whether it did.
fn paths_of(
    key: &[u8],
    value: &[u8],
    fixture: &TestChain,
    now_ms: u64,
) -> Vec<(&'static str, bool)> {
    fn row<R: Row>(key: &[u8], value: &[u8]) -> R {
        decode(key, value).unwrap()
    }
    match Space::of(key).unwrap() {
        Space::Revisions => {
            let Revision { mode, policy, .. } = row(key, value);
            let name = if mode == Mode::Shadow {
                "shadow policy"
            } else {
                mode.name()
            };
            vec![
                (name, true),
                ("protected list", !policy.protected.is_empty()),
            ]
        }
        Space::Pending => vec![(row::<PendingRule>(key, value).held.name(), true)],
        Space::Activity => vec![("late", row::<Activity>(key, value).late > 0)],
        Space::Usage => vec![("quota", row::<Usage>(key, value).bytes.is_some())],
        Space::Subjects => {
            let subject: SubjectRow = row(key, value);
            vec![
                ("forgotten", subject.counts_from_ms > 0),
                ("full row", subject.entries.len() == ENTRIES_MAX),
            ]
        }
        Space::Conduct => {
            let conduct: Conduct = row(key, value);
            vec![
                ("refuted", conduct.refuted.sum(now_ms) > 0),
                ("lowered conduct", conduct.bp(now_ms) < 10_000),
                ("key in quarantine", conduct.quarantined),
            ]
        }
        Space::Rules => {
            let rule: RuleRow = row(key, value);
            vec![
                (
                    "renewal",
                    rule.origin == Origin::Policy && rule.height < fixture.parent.height,
                ),
                (
                    "approved",
                    rule.origin == Origin::Requested && rule.cause.is_some(),
                ),
                (
                    "distinct",
                    rule.cause.as_ref().is_some_and(|cause| cause.is_distinct),
                ),
                (
                    "several cited events",
                    rule.cause.as_ref().is_some_and(|cause| cause.cited > 1),
                ),
                (
                    "second offence",
                    rule.cause.is_some_and(|cause| cause.offence > 1),
                ),
            ]
        }
        _ => Vec::new(),
    }
}
