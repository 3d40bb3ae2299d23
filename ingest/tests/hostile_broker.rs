//! Tests against a broker that sends extreme offsets and invalid strings. A proxy alters the embedded
//! broker's responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use cybermesh_effects::Account;
use cybermesh_effects::items::{event, signed};
use cybermesh_gateway::{
    BatchKeys, DenyClauses, Gateway, GatewaySigner, Settings, Source, StreamProgress, UnsignedEvent,
};
use cybermesh_ingest::kafka::{
    Connection, EmbeddedBroker, InboundConsumer, Reader, Sender, TopicPartition, TopicSpec, ensure_topics,
};
use cybermesh_ingest::source::Limits;
use cybermesh_proto::{Digest, Kid};
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::common::instant_node::{InstantNode, TIMEOUT};
use crate::proxy;

const TOPIC: &str = "ai.anomalies.v1";

fn spec(name: &str, partitions: u32) -> TopicSpec {
    TopicSpec { name: name.into(), partitions, exact_partitions: false, retain_forever: false }
}

fn broker(topics: &[TopicSpec]) -> EmbeddedBroker {
    let broker = EmbeddedBroker::start().unwrap();
    broker.create(topics).unwrap();
    broker
}

/// Returns a connection that replaces `honest` by `hostile` in every response. The two byte strings must have
/// the same length.
fn altered(broker: &EmbeddedBroker, honest: &[u8], hostile: &[u8]) -> Connection {
    let bootstrap = proxy::start(&broker.address(), vec![(honest.to_vec(), hostile.to_vec())]);
    Connection { bootstrap, ..Connection::default() }
}

#[test]
fn three_partitions_that_end_at_the_largest_offset_are_read_and_counted() {
    let broker = broker(&[spec(TOPIC, 3), spec("ai.anomalies.v1.dlq", 1)]);
    let det = Account::producer("det-1", "acme");
    let writer = Sender::new(&Connection { bootstrap: broker.address(), ..Connection::default() }).unwrap();
    let mut ends = BTreeMap::new();
    for number in 0..3 {
        let events = (1..=7).map(|seq| {
            let value = signed(&det, &event(&det, number, seq, 1, "mailbox", "x@y")).bytes().to_vec();
            (TopicPartition { topic: TOPIC.into(), partition: number }, value)
        });
        writer.write_all(&events.collect::<Vec<_>>()).unwrap();
        ends.insert(TopicPartition { topic: TOPIC.into(), partition: number }, 7);
    }
    // An offset response contains the timestamp -1, followed by the offset.
    let end = |offset: i64| [(-1_i64).to_be_bytes(), offset.to_be_bytes()].concat();
    let connection = altered(&broker, &end(7), &end(i64::MAX));
    let mut sources = InboundConsumer::new(&connection, "cybermesh-1", &[TOPIC], Limits::default()).unwrap();
    let mut node = InstantNode::default();
    node.read_until(&mut sources, &ends);
    assert_eq!((sources.take_stats().lag, node.submitted.len()), (u64::MAX, 21));
}

#[test]
fn a_topic_name_that_is_not_utf8_is_skipped_and_other_topics_are_served() {
    let broker = broker(&[spec(TOPIC, 2), spec("mangled", 1)]);
    let connection = altered(&broker, b"mangled", b"\xffangled");
    // The embedded broker cannot describe settings: this error comes after all topics were listed.
    let error = futures::executor::block_on(ensure_topics(&connection, &[spec(TOPIC, 2)])).unwrap_err();
    assert!(error.to_string().contains("Admin operation"), "{error}");
    let reader = Reader::new(&connection, "cybermesh-1", false).unwrap();
    assert!(reader.partitions("mangled").unwrap().is_empty());
    assert_eq!(reader.partitions(TOPIC).unwrap(), [0, 1]);
}

/// A signer that records whether the gateway queried the chain.
struct QueryRecorder(bool);

impl GatewaySigner for QueryRecorder {
    fn producer(&self, _source: &Source) -> Result<(Kid, Arc<DenyClauses>), String> {
        Ok((Kid(Digest::ZERO), Arc::default()))
    }

    fn keys(&self, _source: &Source, _names: &[String]) -> Option<BatchKeys> {
        Some(BatchKeys::default())
    }

    fn sign(&mut self, _source: &Source, events: Vec<UnsignedEvent>) -> Result<Vec<Vec<u8>>, String> {
        Ok(events.into_iter().map(|event| event.bytes).collect())
    }

    fn progress(&mut self, _source: &Source, _stream: u32) -> Result<StreamProgress, String> {
        self.0 = true;
        Ok(StreamProgress { highest_seq: 0, decided_at_ms: 0, read_at_ms: 0 })
    }
}

#[test]
fn a_gateway_asks_the_chain_when_the_metadata_of_its_offset_is_not_utf8() {
    let broker = broker(&[spec("alerts", 1)]);
    let source = "{ topic = 'alerts', number = 0, to = 'ai.anomalies.v1', preset = 'ocsf' }";
    let settings = Settings::parse(&format!("network = 'n'\ntenant = 'acme'\nsource = [{source}]")).unwrap();
    let mut offsets = TopicPartitionList::new();
    let mut offset = offsets.add_partition("alerts", 0);
    offset.set_offset(Offset::Offset(0)).unwrap();
    offset.set_metadata("mangled");
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", broker.address()).set("group.id", &settings.group);
    config.create::<BaseConsumer>().unwrap().commit(&offsets, CommitMode::Sync).unwrap();

    let mut gateway = Gateway::new(&altered(&broker, b"mangled", b"\xffangled"), &settings, "one").unwrap();
    let mut recorder = QueryRecorder(false);
    let started = Instant::now();
    while !recorder.0 {
        gateway = gateway.poll(&mut recorder).unwrap();
        assert!(started.elapsed() < TIMEOUT, "the gateway got no partition");
    }
}
