//! Tests offers and shared rules. `acme`, `globex` and `hooli` share with `initech`, and `hooli` is hostile.

use cybermesh_effects::items::with_rule_request;
use cybermesh_effects::system_items::{register, revoke_stolen};
use cybermesh_executor::context::applied::OutboundBody;
use cybermesh_model::chain::Topic;
use cybermesh_model::rows::{Held, Mode, Offer, Origin, RuleAction, RuleRow};
use cybermesh_proto::Code;
use cybermesh_proto::message::pb::control::v1::{Leaf, RuleEnding, RuleRecord};
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest, Tlp};
use prost::Message as _;

use crate::budgets::ipv4;
use crate::lists::entry;
use crate::site::{DAY, EVE, HOUR, MINUTE, SCORE, Site, account, on_failure};

const TWO: &str = "count: 2, within: 1h, action: block, for: 4h";
const ANY: &str = "count: 1, action: block, for: 4h";

fn clause(fields: &str) -> String {
    format!("rules: [{{name: agreed, partners: [acme, globex, hooli], {fields}}}]")
}

/// In every tenant, one failed login blocks for ten minutes.
fn consortium(receiver: &str) -> Site {
    let mut site = Site::new();
    for tenant in ["hooli", "initech", "umbrella"] {
        site.govern(register(&account(tenant)));
    }
    site.enable("*/ssh", &on_failure("action: block, for: 10m"));
    for source in ["acme", "globex", "hooli"] {
        site.enable(&format!("{source}/offers"), "share_with: [initech]");
    }
    site.enable("initech/partners", receiver);
    site
}

/// Lets each key in turn report each subject, and settles the offers. The key `det` belongs to `acme`.
fn attack(site: &mut Site, keys: &[&str], subjects: &[impl AsRef<str>]) -> Vec<Event> {
    let mut all = Vec::new();
    for key in keys {
        let events = Vec::from_iter(subjects.iter().map(|about| site.event(key, about.as_ref())));
        site.apply(&events);
        site.wait(1);
        all.extend(events);
    }
    all
}

fn lift(site: &mut Site, key: &str) {
    assert_eq!(site.lift(key, RuleAction::Deny, "", EVE), Code::EventApplied);
    site.wait(1);
}

fn shared(site: &Site) -> Vec<RuleRow> {
    site.rules().into_iter().filter(|rule| rule.origin == Origin::Shared).collect()
}

/// Returns the partners of the shared rule for the attacker.
fn agreed(site: &Site) -> String {
    let rules = shared(site);
    let own = rules.iter().filter(|rule| rule.subject.value.as_str() == EVE);
    Vec::from_iter(own.flat_map(RuleRow::partners).map(ToString::to_string)).join(" ")
}

#[test]
fn two_blocks_within_the_hour_protect_the_third_tenant_and_cite_nothing_foreign() {
    let mut site = consortium(&clause(TWO));
    site.enable("umbrella/partners", &clause(ANY));
    attack(&mut site, &["det"], &[EVE]);
    site.wait(30 * MINUTE);
    assert_eq!(site.rules(), []);

    attack(&mut site, &["globex"], &[EVE]);
    let [rule] = shared(&site).try_into().unwrap();
    assert_eq!((rule.scope.as_str(), rule.expires_ms), ("initech", site.now - 1 + 4 * HOUR));
    assert!(rule.rests_on.is_empty() && rule.by.is_none() && rule.cause.unwrap().keys.is_empty());
    assert!(site.records::<RuleRecord>(Topic::Policy)[0].describe().ends_with("blocked by acme, globex"));

    site.wait(2 * DAY);
    assert_eq!((site.rules(), site.all::<Offer>()), (vec![], vec![]));
}

#[test]
fn one_partner_does_not_reach_the_count_by_repetition_nor_with_an_old_offer() {
    let mut site = consortium(&clause(TWO));
    attack(&mut site, &["det"], &[EVE]);
    site.wait(HOUR);
    for _ in 0..3 {
        attack(&mut site, &["hooli", "umbrella"], &[EVE]);
        site.make("hooli", "Deny", "", EVE);
        site.wait(11 * MINUTE);
    }
    assert_eq!(shared(&site), []);
}

#[test]
fn every_way_back_at_a_source_ends_the_shared_rule_even_after_the_own_block() {
    let ways: [fn(&mut Site, &Event); 7] = [
        |site, _| assert_eq!(site.lift("cy", RuleAction::Deny, "", EVE), Code::EventApplied),
        |site, _| assert_eq!(site.make("cy", "Allow", "", EVE), Code::EventApplied),
        |site, event| assert_eq!(site.judge("FalsePositive", event), Code::EventApplied),
        |site, _| assert_eq!(site.govern(revoke_stolen(account("det").kid())), Code::GovernanceApplied),
        |site, _| site.enable("acme/office", "never_block: [203.0.113.0/24]"),
        |site, _| site.put("acme/offers", "share_with: [initech]", Mode::Shadow),
        |site, _| site.enable("initech/partners", &clause(TWO).replace("acme, ", "")),
    ];
    for (number, way) in ways.iter().enumerate() {
        for delay_ms in [MINUTE, HOUR] {
            let mut site = consortium(&clause(TWO));
            let events = attack(&mut site, &["det", "globex"], &[EVE]);
            site.wait(delay_ms);
            way(&mut site, &events[0]);
            site.wait(1);

            assert_eq!(shared(&site), [], "way {number} after {delay_ms} ms");
            let [record] = site.records::<RuleRecord>(Topic::Policy).try_into().unwrap();
            assert_eq!((record.ending(), record.reason.as_str()), (RuleEnding::Withdrawn, ""));
            assert_eq!(site.last.changed_rules[0].by, None);
        }
    }
}

#[test]
fn partner_that_joins_and_leaves_neither_ends_the_rule_nor_needs_a_budget() {
    let mut site = consortium(&format!("max_blocks: 1, {}", clause(TWO)));
    attack(&mut site, &["det", "globex", "hooli"], &[EVE]);
    assert_eq!(agreed(&site), "acme globex hooli");

    lift(&mut site, "hooli");
    assert_eq!(agreed(&site), "acme globex");
}

#[test]
fn rule_outlasts_a_leaving_partner_although_another_offer_has_left_the_window() {
    let mut site = consortium(&clause(TWO));
    attack(&mut site, &["det", "globex", "hooli"], &[EVE]);
    let times = |site: &Site| shared(site).pop().map(|rule| (rule.made_ms, rule.expires_ms, rule.height));
    let before = times(&site);
    site.wait(70 * MINUTE);
    attack(&mut site, &["det"], &[EVE]);

    lift(&mut site, "hooli");
    assert_eq!((agreed(&site).as_str(), times(&site)), ("acme globex", before));
}

#[test]
fn displaced_offer_makes_the_rule_again_without_a_budget() {
    let mut site = consortium(&format!("max_blocks: 1, {}", clause(ANY)));
    attack(&mut site, &["det", "hooli"], &[EVE]);
    assert_eq!(agreed(&site), "hooli");

    lift(&mut site, "hooli");
    assert_eq!(agreed(&site), "acme");
}

#[test]
fn flood_of_one_partner_leaves_budget_and_room_to_the_others() {
    for (max_blocks, rules_max) in [(5, 1000), (1000, 20)] {
        let mut site = consortium(&format!("max_blocks: {max_blocks}, {}", clause(ANY)));
        site.set("rules_max", rules_max);
        attack(&mut site, &["hooli"], &Vec::from_iter(ipv4(0..12)));
        assert_eq!(shared(&site).len(), 5);

        attack(&mut site, &["hooli", "det", "initech"], &[EVE]);
        assert_eq!(agreed(&site), "acme");
        assert!(
            site.rules().iter().any(|rule| rule.scope.as_str() == "initech" && rule.origin == Origin::Policy)
        );
    }
}

#[test]
fn partner_without_budget_does_not_shield_an_attacker_by_offering_it_last() {
    let mut site = consortium(&format!("max_blocks: 1, {}", clause(ANY)));
    attack(&mut site, &["hooli"], &["198.18.0.1"]);
    let events = ["det", "hooli"].map(|key| site.event(key, EVE));
    site.apply(&events);
    site.wait(1);
    assert!(agreed(&site).contains("acme"));
}

#[test]
fn tenant_makes_two_thousand_offers_in_an_hour_for_each_family() {
    let mut site = consortium(&clause(TWO));
    for (key, numbers) in [("det", 0..900), ("det-2", 900..1800), ("edge", 1800..2100)] {
        for subjects in Vec::from_iter(ipv4(numbers)).chunks(300) {
            attack(&mut site, &[key], subjects);
        }
    }
    attack(&mut site, &["det"], &["2001:db8::/64"]);
    assert_eq!((site.rules().len(), site.all::<Offer>().len()), (2101, 2001));
}

#[test]
fn one_key_gets_1500_offers_and_pays_for_overridden_blocks() {
    let mut site = consortium(&clause(TWO));
    site.enable("*/ssh", &format!("max_blocks: 2000, {}", on_failure("action: block, for: 10m")));
    let allowed = entry(&mut site, "cy", "cdn", "198.18.0.0/15", DAY);
    site.apply(&[allowed]);
    for subjects in Vec::from_iter(ipv4(0..1499)).chunks(300) {
        attack(&mut site, &["det"], subjects);
    }
    for (key, about, offers) in [("det", "203.0.113.1", 1), ("det", "203.0.113.2", 1), ("det-2", EVE, 2)] {
        attack(&mut site, &[key], &[about]);
        assert_eq!(site.all::<Offer>().len(), offers, "{about}");
    }
}

#[test]
fn subject_that_more_than_64_rules_match_gets_no_offer() {
    for (listed, offers) in [(63, 1), (64, 0)] {
        let mut site = consortium(&clause(ANY));
        let prefixes = (0..listed).map(|number| format!("2001:db8::/{}", 32 + number));
        let entries = Vec::from_iter(prefixes.map(|about| entry(&mut site, "cy", "drop", &about, DAY)));
        site.apply(&entries);
        site.make("cy", "Deny", "", "2001:db8::1");
        assert_eq!(site.all::<Offer>().len(), offers);
    }
}

#[test]
fn approved_rule_that_a_limit_held_back_is_not_proposed_again() {
    for (about, held) in [("198.19.0.0/16", Held::TooWide), (EVE, Held::TooMany)] {
        let mut site = consortium(&format!("max_blocks: 0, {}", clause(ANY)));
        site.make("hooli", "Deny", "", about);
        site.wait(1);
        assert_eq!(site.held(), [held]);
        assert_eq!(site.approve("initech", &site.pending_rule()), Code::EventApplied);

        site.make("hooli", "Deny", "", about);
        site.wait(1);
        assert_eq!(site.held(), []);
    }
}

#[test]
fn restricted_64_keeps_an_operators_deny_of_its_address_private() {
    let mut site = consortium(&clause(ANY));
    let secret = Event { clearance: 1, ..site.event("det", "2001:db8::/64") };
    site.apply(&[secret]);
    for (address, offers) in [("2001:db8::1", 0), ("2001:db8:0:1::1", 1)] {
        assert_eq!(site.make("cy", "Deny", "", address), Code::EventApplied);
        assert_eq!(site.all::<Offer>().len(), offers);
    }
}

#[test]
fn shared_rule_replaces_no_local_rule_and_is_not_shared_on() {
    let mut site = consortium(&clause(ANY));
    attack(&mut site, &["initech"], &[EVE]);
    let local = site.rule();
    site.enable("initech/offers", "share_with: [umbrella]");
    attack(&mut site, &["det"], &[EVE]);
    assert_eq!(site.all::<Offer>().len(), 1);
    lift(&mut site, "cy");
    assert_eq!(site.rule(), local);

    site.enable("initech/partners", &clause("count: 1, action: propose, for: 1h"));
    attack(&mut site, &["hooli"], &[EVE]);
    let pending = site.pending_rule();
    attack(&mut site, &["globex"], &[EVE]);
    assert_eq!(site.approve("initech", &pending), Code::EventApplied);
    assert!(site.all::<Offer>().iter().all(|offer| offer.rule.scope.as_str() != "initech"));
    attack(&mut site, &["det"], &[EVE]);
    assert_eq!(site.held(), [], "an approved rule is not proposed again");
}

#[test]
fn receiver_keeps_its_never_block_its_widths_and_its_lifts() {
    let mut site = consortium(&format!("never_block: [198.18.0.0/24], {}", clause(TWO)));
    attack(&mut site, &["det", "globex"], &[EVE, "198.18.0.1"]);
    for operator in ["cy", "hooli"] {
        site.make(operator, "Deny", "", "198.19.0.0/16");
    }
    site.wait(1);
    assert_eq!((shared(&site).len(), site.held()), (1, vec![Held::TooWide]));

    lift(&mut site, "initech");
    attack(&mut site, &["hooli"], &[EVE]);
    assert_eq!(shared(&site), []);
}

#[test]
fn new_partner_gets_no_earlier_block() {
    let mut site = consortium(&clause(TWO));
    site.enable("umbrella/partners", &clause(TWO));
    attack(&mut site, &["det"], &[EVE]);
    for source in ["acme", "hooli"] {
        site.enable(&format!("{source}/offers"), "share_with: [umbrella]");
    }
    attack(&mut site, &["hooli"], &[EVE]);
    assert_eq!(shared(&site), []);
}

#[test]
fn restricted_event_makes_no_offer_in_any_position() {
    for (clearance, tlp, offers) in [(0, Tlp::Green, 5), (0, Tlp::Amber, 0), (1, Tlp::Clear, 0)] {
        let mark = |event| Event { clearance, tlp: tlp.into(), ..event };
        let mut site = consortium(&clause(ANY)).and(SCORE);
        site.enable("*/ssh", &on_failure("count: 2, within: 1m, action: block, for: 10m"));
        // These events weigh nothing, so only a counter has them.
        let mut login = |about| Event { confidence_bp: 0, ..site.event("det", about) };
        let mut events = vec![
            mark(login("198.18.0.1")),
            login("198.18.0.1"),
            login("198.18.0.2"),
            mark(login("198.18.0.2")),
        ];
        events.extend([mark(login("198.19.0.0/16")), login("198.19.0.0/16")]);
        let request = RuleRequest { ttl_ms: HOUR, reason: "test".into(), ..Default::default() };
        events.push(with_rule_request(mark(site.event("cy", "198.18.0.3")), "Rule.Deny.v1", &request));
        events.push(mark(Event {
            r#type: "Anomaly.Found.v1".into(),
            severity_id: 5,
            ..site.event("det", EVE)
        }));
        site.apply(&events);
        site.report(&["det-2"], EVE, 5);
        site.approve("cy", &site.pending_rule());

        assert_eq!((site.rules().len(), site.all::<Offer>().len()), (5, offers), "{clearance}, {tlp:?}");
    }
}

#[test]
fn lists_names_paths_and_overridden_blocks_make_no_offer() {
    let mut site = consortium(&clause(ANY));
    let entries = [("drop", "198.18.0.1"), ("cdn", "203.0.113.0/24")]
        .map(|(list, about)| entry(&mut site, "cy", list, about, DAY));
    site.apply(&entries);
    attack(&mut site, &["det"], &[EVE, "alice"]);
    site.make("cy", "Deny", "acme/edge", "198.18.0.2");
    site.make("cy", "Suspend", "acme", "rules automatic");
    attack(&mut site, &["det"], &["198.18.0.3"]);
    assert_eq!((site.rules().len(), site.all::<Offer>()), (7, vec![]));
}

#[test]
fn key_that_chooses_the_partition_of_a_shared_rule_has_no_subject() {
    let mut site = consortium(&clause(ANY));
    attack(&mut site, &["det"], &[EVE]);

    let record = site.last.outbound.iter().find(|row| row.topic == Topic::Policy as u16).unwrap();
    let OutboundBody::Inline(leaf) = &record.body else { panic!("a rule's record has its own leaf") };
    assert_eq!(&Leaf::decode(&leaf[..]).unwrap().key[..], b"initech\0");
}

#[test]
fn consent_that_is_not_the_tenants_own_or_beyond_the_bounds_is_refused() {
    let seventeen = Vec::from_iter((0..17).map(|number| format!("t{number}"))).join(", ");
    for (tenant, fields, problem) in [
        ("*", "share_with: [acme]".into(), "policy of its own"),
        ("*", clause(TWO), "policy of its own"),
        ("acme", clause(TWO), "other tenants"),
        ("acme", "share_with: ['*']".into(), "other tenants"),
        ("acme", format!("share_with: [{seventeen}]"), "at most 16"),
        ("initech", clause(TWO).replace("acme", "hooli"), "once each"),
        ("initech", clause("count: 4, within: 1h, action: block, for: 1h"), "number of `partners`"),
        ("initech", clause("count: 1, action: block, for: 2d"), "at most 1d"),
        ("initech", clause("action: block, for: 1h"), "need a `count`"),
        ("initech", clause("action: ignore").replace("acme, globex, ", ""), "`block` or `propose`"),
        ("initech", clause("condition: event.encrypted, count: 1, action: block, for: 1h"), "no event"),
    ] {
        let text = format!("policy: {{name: p, version: 1, tenant: '{tenant}', {fields}}}");
        let message = cybermesh_policy::parse(&text).err().unwrap().message;
        assert!(message.contains(problem), "{fields}: {message}");
    }
}
