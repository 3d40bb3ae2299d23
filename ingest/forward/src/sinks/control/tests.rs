//! Gives the rounds of a real chain to the verifier of the consumers.

use cybermesh_client::{Channels, Cluster};
use cybermesh_effects::TestChain;
use cybermesh_effects::items::{event, governance, signed};
use cybermesh_effects::system_items::validators;
use cybermesh_executor::context::outbound::heads;
use cybermesh_fixtures::consumer::topics::{Partition, Topics};
use cybermesh_fixtures::consumer::{RecordStatus, RecordVerifier};
use cybermesh_fixtures::fake::{AcceptAll, signature, validator};
use cybermesh_kafka::{EmbeddedBroker, Retention, TopicSpec};
use cybermesh_proto::ValidatorIndex;
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::consensus::{
    AttestationStatement, Decision, DecisionCertificate, QuorumSignatures,
};
use cybermesh_proto::receipt::DecisionProof;
use cybermesh_verify::LightClient;

use super::*;
use crate::archive::tests::{NOW_MS, decide, new_chain, producer};

fn certificate(decision: &Decision) -> DecisionCertificate {
    let AttestationStatement {
        epoch,
        view,
        height,
        decision,
        ..
    } = AttestationStatement::of(decision);
    let signatures = (0..3).map(|index| (ValidatorIndex::new(index).unwrap(), signature()));
    let attestations = QuorumSignatures::new(signatures.collect()).unwrap();
    DecisionCertificate {
        epoch,
        view,
        height,
        decision,
        attestations,
    }
}

/// Decides five heights with records. The third one ends the first epoch.
fn history() -> (TestChain, Vec<ProvenHeight>, Vec<EpochChange>) {
    let mut chain = new_chain();
    let mut heights = Vec::new();
    let mut changes = Vec::new();

    for seq in 1..=5 {
        let mut items = vec![signed(
            &producer(),
            &event(&producer(), 0, seq, NOW_MS, "user", "ann"),
        )];
        if seq == 3 {
            let action = validators(&["node-4"], &[validator("node-5")]);
            items = vec![governance(
                chain.chain.id,
                chain.until_ms(),
                1,
                action,
                &["admin-1", "admin-2"],
            )];
        }
        let next = chain.try_block(NOW_MS, vec![items.clone()]).next;
        let height = decide(&mut chain, items);

        let decision = height.decision.clone();
        if let Some(next) = next {
            changes.push(EpochChange {
                certificate: certificate(&decision),
                decision: decision.clone(),
                next,
            });
        }
        let heads = heads(&chain.chain, &chain.store, decision.epoch).unwrap();
        let decision_proof = DecisionProof::Certificate(certificate(&decision));
        heights.push(ProvenHeight {
            commit: Some(CommitsRecord {
                decision,
                decision_proof,
                heads,
            }),
            ..height
        });
    }
    (chain, heights, changes)
}

/// Verifies each record as it arrives, and returns the heights. Within a round, the proofs arrive
/// last.
fn verify(chain: &TestChain, rounds: Vec<SendRound>, after: Option<u64>) -> Vec<u64> {
    let topics = Topics::new(&chain.trusted);
    let from = topics.partitions().map(|partition| (partition, after));
    let mut verifier = RecordVerifier::new(
        topics.clone(),
        LightClient::new(chain.trusted.clone()),
        from,
        100,
    );

    let mut heights = Vec::new();
    for mut round in rounds {
        round.sort_by_key(|(tp, _)| (tp.topic == EPOCHS, tp.topic == COMMITS));
        for (tp, record) in round {
            let partition = Partition {
                topic: topics.index_of(&tp.topic).unwrap(),
                number: tp.partition,
            };
            verifier.push(partition, 0, record.value.unwrap());
            let checked = verifier.poll(&AcceptAll).pop().unwrap();
            assert_eq!(checked.status, RecordStatus::Next, "{tp}");
            if tp.topic == EPOCHS {
                assert_eq!(
                    verifier.behind(),
                    [],
                    "the epoch change precedes records of its epoch"
                );
            }
            heights.push(checked.height.get());
        }
    }
    heights
}

#[test]
fn each_record_is_proven_on_arrival_wherever_a_batch_ends() {
    let (chain, heights, changes) = history();
    let records: usize = heights.iter().map(|height| height.leaves.len() + 1).sum();

    for end in 1..=heights.len() {
        let (early, late) = changes.split_at(usize::from(end >= 3));
        let mut all = rounds(&heights[..end], early, &mut None).unwrap();
        all.extend(rounds(&heights[end..], late, &mut None).unwrap());
        assert_eq!(
            verify(&chain, all, Some(0)).len(),
            records + 1,
            "the first batch ends at {end}"
        );
    }
}

#[test]
fn start_in_a_later_epoch_begins_with_the_earlier_changes() {
    let (chain, heights, changes) = history();
    let verified = verify(
        &chain,
        rounds(&heights[4..], &changes, &mut None).unwrap(),
        None,
    );
    assert_eq!(verified[..3], [3, 5, 5]);
}

#[tokio::test]
async fn place_has_the_end_of_the_commits_and_the_last_written_block() {
    let (chain, heights, _) = history();
    let broker = EmbeddedBroker::start().unwrap();
    let commits = TopicSpec {
        name: COMMITS.into(),
        partitions: 1,
        exact_partitions: true,
        retention: Retention::Any,
    };
    broker.create(&[commits]).unwrap();
    let connection = Connection {
        bootstrap: broker.address(),
        ..Connection::default()
    };

    let cluster = Cluster::new(chain.chain.id, Vec::new(), Channels::default());
    let (tell, told) = std::sync::mpsc::sync_channel(1);
    let mut sink = ControlSink::new(connection, cluster, Committed::default(), move |place| {
        tell.send(place.clone()).unwrap();
    });

    let batch = SinkBatch {
        after: None,
        heights: &heights[..2],
        records: &[],
    };
    sink.deliver(batch).await.unwrap();
    let place = told.try_recv().unwrap();
    assert_eq!((place.offset, position_in(&place)), (2, batch.end()));
}
