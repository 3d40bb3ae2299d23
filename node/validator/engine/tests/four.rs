//! Tests a cluster of four engines with real keys, stores and threads.

use cybermesh_consensus::retention::Retention;
use cybermesh_engine::ItemSender;
use cybermesh_fixtures::events;
use cybermesh_proto::consensus::{AttestationStatement, Decision, ItemKind};
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{ChangeParameters, Parameter};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::{Code, Height, ItemId, TimeUs};
use cybermesh_state::StateReader;

use crate::common::{CLIENT, Cluster, now};

fn run(test: impl AsyncFnOnce(&mut Cluster)) {
    let mut cluster = Cluster::start();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(test(&mut cluster));
    cluster.stop();
}

/// Returns whether applied blocks contain all these items.
fn are_ordered(state: &StateReader, ids: &[ItemId]) -> bool {
    ids.iter()
        .all(|id| !state.positions_of(id).unwrap().is_empty())
}

/// Returns an attestation of another result than node 0 has at its newest height.
fn contradiction(cluster: &Cluster) -> AttestationStatement {
    let state = &cluster.node(0).handle().state;
    let newest = state.decision(state.newest().height).unwrap().unwrap();
    AttestationStatement::of(&Decision {
        time_us: newest.time_us.next(),
        ..newest
    })
}

#[test]
fn events_submitted_anywhere_are_applied_everywhere_with_one_result() {
    run(async |cluster| {
        let mut ids = Vec::new();
        for seq in 1..=40 {
            ids.push(cluster.submit(usize::try_from(seq % 4).unwrap(), seq).await);
        }

        let mut top = Height::ZERO;
        for index in 0..4 {
            let state = &cluster.node(index).handle().state;
            top = top.max(
                cluster
                    .until(index, |_| are_ordered(state, &ids))
                    .await
                    .height,
            );
        }

        let mut results = Vec::new();
        for index in 0..4 {
            cluster
                .until(index, |certified| certified.height >= top)
                .await;
            results.push(
                cluster
                    .node(index)
                    .handle()
                    .state
                    .decision(top)
                    .unwrap()
                    .unwrap(),
            );
        }
        assert!(results.windows(2).all(|pair| pair[0] == pair[1]));
    });
}

#[test]
fn no_batch_is_ordered_twice_while_results_are_written() {
    run(async |cluster| {
        let mut submitting = tokio::task::JoinSet::new();
        for seq in 1..=1000 {
            let engine = cluster
                .node(usize::try_from(seq % 4).unwrap())
                .handle()
                .clone();
            let event = cluster.event(seq);
            submitting.spawn(async move {
                engine
                    .submit(CLIENT, ItemKind::Event, event)
                    .await
                    .unwrap()
                    .id
            });
            if seq % 25 == 0 {
                tokio::task::yield_now().await;
            }
        }
        let ids = submitting.join_all().await;
        let state = cluster.node(0).handle().state.clone();
        let top = cluster.until(0, |_| are_ordered(&state, &ids)).await.height;

        let heights = (1..=top.get()).map(Height::new);
        let ordered: Vec<_> = heights
            .flat_map(|height| state.batches(height).unwrap())
            .collect();
        let distinct: std::collections::BTreeSet<_> =
            ordered.iter().map(|batch| batch.id).collect();
        assert_eq!(ordered.len(), distinct.len(), "in {top} blocks");
    });
}

#[test]
fn resubmitted_decided_items_are_known_and_not_ordered_again() {
    run(async |cluster| {
        let parameter = Parameter {
            name: "half_life_ms".into(),
            value: 3_600_000,
        };
        let action = || {
            Action::ChangeParameters(ChangeParameters {
                parameters: vec![parameter.clone()],
            })
        };
        let governed = cluster.govern(action()).await;
        let events: Vec<_> = (1..=50).map(|seq| cluster.event(seq)).collect();
        let mut ids = vec![governed];
        for event in &events {
            let engine = cluster.node(0).handle();
            ids.push(
                engine
                    .submit(CLIENT, ItemKind::Event, event.clone())
                    .await
                    .unwrap()
                    .id,
            );
        }
        let state = cluster.node(0).handle().state.clone();
        cluster.until(0, |_| are_ordered(&state, &ids)).await;
        drop(state);

        // A restart makes the mempool forget the decided items, as 65,536 newer items would.
        cluster.stop_node(0);
        cluster.start_node(0);
        let engine = cluster.node(0).handle().clone();
        let other_client = ItemSender::Connection(1);
        for event in &events {
            assert!(
                engine
                    .submit(other_client, ItemKind::Event, event.clone())
                    .await
                    .unwrap()
                    .known
            );
        }
        assert_eq!(cluster.govern(action()).await, governed);

        // A copy would be ordered no later than this new event.
        let other = cluster.submit(0, 51).await;
        cluster
            .until(0, |_| are_ordered(&engine.state, &[other]))
            .await;
        assert!(
            ids.iter()
                .all(|id| engine.state.positions_of(id).unwrap().len() == 1),
            "no copy was decided"
        );

        let another = cluster.event(1);
        assert_ne!(another, events[0]);
        let refused = engine
            .submit(other_client, ItemKind::Event, another)
            .await
            .unwrap_err();
        assert_eq!(
            refused.code,
            Code::EventSeqUsed,
            "the sequence number is already used"
        );
    });
}

#[test]
fn each_event_of_overlapping_bundles_gets_its_outcome_and_takes_effect_once() {
    run(async |cluster| {
        let event = |seq| Event {
            created_at_ms: now().ms(),
            ..events::anomaly(&cluster.producer, seq)
        };
        let all: Vec<_> = (1..=9).map(event).collect();
        let engine = cluster.node(3).handle();
        let mut blocks = engine.outcomes();
        // Submits a bundle, and returns the outcomes of its events, or none if it is known.
        let mut submit = async |bundled: &[Event]| {
            let bundle = events::bundle(&cluster.producer, bundled);
            let admitted = engine
                .submit(CLIENT, ItemKind::Event, bundle)
                .await
                .unwrap();
            if admitted.known {
                return Vec::new();
            }
            loop {
                let block = blocks.recv().await.unwrap();
                let outcomes = admitted
                    .ids
                    .iter()
                    .filter_map(|id| Code::from_number(*block.outcomes.get(id)?));
                let outcomes: Vec<_> = outcomes.collect();
                if !outcomes.is_empty() {
                    return outcomes;
                }
            }
        };
        let applied = Code::EventApplied;
        let used = Code::EventSeqUsed;
        assert_eq!(submit(&all[..6]).await, [applied; 6]);
        assert_eq!(
            submit(&all[4..]).await,
            [used, used, applied, applied, applied]
        );
        assert!(submit(&all).await.is_empty(), "all events are known");

        cluster
            .poll_until(|| {
                cluster
                    .metrics_text()
                    .contains("cybermesh_engine_finality_seconds_count 9\n")
            })
            .await;
        let metrics = cluster.metrics_text();
        assert!(
            metrics.contains("cybermesh_engine_replayed_total{author=\"3\"} 2\n"),
            "{metrics}"
        );
        let bytes = |name: &str| -> u64 {
            let line = metrics.lines().find_map(|line| line.strip_prefix(name));
            line.unwrap().trim().parse().unwrap()
        };
        let replayed = bytes("cybermesh_engine_replayed_bytes_total{author=\"3\"}");
        assert!(replayed > 200 && replayed < bytes("cybermesh_engine_ordered_bytes_total"));
    });
}

#[test]
fn scores_above_the_limit_are_counted_as_evicted() {
    run(async |cluster| {
        let parameters = vec![Parameter {
            name: "scores_max".into(),
            value: 1,
        }];
        let node = cluster.node(3).handle();
        let id = cluster
            .govern(Action::ChangeParameters(ChangeParameters { parameters }))
            .await;
        cluster
            .until(3, |_| node.state.has_final_outcome(&id).unwrap())
            .await;
        for seq in 1..=3 {
            let mut event = events::anomaly(&cluster.producer, seq);
            event.entity_value = format!("198.51.100.{seq}");
            event.created_at_ms = now().ms();
            let event = events::signed(&event, &cluster.producer);
            let id = node
                .submit(CLIENT, ItemKind::Event, event)
                .await
                .unwrap()
                .id;
            cluster
                .until(3, |_| node.state.has_final_outcome(&id).unwrap())
                .await;
        }
        cluster
            .poll_until(|| {
                cluster
                    .metrics_text()
                    .contains("cybermesh_engine_scores_evicted_total 2\n")
            })
            .await;
    });
}

#[test]
fn restarted_node_catches_up() {
    run(async |cluster| {
        cluster.submit(0, 1).await;
        cluster
            .until(3, |certified| certified.height >= Height::new(2))
            .await;
        cluster.stop_node(3);
        for seq in 2..=20 {
            cluster.submit(0, seq).await;
        }
        let id = cluster.submit(1, 21).await;
        let state = cluster.node(1).handle().state.clone();
        let goal = cluster.until(1, |_| are_ordered(&state, &[id])).await;
        cluster.start_node(3);
        cluster
            .until(3, |certified| certified.height >= goal.height)
            .await;
        let result = |index: usize| {
            cluster
                .node(index)
                .handle()
                .state
                .decision(goal.height)
                .unwrap()
        };
        assert_eq!(result(3), result(1));
    });
}

#[test]
fn event_admitted_in_isolation_is_decided_after_restart() {
    run(async |cluster| {
        cluster
            .until(0, |certified| certified.height >= Height::new(1))
            .await;
        cluster.isolate(0);
        let id = cluster.submit(0, 1).await;
        let payload = cluster.node(0).handle().payload.clone();
        cluster
            .poll_until(|| {
                !payload
                    .batches_between(Height::ZERO, Height::new(1024))
                    .unwrap()
                    .is_empty()
            })
            .await;
        drop(payload);
        cluster.stop_node(0);
        cluster.end_isolation(0);
        cluster.start_node(0);
        let state = cluster.node(1).handle().state.clone();
        cluster.until(1, |_| are_ordered(&state, &[id])).await;
    });
}

#[test]
fn skewed_clock_makes_a_node_not_ready_until_corrected() {
    run(async |cluster| {
        const PAUSE_US: u64 = 200_000;
        const SKEW_US: u64 = 600_000_000;
        cluster.until_ready(0).await;

        // The test needs more than f skewed clocks, because f validators may be Byzantine. It sends
        // the heartbeats of these two validators itself.
        cluster.stop_nodes([1, 2]);
        let mut last_us = 0;
        cluster
            .poll_until(|| {
                if now().get() >= last_us + PAUSE_US {
                    last_us = now().get();
                    for author in [1, 2] {
                        let (kind, bytes) =
                            cluster.heartbeat(author, TimeUs::new(last_us + SKEW_US));
                        cluster.send_raw(author, 0, kind, &bytes);
                    }
                }
                cluster.is_waiting(0, "clock")
            })
            .await;

        cluster.start_nodes([1, 2]);
        cluster.until_ready(0).await;
    });
}

#[test]
#[should_panic(expected = "penalizes")]
fn stop_propagates_the_panic_of_a_thread() {
    run(async |cluster| {
        cluster.send_raw(0, 3, Kind::Vote, b"no vote");
        cluster.poll_until(|| cluster.penalized()).await;
    });
}

#[test]
fn node_without_links_to_a_quorum_is_not_ready() {
    run(async |cluster| {
        cluster.until_ready(0).await;

        cluster.unlink(0, 1);
        cluster.unlink(0, 2);
        cluster
            .until_waiting(0, "reaches 2 of the 3 validators")
            .await;

        cluster.link(0, 1);
        cluster.until_ready(0).await;
    });
}

#[test]
fn node_whose_open_links_carry_nothing_is_not_ready() {
    run(async |cluster| {
        let status = || cluster.node(0).handle().status.borrow().clone();
        cluster
            .poll_until(|| {
                status()
                    .decided_qc
                    .is_some_and(|(_, height, _)| height > Height::ZERO)
            })
            .await;
        let qcs = status();
        assert!(qcs.highest_qc >= qcs.decided_qc);

        cluster.isolate(0);
        cluster.until_waiting(0, "reaches 1 of the 3").await;
        assert_eq!(status().linked.len(), 3);

        cluster.end_isolation(0);
        cluster.until_ready(0).await;
    });
}

#[test]
fn node_that_gets_no_certificate_is_not_ready_and_names_contradicting_results() {
    run(async |cluster| {
        cluster.until_ready(0).await;
        cluster.lose(Some(Kind::Attestation));
        cluster.submit(0, 1).await;
        cluster.until_waiting(0, "gets a certificate").await;

        let other = contradiction(cluster);
        cluster.attest(1, other.clone());
        cluster.attest(2, other);
        cluster.until_waiting(0, "attest another result").await;

        cluster.lose(None);
        cluster.until_ready(0).await;
    });
}

#[test]
fn node_that_a_quorum_contradicts_halts_with_the_remedy_and_still_reports_its_links() {
    run(async |cluster| {
        let node = cluster.node(0).handle().clone();
        cluster.until_ready(0).await;
        cluster.lose(Some(Kind::Attestation));
        let id = cluster.submit(0, 1).await;
        cluster
            .poll_until(|| node.state.has_final_outcome(&id).unwrap())
            .await;

        let other = contradiction(cluster);
        for author in 1..4 {
            cluster.attest(author, other.clone());
        }
        cluster
            .poll_until(|| node.status.borrow().refusal().is_some())
            .await;
        assert!(
            node.status
                .borrow()
                .refusal()
                .unwrap()
                .note
                .contains("`cybermesh node rollback`")
        );

        assert_eq!(node.status.borrow().linked.len(), 3);
        cluster.unlink(0, 3);
        assert_eq!(node.status.borrow().linked.len(), 2);
    });
}

#[test]
fn node_that_keeps_only_what_consensus_needs_restarts_and_votes() {
    run(async |cluster| {
        cluster.retention = Retention {
            bytes_max: Some(0),
            heights_min: 0,
            ..Retention::FULL_HISTORY
        };
        cluster.stop_node(0);
        cluster.start_node(0);

        let unpruned = cluster.node(1).handle().state.clone();
        let mut seq = 0;
        let mut decide_event = async |cluster: &Cluster| {
            seq += 1;
            let id = cluster.submit(1, seq).await;
            cluster
                .until(1, |_| unpruned.has_final_outcome(&id).unwrap())
                .await;
        };
        while cluster.node(0).handle().state.oldest_decision() < Height::new(5) {
            decide_event(cluster).await;
            assert!(
                unpruned.newest().height < Height::new(5000),
                "the node does not prune"
            );
        }
        let first = unpruned.decision(Height::new(1)).unwrap().unwrap().block;
        cluster
            .poll_until(|| {
                !cluster
                    .node(0)
                    .handle()
                    .payload
                    .contains_block(&first)
                    .unwrap()
            })
            .await;

        // Without node 3, a quorum needs the pruned node.
        cluster.stop_node(0);
        cluster.stop_node(3);
        cluster.start_node(0);
        decide_event(cluster).await;
        assert_eq!(unpruned.oldest(), Height::ZERO);
    });
}
