//! Tests the limit of a consumer's prefetch queue.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use cybermesh_kafka::Connection;
use cybermesh_support::{TIMEOUT, Wait};
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use rdkafka::{ClientConfig, ClientContext, Offset, Statistics, TopicPartitionList};

const TOPIC: &str = "ai.anomalies.v1";

/// Reports the number of prefetched records.
struct Prefetched(SyncSender<i64>);

impl ConsumerContext for Prefetched {}

impl ClientContext for Prefetched {
    fn stats(&self, statistics: Statistics) {
        if let Some(topic) = statistics.topics.get(TOPIC) {
            self.0.try_send(topic.partitions[&0].fetchq_cnt).unwrap();
        }
    }
}

#[test]
fn records_without_a_value_do_not_pile_up_in_a_reader_that_is_busy() {
    let broker = MockCluster::new(1).unwrap();
    broker.create_topic(TOPIC, 1, 1).unwrap();
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", broker.bootstrap_servers())
        .set("batch.num.messages", "10")
        .create()
        .unwrap();
    for _ in 0..300 {
        let record = BaseRecord::<[u8], ()>::to(TOPIC).key(&[7; 10_000][..]);
        producer.send(record).unwrap();
    }
    producer.flush(TIMEOUT).unwrap();

    let connection = Connection {
        bootstrap: broker.bootstrap_servers(),
        ..Connection::default()
    };
    let (reports, reported) = sync_channel(4096);
    let mut config = connection.consumer("test", false);
    config.set("statistics.interval.ms", "100");
    let consumer: Arc<BaseConsumer<_>> =
        Arc::new(config.create_with_context(Prefetched(reports)).unwrap());
    // The records go to a queue that nobody reads, while the reports still arrive.
    let _unread = consumer.split_partition_queue(TOPIC, 0).unwrap();
    let mut start = TopicPartitionList::new();
    start
        .add_partition_offset(TOPIC, 0, Offset::Offset(0))
        .unwrap();
    consumer.assign(&start).unwrap();

    // The queue has stopped growing when three reports agree.
    let wait = Wait::begin();
    let mut counts = Vec::new();
    while !matches!(counts[..], [.., first, _, third] if first >= 64 && first == third) {
        wait.pause(format_args!("{counts:?}"));
        assert!(consumer.poll(std::time::Duration::ZERO).is_none());
        counts.extend(reported.try_iter());
    }
    assert!(counts.last() < Some(&100), "{counts:?}");
}
