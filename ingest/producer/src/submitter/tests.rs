//! Tests how the submitter determines the result of an event.

use std::ops::Range;

use cybermesh_model::active_policies::ActivePolicies;
use cybermesh_model::rows::{Stream, Terms};
use cybermesh_proto::event::Demand;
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
        position: BundlePosition::Any,
        bytes: vec![0; length],
    }
}

/// Returns the state of a key that may sign `Scan.*`, on a chain whose events have at most 1 KiB.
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
        decided_at_ms: 0,
        stream: Stream::default(),
        terms,
        owner: "detector".into(),
        role: cybermesh_proto::genesis::Role::Producer,
        policies: ActivePolicies::new([]),
        event_bytes_max: 1024,
        reject_clauses: Arc::default(),
        readers: Arc::default(),
        bundle_size: BundleSize::MAX,
    }
}

/// Lets the nodes refuse a bundle with a single event, and returns the code that ends the event, if
/// any.
fn end_of_lone_event(event_type: &str, refused_with: Code) -> Option<Code> {
    let mut event = InFlight::new(unsigned(event_type, 0));
    on_refusal(&mut [&mut event], &Refusal::new(refused_with, ""), &state());
    match event.result {
        Some(SubmitResult::Refused(refusal)) => Some(refusal.code),
        None => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn refusal_of_the_type_ends_an_event_only_if_the_proven_terms_agree() {
    assert_eq!(
        end_of_lone_event("Login.Fail.v1", Code::AuthzDenyType),
        Some(Code::AuthzDenyType)
    );
    assert_eq!(
        end_of_lone_event("Scan.Detect.v1", Code::AuthzDenyType),
        None
    );
}

#[test]
fn event_that_exceeds_the_grant_alone_is_refused() {
    assert_eq!(
        end_of_lone_event("Scan.Detect.v1", Code::AuthzDenyLimits),
        Some(Code::AuthzDenyLimits)
    );
}

#[test]
fn event_beyond_the_limit_of_the_chain_is_refused() {
    assert_eq!(
        state().check_admission(&unsigned("Scan.Detect.v1", 1024)),
        Ok(())
    );

    let refusal = state()
        .check_admission(&unsigned("Scan.Detect.v1", 1025))
        .unwrap_err();
    assert_eq!(refusal.code, Code::EventTooLarge);
}

#[test]
fn record_that_poses_as_the_report_of_a_source_is_refused() {
    let refusal = state()
        .check_admission(&unsigned("Source.Report.v1", 0))
        .unwrap_err();
    assert_eq!(refusal.code, Code::AuthzDenyType);
}

/// Gives a result to the events of the next attempt, and returns their number.
fn settle_next_part(batch: &mut [InFlight]) -> usize {
    let mut part = first_open(batch);
    for event in &mut part {
        event.result = Some(SubmitResult::NumberTaken);
    }
    part.len()
}

#[test]
fn large_batch_is_sent_in_parts_of_two_mib() {
    let mut batch: Vec<_> = (0..40)
        .map(|_| InFlight::new(unsigned("Scan.Detect.v1", 64 * 1024)))
        .collect();

    assert_eq!(settle_next_part(&mut batch), 32);
    assert_eq!(settle_next_part(&mut batch), 8);
    assert_eq!(settle_next_part(&mut batch), 0);
}

/// Six ordinary events, which at first share one bundle.
struct Batch(Vec<InFlight>);

impl Batch {
    fn of_six() -> Self {
        let batch = Self(
            events(&keys(1), &[1; 6], 0)
                .into_iter()
                .map(InFlight::new)
                .collect(),
        );
        assert_eq!(batch.next_bundles(), [6]);
        batch
    }

    /// Lets the nodes refuse the bundle with these events. `blamed` is a position within that
    /// bundle.
    fn refuse(&mut self, bundle: Range<usize>, code: Code, blamed: Option<u8>) {
        let refusal = Refusal {
            event: blamed,
            ..Refusal::new(code, "")
        };
        on_refusal(&mut first_open(&mut self.0[bundle]), &refusal, &state());
        assert!(
            self.0.iter().all(|open| open.result.is_none()),
            "one node's unverified report of the culprit has ended an event"
        );
    }

    /// Returns the sizes of the bundles of the next attempt.
    fn next_bundles(&self) -> Vec<usize> {
        sizes(
            BundleSize::MAX,
            &keys(1),
            self.0.iter().map(|open| open.event.clone()).collect(),
        )
    }
}

#[test]
fn named_event_travels_alone_and_its_neighbours_are_bundled_again() {
    let mut batch = Batch::of_six();

    batch.refuse(0..6, Code::AuthzDenyLimits, Some(2));
    assert_eq!(batch.next_bundles(), [2, 1, 3]);

    // The second refusal splits the last bundle completely.
    batch.refuse(3..6, Code::AuthzDenyLimits, Some(0));
    assert_eq!(batch.next_bundles(), [2, 1, 1, 1, 1]);
}

#[test]
fn refusal_that_names_no_event_splits_the_bundle_the_second_time() {
    let mut batch = Batch::of_six();

    batch.refuse(0..6, Code::AuthzDenyLimits, None);
    assert_eq!(batch.next_bundles(), [6]);

    batch.refuse(0..6, Code::AuthzDenyLimits, None);
    assert_eq!(batch.next_bundles(), [1; 6]);
}

#[test]
fn refusal_that_names_an_event_beyond_the_bundle_splits_it_the_second_time() {
    let mut batch = Batch::of_six();

    batch.refuse(0..6, Code::AuthzDenyLimits, Some(6));
    assert_eq!(batch.next_bundles(), [6]);

    batch.refuse(0..6, Code::AuthzDenyLimits, Some(6));
    assert_eq!(batch.next_bundles(), [1; 6]);
}

#[test]
fn bundle_is_sent_again_whole_after_a_full_window() {
    let mut batch = Batch::of_six();
    batch.refuse(0..6, Code::EventWindowFull, Some(1));
    batch.refuse(0..6, Code::EventWindowFull, Some(1));
    assert_eq!(batch.next_bundles(), [6]);
}

#[test]
fn used_quota_leaves_a_bundle_whole() {
    let mut batch = Batch::of_six();
    batch.refuse(0..6, Code::QuotaExceeded, Some(1));
    batch.refuse(0..6, Code::QuotaExceeded, Some(1));
    assert_eq!(batch.next_bundles(), [6]);
}
