//! Tests the limits of a tenant's scores and rules.

use std::collections::BTreeMap;

use cybermesh_effects::scenario::Scenario;
use cybermesh_effects::{TestChain, codes};
use cybermesh_executor::context::applied::Applied;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::protected::site_of;
use cybermesh_model::rows::{
    AgentRow, Conduct, HostRow, Origin, PendingRule, Pool, Room, Row, RuleAction, RuleCounts,
    RuleRow, ScopeRow, Space, Used, decode, keys,
};
use cybermesh_proto::Code;
use cybermesh_proto::audit::AuditEntry;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::scope_of;
use cybermesh_proto::wire::Text;

use crate::audit_entries;
use crate::site::{EVE, HIGH, Site, on_failure};
use crate::tenants::{HOUR, Tenants, user};

// The detectors of the tenants `a` and `b`. Two detectors together cause a rule.
const A: &[&str] = &["a-1", "a-2"];
const B: &[&str] = &["b-1", "b-2"];

/// Decides one block, 1 ms later, in which each group of detectors reports its user.
fn report(tenants: &mut Tenants, reports: &[(&[&str], &str)]) -> Applied {
    tenants.now += 1;
    let items = reports
        .iter()
        .flat_map(|(detectors, name)| tenants.items(detectors, &user(name)))
        .collect();
    let applied = tenants.chain.batches(tenants.now, vec![items]);
    assert!(
        codes(&applied)
            .iter()
            .all(|code| *code == Code::EventApplied)
    );
    applied
}

/// Lists the users for whom a scope has a score.
fn scored(tenants: &Tenants, scope: &str) -> Vec<String> {
    let rows = tenants.chain.rows(Space::Subjects);
    let names = rows
        .iter()
        .filter(|(key, _)| scope_of(key) == Some(scope))
        .map(|(key, _)| keys::name_of(key));
    names
        .map(|name| String::from_utf8_lossy(&name[b"user\0".len()..]).into_owned())
        .collect()
}

/// Returns the count and the scopes of each audit entry about rules that were left out.
fn left_out(applied: &Applied) -> Vec<String> {
    let mut found = Vec::new();
    for entry in audit_entries(applied) {
        if let AuditEntry::RulesLeftOut(entry) = entry {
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
    // The second finding about `renewed` comes after the first has decayed by more than a
    // sixteenth.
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

    tenants.now += HOUR / 2;
    let soon = report(&mut tenants, &[(&["a-1"], "soon")]);
    assert_eq!(soon.evicted, 1);
    assert_eq!(soon.evicted_early, 1);

    tenants.now += HOUR;
    let late = report(&mut tenants, &[(&["a-1"], "late")]);
    assert_eq!(late.evicted, 1);
    assert_eq!(late.evicted_early, 0);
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

    // Each new score deletes up to two old ones.
    report(&mut tenants, &[(&["a-1"], "6")]);
    assert_eq!(scored(&tenants, "a"), ["3", "4", "5", "6"]);
    report(&mut tenants, &[(&["a-1"], "7")]);
    assert_eq!(scored(&tenants, "a"), ["5", "6", "7"]);
    report(&mut tenants, &[(&["a-1"], "8")]);
    assert_eq!(scored(&tenants, "a"), ["6", "7", "8"]);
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
    site.chain
        .rows(Space::Subjects)
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .collect()
}

#[test]
fn counters_that_grow_evict_other_subjects_although_no_subject_is_new() {
    let mut site = Site::with(&on_failure("count: 20, within: 1h, action: block, for: 1h"));
    for host in 1..=10 {
        site.fail_logins(&format!("198.51.100.{host}"), 1);
    }
    let limit: usize = subject_sizes(&site).iter().sum();
    site.set("score_bytes_max", limit as u64);

    site.fail_logins("198.51.100.10", 15);
    let sizes = subject_sizes(&site);
    assert!(
        site.last.evicted > 1 && sizes.iter().sum::<usize>() <= limit,
        "{sizes:?} for {limit}"
    );
    assert!(
        sizes.iter().any(|size| *size > 600),
        "the grown row stays: {sizes:?}"
    );
}

#[test]
fn default_limit_of_bytes_holds_a_million_subjects_with_a_finding_and_a_counted_event() {
    let mut site = Site::with(&on_failure("count: 5, within: 10m, action: block, for: 1h"));
    site.report(&["det"], EVE, HIGH);
    site.fail_logins(EVE, 1);
    let [size] = subject_sizes(&site)[..] else {
        panic!("the site has one subject")
    };
    assert!(
        size as u64 * 1_000_000 <= Parameters::default().score_bytes_max,
        "a row has {size} bytes"
    );
}

#[test]
fn tenant_above_a_lowered_limit_of_bytes_loses_twice_what_a_block_adds() {
    let mut tenants = Tenants::scoring();
    for name in ["1", "2", "3", "4", "5"] {
        report(&mut tenants, &[(&["a-1"], name)]);
    }
    tenants.set("score_bytes_max", 100);
    report(&mut tenants, &[(&["a-1"], "6")]);
    assert_eq!(scored(&tenants, "a"), ["3", "4", "5", "6"]);
}

#[test]
fn block_writes_one_audit_entry_for_all_automatic_rules_above_the_limit() {
    let mut tenants = Tenants::scoring();
    tenants.set("rules_max", 1);
    assert!(left_out(&report(&mut tenants, &[(A, "first")])).is_empty());
    let applied = report(
        &mut tenants,
        &[(B, "first"), (B, "x"), (A, "x"), (A, "x"), (A, "y")],
    );
    assert_eq!(left_out(&applied), ["3 of a b"]);
    assert_eq!(tenants.rules(), ["a", "b"]);

    tenants.wait(HOUR);
    assert_eq!(
        left_out(&report(&mut tenants, &[(A, "first"), (A, "x"), (B, "x")])),
        ["1 of a"]
    );
    assert_eq!(
        tenants.rule_rows()[1].subject,
        user("x"),
        "the expired rule made room"
    );
}

#[test]
fn request_above_the_limit_is_refused_and_automatic_rules_count_apart() {
    let mut tenants = Tenants::scoring();
    tenants.set("rules_max", 1);
    report(&mut tenants, &[(A, "automatic")]);
    let (ann, bob) = (user("ann"), user("bob"));

    assert_eq!(
        tenants.request("a-operator", "Deny", "a", &ann),
        Code::EventApplied
    );
    assert_eq!(
        tenants.request("a-operator", "Deny", "a", &bob),
        Code::RuleFull
    );
    assert_eq!(
        tenants.request("a-operator", "Allow", "a", &ann),
        Code::RuleFull
    );
    assert_eq!(
        tenants.request("c-operator", "Deny", "a", &bob),
        Code::RuleScope
    );

    // A renewal needs no room, and each tenant and `*` have their own.
    assert_eq!(
        tenants.request("a-operator", "Deny", "a", &ann),
        Code::EventApplied
    );
    assert_eq!(
        tenants.request("b-operator", "Deny", "b", &bob),
        Code::EventApplied
    );
    assert_eq!(
        tenants.request("c-operator", "Deny", "*", &bob),
        Code::EventApplied
    );

    // A lift frees the room.
    assert_eq!(
        tenants.request("a-operator", "Lift", "a", &ann),
        Code::EventApplied
    );
    assert_eq!(
        tenants.request("a-operator", "Deny", "a", &bob),
        Code::EventApplied
    );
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
            let (mut on_hosts, rules): (Vec<_>, Vec<_>) = all_rows(&chain)
                .into_iter()
                .partition(RuleRow::is_host_rule);
            let (pending_on_hosts, pending): (Vec<_>, Vec<_>) = all_rows::<PendingRule>(&chain)
                .into_iter()
                .map(|row| row.rule)
                .partition(RuleRow::is_host_rule);
            on_hosts.extend(pending_on_hosts);

            assert_eq!(
                listed(&chain, |row| row.rules),
                rules_by_path(&rules),
                "seed {seed}"
            );
            assert_eq!(
                listed(&chain, |row| row.host_rules),
                rules_by_path(&on_hosts),
                "seed {seed}"
            );

            for (key, value) in chain.rows(Space::RuleCounts) {
                let tenant = scope_of(&key).unwrap();
                let of_tenant = on_hosts
                    .iter()
                    .filter(|rule| tenant_of(rule.scope.as_str()) == tenant);
                let expected = RuleCounts {
                    host_rules: of_tenant.count() as u64,
                    hosts: count_hosts(&chain, tenant),
                    ..count_anew(tenant, &rules, &pending)
                };
                assert_eq!(decode(&key, &value), Ok(expected), "seed {seed}");
            }

            for (key, value) in chain.rows(Space::Conduct) {
                let pays = |rule: &RuleRow| {
                    rule.payer()
                        .is_some_and(|kid| key.ends_with(kid.0.as_bytes()))
                };
                let conduct: Conduct = decode(&key, &value).unwrap();
                assert_eq!(conduct.room, room(&rules, &pending, pays), "seed {seed}");
                automatic += conduct.room.rules.all;
            }
        }
    }
    assert!(
        automatic > 100,
        "the scenarios had only {automatic} automatic rules"
    );
}

fn all_rows<R: Row>(chain: &TestChain) -> Vec<R> {
    chain
        .rows(R::SPACE)
        .iter()
        .map(|(key, value)| decode(key, value).unwrap())
        .collect()
}

/// Returns one count of each listed path, unless it is 0.
fn listed(chain: &TestChain, count: fn(&ScopeRow) -> u64) -> BTreeMap<String, u64> {
    let rows = all_rows::<ScopeRow>(chain);
    assert!(rows.iter().all(|row| row.rules + row.host_rules > 0));
    rows.iter()
        .filter(|row| count(row) > 0)
        .map(|row| (row.scope.to_string(), count(row)))
        .collect()
}

/// Counts the agents of a tenant that have a host key.
fn count_hosts(chain: &TestChain, tenant: &str) -> u64 {
    all_rows::<AgentRow>(chain)
        .iter()
        .filter(|agent| tenant_of(agent.peer.path.as_str()) == tenant)
        .filter(|agent| chain.row::<HostRow>(&agent.host_row_key()).is_some())
        .count() as u64
}

/// Counts the rules of each path. A rule for a whole tenant has no path.
fn rules_by_path(rules: &[RuleRow]) -> BTreeMap<String, u64> {
    let mut paths = BTreeMap::new();
    for rule in rules
        .iter()
        .filter(|rule| rule.scope.as_str().contains('/'))
    {
        *paths.entry(rule.scope.to_string()).or_insert(0) += 1;
    }
    paths
}

/// Derives the counts of one tenant from the rules and pending rules of all tenants.
fn count_anew(tenant: &str, rules: &[RuleRow], pending: &[RuleRow]) -> RuleCounts {
    let has_origin =
        |rule: &RuleRow, origin| rule.origin == origin && tenant_of(rule.scope.as_str()) == tenant;

    // Requests and lists have one room for their rules and pending rules. A kill switch takes none.
    let both = rules
        .iter()
        .chain(pending)
        .filter(|rule| rule.action != RuleAction::Suspend);
    let entries = both.clone().filter(|rule| has_origin(rule, Origin::List));
    RuleCounts {
        automatic: room(rules, pending, |rule| has_origin(rule, Origin::Policy)),
        requested: both
            .filter(|rule| has_origin(rule, Origin::Requested))
            .count() as u64,
        scopes: rules_by_path(rules)
            .keys()
            .filter(|path| tenant_of(path) == tenant)
            .count() as u64,
        denied: pool(
            entries
                .clone()
                .filter(|rule| rule.action == RuleAction::Deny),
        ),
        allowed: pool(entries.filter(|rule| rule.action == RuleAction::Allow)),
        shared: pool(rules.iter().filter(|rule| has_origin(rule, Origin::Shared))),
        shared_pending: pool(
            pending
                .iter()
                .filter(|rule| has_origin(rule, Origin::Shared)),
        ),
        ..RuleCounts::default()
    }
}

/// Returns the room that the chosen rules and pending rules take.
fn room(rules: &[RuleRow], pending: &[RuleRow], is_chosen: impl Fn(&RuleRow) -> bool) -> Room {
    Room {
        rules: used(rules.iter().filter(|rule| is_chosen(rule))),
        pending: used(pending.iter().filter(|rule| is_chosen(rule))),
    }
}

fn used<'a>(rules: impl Iterator<Item = &'a RuleRow>) -> Used {
    let mut used = Used::default();
    for rule in rules {
        used.all += 1;
        if site_of(&rule.subject).is_some() {
            used.ipv6 += 1;
        }
    }
    used
}

/// Returns the room that these entries or shared rules take.
fn pool<'a>(rules: impl Iterator<Item = &'a RuleRow>) -> Pool {
    let (mut all, mut members) = (0, BTreeMap::new());
    for rule in rules {
        all += 1;
        for name in rule
            .partners()
            .iter()
            .cloned()
            .chain(rule.list.clone().map(Text::widen))
        {
            *members.entry(name).or_insert(0) += 1;
        }
    }
    Pool {
        all,
        members: members.into_iter().collect(),
    }
}
