//! Tests the limits of a tenant's scores and rules.

use std::collections::BTreeMap;

use cybermesh_effects::codes;
use cybermesh_effects::scenario::Scenario;
use cybermesh_executor::context::applied::Applied;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::protected::site_of;
use cybermesh_model::rows::{
    Conduct, Origin, PendingRule, Pool, Room, RuleAction, RuleCounts, RuleRow, ScopeRow, Space, Used, decode,
    keys,
};
use cybermesh_proto::Code;
use cybermesh_proto::audit::{AuditEntry, AuditLeaf};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::scope_of;
use cybermesh_proto::wire::{Text, decode_canonical};

use crate::site::{EVE, Site, on_failure};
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
    let mut tenants = Tenants::scoring();
    tenants.set("scores_max", 3);
    report(&mut tenants, &[(&["b-1"], "oldest"), (A, "ruled")]);
    // The second finding about `renewed` comes after the first has decayed by more than a sixteenth.
    tenants.set("half_life_ms", 60_000);
    for name in ["renewed", "old", "renewed"] {
        tenants.now += 10_000;
        assert_eq!(report(&mut tenants, &[(&["a-1"], name)]).evicted, 0);
    }
    assert_eq!(report(&mut tenants, &[(&["a-1"], "new")]).evicted, 1);
    assert_eq!(scored(&tenants, "a"), ["new", "renewed", "ruled"]);
    assert_eq!(scored(&tenants, "b"), ["oldest"]);
}

#[test]
fn only_a_score_that_has_changed_within_the_hour_counts_as_evicted_early() {
    let mut tenants = Tenants::scoring();
    tenants.set("scores_max", 1);
    report(&mut tenants, &[(&["a-1"], "first")]);
    let counts = [("soon", HOUR / 2), ("late", HOUR)].map(|(name, wait_ms)| {
        tenants.now += wait_ms;
        let applied = report(&mut tenants, &[(&["a-1"], name)]);
        (applied.evicted, applied.evicted_early)
    });
    assert_eq!(counts, [(1, 1), (1, 0)]);
}

#[test]
fn oldest_score_with_a_finding_in_the_same_block_is_not_evicted() {
    let mut tenants = Tenants::scoring();
    tenants.set("scores_max", 2);
    report(&mut tenants, &[(&["a-1"], "back")]);
    report(&mut tenants, &[(&["a-1"], "old")]);
    report(&mut tenants, &[(&["a-1"], "new"), (&["a-2"], "back")]);
    assert_eq!(scored(&tenants, "a"), ["back", "new"]);
}

#[test]
fn tenant_above_a_lowered_limit_shrinks_with_each_new_score() {
    let mut tenants = Tenants::scoring();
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
fn large_row_evicts_as_many_bytes_of_its_own_tenant_as_it_adds() {
    let mut tenants = Tenants::scoring();
    report(&mut tenants, &[(&["b-1"], "other")]);
    for name in ["1", "2", "3", "4", "5"] {
        report(&mut tenants, &[(&["a-1"], name)]);
    }
    // Five ordinary rows fit the limit, and a row with a long name needs the room of more than two.
    tenants.set("score_bytes_max", 700);
    let long = "x".repeat(250);
    assert_eq!(report(&mut tenants, &[(&["a-1"], &long)]).evicted, 3);
    assert_eq!(scored(&tenants, "a"), ["4", "5", &long]);
    assert_eq!(scored(&tenants, "b"), ["other"]);
}

/// Returns the encoded bytes of each subject of a site.
fn subject_sizes(site: &Site) -> Vec<usize> {
    site.chain.rows(Space::Subjects).iter().map(|(key, value)| key.len() + value.len()).collect()
}

#[test]
fn counters_that_grow_evict_other_subjects_although_no_subject_is_new() {
    let mut site = Site::with(&on_failure("count: 20, within: 1h, action: block, for: 1h"));
    for host in 1..=10 {
        site.fail(&format!("198.51.100.{host}"), 1);
    }
    let limit: usize = subject_sizes(&site).iter().sum();
    site.set("score_bytes_max", limit as u64);

    site.fail("198.51.100.10", 15);
    let sizes = subject_sizes(&site);
    assert!(site.last.evicted > 1 && sizes.iter().sum::<usize>() <= limit, "{sizes:?} for {limit}");
    assert!(sizes.iter().any(|size| *size > 600), "the grown row stays: {sizes:?}");
}

#[test]
fn default_limit_of_bytes_holds_a_million_subjects_with_a_finding_and_a_counted_event() {
    let mut site = Site::with(&on_failure("count: 5, within: 10m, action: block, for: 1h"));
    site.report(&["det"], EVE, 4);
    site.fail(EVE, 1);
    let [size] = subject_sizes(&site)[..] else { panic!("the site has one subject") };
    assert!(size as u64 * 1_000_000 <= Parameters::default().score_bytes_max, "a row has {size} bytes");
}

#[test]
fn tenant_above_a_lowered_limit_of_bytes_loses_twice_what_a_block_adds() {
    let mut tenants = Tenants::scoring();
    for name in ["1", "2", "3", "4", "5"] {
        report(&mut tenants, &[(&["a-1"], name)]);
    }
    tenants.set("score_bytes_max", 100);
    report(&mut tenants, &[(&["a-1"], "6")]);
    assert_eq!(scored(&tenants, "a").concat(), "3456");
}

#[test]
fn block_writes_one_audit_entry_for_all_automatic_rules_above_the_limit() {
    let mut tenants = Tenants::scoring();
    tenants.set("rules_max", 1);
    assert!(left_out(&report(&mut tenants, &[(A, "first")])).is_empty());
    let applied = report(&mut tenants, &[(B, "first"), (B, "x"), (A, "x"), (A, "x"), (A, "y")]);
    assert_eq!(left_out(&applied), ["3 of a b"]);
    assert_eq!(tenants.rules(), ["a", "b"]);

    tenants.wait(HOUR);
    assert_eq!(left_out(&report(&mut tenants, &[(A, "first"), (A, "x"), (B, "x")])), ["1 of a"]);
    assert_eq!(tenants.rule_rows()[1].subject, user("x"), "the expired rule made room");
}

#[test]
fn request_above_the_limit_is_refused_and_automatic_rules_count_apart() {
    let mut tenants = Tenants::scoring();
    tenants.set("rules_max", 1);
    report(&mut tenants, &[(A, "automatic")]);
    let steps = [
        ("a-operator", "Deny", "a", "ann", Code::EventApplied),
        ("a-operator", "Deny", "a", "bob", Code::RuleFull),
        ("a-operator", "Allow", "a", "ann", Code::RuleFull),
        ("c-operator", "Deny", "a", "bob", Code::RuleScope),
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
fn counts_of_tenants_and_keys_match_the_rules_after_every_block_of_a_hostile_scenario() {
    let mut automatic = 0;
    for seed in 0..6 {
        let (mut scenario, mut chain) = Scenario::new(seed);
        for _ in 0..100 {
            let items = scenario.block(&chain, 60);
            chain.block(scenario.now_ms, items);
            let rules: Vec<RuleRow> =
                chain.rows(Space::Rules).iter().map(|(key, value)| decode(key, value).unwrap()).collect();
            let pending_rules: Vec<PendingRule> =
                chain.rows(Space::Pending).iter().map(|(key, value)| decode(key, value).unwrap()).collect();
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
                    .chain(pending_rules.iter().map(|pending| &pending.rule))
                    .filter(|rule| is_own(rule.scope.as_str()) && rule.action != RuleAction::Suspend);
                let count = |origin| own.clone().filter(|rule| rule.origin == origin).count() as u64;
                let entries = own.clone().filter(|rule| rule.origin == Origin::List);
                let is_shared =
                    |rule: &&RuleRow| rule.origin == Origin::Shared && is_own(rule.scope.as_str());
                let expected = RuleCounts {
                    automatic: room(&rules, &pending_rules, |rule| {
                        rule.origin == Origin::Policy && is_own(rule.scope.as_str())
                    }),
                    requested: count(Origin::Requested),
                    scopes: paths.keys().filter(|path| is_own(path.as_str())).count() as u64,
                    denied: pool(entries.clone().filter(|rule| rule.action == RuleAction::Deny)),
                    allowed: pool(entries.filter(|rule| rule.action == RuleAction::Allow)),
                    shared: pool(rules.iter().filter(is_shared)),
                    shared_pending: pool(pending_rules.iter().map(|pending| &pending.rule).filter(is_shared)),
                };
                assert_eq!(decode(&key, &value), Ok(expected), "seed {seed}");
            }
            for (key, value) in chain.rows(Space::Conduct) {
                let pays = |rule: &RuleRow| rule.payer().is_some_and(|kid| key.ends_with(kid.0.as_bytes()));
                let conduct: Conduct = decode(&key, &value).unwrap();
                assert_eq!(conduct.room, room(&rules, &pending_rules, pays), "seed {seed}");
                automatic += conduct.room.rules.all;
            }
        }
    }
    assert!(automatic > 100, "the scenarios had only {automatic} automatic rules");
}

/// Returns the room that the chosen rules and pending rules take.
fn room(rules: &[RuleRow], pending: &[PendingRule], is_chosen: impl Fn(&RuleRow) -> bool) -> Room {
    let add = |used: Used, rule: &RuleRow| Used {
        all: used.all + 1,
        ipv6: used.ipv6 + u64::from(site_of(&rule.subject).is_some()),
    };
    Room {
        rules: rules.iter().filter(|rule| is_chosen(rule)).fold(Used::default(), add),
        pending: pending
            .iter()
            .map(|found| &found.rule)
            .filter(|rule| is_chosen(rule))
            .fold(Used::default(), add),
    }
}

/// Returns the room that these entries or shared rules take.
fn pool<'a>(rules: impl Iterator<Item = &'a RuleRow>) -> Pool {
    let (mut all, mut members) = (0, BTreeMap::new());
    for rule in rules {
        all += 1;
        for name in rule.partners().iter().cloned().chain(rule.list.clone().map(Text::widen)) {
            *members.entry(name).or_insert(0) += 1;
        }
    }
    Pool { all, members: members.into_iter().collect() }
}
