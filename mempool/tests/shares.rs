//! Nobody's flood holds up others, and the pool's bounds hold.
#![allow(clippy::unwrap_used, clippy::panic, missing_docs)]

mod common;

use std::collections::BTreeMap;

use common::{Node, event_of, sensor};
use cybermesh_effects::system_items::two_votes;
use cybermesh_effects::{Account, Setup, TestChain};
use cybermesh_mempool::{Admission, Lane};
use cybermesh_proto::{Code, Kid};

const MIB: u64 = 1024 * 1024;

fn refusal(admission: &Admission) -> Option<Code> {
    match admission {
        Admission::Refused(refusal) => Some(refusal.code),
        Admission::Accepted | Admission::Known => None,
    }
}

/// Submits events of 60,000 bytes until one is refused; gives how many were taken, and why no more.
fn flood(node: &mut Node, person: &Account, severity: u32) -> (u64, Code) {
    for seq in 1.. {
        if let Some(code) = refusal(&node.submit(event_of(person, seq, severity, 60_000))) {
            return (seq - 1, code);
        }
    }
    unreachable!("a pool without bounds");
}

#[test]
fn one_producer_fills_half_of_the_pool_and_the_next_half_of_the_rest() {
    let people = ["a", "b", "c", "d"].map(|name| sensor(name, name));
    let mut node = Node::with(&people.each_ref(), |settings| settings.bytes_max = 8 * MIB);
    let taken = people.each_ref().map(|person| flood(&mut node, person, 5));
    assert!(taken.iter().all(|(_, code)| *code == Code::MempoolShare));
    assert_eq!(taken.map(|(count, _)| count), [66, 33, 17, 8]);
}

#[test]
fn a_tenant_cannot_fill_the_pool_with_many_keys() {
    let people: Vec<_> = (0..50).map(|number| sensor(&format!("bot-{number}"), "one")).collect();
    let other = sensor("other", "two");
    let all: Vec<_> = people.iter().chain([&other]).collect();
    let mut node = Node::with(&all, |settings| settings.bytes_max = 8 * MIB);
    let taken: u64 = people.iter().map(|person| flood(&mut node, person, 5).0).sum();
    assert_eq!(taken, 89);
    assert_eq!(flood(&mut node, &other, 5).0, 22);
}

#[test]
fn what_is_urgent_finds_room_when_nothing_else_does() {
    let people = ["a", "b", "c", "d", "e", "f", "g"].map(|name| sensor(name, name));
    let mut node = Node::with(&people.each_ref(), |settings| settings.bytes_max = 8 * MIB);
    for person in &people {
        flood(&mut node, person, 1);
    }
    let late = event_of(&people[6], 1000, 1, 60_000);
    assert!(refusal(&node.submit(late)).is_some());
    for severity in [3, 4, 5] {
        assert_eq!(
            node.submit(event_of(&people[6], 2000 + u64::from(severity), severity, 60_000)),
            Admission::Accepted
        );
    }
}

#[test]
fn a_flood_of_critical_events_leaves_room_for_the_low_ones_of_others() {
    let (loud, quiet) = (sensor("loud", "loud"), sensor("quiet", "quiet"));
    let mut node = Node::with(&[&loud, &quiet], |settings| settings.bytes_max = 8 * MIB);
    flood(&mut node, &loud, 5);
    assert_eq!(node.submit(event_of(&quiet, 1, 1, 60_000)), Admission::Accepted);
}

#[test]
fn in_one_batch_producers_share_evenly_however_much_each_has_sent() {
    let (loud, quiet) = (sensor("loud", "acme"), sensor("quiet", "acme"));
    let mut node = Node::new(&[&loud, &quiet]);
    (1..=60).for_each(|seq| drop(node.submit(event_of(&loud, seq, 4, 60_000))));
    (1..=6).for_each(|seq| drop(node.submit(event_of(&quiet, seq, 4, 60_000))));
    let batch = node.pack().unwrap();
    let mut counts: BTreeMap<Kid, usize> = BTreeMap::new();
    batch.items().iter().for_each(|item| *counts.entry(item.position().unwrap().producer).or_default() += 1);
    assert_eq!((counts[&loud.kid()], counts[&quiet.kid()]), (10, 6));
}

#[test]
fn tenants_share_by_weight() {
    let (heavy, light) = (sensor("x", "heavy"), sensor("y", "light"));
    let mut node = Node::with(&[&heavy, &light], |settings| settings.weights = [("heavy".into(), 3)].into());
    for seq in 1..=30 {
        node.submit(event_of(&heavy, seq, 4, 60_000));
        node.submit(event_of(&light, seq, 4, 60_000));
    }
    let items = node.pack().unwrap().items();
    let heavy = items.iter().filter(|item| item.position().unwrap().producer == heavy.kid()).count();
    assert_eq!((heavy, items.len()), (12, 16));
}

#[test]
fn lanes_share_by_urgency_and_the_lowest_is_never_starved() {
    let people = ["a", "b", "c", "d"].map(|name| sensor(name, name));
    let mut node = Node::new(&people.each_ref());
    for seq in 1..=30 {
        for (person, severity) in people.iter().zip([6, 4, 3, 1]) {
            node.submit(event_of(person, seq, severity, 60_000));
        }
    }
    let mut lanes: BTreeMap<Lane, usize> = BTreeMap::new();
    node.pack().unwrap().items().iter().for_each(|item| *lanes.entry(item.lane()).or_default() += 1);
    let expected = [(Lane::Critical, 9), (Lane::High, 4), (Lane::Normal, 2), (Lane::Low, 1)];
    assert_eq!(lanes, expected.into());
}

#[test]
fn evidence_without_end_against_one_liar_takes_little_room() {
    let world = TestChain::new(&Setup::default());
    let mut node = Node::new(&[]);
    let taken = |node: &mut Node, author| {
        let all = (1..=2000).map(|view| node.submit(two_votes(&world, author, 0, view)));
        all.filter(|admission| *admission == Admission::Accepted).count()
    };
    assert_eq!(taken(&mut node, 1), 4);
    assert_eq!(taken(&mut node, 2), 4, "the other liar is convicted all the same");
}

#[test]
fn a_decided_event_makes_room_again() {
    let person = sensor("a", "a");
    let mut node = Node::with(&[&person], |settings| settings.bytes_max = MIB);
    let (taken, _) = flood(&mut node, &person, 5);
    let batch = node.pack().unwrap();
    assert_eq!(batch.items().len() as u64, taken);
    assert!(refusal(&node.submit(event_of(&person, 99, 1, 60_000))).is_some());
    node.apply(&[&batch], Code::EventApplied);
    assert_eq!(node.submit(event_of(&person, 1, 5, 60_000)), Admission::Known);
    assert_eq!(node.submit(event_of(&person, 99, 1, 60_000)), Admission::Accepted);
    let load = node.pool.load();
    assert_eq!(load.lanes[&Lane::Critical], (0, 0));
    assert_eq!(load.refused[&Code::MempoolShare], 2);
}
