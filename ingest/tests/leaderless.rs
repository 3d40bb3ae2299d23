//! Tests a partition without a leader. The test uses the mock broker, because Apache Kafka would need a
//! second broker that fails.

use std::collections::BTreeMap;

use crate::common::instant_node::InstantNode;
use cybermesh_effects::Account;
use cybermesh_effects::items::{event, signed};
use cybermesh_ingest::kafka::{Connection, InboundConsumer, Sender, TopicPartition};
use cybermesh_ingest::source::Limits;
use rdkafka::mocking::MockCluster;

const TOPIC: &str = "ai.anomalies.v1";

#[test]
fn leaderless_partition_blocks_no_other_and_starts_later() {
    let broker = MockCluster::new(1).unwrap();
    broker.create_topic(TOPIC, 2, 1).unwrap();
    broker.create_topic(&format!("{TOPIC}.dlq"), 1, 1).unwrap();
    broker.partition_leader(TOPIC, 1, None).unwrap();
    let connection = Connection { bootstrap: broker.bootstrap_servers(), ..Connection::default() };
    let det = Account::producer("det-1", "acme");
    let mut ends = BTreeMap::new();
    let mut write = |number: u32| {
        let events = (1..=10).map(|seq| {
            let value = signed(&det, &event(&det, number, seq, 1, "mailbox", "x@y")).bytes().to_vec();
            (TopicPartition { topic: TOPIC.into(), partition: number }, value)
        });
        Sender::new(&connection).unwrap().write_all(&events.collect::<Vec<_>>()).unwrap();
        ends.insert(TopicPartition { topic: TOPIC.into(), partition: number }, 10);
        ends.clone()
    };
    let sources = || InboundConsumer::new(&connection, "cybermesh-1", &[TOPIC], Limits::default()).unwrap();
    let mut node = InstantNode::default();
    node.read_until(&mut sources(), &write(0));

    broker.partition_leader(TOPIC, 1, Some(1)).unwrap();
    node.read_until(&mut sources(), &write(1));
    assert_eq!((node.submitted.len(), node.anomalies.len()), (20, 0), "each event is submitted once");
}
