//! Tests of a cluster in the steady state, with at most one silent validator.

use cybermesh_consensus::{Config, Input};

use crate::common::{Cluster, Fake, batch};

#[test]
fn an_idle_cluster_decides_empty_blocks_at_the_idle_pace() {
    let mut cluster = Cluster::new(4);
    cluster.deliver();
    cluster.run(10_000_000);
    let heights = cluster.heights();
    assert!(heights.iter().all(|height| (6..=12).contains(height)), "{heights:?}");
}

/// Runs the cluster for `seconds`, and returns the number of heights that node 0 decided.
fn heights_in(cluster: &mut Cluster, seconds: u64) -> u64 {
    let before = cluster.heights()[0];
    cluster.run(seconds * 1_000_000);
    cluster.heights()[0] - before
}

#[test]
fn blocks_come_every_ten_seconds_and_every_second_while_something_is_not_settled() {
    let mut cluster = Cluster::with_config(4, &Fake, Config::default());
    cluster.deliver();
    cluster.run(20_000_000);
    assert!((8..=10).contains(&heights_in(&mut cluster, 100)));
    (0..4).for_each(|node| cluster.input(node, Input::Unsettled(true)));
    assert!((18..=20).contains(&heights_in(&mut cluster, 20)));
    (0..4).for_each(|node| cluster.input(node, Input::Unsettled(false)));
    cluster.run(20_000_000);
    assert!((8..=10).contains(&heights_in(&mut cluster, 100)));
    assert!(cluster.nodes[0].record.as_ref().unwrap().high_tc.is_none(), "no idle view may time out");
}

#[test]
fn r13_dead_leader_delays_waiting_events_for_less_than_an_idle_view() {
    for dead in 1..4 {
        let mut cluster = Cluster::with_config(4, &Fake, Config::default());
        cluster.deliver();
        cluster.run(20_000_000);
        cluster.cut.insert(dead);
        (0..4).for_each(|node| cluster.input(node, Input::Unsettled(true)));
        let heights = heights_in(&mut cluster, 12);
        assert!(heights >= 5, "{heights} heights without node {dead}");
    }
}

#[test]
fn r13_a_live_leader_keeps_its_idle_view_although_the_others_wait() {
    let mut cluster = Cluster::with_config(4, &Fake, Config::default());
    cluster.deliver();
    (0..3).for_each(|node| cluster.input(node, Input::Unsettled(true)));
    cluster.run(60_000_000);
    assert!(cluster.nodes[0].record.as_ref().unwrap().high_tc.is_none());
}

#[test]
fn payload_is_decided_without_waiting_for_a_timer() {
    let mut cluster = Cluster::new(4);
    cluster.deliver();
    cluster.run(2_000_000);
    let before = cluster.heights();
    for node in 0..4 {
        cluster.nodes[node].payload.push(batch(0, 1));
        cluster.input(node, Input::PayloadAvailable(true));
    }
    let began = cluster.now;
    cluster.deliver();
    let after = cluster.heights();
    assert_eq!(cluster.now, began);
    assert!(before.iter().zip(&after).all(|(before, after)| after >= &(before + 1)), "{before:?} {after:?}");
}

#[test]
fn one_silent_member_of_four_stops_nothing() {
    let mut cluster = Cluster::new(4);
    cluster.cut.insert(3);
    cluster.deliver();
    cluster.run(60_000_000);
    let heights = cluster.heights();
    assert!(heights[..3].iter().all(|height| *height >= 20), "{heights:?}");
}
