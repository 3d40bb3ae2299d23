//! Tests the relay's driver and the verifying consumer against the embedded broker.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_ingest::kafka::{Connection, EmbeddedBroker, Sender, TopicPartition, VerifyingConsumer};
use cybermesh_verify::{Partition, RecordStatus};

use crate::common::bridges::Bridges;
use crate::common::instant_node::TIMEOUT;

/// Starts an empty broker, which the next drivers use.
fn replace_broker(bridges: &mut Bridges) -> EmbeddedBroker {
    let broker = EmbeddedBroker::start().unwrap();
    broker.create(&bridges.topics()).unwrap();
    bridges.connection = Connection { bootstrap: broker.address(), embedded: true, ..Connection::default() };
    broker
}

/// Returns bridges whose first driver has written all records.
fn written() -> (EmbeddedBroker, Bridges) {
    let mut bridges = Bridges::new(Connection::default());
    let broker = replace_broker(&mut bridges);
    bridges.start(0, &BTreeMap::new());
    assert_eq!(bridges.expect_all_records(), 0, "a lone bridge repeats no record");
    (broker, bridges)
}

fn write(bridges: &Bridges, values: impl IntoIterator<Item = (Partition, Vec<u8>)>) {
    let named = values.into_iter().map(|(partition, value)| {
        let topic = bridges.chain.topics.name(partition.topic).to_owned();
        (TopicPartition { topic, partition: partition.number }, value)
    });
    Sender::new(&bridges.connection).unwrap().write_all(&named.collect::<Vec<_>>()).unwrap();
}

#[test]
fn second_bridge_writes_only_the_records_that_the_stopped_leader_has_left() {
    let (_broker, mut bridges) = written();
    bridges.stop(0);
    let before: u64 = bridges.heads().values().sum();
    bridges.decide();
    bridges.start(1, &BTreeMap::new());
    assert_eq!(bridges.expect_all_records(), 0);
    let counts = bridges.drivers.get_mut(&1).unwrap().take_counts();
    assert_eq!((counts.takeovers, counts.passed), (1, 0));
    assert!(counts.written <= bridges.heads().values().sum::<u64>() - before);
}

#[test]
fn restarted_bridge_resumes_at_its_bookmarks_and_repeats_nothing() {
    let (_broker, mut bridges) = written();
    let saved = bridges.stop(0);
    bridges.decide();
    bridges.start(0, &saved);
    assert_eq!(bridges.expect_all_records(), 0);
}

#[test]
fn logs_that_end_before_the_bookmarks_get_their_records_and_epoch_changes_again() {
    let (_old, mut bridges) = written();
    let saved = bridges.stop(0);
    let _new = replace_broker(&mut bridges);
    bridges.start(0, &saved);
    bridges.expect_all_records();
}

#[test]
fn longer_logs_without_the_anchors_get_their_records_again() {
    let (_old, mut bridges) = written();
    let saved = bridges.stop(0);
    let _new = replace_broker(&mut bridges);
    let noise = |(partition, head)| (0..=head).map(move |_| (partition, b"noise".to_vec()));
    write(&bridges, bridges.heads().into_iter().flat_map(noise));
    bridges.start(0, &saved);
    bridges.expect_all_records();
}

#[test]
fn consumer_waits_for_a_late_proof_and_then_refuses_an_unproven_record() {
    let mut bridges = Bridges::new(Connection::default());
    let _broker = replace_broker(&mut bridges);
    let (chain, commits) = (&bridges.chain, bridges.chain.topics.commits());
    let events = chain.topics.index_of("control.events.v1").unwrap();
    let heads = bridges.heads().into_iter().filter(|(partition, _)| partition.topic == events);
    let (partition, head) = heads.max_by_key(|(_, head)| *head).unwrap();
    let value = |partition, seq| (partition, chain.record(partition, seq).unwrap().value.clone());
    let genesis = chain.test_chain.trusted.clone();
    let mut consumer =
        VerifyingConsumer::new(&bridges.connection, "check", genesis, chain.topics.clone()).unwrap();
    // The last record belongs to the second epoch, whose proofs never come.
    write(&bridges, [value(partition, 1), value(partition, head)]);
    let (started, mut statuses) = (Instant::now(), Vec::new());
    let mut read = |consumer: &mut VerifyingConsumer, wait| {
        let checked = consumer.read(Duration::from_millis(wait), &AcceptAll).unwrap().into_iter();
        statuses.extend(checked.filter(|record| record.partition == partition).map(|record| record.status));
        assert!(started.elapsed() < TIMEOUT, "{statuses:?}");
        statuses.len()
    };
    while !consumer.records().has_pending() {
        read(&mut consumer, 10);
    }
    // A bridge would refuse both records in this time.
    read(&mut consumer, 100);
    // The consumer does not run meanwhile, so its question for the ends follows this write.
    write(&bridges, (1..=3).map(|seq| value(commits, seq)));
    while read(&mut consumer, 10) < 2 {}
    assert!(matches!(statuses[..], [RecordStatus::Next, RecordStatus::Refused(_)]), "{statuses:?}");
}
