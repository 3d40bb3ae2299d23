//! Tests how the submitter decides on the fate of an event.

use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::Reach;
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{Digest, Height, ItemId};

use super::*;

fn unsigned(event_type: &str, length: usize) -> UnsignedEvent {
    UnsignedEvent { seq: 1, id: ItemId(Digest::ZERO), event_type: event_type.into(), bytes: vec![0; length] }
}

fn state() -> StreamState {
    let terms = Terms {
        from: Height::ZERO,
        types: List::new(vec![Text::new("Scan.*").unwrap()]).unwrap(),
        demand: Demand::WholeBundle,
        standing_bp: 0,
        reach: Reach::default(),
        groups: Default::default(),
    };
    StreamState {
        height: 9,
        decided_at_ms: 0,
        stream: Stream::default(),
        tenant: "acme".into(),
        terms,
        event_bytes_max: 1024,
        deny_rules: DenyRules::default(),
    }
}

/// Returns the fate of an event that a node has reported as applied, among four nodes.
fn fate(event_type: &str, user: SeqUser, denials: usize) -> Option<Fate> {
    let event = unsigned(event_type, 0);
    let reported = Some((Code::EventApplied, 7));
    let denied_by = (0..denials).collect();
    let event =
        InFlight { event: &event, signed: Vec::new(), reported, denied_by, retry_after_ms: None, fate: None };
    event.fate_of(user, &state(), 4)
}

#[test]
fn reported_outcome_counts_only_with_the_mark_of_the_event() {
    let with = |stored, mark, is_used| fate("Scan.Detect.v1", user_of(stored, mark, is_used), 0);
    let decided = Some(Fate::Decided { outcome: Code::EventApplied, height: 7 });
    assert_eq!([with(0, 5, false), with(0, 0, false)], [None, None]);
    assert_eq!([with(5, 5, false), with(0, 0, true)], [decided.clone(), decided]);
    assert_eq!([with(6, 5, false), with(0, 5, true)], [Some(Fate::NumberTaken), Some(Fate::NumberTaken)]);
}

#[test]
fn refusal_needs_the_proven_terms_or_a_majority() {
    let code = |event_type, denials| match fate(event_type, SeqUser::Unused, denials) {
        Some(Fate::Refused(refusal)) => Some(refusal.code),
        _ => None,
    };
    assert_eq!(code("Login.Fail.v1", 0), Some(Code::AuthzDenyType));
    assert_eq!(code("Scan.Detect.v1", 2), None);
    assert_eq!(code("Scan.Detect.v1", 3), Some(Code::AuthzDenyLimits));
}

#[test]
fn event_beyond_the_limit_of_the_chain_is_refused() {
    let check =
        |length| state().check_admission(&unsigned("Scan.Detect.v1", length)).map_err(|refusal| refusal.code);
    assert_eq!([check(1024), check(1025)], [Ok(()), Err(Code::EventTooLarge)]);
}

#[test]
fn large_batch_is_sent_in_parts() {
    let event = unsigned("Scan.Detect.v1", 0);
    let mut batch = [(); 40].map(|()| InFlight {
        event: &event,
        signed: vec![0; 65_536],
        reported: None,
        denied_by: BTreeSet::new(),
        retry_after_ms: None,
        fate: None,
    });
    for expected in [32, 8, 0] {
        let part = first_open(&mut batch);
        assert_eq!(part.len(), expected);
        for event in part {
            event.fate = Some(Fate::NumberTaken);
        }
    }
}
