//! Tests the partition state machine with bundles of several events.

use std::ops::RangeInclusive;

use cybermesh_ingest::source::{BundleMeta, Effect, Input, Limits, PartitionState};
use cybermesh_proto::Code;

use crate::partition::{LIMITS, advanced, dead_lettered, decided, event, id, record, refused, submitted};

/// Reads the bundle `name` at rank 0. The lookup has found the events `known` decided.
fn read(offset: u64, name: u8, events: RangeInclusive<u8>, known: &[u8]) -> Input {
    let meta = Ok(BundleMeta { id: id(name), events: events.map(event).collect() });
    let decided = known.iter().copied().map(id).collect();
    Input::Read { record: record(offset, name), meta, decided, rank: 0 }
}

#[test]
fn position_passes_a_bundle_only_with_its_last_event() {
    let mut partition = PartitionState::new(LIMITS);
    assert_eq!(submitted(&partition.step(read(0, 200, 1..=4, &[1]))), [0]);
    assert_eq!(advanced(&partition.step(decided(&[1, 4, 2, 2, 9]))), None, "a repeated event counts once");
    assert_eq!(advanced(&partition.step(decided(&[3]))), Some(0));
    let effects = partition.step(read(1, 201, 1..=2, &[1, 2]));
    assert_eq!((submitted(&effects), advanced(&effects)), (vec![], Some(1)));
}

#[test]
fn events_that_other_bundles_have_brought_finish_a_record() {
    let mut partition = PartitionState::new(LIMITS);
    for input in [read(0, 200, 1..=3, &[]), read(1, 201, 1..=2, &[]), read(2, 202, 3..=5, &[])] {
        assert_eq!(submitted(&partition.step(input)).len(), 1);
    }
    assert_eq!(advanced(&partition.step(decided(&[1, 2]))), None);
    assert_eq!(advanced(&partition.step(decided(&[3, 4, 5]))), Some(2));
}

#[test]
fn dropped_bundle_is_one_dead_letter_and_spares_others_with_its_events() {
    let mut partition = PartitionState::new(LIMITS);
    for input in [read(0, 200, 1..=3, &[]), read(1, 2, 2..=2, &[]), read(2, 201, 2..=4, &[])] {
        assert_eq!(submitted(&partition.step(input)).len(), 1);
    }
    let code = Code::AuthzDenyType;
    assert_eq!(dead_lettered(&partition.step(refused(2, code))), [(1, code)]);
    assert_eq!(dead_lettered(&partition.step(refused(200, code))), [(0, code)]);
    assert_eq!(advanced(&partition.step(Input::DeadLetterWritten(0))), Some(0));
    assert_eq!(advanced(&partition.step(decided(&[2, 3, 4]))), Some(2));
}

#[test]
fn buffer_counts_events() {
    let mut partition = PartitionState::new(LIMITS);
    assert!(!partition.step(read(0, 200, 1..=40, &[])).contains(&Effect::Pause));
    assert!(partition.step(read(1, 201, 41..=81, &[])).contains(&Effect::Pause));
    assert!(partition.step(decided(&Vec::from_iter(1..=40))).contains(&Effect::Resume));
}

#[test]
fn read_ahead_counts_events_so_that_no_window_passes_a_waiting_bundle() {
    let mut partition = PartitionState::new(Limits { events: 1000, ..LIMITS });
    assert_eq!(submitted(&partition.step(read(0, 200, 0..=0, &[]))), [0]);
    let known = Vec::from_iter(1..=128);
    let paused =
        (1..2000).find(|offset| partition.step(read(*offset, 201, 1..=128, &known)).contains(&Effect::Pause));
    assert_eq!(paused, Some(1025));
}

#[test]
fn at_most_1024_events_wait_for_an_unknown_key() {
    let mut partition = PartitionState::new(Limits { events: 10_000, ..LIMITS });
    let first_dead_letter = (0..20_u8).find(|number| {
        assert_eq!(submitted(&partition.step(read((*number).into(), 200 + number, 1..=128, &[]))).len(), 1);
        !dead_lettered(&partition.step(refused(200 + number, Code::AuthnDenyUnknownKey))).is_empty()
    });
    assert_eq!(first_dead_letter, Some(8));
}
