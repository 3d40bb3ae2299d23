//! Saved topics, as they are and with everything that may be done to them.

use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::wire::encode_canonical;
use prost::Message as _;
use serde_json::{Value, json};

use super::{Case, Suite};
use crate::bus::{Bus, Kept, saved};

const EVENTS: &str = "control.events.v1";
const COMMITS: &str = "control.commits.v1";
const EPOCHS: &str = "control.epochs.v1";
const POLICY: &str = "control.policy.v1";

/// Topic, partition, offset, number, code.
type Finding = (&'static str, u32, Option<u64>, Option<u64>, &'static str);

pub(super) fn suite() -> Suite {
    let mut cases = of_one_epoch();
    cases.extend(of_three_epochs());
    cases.extend(with_expired_proofs());
    cases.extend(damaged_files());
    Suite::new("saved", cases)
}

fn case(bus: &Bus, name: &str, kept: &[Kept], expect: &str, findings: &[Finding]) -> Case {
    let finding = |(topic, partition, offset, number, code): &Finding| json!({ "topic": topic, "partition": partition, "offset": offset, "number": number, "code": code });
    Case::new(name)
        .bytes("genesis", &encode_canonical(bus.chain.genesis.genesis()))
        .bytes("chain", bus.chain.genesis.chain().0.as_bytes())
        .bytes("bytes", &saved(kept))
        .with("part", false)
        .with("topics", json!([]))
        .with("unchecked", json!([]))
        .with("expect", expect)
        .with("findings", findings.iter().map(finding).collect::<Value>())
}

/// What was saved, with a change at one record: the one with this offset of a partition.
fn changed(
    bus: &Bus,
    (topic, partition, offset): (&str, u32, u64),
    change: impl Fn(&mut Vec<Kept>, usize),
) -> Vec<Kept> {
    let mut kept = bus.kept.clone();
    let place = |one: &Kept| (one.topic, one.partition, one.offset) == (topic, partition, offset);
    let place = kept.iter().position(place).unwrap();
    change(&mut kept, place);
    kept
}

fn of_one_epoch() -> Vec<Case> {
    // Two records of events at each height: offsets 0 to 7 hold the numbers 1 to 8.
    let bus = Bus::new(4, 0);
    let third = (EVENTS, 3, 2);
    let refused =
        |name: &str, kept: &[Kept], findings: &[Finding]| case(&bus, name, kept, "refused", findings);
    let flipped = |from_end: usize| {
        move |kept: &mut Vec<Kept>, at: usize| {
            let value = &mut kept[at].value;
            let place = value.len() - from_end;
            value[place] ^= 1;
        }
    };
    let own = |kept: &[Kept]| kept.iter().filter(|one| one.topic != POLICY).cloned().collect::<Vec<_>>();
    let middle = |kept: &[Kept]| {
        // Its second and third height.
        kept.iter()
            .filter(|one| match one.topic {
                EVENTS => (2..6).contains(&one.offset),
                _ => (1..3).contains(&one.offset),
            })
            .cloned()
            .collect::<Vec<_>>()
    };
    vec![
        case(&bus, "whole topics", &bus.kept, "verified", &[]),
        refused(
            "removed",
            &changed(&bus, third, |kept, at| drop(kept.remove(at))),
            &[(EVENTS, 3, None, Some(3), "record.missing")],
        ),
        refused(
            "removed at the end of its partition",
            &changed(&bus, (EVENTS, 3, 7), |kept, at| drop(kept.remove(at))),
            &[(EVENTS, 3, None, Some(8), "record.missing")],
        ),
        refused("altered", &changed(&bus, third, flipped(1)), &[(EVENTS, 3, Some(2), Some(3), "proof.root")]),
        refused(
            "altered beyond its form",
            &changed(&bus, third, |kept, at| kept[at].value = vec![1, 2, 3]),
            &[(EVENTS, 3, Some(2), Some(3), "record.malformed")],
        ),
        refused(
            "made up and put between",
            &changed(&bus, third, |kept, at| kept.insert(at, Kept { value: Vec::new(), ..kept[at].clone() })),
            &[(EVENTS, 3, Some(2), None, "record.field")],
        ),
        refused(
            "two in the wrong order",
            &changed(&bus, third, |kept, at| kept.swap(at, at + 1)),
            &[(EVENTS, 3, Some(2), Some(3), "record.order")],
        ),
        refused(
            "repeated",
            &changed(&bus, third, |kept, at| kept.push(kept[at].clone())),
            &[(EVENTS, 3, Some(2), Some(3), "record.repeated")],
        ),
        refused(
            "moved to another partition",
            &changed(&bus, third, |kept, at| kept[at].partition = 2),
            &[(EVENTS, 2, Some(2), None, "record.place"), (EVENTS, 3, None, Some(3), "record.missing")],
        ),
        refused(
            "moved to another topic",
            &changed(&bus, third, |kept, at| kept[at].topic = POLICY),
            &[(POLICY, 3, Some(2), None, "record.place"), (EVENTS, 3, None, Some(3), "record.missing")],
        ),
        refused(
            "moved to a topic that is none",
            &changed(&bus, third, |kept, at| kept[at].topic = "control.nothing.v1"),
            &[
                ("control.nothing.v1", 3, Some(2), None, "record.place"),
                (EVENTS, 3, None, Some(3), "record.missing"),
            ],
        ),
        refused(
            "a commits record removed",
            &changed(&bus, (COMMITS, 0, 1), |kept, at| drop(kept.remove(at))),
            &[
                (COMMITS, 0, None, Some(2), "record.missing"),
                (EVENTS, 3, Some(2), Some(3), "record.unproven"),
                (EVENTS, 3, Some(3), Some(4), "record.unproven"),
                (POLICY, 0, Some(1), Some(2), "record.unproven"),
            ],
        ),
        refused("one topic was not saved", &own(&bus.kept), &[(POLICY, 0, None, Some(1), "record.missing")]),
        case(&bus, "one topic was not saved, and is not asked for", &own(&bus.kept), "verified", &[])
            .with("topics", json!([EVENTS])),
        case(&bus, "a part", &middle(&bus.kept), "verified", &[]).with("part", true),
        refused(
            "a part, where all is asked for",
            &middle(&bus.kept),
            &[
                (COMMITS, 0, None, Some(1), "record.missing"),
                (EVENTS, 3, None, Some(1), "record.missing"),
                (POLICY, 0, None, Some(1), "record.missing"),
            ],
        ),
    ]
}

/// The record with another value, and with a height of the forger's choice.
fn forged(kept: &Kept, height: u64) -> Kept {
    let mut record = record_from_bytes(&kept.value).unwrap();
    record.height = height;
    record.leaf.as_mut().unwrap().value = b"forged".to_vec();
    Kept { value: record.encode_to_vec(), ..kept.clone() }
}

fn with_expired_proofs() -> Vec<Case> {
    // Each height sends a commits record, two events and a rule.
    let bus = Bus::new(2, 0);
    let (first, second) = bus.kept.split_at(4);
    let part = |name: &str, kept: &[&[Kept]], expect: &str, findings: &[Finding]| {
        case(&bus, name, &kept.concat(), expect, findings).with("part", true)
    };
    let rule = |height| [forged(&first[3], height)];
    let unproven = [(POLICY, 0, Some(0), None, "record.unproven")];
    let garbage = [Kept { value: vec![1, 2, 3], ..first[3].clone() }];
    vec![
        part("the first commits record expired", &[&first[1..], second], "partly checked", &[])
            .with("unchecked", json!([[EVENTS, 3, 2], [POLICY, 0, 1]])),
        part("forged with an expired height, in front", &[&rule(1), second], "partly checked", &[])
            .with("unchecked", json!([[POLICY, 0, 1]])),
        part("forged with an expired height, behind proven ones", &[second, &rule(1)], "refused", &unproven),
        part("forged with a future height", &[&rule(9), second], "refused", &unproven),
        part("forged below the first commits record of the chain", &[&rule(0), first], "refused", &unproven),
        part("a part without any commits record", &[&first[3..]], "refused", &unproven),
        part(
            "malformed in front",
            &[&garbage, second],
            "refused",
            &[(POLICY, 0, Some(0), None, "record.malformed")],
        ),
        case(
            &bus,
            "the first commits record expired, where all is asked for",
            &bus.kept[1..],
            "refused",
            &[
                (COMMITS, 0, None, Some(1), "record.missing"),
                (EVENTS, 3, Some(0), Some(1), "record.unproven"),
                (EVENTS, 3, Some(1), Some(2), "record.unproven"),
                (POLICY, 0, Some(0), Some(1), "record.unproven"),
            ],
        ),
    ]
}

fn damaged_files() -> [Case; 6] {
    let bus = Bus::new(0, 0);
    [
        ("a line without a length", "t 0 0\nab\n", "wire.malformed"),
        ("a partition above u32", "t 4294967296 0 2\nab\n", "wire.malformed"),
        ("an offset above u64", "t 0 18446744073709551616 2\nab\n", "wire.malformed"),
        ("a value above 2 MiB", "t 0 0 2097153\n", "wire.too_large"),
        ("a file that ends within a value", "t 0 0 5\nab\n", "wire.malformed"),
        ("a value without the end of its line", "t 0 0 2\nabc", "wire.malformed"),
    ]
    .map(|(name, file, expect)| case(&bus, name, &[], expect, &[]).bytes("bytes", file.as_bytes()))
}

fn of_three_epochs() -> Vec<Case> {
    let bus = Bus::new(1, 2);
    let newest = |kept: &[Kept]| {
        let own = |one: &&Kept| one.topic == EPOCHS || one.offset >= if one.topic == EVENTS { 4 } else { 2 };
        kept.iter().filter(own).cloned().collect::<Vec<_>>()
    };
    vec![
        case(&bus, "three epochs", &bus.kept, "rests on retired keys", &[]),
        case(&bus, "three epochs: records of the newest", &newest(&bus.kept), "verified", &[])
            .with("part", true),
        case(
            &bus,
            "three epochs: the first epoch change removed",
            &changed(&bus, (EPOCHS, 0, 0), |kept, at| drop(kept.remove(at))),
            "refused",
            &[
                (EPOCHS, 0, Some(1), Some(2), "record.unproven"),
                (EPOCHS, 0, None, Some(1), "record.missing"),
                (COMMITS, 0, Some(1), None, "record.unproven"),
                (COMMITS, 0, Some(2), None, "record.unproven"),
                (EVENTS, 3, Some(2), None, "record.unproven"),
                (EVENTS, 3, Some(3), None, "record.unproven"),
                (POLICY, 0, Some(1), None, "record.unproven"),
                (EVENTS, 3, Some(4), None, "record.unproven"),
                (EVENTS, 3, Some(5), None, "record.unproven"),
                (POLICY, 0, Some(2), None, "record.unproven"),
            ],
        ),
    ]
}
