//! Tests the inbound consumer's lookup of outcomes, against the embedded broker.

use std::collections::BTreeMap;

use crate::common::instant_node::InstantNode;
use cybermesh_effects::Account;
use cybermesh_effects::items::{event, signed};
use cybermesh_ingest::kafka::{
    Connection, EmbeddedBroker, InboundConsumer, Sender, TopicPartition, TopicSpec,
};
use cybermesh_ingest::source::Limits;

const TOPIC: &str = "ai.anomalies.v1";

#[test]
fn only_undecided_events_of_a_batch_with_malformed_records_are_submitted() {
    let broker = EmbeddedBroker::start().unwrap();
    let spec = |name| TopicSpec { name, partitions: 1, exact_partitions: false, retain_forever: false };
    broker.create(&[spec(TOPIC.to_owned()), spec(format!("{TOPIC}.dlq"))]).unwrap();
    let connection = Connection { bootstrap: broker.address(), ..Connection::default() };
    let tp = TopicPartition { topic: TOPIC.into(), partition: 0 };
    let det = Account::producer("det-1", "acme");
    let mut node = InstantNode::default();
    let (mut records, mut undecided) = (Vec::new(), Vec::new());
    for seq in 1..=30 {
        let item = signed(&det, &event(&det, 0, seq, 1, "mailbox", "x@y"));
        if seq % 3 == 0 {
            node.decided.insert(item.identity().unwrap());
        } else {
            undecided.push(item.identity().unwrap());
        }
        // The lookup has no entry for a malformed record, which must not shift the answers.
        records.extend([(tp.clone(), b"no event".to_vec()), (tp.clone(), item.bytes().to_vec())]);
    }
    Sender::new(&connection).unwrap().write_all(&records).unwrap();

    let mut consumer = InboundConsumer::new(&connection, "cybermesh-1", &[TOPIC], Limits::default()).unwrap();
    node.read_until(&mut consumer, &BTreeMap::from([(tp, 60)]));
    assert_eq!(node.submitted, undecided);
    assert_eq!([consumer.take_stats().read, consumer.take_stats().read], [60, 0]);
}
