//! Tests the inbound consumer's lookup of outcomes, against the embedded broker.

use std::collections::BTreeMap;

use crate::common::instant_node::InstantNode;
use cybermesh_fixtures::cluster::producer;
use cybermesh_fixtures::events::{anomaly, bundle};
use cybermesh_ingest::kafka::{
    Connection, EmbeddedBroker, InboundConsumer, Sender, TopicPartition, TopicSpec,
};
use cybermesh_ingest::source::Limits;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::keys::Algorithm;

const TOPIC: &str = "ai.anomalies.v1";

#[test]
fn only_bundles_with_an_undecided_event_are_submitted_among_malformed_records() {
    let broker = EmbeddedBroker::start().unwrap();
    let spec = |name| TopicSpec { name, partitions: 1, exact_partitions: false, retain_forever: false };
    broker.create(&[spec(TOPIC.to_owned()), spec(format!("{TOPIC}.dlq"))]).unwrap();
    let connection = Connection { bootstrap: broker.address(), ..Connection::default() };
    let tp = TopicPartition { topic: TOPIC.into(), partition: 0 };
    let det = producer("det-1", Algorithm::MlDsa44);
    let mut node = InstantNode::default();
    let (mut records, mut undecided) = (Vec::new(), Vec::new());
    for number in 0..30_u64 {
        let bytes = bundle(&det, &[1, 2, 3].map(|seq| anomaly(&det, 3 * number + seq)));
        let decoded = Bundle::decode(bytes.clone()).unwrap();
        // None, the first two, or all of the events are decided.
        let count = [0, 2, 3][number as usize % 3];
        node.decided.extend(decoded.events()[..count].iter().map(|event| event.id()));
        if count < 3 {
            undecided.push(decoded.id());
        }
        // The lookup has no entry for a malformed record, which must not shift the answers.
        records.extend([(tp.clone(), b"no event".to_vec()), (tp.clone(), bytes)]);
    }
    Sender::new(&connection).unwrap().write_all(&records).unwrap();

    let mut consumer = InboundConsumer::new(&connection, "cybermesh-1", &[TOPIC], Limits::default()).unwrap();
    node.read_until(&mut consumer, &BTreeMap::from([(tp, 60)]));
    assert_eq!(node.submitted, undecided);
    assert_eq!(node.looked_up, 10 + 20 * 3, "a new bundle costs one lookup");
    assert_eq!([consumer.take_stats().read, consumer.take_stats().read], [60, 0]);
}
