//! Tests what policies count, and which rules they then make.

use cybermesh_effects::items::{id, with_verdict};
use cybermesh_effects::policies::TRUSTED;
use cybermesh_effects::system_items::set_groups;
use cybermesh_executor::context::applied::OutboundBody;
use cybermesh_model::chain::Topic;
use cybermesh_model::rows::{Held, Mode, Origin, RuleAction};
use cybermesh_proto::Code;
use cybermesh_proto::message::pb::control::v1::{DeadLetter, RuleRecord};
use cybermesh_proto::message::pb::event::v1::Event;

use crate::site::{
    DAY, EVE, HOUR, MINUTE, SCORE, SECOND, Site, VAULT, account, key_of, labelled, on_failure, sign,
};

const PAIR: &[&str] = &["det", "det-2"];

/// Returns a clause that blocks after `count` failed logins in a minute.
pub fn ssh(count: u8) -> String {
    on_failure(&format!("count: {count}, within: 1m, action: block, for: [10m, 1h, 1d]"))
}

/// Returns a clause that acts on the first failed login.
pub fn at_once(action: &str) -> String {
    on_failure(&format!("action: {action}, for: 10m"))
}

/// Sends three failed logins. Returns the offence and the lifetime of the new rule.
fn offend(site: &mut Site) -> (u32, u64) {
    site.fail(EVE, 3);
    (site.rule().cause.unwrap().offence, site.rule().expires_ms - site.now)
}

#[test]
fn twentieth_event_blocks_and_the_rule_names_its_cause() {
    let mut site = Site::with(&ssh(20));
    site.fail(EVE, 19);
    assert_eq!(site.rules(), []);
    site.now += 41 * SECOND;
    let last = site.event("det-2", EVE);
    site.apply(std::slice::from_ref(&last));
    let rule = site.rule();
    assert_eq!((rule.origin, rule.action, rule.scope.as_str()), (Origin::Policy, RuleAction::Deny, "acme"));
    assert_eq!((rule.expires_ms, rule.rests_on.to_vec()), (site.now + 10 * MINUTE, vec![id(&last)]));
    let cause = rule.cause.unwrap();
    assert_eq!((cause.policy.to_string().as_str(), cause.clause.as_str()), ("acme/ssh", "guessing"));
    assert_eq!((cause.revision, cause.count, cause.offence), (1, 20, 1));
    let [record]: [RuleRecord; 1] = site.records(Topic::Policy).try_into().unwrap();
    assert_eq!(
        record.describe(),
        "policy acme/ssh revision 1, clause guessing: 20 events in 41 s, offence 1"
    );
    assert_eq!((site.activity("acme/ssh").matches, site.activity("acme/ssh").blocks), (vec![20], 1));
}

#[test]
fn window_includes_both_of_its_ends() {
    let mut site = Site::with(&ssh(3));
    site.fail_before("outside", &[MINUTE + 1, 1, 0]);
    site.fail_before("inside", &[MINUTE, 1, 0]);
    assert_eq!(site.ruled(), ["inside"]);
}

#[test]
fn window_slides_with_each_event() {
    let mut site = Site::with(&ssh(3));
    for _ in 0..20 {
        site.wait(31 * SECOND);
        site.fail(EVE, 1);
    }
    assert_eq!((site.rules(), site.row(EVE).counters[0].counts.len()), (vec![], 6));
    site.wait(29 * SECOND);
    site.fail(EVE, 1);
    assert_eq!(site.ruled(), [EVE]);
}

#[test]
fn distinct_counts_each_value_once_and_no_missing_value() {
    let mut site =
        Site::with(&on_failure("count: 3, distinct: event.labels.user, within: 1m, action: block, for: 1h"));
    let try_user = |site: &mut Site, user| {
        let event = labelled(site.event("det", EVE), "user", user);
        site.apply(&[event]);
    };
    ["root", "admin", "root", "admin"].into_iter().for_each(|user| try_user(&mut site, user));
    site.fail(EVE, 5);
    site.wait(50 * SECOND);
    try_user(&mut site, "root");
    site.wait(50 * SECOND);
    try_user(&mut site, "guest");
    assert_eq!(site.rules(), [], "`admin` has left the window");
    try_user(&mut site, "oracle");
    assert!(
        site.records::<RuleRecord>(Topic::Policy)[0]
            .describe()
            .ends_with("3 distinct values in 50 s, offence 1")
    );
}

#[test]
fn offences_escalate_and_the_last_time_repeats() {
    let mut site = Site::with(&ssh(3));
    for (offence, lifetime) in [(1, 10 * MINUTE), (2, HOUR), (3, DAY), (4, DAY)] {
        assert_eq!(offend(&mut site), (offence, lifetime));
        site.wait(lifetime - 1);
        assert_eq!(site.ruled(), [EVE]);
        site.wait(1);
        assert_eq!(site.rules(), []);
    }
}

#[test]
fn events_during_a_block_neither_extend_it_nor_count_afterwards() {
    let mut site = Site::with(&ssh(3));
    offend(&mut site);
    let rule = site.rule();
    site.wait(10 * MINUTE - 1);
    site.fail(EVE, 10);
    assert_eq!(site.rule(), rule);
    site.wait(1);
    site.fail_before(EVE, &[1, 0, 0]);
    assert_eq!(site.rules(), []);
}

#[test]
fn offences_are_forgotten_a_week_after_the_last_rule_ended() {
    for (pause, offence) in [(7 * DAY - 1, 2), (7 * DAY, 1)] {
        let mut site = Site::with(&ssh(3));
        offend(&mut site);
        site.wait(10 * MINUTE + pause);
        assert_eq!(offend(&mut site).0, offence);
    }
}

#[test]
fn row_keeps_its_offences_although_scores_fade_within_minutes() {
    let mut site = Site::with(&ssh(3));
    site.set("half_life_ms", MINUTE);
    offend(&mut site);
    site.wait(6 * DAY);
    site.fail("another", 1);
    assert_eq!(offend(&mut site), (2, HOUR));
    site.wait(8 * DAY);
    site.fail("a-third", 1);
    assert_eq!(site.row(EVE), Default::default(), "the row goes with its offences");
}

#[test]
fn every_order_of_the_same_events_gives_the_same_rule() {
    let mut site = Site::with(&ssh(3));
    let ages = [0, 70, 100, 130, 200].map(|seconds| seconds * SECOND);
    for order in 0..120 {
        let mut left = ages.to_vec();
        let mut digits = order;
        let mut shuffled = Vec::new();
        while !left.is_empty() {
            let length = left.len();
            shuffled.push(left.remove(digits % length));
            digits /= length;
        }
        site.fail_before(&format!("order-{order}"), &shuffled);
    }
    let ends: Vec<_> = site.rules().iter().map(|rule| rule.expires_ms).collect();
    assert_eq!(ends, [site.now - 70 * SECOND + 10 * MINUTE; 120], "`for` runs from the last counted event");
}

#[test]
fn backlog_of_slow_events_in_one_block_is_no_attack() {
    let mut site = Site::with(&ssh(20));
    site.fail_before(EVE, &Vec::from_iter((0..500).rev().map(|number| number * 4 * SECOND)));
    let activity = site.activity("acme/ssh");
    assert_eq!((site.rules(), activity.matches, activity.late), (vec![], vec![500], 0));
}

#[test]
fn offence_that_is_already_over_is_counted_as_late_and_does_not_escalate() {
    let mut site = Site::with(&ssh(3));
    site.fail_before(EVE, &[HOUR; 3]);
    site.fail_before(EVE, &[10 * MINUTE; 3]);
    assert_eq!((site.rules(), site.activity("acme/ssh").late), (vec![], 2));
    assert_eq!(offend(&mut site), (1, 10 * MINUTE));
}

#[test]
fn time_ahead_of_the_block_does_not_lengthen_a_rule() {
    let mut site = Site::with(&at_once("block"));
    let event = Event { created_at_ms: site.now + 4 * MINUTE, ..site.event("det", EVE) };
    site.apply(&[event]);
    assert_eq!(site.rule().expires_ms, site.now + 10 * MINUTE);
}

#[test]
fn repeated_event_counts_once() {
    let mut site = Site::with(&ssh(2));
    let item = sign(&site.event("det", EVE));
    assert_eq!(site.block(vec![item.clone(); 2]), [Code::EventApplied, Code::EventSeqUsed]);
    assert_eq!(site.block(vec![item]), [Code::EventSeqUsed]);
    assert_eq!((site.rules(), site.activity("acme/ssh").matches), (vec![], vec![1]));
}

#[test]
fn new_revision_reads_no_older_counter_or_offence() {
    let mut site = Site::with(&ssh(3));
    offend(&mut site);
    site.wait(10 * MINUTE);
    site.fail(EVE, 2);
    site.enable("acme/ssh", &ssh(3));
    site.fail(EVE, 2);
    assert_eq!((site.rules(), site.row(EVE).counters.len()), (vec![], 1));
    assert_eq!(site.activity("acme/ssh").matches, [2]);
    site.fail(EVE, 1);
    let cause = site.rule().cause.unwrap();
    assert_eq!((cause.revision, cause.offence), (2, 1));
}

#[test]
fn policies_with_equal_revision_numbers_and_positions_count_apart() {
    let mut site = Site::with("");
    site.enable("acme/ssh", "");
    site.enable("acme/ssh", &ssh(4));
    site.enable("*/ssh", &ssh(4));
    assert_eq!(site.policies("acme").changes, site.policies("*").changes);
    site.fail(EVE, 2);
    site.enable("acme/another", "");
    site.fail(EVE, 1);
    assert_eq!(site.rules(), []);
    site.fail(EVE, 1);
    assert_eq!(site.ruled(), [EVE], "the change of another policy kept the counters");
}

#[test]
fn policy_of_all_tenants_counts_and_blocks_for_each_tenant_separately() {
    let mut site = Site::new();
    site.enable("*/ssh", &ssh(2));
    let events = ["det", "globex"].map(|name| site.event(name, EVE));
    site.apply(&events);
    assert_eq!(site.rules(), []);
    let event = site.event("globex", EVE);
    site.apply(&[event]);
    assert_eq!(site.rule().scope.as_str(), "globex");
}

#[test]
fn policy_of_a_tenant_does_not_see_another_tenant() {
    let mut site = Site::with(&on_failure("action: reject"));
    let events = ["det", "globex"].map(|name| site.event(name, EVE));
    assert_eq!(site.send(&events), [Code::PolicyDenied, Code::EventApplied]);
}

#[test]
fn subject_has_one_rule_for_each_action_and_the_later_expiry_wins() {
    let mut site = Site::with(&on_failure("action: block, for: 1h"));
    site.enable("acme/a-short", &at_once("block"));
    site.enable("acme/z-short", &at_once("block"));
    site.enable("acme/isolate", &at_once("quarantine"));
    site.fail(EVE, 1);
    let rules = site.rules().into_iter().map(|rule| (rule.action, rule.expires_ms - site.now));
    assert_eq!(Vec::from_iter(rules), [(RuleAction::Deny, HOUR), (RuleAction::Quarantine, 10 * MINUTE)]);
}

#[test]
fn offence_whose_rule_ended_with_another_policy_is_taken_back() {
    let mut site = Site::with(&ssh(3));
    let long = on_failure("action: block, for: 1d");
    site.enable("acme/long", &long);
    site.fail(EVE, 3);
    site.put("acme/long", &long, Mode::Disabled);
    assert_eq!(site.rules(), []);
    assert_eq!(offend(&mut site), (1, 10 * MINUTE));
}

#[test]
fn denied_event_has_a_dead_letter_with_the_message_and_no_other_effect() {
    let mut site = Site::with(&on_failure("action: reject, message: Ask the owner"));
    site.enable("*/first", &at_once("block"));
    site.enable("acme/unreached", &on_failure("action: reject"));
    let event = site.event("det", EVE);
    assert_eq!(site.send(&[event.clone(), event.clone()]), [Code::PolicyDenied, Code::EventSeqUsed]);
    let rows: Vec<_> = site.last.outbound.iter().filter(|row| row.topic == Topic::Dlq as u16).collect();
    assert!(
        matches!(rows[..], [row] if matches!(row.body, OutboundBody::Item { .. })),
        "no copy of the signatures"
    );
    let leaf = cybermesh_effects::outbound_leaf(&[sign(&event)], &site.last, rows[0], site.now);
    let letter: DeadLetter = prost::Message::decode(leaf.value.as_slice()).unwrap();
    assert_eq!(letter.message, "policy acme/ssh revision 1, clause guessing: Ask the owner");
    assert_eq!(letter.original, sign(&event).bytes());
    assert_eq!((site.rules(), site.row(EVE)), (vec![], Default::default()));
    let matches = ["*/first", "acme/ssh", "acme/unreached"].map(|id| site.activity(id).matches);
    assert_eq!(matches, [vec![], vec![1], vec![]]);
}

#[test]
fn deny_on_type_or_schema_version_filters_findings_and_evidence() {
    let mut site = Site::with(
        r#"rules: [{name: filter, action: reject,
            condition: 'event.type.startsWith("Evidence.Raw.") || event.schema_version > 1'}]"#,
    );
    let events =
        [("Evidence.Raw.v1", 1), ("Evidence.Log.v1", 1), ("Login.Fail.v1", 2), ("Login.Fail.v1", 1)].map(
            |(name, schema_version)| Event { r#type: name.into(), schema_version, ..site.event("det", EVE) },
        );
    assert_eq!(site.send(&events), [Code::PolicyDenied, Code::EventApplied].repeat(2));
}

#[test]
fn require_lets_through_the_producers_of_a_group() {
    let mut site = Site::with(
        r#"rules: [{name: pii, condition: 'event.labels.pii == "true"', action: reject,
            require: '"processor" in producer.groups'}]"#,
    );
    site.govern(set_groups(&account("det-2"), &["a", "b", "processor", "z"]));
    let events = [("det", "true"), ("det", "false"), ("det-2", "true")]
        .map(|(name, pii)| labelled(site.event(name, EVE), "pii", pii));
    assert_eq!(site.send(&events), [Code::PolicyDenied, Code::EventApplied, Code::EventApplied]);
}

#[test]
fn ignored_finding_has_no_score_but_is_still_counted() {
    let mut site = Site::with(&on_failure("action: ignore"));
    site.fail("unseen", 1);
    assert_eq!(site.row("unseen"), Default::default());
    site.enable("acme/guard", &at_once("block"));
    site.fail(EVE, 1);
    assert_eq!((site.score(EVE), site.ruled()), (0, vec![EVE.into()]));
}

#[test]
fn count_only_adds_to_the_matches() {
    let mut site = Site::with(&on_failure("action: count"));
    site.fail(EVE, 3);
    site.report(&["det"], "another", 1);
    assert_eq!(site.activity("acme/ssh").matches, [3]);
    assert_eq!((site.score(EVE), site.row(EVE).counters.len(), site.rules()), (100, 0, vec![]));
}

#[test]
fn shadow_policy_only_proposes_and_counts() {
    let mut site = Site::new().and(SCORE);
    let fields = r#"never_block: [{user: friend}, {user: scored}], rules: [
        {name: a, condition: 'event.severity_id == 1', action: block, for: 1h},
        {name: b, condition: 'event.severity_id == 1', action: quarantine, for: 1h},
        {name: c, condition: 'event.severity_id == 1', action: reject},
        {name: d, condition: 'event.severity_id == 1', action: ignore}]"#;
    site.put("acme/ssh", fields, Mode::Shadow);
    site.fail("friend", 1);
    site.fail(EVE, 1);
    assert_eq!((site.rules(), site.held()), (vec![], vec![Held::Shadow; 2]));
    assert_eq!(site.records::<RuleRecord>(Topic::Policy), []);
    assert_eq!((site.score(EVE), site.activity("acme/ssh").matches), (100, vec![2; 4]));
    site.report(PAIR, "scored", 6);
    assert_eq!(site.ruled(), ["scored"], "a shadow's `never_block` has no effect on others");
}

#[test]
fn disabled_policy_does_nothing() {
    let mut site = Site::new();
    site.put("acme/ssh", &at_once("block"), Mode::Disabled);
    site.fail(EVE, 1);
    assert_eq!(
        (site.rules(), site.pending_rules(), site.activity("acme/ssh").matches),
        (vec![], vec![], vec![])
    );
}

#[test]
fn quarantined_producer_and_key_without_standing_are_not_counted() {
    let mut site =
        Site::with(r#"rules: [{name: a, condition: 'subject.kind == "ip"', action: block, for: 1h}]"#)
            .and(TRUSTED);
    site.report(&["sole"], &key_of("det-2"), 6);

    let events = [site.event("det-2", EVE), site.event("mute", EVE)];
    site.apply(&events);
    assert_eq!((site.rule().action, site.activity("acme/ssh").matches), (RuleAction::Quarantine, vec![2]));
}

/// Reports each subject to the score and to a clause. Returns the subjects that get a rule or a pending rule.
fn unspared<'a>(site: &mut Site, subjects: &[&'a str]) -> Vec<&'a str> {
    site.enable("acme/block", &at_once("block"));
    site.enable("acme/propose", &at_once("propose"));
    let is_hit = |about: &&str| {
        let before = site.rules().len() + site.pending_rules().len();
        site.fail(about, 1);
        site.report(PAIR, about, 6);
        let added = site.rules().len() + site.pending_rules().len() - before;
        // The rule of the policy `score` replaces a shorter deny, and stands beside one if it is pending or a quarantine.
        assert!(matches!(added, 0 | 2 | 3), "{about} has {added} rules and pending rules");
        added > 0
    };
    subjects.iter().copied().filter(is_hit).collect()
}

#[test]
fn protected_subject_gets_neither_rule_nor_pending_rule() {
    let subjects =
        [VAULT, "192.0.2.0/24", "127.0.0.1", "fe80::1", "32.0.0.0/7", "validator node-1", "192.0.2.8"];
    assert_eq!(unspared(&mut Site::new().and(SCORE), &subjects), ["192.0.2.8"]);
}

#[test]
fn never_block_spares_its_entries_and_every_prefix_and_notation_that_covers_them() {
    let mut site =
        Site::with("never_block: [198.51.100.64/26, 203.0.113.7, '2001:db8:1::/56', {user: breakglass}]")
            .and(SCORE);
    let spared = [
        "198.51.100.64 198.51.100.127 198.51.100.96/27 198.51.100.0/24 198.51.0.0/16 203.0.113.7 203.0.113.0/24",
        "::ffff:203.0.113.7 64:ff9b::203.0.113.7 2002:cb00:7107::1",
        "2001:db8:1::1 2001:db8:1:ff::/64 2001:db8::/32 breakglass",
    ];
    assert_eq!(unspared(&mut site, &Vec::from_iter(spared.join(" ").split(' '))), [""; 0]);
    let others = ["198.51.100.63", "198.51.100.128/25", "2001:db8:1:100::1", "host breakglass", "eve"];
    assert_eq!(unspared(&mut site, &others), others);
}

#[test]
fn never_block_binds_neither_operators_nor_other_tenants() {
    let mut site = Site::with("never_block: [203.0.113.7]").and(SCORE);
    site.report(&["globex", "globex-2"], EVE, 6);
    assert_eq!(site.make("cy", "Deny", "acme", EVE), Code::EventApplied);
    assert_eq!(site.ruled(), [EVE; 2]);
}

#[test]
fn administrators_change_the_protected_subjects_of_the_genesis() {
    let mut site = Site::with(&at_once("block"));
    site.fail(EVE, 1);
    site.make("cy", "Deny", "acme", EVE);
    site.make("cy", "Allow", "acme", EVE);
    assert_eq!(site.make("cy", "Deny", "acme", VAULT), Code::RuleProtected);

    site.enable("*/protected", "protected: [203.0.113.0/24]");
    site.fail(EVE, 1);
    assert_eq!(site.rule().action, RuleAction::Allow, "the denies of both origins have ended");
    assert_eq!(site.make("cy", "Deny", "acme", EVE), Code::RuleProtected);
    assert_eq!(site.make("cy", "Deny", "acme", VAULT), Code::EventApplied);

    site.put("*/protected", "protected: [203.0.113.0/24]", Mode::Shadow);
    assert_eq!(site.make("cy", "Deny", "acme", EVE), Code::EventApplied);
    assert_eq!(site.make("cy", "Deny", "acme", "127.0.0.1"), Code::RuleProtected);
}

#[test]
fn new_chain_spares_private_ranges_and_public_resolvers_until_its_defaults_are_disabled() {
    let mut site = Site::new().and(SCORE);
    let subjects = "10.1.2.3 172.31.0.1 192.168.1.0/24 100.64.0.1 fd00::1 8.8.8.8 8.8.4.0/24 1.1.1.1 9.9.9.9 \
        208.67.222.222 2001:4860:4860::8888 2606:4700:4700::1111";
    let subjects = Vec::from_iter(subjects.split(' '));
    assert_eq!(unspared(&mut site, &subjects), [""; 0]);
    let defaults = site.policies("*").named("defaults").unwrap().policy.clone();
    assert_eq!(site.try_policy(&defaults, Mode::Disabled), Code::GovernanceApplied);
    assert_eq!(unspared(&mut site, &subjects), subjects);
}

#[test]
fn policy_that_denies_everything_does_not_see_operators_and_analysts() {
    let mut site = Site::new();
    let finding = site.event("det", EVE);
    site.apply(std::slice::from_ref(&finding));
    site.enable("*/closed", "rules: [{name: all, condition: 'true', action: reject}]");
    let verdict = with_verdict(site.event("analyst", EVE), "Verdict.Refute.v1", id(&finding));
    let events = [site.event("det", EVE), verdict];
    assert_eq!(site.send(&events), [Code::PolicyDenied, Code::EventApplied]);
    assert_eq!(site.make("cy", "Deny", "acme", EVE), Code::EventApplied);
    assert_eq!(site.lift("cy", RuleAction::Deny, "acme", EVE), Code::EventApplied);
}

#[test]
fn only_a_clause_that_reads_the_score_quarantines_a_key() {
    let mut site = Site::with(&at_once("quarantine")).and(SCORE);
    site.fail(&key_of("cy"), 1);
    site.report(PAIR, &key_of("cy"), 4);
    assert_eq!(site.rules(), []);
    site.report(PAIR, &key_of("cy"), 6);
    assert_eq!((site.rule().expires_ms, site.conduct("cy").quarantined), (site.now + HOUR, true));
    site.wait(HOUR);
    assert!(!site.conduct("cy").quarantined);
}

#[test]
fn score_without_its_policy_adds_up_and_makes_no_rule() {
    let mut site = Site::new().and(SCORE);
    site.report(PAIR, EVE, 6);
    assert_eq!(site.ruled(), [EVE]);
    site.put("*/score", "", Mode::Removed);
    site.report(PAIR, "later", 6);
    assert_eq!((site.rules(), site.score("later")), (vec![], 10_000));
}
