//! Tests of pushes that come late or never.

use super::*;

#[test]
fn batch_of_an_author_without_a_link_is_requested_at_once() {
    let mut node = Driver::new();
    let batch = node.batch(1, START_US, 1000);
    node.run(Input::Unlinked([batch.reference().author].into_iter().collect()));
    let fetch = Input::Fetch(node.block(1001, &[&batch]), Some(Peer(2)));
    assert_eq!(requests(&node.run(fetch)), [Provider::Peer(Peer(2))]);
    let retries = requests(&node.wait(300));
    assert!(
        matches!(retries[..], [Provider::Validator { index, .. }] if index.as_usize() == 2),
        "{retries:?}"
    );
}

#[test]
fn author_whose_pushes_come_late_delays_few_blocks() {
    let mut node = Driver::new();
    let mut delayed = 0;
    for round in 0..100 {
        let batch = node.batch(1, START_US + round * 100_000, 1000);
        let fetch = Input::Fetch(node.block(1001 + round, &[&batch]), Some(Peer(2)));
        delayed += u32::from(requests(&node.run(fetch)).is_empty());
        node.wait(90);
        node.push(&batch);
        node.apply(1001 + round, &[&batch]);
        node.wait(10);
    }
    assert_eq!(delayed, 2);
    let honest = node.batch(2, START_US + 10_000_000, 1000);
    assert_eq!(requests(&node.run(Input::Fetch(node.block(1101, &[&honest]), Some(Peer(2))))), []);
}

#[test]
fn early_request_is_answered_when_the_batch_arrives_in_time() {
    for (ms, is_served) in [(500, true), (1100, false)] {
        let mut node = Driver::new();
        let batch = node.batch(1, START_US, 1000);
        node.run(Input::Requested(batch.id(), Peer(5)));
        node.wait(ms);
        assert_eq!(contains!(node.push(&batch), Effect::Serve(_, Peer(5))), is_served);
    }
}

#[test]
fn returning_link_ends_the_backoff_of_requests() {
    let mut node = Driver::new();
    let batch = node.batch(1, 1, 1000);
    node.run(Input::Unlinked([batch.reference().author].into_iter().collect()));
    node.run(Input::ExecutorNeeds(vec![batch.reference()]));
    (0..3).for_each(|_| assert_eq!(requests(&node.wait(5000)).len(), 1));
    assert_eq!(requests(&node.wait(100)), []);
    node.run(Input::Unlinked(Default::default()));
    assert_eq!(requests(&node.wait(100)).len(), 1);
}
