//! A broker answers each kind of request with error codes that the Rust binding has no variant for (ADR 0022).
#![cfg(target_os = "linux")]

use std::thread::scope;
use std::time::{Duration, Instant};

use cybermesh_ingest::kafka::{Connection, KafkaError, Sender};
use cybermesh_ingest::source::Record;
use futures::executor::block_on;
use rdkafka::admin::{
    AdminClient, AdminOptions, ConfigSource, NewTopic, ResourceSpecifier, TopicReplication,
};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer as _};
use rdkafka::error::{KafkaError as Error, KafkaResult, RDKafkaErrorCode};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseProducer, BaseRecord, DefaultProducerContext, Producer as _};
use rdkafka::types::{RDKafkaApiKey as Kind, RDKafkaRespErr};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};

use crate::proxy;

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(10);
/// Codes below the known range, in two gaps within it, and above it.
const UNKNOWN: [i16; 5] = [i16::MIN, -50, 98, 140, 30000];
/// A placeholder code that the proxy replaces, because the embedded broker accepts only known codes.
const MARKER: RDKafkaRespErr = RDKafkaRespErr::RD_KAFKA_RESP_ERR_DUPLICATE_VOTER;
/// The length prefix of an array with one element.
const ONE: &[u8] = &[0, 0, 0, 1];
const TOPIC_NAME: &[u8] = b"\0\x01t";

struct Broker {
    cluster: MockCluster<'static, DefaultProducerContext>,
    config: ClientConfig,
}

impl Broker {
    fn start(code: i16, invented: Option<(u8, Vec<u8>)>) -> Self {
        openssl_sys::init();
        let cluster = MockCluster::new(1).unwrap();
        cluster.create_topic("t", 1, 1).unwrap();
        let change = ((MARKER as i16).to_be_bytes().to_vec(), code.to_be_bytes().to_vec());
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", proxy::start(&cluster.bootstrap_servers(), vec![change], invented));
        Self { cluster, config }
    }

    fn refusing(kind: Kind, code: i16) -> Self {
        let broker = Self::start(code, None);
        broker.cluster.request_errors(kind, &[MARKER; 4]);
        broker
    }

    fn consumer(&self) -> BaseConsumer {
        self.config.clone().set("group.id", "g").set("enable.auto.commit", "false").create().unwrap()
    }

    fn admin(&self) -> AdminClient<DefaultClientContext> {
        self.config.create().unwrap()
    }
}

fn list() -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset("t", 0, Offset::Offset(0)).unwrap();
    list
}

fn until<T>(mut poll: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(started.elapsed() < TIMEOUT, "no answer came");
    }
}

fn code_of<T>(result: KafkaResult<T>) -> Option<RDKafkaErrorCode> {
    match result.err()? {
        Error::Transaction(error) => Some(error.code()),
        error => error.rdkafka_error_code(),
    }
}

/// Makes a call once for each unknown code.
fn expect_unknown(call: impl Fn(i16) -> Option<RDKafkaErrorCode> + Sync) {
    scope(|threads| {
        for code in UNKNOWN {
            let call = &call;
            threads.spawn(move || assert_eq!(call(code), Some(RDKafkaErrorCode::Unknown), "code {code}"));
        }
    });
}

fn expect_unknown_from(kind: Kind, call: impl Fn(&Broker) -> KafkaResult<()> + Sync) {
    println!("{kind:?}");
    expect_unknown(|code| code_of(call(&Broker::refusing(kind, code))));
}

#[test]
fn metadata_has_an_unknown_error() {
    expect_unknown(|code| {
        let broker = Broker::start(code, None);
        broker.cluster.topic_error("t", MARKER).unwrap();
        broker.consumer().fetch_metadata(Some("t"), TIMEOUT).unwrap().topics()[0].error().map(Into::into)
    });
}

#[test]
fn offset_queries_fail_with_an_unknown_error() {
    expect_unknown_from(Kind::ListOffsets, |broker| {
        broker.consumer().fetch_watermarks("t", 0, TIMEOUT).map(drop)
    });
    expect_unknown_from(Kind::ListOffsets, |broker| {
        broker.consumer().offsets_for_times(list(), TIMEOUT).map(drop)
    });
    expect_unknown_from(Kind::OffsetFetch, |broker| {
        broker.consumer().committed_offsets(list(), TIMEOUT).map(drop)
    });
}

#[test]
fn a_commit_fails_with_an_unknown_error() {
    expect_unknown_from(Kind::OffsetCommit, |broker| broker.consumer().commit(&list(), CommitMode::Sync));
}

#[test]
fn a_fetch_fails_with_an_unknown_error() {
    expect_unknown_from(Kind::Fetch, |broker| {
        // Later versions carry the code for the whole request, which the client retries silently.
        broker.cluster.apiversion(Kind::Fetch, Some(0), Some(6))?;
        let consumer = broker.consumer();
        consumer.assign(&list())?;
        until(|| consumer.poll(POLL)).map(drop)
    });
}

fn join(broker: &Broker) -> KafkaResult<()> {
    let consumer = broker.consumer();
    consumer.subscribe(&["t"])?;
    until(|| consumer.poll(POLL)).map(drop)
}

#[test]
fn joining_a_group_fails_with_an_unknown_error() {
    expect_unknown_from(Kind::FindCoordinator, join);
    expect_unknown_from(Kind::JoinGroup, join);
}

#[test]
fn the_end_of_a_partition_without_a_partition_is_an_unknown_error() {
    let broker = Broker::refusing(Kind::JoinGroup, RDKafkaErrorCode::PartitionEOF as i16);
    assert_eq!(code_of(join(&broker)), Some(RDKafkaErrorCode::Unknown));
}

#[test]
fn a_delivery_fails_with_an_unknown_error() {
    expect_unknown_from(Kind::Produce, |broker| {
        let bootstrap = broker.config.get("bootstrap.servers").unwrap().to_owned();
        let sender = Sender::new(&Connection { bootstrap, ..Connection::default() }).unwrap();
        let record = Record { offset: 0, key: None, value: None, headers: Vec::new(), time_ms: 0 };
        sender.send("t", &record, 0).unwrap();
        match until(|| sender.delivery_reports().pop()).1 {
            Err(KafkaError::Client(error)) => Err(error),
            _ => Ok(()),
        }
    });
}

fn transact(broker: &Broker) -> KafkaResult<()> {
    let producer: BaseProducer = broker.config.clone().set("transactional.id", "x").create()?;
    producer.init_transactions(TIMEOUT)?;
    producer.begin_transaction()?;
    producer.send_offsets_to_transaction(&list(), &broker.consumer().group_metadata().unwrap(), TIMEOUT)?;
    producer.send(BaseRecord::<(), _>::to("t").payload("x")).map_err(|(error, _)| error)?;
    producer.commit_transaction(TIMEOUT)
}

#[test]
fn a_transaction_fails_with_an_unknown_error() {
    for kind in
        [Kind::AddOffsetsToTxn, Kind::TxnOffsetCommit, Kind::AddPartitionsToTxn, Kind::Produce, Kind::EndTxn]
    {
        expect_unknown_from(kind, transact);
    }
    // The client repeats this request by itself.
    transact(&Broker::refusing(Kind::InitProducerId, 30000)).unwrap();
}

fn options() -> AdminOptions {
    AdminOptions::new().broker_id(1)
}

#[test]
fn creating_a_topic_fails_with_an_unknown_error() {
    expect_unknown(|code| {
        // The response has one topic with its code and an empty message.
        let answer = [ONE, TOPIC_NAME, &code.to_be_bytes(), &[0; 2]].concat();
        let broker = Broker::start(code, Some((Kind::CreateTopics as u8, answer)));
        let topic = NewTopic::new("t", 1, TopicReplication::Fixed(1));
        let mut results = block_on(broker.admin().create_topics([&topic], &options())).unwrap();
        Some(results.pop()?.err()?.1)
    });
}

#[test]
fn deleting_records_fails_with_an_unknown_error() {
    expect_unknown(|code| {
        // The response has a throttle time, one topic, and one partition with its number, first offset and
        // code.
        let answer = [&[0; 4], ONE, TOPIC_NAME, ONE, &[0; 12], &code.to_be_bytes()].concat();
        let broker = Broker::start(code, Some((Kind::DeleteRecords as u8, answer)));
        let results = block_on(broker.admin().delete_records(&list(), &AdminOptions::new())).unwrap();
        code_of(results.elements()[0].error())
    });
}

#[test]
fn a_setting_from_an_unknown_source_is_read() {
    for source in [6, 100, 255] {
        // The response has a throttle time, one topic without an error, and the setting k=v with its source
        // and no synonyms.
        let topic = [&[0; 4], ONE, &[0, 0, 0, 0, 2], TOPIC_NAME].concat();
        let answer = [&topic, ONE, b"\0\x01k\0\x01v", &[0, source, 0], &[0; 4]].concat();
        let broker = Broker::start(0, Some((Kind::DescribeConfigs as u8, answer)));
        let results = block_on(broker.admin().describe_configs([&ResourceSpecifier::Topic("t")], &options()));
        assert_eq!(results.unwrap().remove(0).unwrap().entries[0].source, ConfigSource::Unknown);
    }
}

#[test]
fn a_known_code_is_unchanged() {
    let broker = Broker::refusing(Kind::ListOffsets, 42);
    let result = broker.consumer().fetch_watermarks("t", 0, TIMEOUT);
    assert_eq!(code_of(result), Some(RDKafkaErrorCode::InvalidRequest));
}
