//! Tests when a lagging node gives up replay and asks for a snapshot (R16).

use cybermesh_consensus::{Effect, Input, Outbound};
use cybermesh_proto::Height;
use cybermesh_proto::wire::Fixed;

use crate::common::{Cluster, index, set_of};

/// Returns a cluster whose fourth node has missed 10 s, which the first `pruning` nodes no longer serve.
fn pruned_by(pruning: usize) -> Cluster {
    let mut cluster = Cluster::new(4);
    cluster.cut.insert(3);
    cluster.run(10_000_000);
    for node in 0..pruning {
        let floor = cluster.nodes[node].core.certified();
        cluster.nodes[node].blocks.retain(|_, block| block.header.height > floor);
        cluster.input(node, Input::Pruned(floor));
    }
    cluster.cut.clear();
    cluster
}

fn needs_snapshot(cluster: &mut Cluster) -> bool {
    cluster.run(30_000_000);
    cluster.nodes[3].notes.iter().any(|effect| matches!(effect, Effect::NeedSnapshot(_)))
}

#[test]
fn r16_a_peer_that_hides_its_floor_cannot_prevent_a_snapshot() {
    let mut cluster = pruned_by(3);
    cluster.input(0, Input::Pruned(Height::ZERO));
    assert!(needs_snapshot(&mut cluster));
}

#[test]
fn r16_a_replica_replays_from_the_only_peer_that_keeps_the_blocks() {
    let mut cluster = pruned_by(2);
    assert!(!needs_snapshot(&mut cluster));
    assert!(cluster.nodes.iter().all(|node| node.core.is_caught_up()));
}

#[test]
fn r16_blocks_without_batches_lead_to_a_snapshot_only_after_f_plus_one_reports() {
    for (pruning, expected) in [(1, false), (2, true)] {
        let mut cluster = pruned_by(pruning);
        cluster.nodes[3].stuck = Some(|effect| matches!(effect, Effect::Execute(_)));
        assert_eq!(needs_snapshot(&mut cluster), expected, "{pruning} reports");
    }
}

/// Tells the fourth node that a peer has pruned all blocks.
fn report(cluster: &mut Cluster, key: Fixed<32>) {
    cluster.input(3, Input::PeerPruned(key, Height::new(1 << 40)));
}

#[test]
fn r16_reports_of_other_peers_count_only_after_a_missed_end_of_the_epoch() {
    for epoch_ends in [false, true] {
        let mut cluster = Cluster::new(5);
        cluster.reconfigure = epoch_ends.then(|| (Height::new(4), set_of(0..4)));
        cluster.cut.insert(3);
        cluster.run(30_000_000);
        cluster.lost = Some(|_, _, message| matches!(message, Outbound::BlocksRequest(_)));
        cluster.cut.clear();
        cluster.run(3_000_000);
        (200..204).for_each(|observer| report(&mut cluster, Fixed([observer; 32])));
        assert_eq!(needs_snapshot(&mut cluster), epoch_ends);
    }
}

#[test]
fn r16_an_old_report_does_not_add_to_a_new_one() {
    for (apart_us, expected) in [(1_000_000, true), (30_000_000, false)] {
        let mut cluster = Cluster::new(4);
        cluster.cut.insert(3);
        for validator in 0..2 {
            let key = cluster.nodes[3].core.committee().set.get(index(validator)).unwrap().libp2p;
            report(&mut cluster, key);
            cluster.run(apart_us);
        }
        assert_eq!(needs_snapshot(&mut cluster), expected, "{apart_us} µs apart");
    }
}
