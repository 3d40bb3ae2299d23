//! Tests that the commands of a key keep their signed order, and expire.

use std::collections::BTreeMap;

use cybermesh_effects::items::with_rule_request;
use cybermesh_executor::tree::TreeView as _;
use cybermesh_executor::tree::memory::MemoryStore;
use cybermesh_model::rows::RuleAction::{self, Allow, Deny};
use cybermesh_model::rows::{Conduct, Space, keys};
use cybermesh_proto::Code::{
    CommandExpired, CommandOvertaken, CommandTooMany, EventApplied, RuleUnknown, VerdictRecorded,
};
use cybermesh_proto::Digest;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest};
use cybermesh_proto::wire::encode_canonical;

use crate::site::{DAY, EVE, HOUR, MINUTE, Site, account};

const ORDERS: [[usize; 3]; 6] = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];

fn make(site: &mut Site, word: &str, scope: &str, ttl_ms: u64) -> Event {
    let request = RuleRequest { scope: scope.into(), ttl_ms, reason: "test".into(), ..Default::default() };
    with_rule_request(site.event("cy", EVE), &format!("Rule.{word}.v1"), &request)
}

fn lift(site: &mut Site, action: RuleAction) -> Event {
    let request =
        RuleRequest { action: u8::from(action).into(), reason: "test".into(), ..Default::default() };
    with_rule_request(site.event("cy", EVE), "Rule.Lift.v1", &request)
}

#[test]
fn every_order_of_a_deny_or_an_allow_its_lift_and_a_deny_ends_as_the_signed_order() {
    for (word, action) in [("Deny", Deny), ("Allow", Allow)] {
        for (order, block_size) in ORDERS.into_iter().flat_map(|order| [(order, 1), (order, 3)]) {
            let mut site = Site::new();
            let signed = [
                make(&mut site, word, "acme", DAY),
                lift(&mut site, action),
                make(&mut site, "Deny", "acme", HOUR),
            ];
            for block in order.map(|position| signed[position].clone()).chunks(block_size) {
                site.send(block);
            }
            assert_eq!(
                (site.rule().action, site.rule().expires_ms),
                (Deny, site.now + HOUR),
                "{word} {order:?}"
            );
        }
    }
}

#[test]
fn lift_that_found_nothing_overtakes_only_its_key_stream_subject_scope_and_action() {
    let mut site = Site::new();
    let same = make(&mut site, "Deny", "acme", HOUR);
    let others = [
        Event { producer: account("ann").kid().0.as_bytes().to_vec(), ..same.clone() },
        Event { stream: 1, ..same.clone() },
        Event { entity_value: "203.0.113.8".into(), ..make(&mut site, "Deny", "acme", HOUR) },
        make(&mut site, "Deny", "acme/edge", HOUR),
        make(&mut site, "Allow", "acme", HOUR),
    ];
    let lift = lift(&mut site, Deny);
    assert_eq!(site.send(&[lift, same]), [RuleUnknown, CommandOvertaken]);
    assert_eq!(site.send(&others), [EventApplied; 5]);
}

#[test]
fn later_verdict_overtakes_only_verdicts_on_the_same_event() {
    let mut site = Site::ready();
    let alerts = site.alerts("edge", [EVE; 2]);
    let [refuted, another, confirmed] = [("Refute", 0), ("Refute", 1), ("Confirm", 0)]
        .map(|(word, position)| site.verdict(word, &alerts[position]));
    assert_eq!(
        site.send(&[confirmed, refuted, another]),
        [VerdictRecorded, CommandOvertaken, VerdictRecorded]
    );
    assert_eq!(site.ruled(), [EVE]);
}

#[test]
fn command_expires_after_max_age_or_an_hour() {
    for (max_age_ms, limit_ms) in [(5 * MINUTE, 5 * MINUTE), (DAY, HOUR)] {
        for (age_ms, code) in [(limit_ms, EventApplied), (limit_ms + 1, CommandExpired)] {
            let mut site = Site::new();
            site.set("max_age_ms", max_age_ms);
            let alerts = site.alerts("edge", [EVE]);
            let commands = [make(&mut site, "Allow", "acme", HOUR), site.verdict("Refute", &alerts[0])];
            site.now += age_ms;
            assert_eq!(site.send(&commands), [code; 2]);
            assert_eq!([site.wrote(Space::Rules), site.wrote(Space::Subjects)], [code == EventApplied; 2]);
        }
    }
}

#[test]
fn marker_expires_only_after_every_earlier_command() {
    let mut site = Site::new();
    site.set("max_age_ms", DAY);
    let [first, second] =
        [(); 2].map(|()| Event { created_at_ms: site.now + HOUR, ..make(&mut site, "Allow", "acme", HOUR) });
    site.lift("cy", Allow, "acme", EVE);
    site.wait(2 * HOUR);
    assert_eq!((site.send(&[first]), site.conduct("cy").markers), (vec![CommandOvertaken], 1));
    site.wait(MINUTE);
    assert_eq!((site.chain.rows(Space::Markers), site.conduct("cy").markers), (vec![], 0));
    assert_eq!(site.send(&[second]), [CommandExpired]);
}

#[test]
fn key_with_250_000_markers_gets_no_further_target_until_one_expires() {
    let mut site = Site::new();
    let mut rows = BTreeMap::from_iter(Space::ALL.into_iter().flat_map(|space| site.chain.rows(space)));
    rows.insert(
        keys::conduct(account("cy").id()),
        encode_canonical(&Conduct { markers: 249_999, ..Conduct::default() }),
    );
    site.chain.store = MemoryStore::from_rows(site.chain.parent.height, rows, |_| Digest::ZERO).unwrap();
    site.chain.parent.state_root = site.chain.store.tree().root();

    let codes = [("cy", "a"), ("cy", "b"), ("cy", "a"), ("ann", "b")]
        .map(|(name, about)| site.make(name, "Deny", "acme", about));
    assert_eq!(codes, [EventApplied, CommandTooMany, EventApplied, EventApplied]);
    site.wait(121 * MINUTE);
    assert_eq!(site.make("cy", "Deny", "acme", "b"), EventApplied);
}
