//! Tests the limits of a tenant's scores and rules.

use std::collections::BTreeMap;

use cybermesh_effects::codes;
use cybermesh_effects::scenario::Scenario;
use cybermesh_executor::applied::Applied;
use cybermesh_model::rows::{
    Origin, Proposal, RuleAction, RuleCounts, RuleRow, ScopeRow, Space, decode, keys,
};
use cybermesh_model::score::ScoreRow;
use cybermesh_proto::Code;
use cybermesh_proto::audit::{AuditEntry, AuditLeaf};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::scope_of;
use cybermesh_proto::wire::decode_canonical;

use crate::tenants::{HOUR, Tenants, user};

const A: &[&str] = &["a-1", "a-2"];
const B: &[&str] = &["b-1", "b-2"];

/// Decides one block, 1 ms later, in which each group of detectors reports its user.
fn report(tenants: &mut Tenants, reports: &[(&[&str], &str)]) -> Applied {
    tenants.now += 1;
    let items = reports.iter().flat_map(|(detectors, name)| tenants.items(detectors, &user(name))).collect();
    let applied = tenants.chain.batches(tenants.now, vec![items]);
    assert!(codes(&applied).iter().all(|code| *code == Code::EventApplied));
    applied
}

/// Lists the users for whom a scope has a score.
fn scored(tenants: &Tenants, scope: &str) -> Vec<String> {
    let rows = tenants.chain.rows(Space::Subjects);
    let names =
        rows.iter().filter(|(key, _)| scope_of(key) == Some(scope)).map(|(key, _)| keys::name_of(key));
    names.map(|name| String::from_utf8_lossy(&name[b"user\0".len()..]).into_owned()).collect()
}

/// Returns the count and the scopes of each audit entry about rules that were left out.
fn left_out(applied: &Applied) -> Vec<String> {
    let mut found = Vec::new();
    for leaf in &applied.audit_leaves {
        if let AuditEntry::RulesLeftOut(entry) = decode_canonical::<AuditLeaf>(leaf).unwrap().entry {
            assert_eq!(applied.left_out, entry.rules.get());
            let scopes: Vec<_> = entry.scopes.iter().map(|scope| scope.as_str()).collect();
            found.push(format!("{} of {}", entry.rules.get(), scopes.join(" ")));
        }
    }
    found
}

#[test]
fn score_above_the_limit_evicts_the_oldest_score_without_a_rule_of_its_own_tenant() {
    let mut tenants = Tenants::new();
    tenants.set("scores_max", 3);
    report(&mut tenants, &[(&["b-1"], "oldest"), (A, "ruled")]);
    for name in ["renewed", "old", "renewed"] {
        assert_eq!(report(&mut tenants, &[(&["a-1"], name)]).evicted, 0);
    }
    assert_eq!(report(&mut tenants, &[(&["a-1"], "new")]).evicted, 1);
    assert_eq!(scored(&tenants, "a"), ["new", "renewed", "ruled"]);
    assert_eq!(scored(&tenants, "b"), ["oldest"]);
}

#[test]
fn oldest_score_with_a_finding_in_the_same_block_is_not_evicted() {
    let mut tenants = Tenants::new();
    tenants.set("scores_max", 2);
    report(&mut tenants, &[(&["a-1"], "back")]);
    report(&mut tenants, &[(&["a-1"], "old")]);
    report(&mut tenants, &[(&["a-1"], "new"), (&["a-1"], "back")]);
    assert_eq!(scored(&tenants, "a"), ["back", "new"]);
}

#[test]
fn tenant_above_a_lowered_limit_shrinks_with_each_new_score() {
    let mut tenants = Tenants::new();
    for name in ["1", "2", "3", "4", "5"] {
        report(&mut tenants, &[(&["a-1"], name)]);
    }
    tenants.set("scores_max", 3);
    for (name, left) in [("6", "3456"), ("7", "567"), ("8", "678")] {
        report(&mut tenants, &[(&["a-1"], name)]);
        assert_eq!(scored(&tenants, "a").concat(), left);
    }
}

#[test]
fn block_writes_one_audit_entry_for_all_automatic_rules_above_the_limit() {
    let mut tenants = Tenants::new();
    tenants.set("rules_max", 1);
    assert!(left_out(&report(&mut tenants, &[(A, "first")])).is_empty());
    let applied = report(&mut tenants, &[(B, "first"), (B, "x"), (A, "x"), (A, "x"), (A, "y")]);
    assert_eq!(left_out(&applied), ["3 of a b"]);
    assert_eq!((tenants.rules().concat(), tenants.holders(&user("x")).len()), ("ab".into(), 0));

    tenants.wait(24 * HOUR);
    assert!(left_out(&report(&mut tenants, &[(A, "first")])).is_empty(), "a renewal needs no room");
    tenants.wait(24 * HOUR);
    assert_eq!(left_out(&report(&mut tenants, &[(A, "x"), (B, "x")])), ["1 of a"]);
    assert_eq!(tenants.holders(&user("x")), ["b>b"], "the rule of the faded score made room");
}

#[test]
fn rule_of_the_joint_score_stays_with_its_tenant_if_the_rules_for_all_are_full() {
    let mut tenants = Tenants::new();
    tenants.set("shared_findings", 1);
    tenants.set("rules_max", 1);
    report(&mut tenants, &[(&["a-1", "b-1"], "first"), (A, "eve")]);
    assert_eq!(left_out(&report(&mut tenants, &[(B, "eve")])), ["1 of *"]);
    assert_eq!(tenants.holders(&user("eve")), ["*>a"]);
}

#[test]
fn request_above_the_limit_is_refused_and_automatic_rules_count_apart() {
    let mut tenants = Tenants::new();
    tenants.set("rules_max", 1);
    report(&mut tenants, &[(A, "automatic")]);
    let steps = [
        ("a-operator", "Deny", "a", "ann", Code::EventApplied),
        ("a-operator", "Deny", "a", "bob", Code::RuleFull),
        ("a-operator", "Allow", "a", "ann", Code::RuleFull),
        ("c-operator", "Deny", "a", "bob", Code::RuleFull),
        ("a-operator", "Deny", "a", "ann", Code::EventApplied),
        ("b-operator", "Deny", "b", "bob", Code::EventApplied),
        ("c-operator", "Deny", "*", "bob", Code::EventApplied),
        ("a-operator", "Lift", "a", "ann", Code::EventApplied),
        ("a-operator", "Deny", "a", "bob", Code::EventApplied),
    ];
    for (operator, word, scope, name, code) in steps {
        assert_eq!(
            tenants.request(operator, word, scope, &user(name)),
            code,
            "{operator} {word} {scope} {name}"
        );
    }
    report(&mut tenants, &[(B, "automatic")]);
    assert_eq!(tenants.rules(), ["*", "a", "a", "b", "b"]);
}

#[test]
fn counts_and_holders_match_the_rules_after_every_block_of_a_hostile_scenario() {
    let mut automatic = 0;
    for seed in 0..6 {
        let (mut scenario, mut chain) = Scenario::new(seed);
        for _ in 0..100 {
            let items = scenario.block(&chain, 60);
            chain.block(scenario.now_ms, items);
            let rules: Vec<RuleRow> =
                chain.rows(Space::Rules).iter().map(|(key, value)| decode(key, value).unwrap()).collect();
            let proposals: Vec<Proposal> =
                chain.rows(Space::Proposals).iter().map(|(key, value)| decode(key, value).unwrap()).collect();
            let mut paths = BTreeMap::new();
            for rule in rules.iter().filter(|rule| rule.scope.as_str().contains('/')) {
                *paths.entry(rule.scope.clone()).or_insert(0) += 1;
            }
            let listed = chain.rows(Space::Scopes);
            let listed = listed.iter().map(|(key, value)| decode::<ScopeRow>(key, value).unwrap());
            assert_eq!(listed.map(|row| (row.scope, row.rules)).collect::<BTreeMap<_, _>>(), paths);
            for (key, value) in chain.rows(Space::RuleCounts) {
                let is_own = |scope: &str| Some(tenant_of(scope)) == scope_of(&key);
                let own = rules
                    .iter()
                    .chain(proposals.iter().map(|proposal| &proposal.rule))
                    .filter(|rule| is_own(rule.scope.as_str()) && rule.action != RuleAction::Suspend);
                let count = |origin| own.clone().filter(|rule| rule.origin == origin).count() as u64;
                let expected = RuleCounts {
                    automatic: count(Origin::Score) + count(Origin::Policy),
                    requested: count(Origin::Requested),
                    scopes: paths.keys().filter(|path| is_own(path.as_str())).count() as u64,
                };
                assert_eq!(decode(&key, &value), Ok(expected), "seed {seed}");
            }
            let mut held = Vec::new();
            for (key, value) in chain.rows(Space::Subjects) {
                if let Some(scope) = decode::<ScoreRow>(&key, &value).unwrap().rule {
                    held.push(
                        [&keys::subtree(Space::Rules, scope.as_str()), keys::name_of(&key), &[0, 1]].concat(),
                    );
                }
            }
            held.sort();
            let expected = rules.iter().filter(|rule| rule.origin == Origin::Score).map(RuleRow::key);
            assert_eq!(held, expected.collect::<Vec<_>>(), "seed {seed}");
            automatic += held.len();
        }
    }
    assert!(automatic > 100, "the scenarios had only {automatic} automatic rules");
}
