//! Tests how the submitter decides on the fate of an event.

use cybermesh_model::rows::{Stream, Terms};
use cybermesh_proto::event::{Bundle, Demand};
use cybermesh_proto::genesis::Reach;
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{Digest, Height, ItemId};

use super::*;
use crate::bundling::tests::{events, keys, sizes};

fn unsigned(event_type: &str, length: usize) -> UnsignedEvent {
    UnsignedEvent {
        seq: 1,
        id: ItemId(Digest::ZERO),
        event_type: event_type.into(),
        place: Place::Any,
        bytes: vec![0; length],
    }
}

fn state() -> StreamState {
    let terms = Terms {
        from: Height::ZERO,
        types: List::new(vec![Text::new("Scan.*").unwrap()]).unwrap(),
        demand: Demand::AllKeys,
        standing_bp: 0,
        reach: Reach::OwnTenant,
        groups: Default::default(),
    };
    StreamState {
        height: 9,
        decided_at_ms: 0,
        stream: Stream::default(),
        tenant: "acme".into(),
        terms,
        event_bytes_max: 1024,
        deny_clauses: Arc::default(),
        readers: Arc::default(),
        bundle_size: BundleSize::MAX,
    }
}

/// Returns the fate of an event that a node has reported as applied, among four nodes.
fn fate(event_type: &str, user: SeqUser, denials: usize) -> Option<Fate> {
    let event = unsigned(event_type, 0);
    let reported = Some((Code::EventApplied, 7));
    let denied_by = (0..denials).collect();
    let event = InFlight { reported, denied_by, ..InFlight::new(event) };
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
fn event_that_the_nodes_would_refuse_goes_to_kafka_alone() {
    let keys = keys(1);
    let mut all = events(&keys, &[1; 7], 0);
    all[2] = events(&keys, &[1; 3], 2000).remove(2);
    all[5].event_type = "Login.Fail.v1".into();
    let bundles = state().sign_for_bus(&keys, all).unwrap().into_iter();
    let sizes: Vec<_> = bundles.map(|bytes| Bundle::decode(bytes).unwrap().events().len()).collect();
    assert_eq!(sizes, [2, 1, 2, 1, 1]);
}

#[test]
fn large_batch_is_sent_in_parts() {
    let mut batch = [(); 40].map(|()| InFlight::new(unsigned("Scan.Detect.v1", 65_536)));
    for expected in [32, 8, 0] {
        let part = first_open(&mut batch);
        assert_eq!(part.len(), expected);
        for event in part {
            event.fate = Some(Fate::NumberTaken);
        }
    }
}

/// Returns six events, after node 2 has refused the given bundles one after the other.
fn after_refusals(refusals: &[(Range<usize>, Code, Option<u32>)]) -> (Vec<InFlight>, Vec<usize>) {
    let keys = keys(1);
    let mut batch: Vec<_> = events(&keys, &[1; 6], 0).into_iter().map(InFlight::new).collect();
    for (range, code, event) in refusals {
        let refused = pb::Refused {
            code: code.number().into(),
            event: *event,
            retry_after_ms: 9,
            ..Default::default()
        };
        let reply = pb::LoadReply { refused: vec![refused], ..Default::default() };
        assert!(on_reply(&mut first_open(&mut batch), std::slice::from_ref(range), 2, &reply).is_some());
    }
    let sizes = sizes(BundleSize::MAX, &keys, batch.iter().map(|open| open.event.clone()).collect());
    (batch, sizes)
}

#[test]
fn named_event_travels_alone_and_its_neighbours_are_bundled_again() {
    let first = (0..6, Code::AuthzDenyLimits, Some(2));
    let (batch, sizes) = after_refusals(std::slice::from_ref(&first));
    assert_eq!(sizes, [2, 1, 3]);
    assert_eq!(batch.iter().map(|open| open.denied_by.len()).collect::<Vec<_>>(), [0, 0, 1, 0, 0, 0]);
    assert_eq!(after_refusals(&[first, (3..6, Code::AuthzDenyLimits, Some(0))]).1, [2, 1, 1, 1, 1]);
}

#[test]
fn refusal_that_names_no_event_of_the_bundle_counts_against_none() {
    for event in [None, Some(6)] {
        let (batch, _) = after_refusals(&[(0..6, Code::AuthzDenyLimits, event)]);
        assert!(batch.iter().all(|open| open.denied_by.is_empty()));
    }
}

#[test]
fn full_pool_and_used_quota_leave_a_bundle_whole() {
    let refusals = [(0..6, Code::MempoolFull, None), (0..6, Code::QuotaExceeded, Some(1))];
    let (batch, sizes) = after_refusals(&[refusals.clone(), refusals].concat());
    assert_eq!((sizes, batch[0].retry_after_ms), (vec![6], Some(9)));
}

#[test]
fn outcome_reaches_the_event_at_its_position_and_no_event_of_another_bundle() {
    let mut batch = [(); 4].map(|()| InFlight::new(unsigned("Scan.Detect.v1", 0)));
    let outcomes = vec![Code::EventApplied.number().into(); 3];
    let applied = pb::Applied { height: 7, numbers: vec![1, 0, 2], positions: vec![1, 2, 0], outcomes };
    let reply = pb::LoadReply { applied: vec![applied], ..Default::default() };
    assert_eq!(on_reply(&mut first_open(&mut batch), &[0..2, 2..4], 0, &reply), None);
    assert_eq!(batch.map(|open| open.reported), [None, None, None, Some((Code::EventApplied, 7))]);
}
