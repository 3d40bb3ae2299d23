//! Tests the reports of version ranges, the activation of a version, and the rules that differ
//! between versions.

use cybermesh_effects::chain::BEGIN_MS;
use cybermesh_effects::items::{event, signed, with_rule_request};
use cybermesh_effects::scenario::Scenario;
use cybermesh_effects::system_items::{decide, range_report, upgrade, validators};
use cybermesh_effects::{Account, Setup, TestChain, codes};
use cybermesh_executor::LOG_REPORT_INTERVAL_MIN_MS;
use cybermesh_executor::block::outlook;
use cybermesh_executor::context::applied::Applied;
use cybermesh_executor::registry::reachability;
use cybermesh_fixtures::fake::{AcceptAll, validator};
use cybermesh_model::rows::{self, EpochRow, Marker, Space, keys};
use cybermesh_model::{policy, redrive, score};
use cybermesh_proto::audit::{AuditEntry, AuditLeaf};
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Code, Protocol, Supported};

use crate::by_quorum;

const APPLIED: Code = Code::GovernanceApplied;
const OLD: Code = Code::GovernanceUpgradeOld;
const UNSUPPORTED: Code = Code::GovernanceUpgradeUnsupported;

fn operator() -> Account {
    Account::operator("ann", "acme")
}

/// Returns a chain of `n` validators, executed by a binary that supports the versions up to `max`.
fn chain(n: usize, max: u32) -> TestChain {
    let mut chain = TestChain::new(&Setup {
        n,
        accounts: vec![operator()],
        ..Setup::default()
    });
    chain.chain.supported = Supported::up_to(max);
    chain
}

/// Returns the time of the next block. Blocks are a minute apart, so that each may have a report of
/// each validator.
fn now(chain: &TestChain) -> u64 {
    BEGIN_MS + 600_000 + 60_000 * chain.parent.height.get()
}

/// Lets the first validators report that they support the versions up to these.
fn report(chain: &mut TestChain, newest: &[u32]) {
    let seq = chain.parent.height.next().get();
    let reports = (0..)
        .zip(newest)
        .map(|(author, max)| range_report(chain, author, seq, Supported::up_to(*max)));
    let reports = reports.collect();
    assert_eq!(
        chain.block(now(chain), reports),
        vec![Code::ReportApplied; newest.len()]
    );
}

fn govern(chain: &mut TestChain, actions: Vec<Action>) -> Applied {
    let items = (0..)
        .zip(actions)
        .map(|(nonce, action)| by_quorum(chain, nonce, action))
        .collect();
    chain.batches(now(chain), vec![items])
}

/// Decides an upgrade that needs the support of all validators, and returns its outcome.
fn upgrade_to(chain: &mut TestChain, version: u32) -> Code {
    outcome(chain, unforced(version))
}

/// Decides an upgrade that needs only the support of a quorum, and returns its outcome.
fn force_upgrade_to(chain: &mut TestChain, version: u32) -> Code {
    outcome(chain, forced(version))
}

fn outcome(chain: &mut TestChain, upgrade: Action) -> Code {
    let applied = govern(chain, vec![upgrade]);
    assert_eq!(applied.decision.ends_epoch(), codes(&applied) == [APPLIED]);
    codes(&applied)[0]
}

const fn unforced(version: u32) -> Action {
    upgrade(version, false)
}

const fn forced(version: u32) -> Action {
    upgrade(version, true)
}

/// The protocol version of a block, and that of the next block.
#[derive(PartialEq, Eq, Debug)]
struct Versions {
    block: u32,
    next: u32,
}

fn versions(applied: &Applied) -> Versions {
    Versions {
        block: applied.decision.protocol_version,
        next: applied.decision.next_protocol_version,
    }
}

/// Returns the outcomes of commands that are 120 s, 240 s and 300 s old.
fn aged(chain: &mut TestChain, stream: u32) -> Vec<Code> {
    let (account, now) = (operator(), now(chain));
    let request = RuleRequest {
        scope: "acme".into(),
        ttl_ms: 3_600_000,
        reason: "test".into(),
        ..Default::default()
    };
    let item = |(seq, age_ms): (u64, u64)| {
        let event = event(&account, stream, seq, now - age_ms, "ip", "203.0.113.7");
        signed(
            &account,
            &with_rule_request(event, "Rule.Deny.v1", &request),
        )
    };
    chain.block(
        now,
        (1..).zip([120_000, 240_000, 300_000]).map(item).collect(),
    )
}

#[test]
fn upgrade_ends_the_epoch_with_the_same_validators_and_is_audited() {
    let mut chain = chain(4, 2);
    report(&mut chain, &[2; 4]);
    let header = chain.header(now(&chain));
    let applied = govern(&mut chain, vec![unforced(2)]);
    let set = chain.trusted.genesis().validators.clone();
    assert_eq!(codes(&applied), [APPLIED]);
    assert_eq!(versions(&applied), Versions { block: 1, next: 2 });
    assert_eq!(applied.next.as_ref(), Some(&set));
    assert_eq!(applied.decision.next_validator_set_hash, set.hash());
    assert_eq!(
        outlook(&chain.store, &chain.chain, &AcceptAll, &header)
            .unwrap()
            .next,
        applied.next
    );
    let row: EpochRow = chain.row(&keys::epoch(chain.epoch)).unwrap();
    assert_eq!(chain.epoch.get(), 1);
    assert_eq!(row.root, applied.decision.height);
    assert_eq!(row.protocol, 2);
    let leaf: AuditLeaf = decode_canonical(&applied.audit_leaves[0]).unwrap();
    let AuditEntry::GovernanceChange(change) = leaf.entry else {
        panic!("{leaf:?}")
    };
    assert_eq!(change.action.as_str(), "upgrade");
    assert_eq!(change.name.as_str(), "2");
    let applied = govern(&mut chain, vec![validators(&[], &[validator("node-5")])]);
    assert_eq!(
        versions(&applied),
        Versions { block: 2, next: 2 },
        "a change of validators keeps the version"
    );
}

#[test]
fn upgrade_needs_all_validators_and_with_force_a_quorum() {
    let mut chain = chain(7, 3);
    assert_eq!(
        force_upgrade_to(&mut chain, 2),
        UNSUPPORTED,
        "no validator has reported"
    );
    report(&mut chain, &[3, 3, 3, 3, 2, 2]);
    assert_eq!(
        upgrade_to(&mut chain, 2),
        UNSUPPORTED,
        "the seventh has not reported"
    );
    assert_eq!(
        force_upgrade_to(&mut chain, 3),
        UNSUPPORTED,
        "four of seven are no quorum"
    );
    report(&mut chain, &[3, 3, 3, 3, 3, 2, 1]);
    assert_eq!(
        upgrade_to(&mut chain, 2),
        UNSUPPORTED,
        "the seventh has the old binary"
    );
    assert_eq!(
        force_upgrade_to(&mut chain, 3),
        APPLIED,
        "a version may be skipped"
    );
}

#[test]
fn no_upgrade_leads_back_or_to_the_active_version() {
    let mut chain = chain(4, 3);
    report(&mut chain, &[3; 4]);
    assert_eq!(force_upgrade_to(&mut chain, 1), OLD);
    let applied = govern(&mut chain, vec![unforced(3), unforced(2), forced(3)]);
    assert_eq!(codes(&applied), [APPLIED, OLD, OLD]);
    assert_eq!(versions(&applied), Versions { block: 1, next: 3 });
    assert_eq!(upgrade_to(&mut chain, 2), OLD);
}

/// Decides one block on a chain of five validators, of which all but `node-5` support version 2.
/// The block must end exactly one epoch.
fn change_epoch(actions: Vec<Action>) -> Applied {
    let mut chain = chain(5, 2);
    report(&mut chain, &[2, 2, 2, 2, 1]);
    let applied = govern(&mut chain, actions);
    assert_eq!(chain.epoch.get(), 1);
    applied
}

fn add(name: &str) -> Action {
    validators(&[], &[validator(name)])
}

fn remove(name: &str) -> Action {
    validators(&[name], &[])
}

#[test]
fn removal_of_the_old_validator_allows_an_upgrade_in_the_same_block() {
    let applied = change_epoch(vec![remove("node-5"), unforced(2)]);
    assert_eq!(codes(&applied), [APPLIED, APPLIED]);
    assert_eq!(versions(&applied), Versions { block: 1, next: 2 });
    assert_eq!(applied.next.unwrap().n(), 4);
}

#[test]
fn forced_upgrade_and_a_removal_yield_one_epoch_change() {
    let applied = change_epoch(vec![forced(2), remove("node-1")]);
    assert_eq!(codes(&applied), [APPLIED, APPLIED]);
    assert_eq!(versions(&applied), Versions { block: 1, next: 2 });
    assert_eq!(applied.next.unwrap().n(), 4);
}

#[test]
fn joining_validator_has_not_reported_yet_and_prevents_an_upgrade() {
    let applied = change_epoch(vec![remove("node-5"), add("node-6"), unforced(2)]);
    assert_eq!(codes(&applied), [APPLIED, APPLIED, UNSUPPORTED]);
    assert_eq!(versions(&applied), Versions { block: 1, next: 1 });
    assert_eq!(applied.next.unwrap().n(), 5);
}

#[test]
fn addition_after_a_forced_upgrade_must_leave_a_quorum_that_supports_it() {
    let applied = change_epoch(vec![forced(2), add("node-6")]);
    assert_eq!(codes(&applied), [APPLIED, UNSUPPORTED]);
    assert_eq!(versions(&applied), Versions { block: 1, next: 2 });
    assert_eq!(applied.next.unwrap().n(), 5);
}

#[test]
fn validator_that_joins_and_leaves_in_one_block_prevents_no_forced_upgrade() {
    let applied = change_epoch(vec![add("node-6"), remove("node-6"), forced(2)]);
    assert_eq!(codes(&applied), [APPLIED; 3]);
    assert_eq!(versions(&applied), Versions { block: 1, next: 2 });
    assert_eq!(applied.next.unwrap().n(), 5);
}

#[test]
fn removal_after_a_forced_upgrade_must_leave_a_quorum_that_supports_it() {
    let mut chain = chain(7, 2);
    report(&mut chain, &[2; 5]);
    let actions = vec![
        forced(2),
        validators(&["node-1", "node-2"], &[]),
        validators(&["node-7"], &[]),
    ];
    assert_eq!(
        codes(&govern(&mut chain, actions)),
        [APPLIED, UNSUPPORTED, APPLIED]
    );
}

#[test]
fn lying_range_neither_causes_an_upgrade_nor_prevents_a_forced_one() {
    let lies = [(0, u32::MAX), (0, 0), (3, 1), (u32::MAX, u32::MAX)]
        .map(|(min, max)| Supported { min, max });
    for lie in lies {
        let mut chain = chain(4, 2);
        report(&mut chain, &[2; 3]);
        let item = range_report(&chain, 3, 1, lie);
        assert_eq!(chain.block(now(&chain), vec![item]), [Code::ReportApplied]);
        assert_eq!(
            [3, u32::MAX].map(|version| force_upgrade_to(&mut chain, version)),
            [UNSUPPORTED; 2]
        );
        assert_eq!(force_upgrade_to(&mut chain, 2), APPLIED);
        assert_eq!(
            versions(&govern(&mut chain, Vec::new())),
            Versions { block: 2, next: 2 }
        );
    }
}

#[test]
fn changed_range_counts_at_once_but_adds_no_audit_leaf() {
    let mut chain = chain(4, 2);
    let first = now(&chain);
    report(&mut chain, &[2; 4]);

    // Sends a report of the fourth validator. Returns the outcome and the number of audit leaves.
    let mut send = |after_ms, seq, max| {
        let item = range_report(&chain, 3, seq, Supported::up_to(max));
        let applied = chain.batches(first + after_ms, vec![vec![item]]);
        (codes(&applied)[0], applied.audit_leaves.len())
    };
    assert_eq!(send(1, 2, 2), (Code::ReportStale, 0));
    assert_eq!(send(2, 3, 3), (Code::ReportApplied, 0));
    assert_eq!(
        send(3, 3, 2),
        (Code::ReportStale, 0),
        "a replay cannot restore a range"
    );
    assert_eq!(
        send(30_000, 4, 3),
        (Code::ReportApplied, 1),
        "a change does not restart the interval"
    );
    assert_eq!(send(30_001, 5, 1), (Code::ReportApplied, 0));
    assert_eq!(
        upgrade_to(&mut chain, 2),
        UNSUPPORTED,
        "the old binary has returned"
    );
}

#[test]
fn old_binary_executes_the_activation_but_no_later_block() {
    let [mut old, mut new] = [1, 3].map(|max| chain(4, max));
    let [by_old, by_new] = [&mut old, &mut new].map(|chain| {
        report(chain, &[2; 4]);
        govern(chain, vec![unforced(2)])
    });
    assert_eq!(by_old, by_new);
    let header = old.header(now(&old));
    let fault = decide(&mut old, &header, Vec::new(), &AcceptAll)
        .unwrap_err()
        .to_string();
    assert!(
        fault.ends_with("protocol version 2, but this binary supports 1"),
        "{fault}"
    );
    assert!(decide(&mut new, &header, Vec::new(), &AcceptAll).is_ok());
}

#[test]
fn effect_changes_with_the_epoch_and_not_with_the_binary() {
    let (timely, late) = (Code::EventApplied, Code::CommandExpired);
    let mut chain = chain(4, 3);
    report(&mut chain, &[3; 4]);
    assert_eq!(aged(&mut chain, 0), [timely; 3]);
    assert_eq!(upgrade_to(&mut chain, 2), APPLIED);
    assert_eq!(aged(&mut chain, 1), [timely, timely, late]);
    assert_eq!(upgrade_to(&mut chain, 3), APPLIED);
    assert_eq!(aged(&mut chain, 2), [timely, late, late]);
}

#[test]
fn old_row_keeps_its_lifetime_and_a_new_row_gets_that_of_its_version() {
    let mut chain = chain(4, 2);
    report(&mut chain, &[2; 4]);
    let before_ms = now(&chain);
    aged(&mut chain, 0);
    assert_eq!(upgrade_to(&mut chain, 2), APPLIED);
    let after_ms = now(&chain);
    aged(&mut chain, 1);

    let markers = chain.rows(Space::Markers);
    let mut ends: Vec<_> = markers
        .iter()
        .map(|(key, _)| chain.row::<Marker>(key).unwrap().expires_ms)
        .collect();
    ends.sort_unstable();
    assert_eq!(ends, [after_ms + 65 * 60_000, before_ms + 121 * 60_000]);
}

#[test]
fn random_blocks_have_one_result_in_every_binary() {
    let run = |max| {
        let (mut scenario, mut chain) = Scenario::new(5);
        chain.chain.supported = Supported::up_to(max);
        let mut seen = Vec::new();
        for _ in 0..60 {
            let items = scenario.block(&chain, 10);
            seen.extend(chain.block(scenario.now_ms, items));
        }
        assert!(
            [Code::ReportApplied, Code::ReportStale, OLD, UNSUPPORTED]
                .iter()
                .all(|code| seen.contains(code))
        );
        assert!(!chain.rows(Space::Markers).is_empty());
        chain.parent
    };

    // The blocks leave markers, whose lifetime depends on the version. A rule that is read from the
    // build, and not from the epoch, would therefore change the root.
    let marker_ms = |version| Protocol::of(version).unwrap().marker_ms;
    assert_ne!(marker_ms(3), marker_ms(1));
    assert_eq!(run(3), run(1));
}

/// A change of one of these constants changes the results of old blocks. Move it into the table of
/// versions instead.
#[test]
fn constants_of_the_executor_are_those_of_the_first_release() {
    assert_eq!(rows::GROUPS_KEPT, 2048);
    assert_eq!(rows::CHUNK_SEQS, 1024);
    assert_eq!(rows::GROUP_SEQS, 32);
    assert_eq!(rows::STREAMS_MAX, 64);
    assert_eq!(rows::SCOPES_MAX, 10_000);
    assert_eq!(rows::STEPS_MAX, 16);
    assert_eq!(rows::RecentRoots::KEPT, 4096);

    assert_eq!(policy::CLAUSES_MAX, 64);
    assert_eq!(policy::POLICIES_MAX, 20);
    assert_eq!(policy::COUNT_MAX, 100);
    assert_eq!(score::ENTRIES_MAX, 8);
    assert_eq!(score::HALVINGS_MAX, 14);
    assert_eq!(redrive::ATTEMPTS_MAX, 5);

    assert_eq!(reachability::STALE_PERIODS, 2);
    assert_eq!(reachability::UNREACHABLE_PERIODS, 6);
    assert_eq!(LOG_REPORT_INTERVAL_MIN_MS, 30_000);
}
