//! Measures the latency from an event on Kafka to its proven record, at a fixed rate. Plain Kafka records
//! give the baseline.
//!
//! The only check is that every event gets its record. Each latency counts from the scheduled sending time,
//! even if the event was sent later.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use cybermesh::local::processor_us;
use cybermesh::produce::Producer;
use cybermesh_ingest::kafka::{
    Connection, KafkaError, Polled, Reader, Sender, TopicPartition, TopicSpec, VerifyingConsumer,
    ensure_topics, outcome,
};
use cybermesh_ingest::source::{Record, bundle_meta};
use cybermesh_keys::{Fast, Signer as _};
use cybermesh_proto::ItemId;
use cybermesh_verify::Topics;

use crate::cluster::TIMEOUT;
use crate::error::ensure;
use crate::invariants::ChainSummary;
use crate::load::finding;
use crate::producers::TOPIC;
use crate::{Plan, TestCluster, TestError, bridges, broker};

/// The topic for measuring the broker's own latency.
const PLAIN: &str = "plain";
/// The payload size of each event and plain record, in bytes.
const PAYLOAD: usize = 512;
/// The warm-up time before each measurement.
pub(super) const WARM_SECONDS: u64 = 5;
/// The poll timeout. The client does not wait during the last millisecond, so 2 ms is the minimum.
pub(super) const POLL_TIMEOUT: Duration = Duration::from_millis(2);

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The round-trip times of plain records, sorted.
    pub plain: Vec<Duration>,
    /// The times from each event to its proven record, sorted.
    pub events: Vec<Duration>,
    /// The times from each event's creation to its block, sorted.
    pub blocks: Vec<Duration>,
    /// The time from the last event until all records had arrived.
    pub drain: Duration,
    /// The CPU time per event of the broker, each node, each bridge and this process, in µs.
    pub cpu_times: Vec<(String, u64)>,
}

/// Measures for `seconds` at `rate` events per second.
pub async fn run(plan: &Plan, rate: u64, seconds: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| measure(cluster, rate.max(1), seconds).await).await
}

async fn measure(cluster: &mut TestCluster, rate: u64, seconds: u64) -> Result<Report, TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let ready = async |cluster: &TestCluster| {
        (0..cluster.n()).all(|index| cluster.count_log_lines(index, "\"inbound_started\"") > 0)
    };
    cluster.until("the nodes read from Kafka", ready).await?;
    let spec =
        TopicSpec { name: PLAIN.to_owned(), partitions: 1, exact_partitions: true, retain_forever: false };
    let problems = ensure_topics(&connection, &[spec]).await.map_err(std::io::Error::other)?;
    ensure(problems.is_empty(), || problems.join("; "))?;
    let count = rate * seconds;
    let pace = |number: u64| Duration::from_nanos(number * 1_000_000_000 / rate);

    let mut plain = Plain::new(&connection)?;
    plain.measure(pace, WARM_SECONDS * rate)?;
    let (plain, _) = plain.measure(pace, count)?;
    let genesis = &cluster.local.genesis;
    let consumer =
        VerifyingConsumer::new(&connection, "cybermesh-e2e", genesis.clone(), Topics::new(genesis));
    let mut consumer = consumer.map_err(std::io::Error::other)?;
    let mut events = Events::new(cluster.producers()?, &connection, move || {
        Ok(consumer.read(POLL_TIMEOUT, &Fast)?.into_iter().map(|record| record.value).collect())
    })?;
    // The broker's JVM needs a warm-up.
    events.measure(pace, WARM_SECONDS * rate)?;
    let before = cpu_times(cluster)?;
    let (events, drain) = events.measure(pace, count)?;
    let spent = before.into_iter().zip(cpu_times(cluster)?);
    let cpu_times =
        spent.map(|((name, before), (_, now))| (name, now.saturating_sub(before) / count.max(1))).collect();
    let height = cluster.height().await;
    let mut blocks = ChainSummary::read(&mut cluster.client().await?, height).await?.latencies;
    blocks.sort_unstable();
    Ok(Report { plain, events, blocks, drain, cpu_times })
}

/// A path on which numbered messages are written and read back.
pub(super) trait RoundTrip {
    /// Writes the message with this number.
    fn write(&mut self, number: u64) -> Result<(), TestError>;

    /// Polls briefly and returns the numbers that have arrived.
    fn read(&mut self) -> Result<Vec<u64>, TestError>;

    /// Writes each message on schedule, without waiting for earlier messages. The function returns the sorted
    /// latencies, and the time from the end of the schedule to the last arrival.
    fn measure(
        &mut self,
        pace: impl Fn(u64) -> Duration,
        count: u64,
    ) -> Result<(Vec<Duration>, Duration), TestError> {
        let started = Instant::now();
        let mut written = 0;
        let mut times = Vec::new();
        while (times.len() as u64) < count {
            while written < count && pace(written) <= started.elapsed() {
                self.write(written)?;
                written += 1;
            }
            let received = self.read()?;
            let now = started.elapsed();
            times.extend(received.into_iter().map(|number| now.saturating_sub(pace(number))));
            ensure(now < pace(count) + TIMEOUT, || {
                format!("only {} of {count} messages arrived", times.len())
            })?;
        }
        times.sort_unstable();
        Ok((times, started.elapsed().saturating_sub(pace(count))))
    }
}

struct Plain {
    writer: Sender,
    reader: Reader,
    /// The numbers of the unread records, in partition order.
    in_flight: VecDeque<u64>,
}

impl Plain {
    fn new(connection: &Connection) -> Result<Self, TestError> {
        let reader = Reader::new(connection, "cybermesh-e2e", true).map_err(std::io::Error::other)?;
        reader
            .assign(&TopicPartition { topic: PLAIN.to_owned(), partition: 0 }, 0)
            .map_err(std::io::Error::other)?;
        let writer = Sender::new(connection).map_err(std::io::Error::other)?;
        Ok(Self { writer, reader, in_flight: VecDeque::new() })
    }
}

impl RoundTrip for Plain {
    fn write(&mut self, number: u64) -> Result<(), TestError> {
        self.in_flight.push_back(number);
        let record = Record { value: Some(vec![7; PAYLOAD]), ..Record::default() };
        Ok(self.writer.send(PLAIN, &record, 0).map_err(std::io::Error::other)?)
    }

    fn read(&mut self) -> Result<Vec<u64>, TestError> {
        let mut received = Vec::new();
        while let Polled::Record(..) = self.reader.poll(POLL_TIMEOUT).map_err(std::io::Error::other)? {
            received.extend(self.in_flight.pop_front());
        }
        self.writer.delivery_reports();
        Ok(received)
    }
}

/// Signed events, and a function that briefly polls for the values of records.
pub(super) struct Events<F> {
    producers: Vec<Producer>,
    writer: Sender,
    poll: F,
    in_flight: BTreeMap<ItemId, u64>,
}

impl<F: FnMut() -> Result<Vec<Vec<u8>>, KafkaError>> Events<F> {
    pub(super) fn new(producers: Vec<Producer>, connection: &Connection, poll: F) -> Result<Self, TestError> {
        let writer = Sender::new(connection).map_err(std::io::Error::other)?;
        Ok(Self { producers, writer, poll, in_flight: BTreeMap::new() })
    }
}

impl<F: FnMut() -> Result<Vec<Vec<u8>>, KafkaError>> RoundTrip for Events<F> {
    fn write(&mut self, number: u64) -> Result<(), TestError> {
        self.producers.rotate_left(1);
        let Some(producer) = self.producers.last_mut() else { return Ok(()) };
        let mut event = finding(number);
        event.payload = format!("{:PAYLOAD$}", String::from_utf8_lossy(&event.payload)).into();
        let key = producer.keys.key_list().kid().0.as_bytes().to_vec();
        let value = producer.sign(event).map_err(std::io::Error::other)?;
        let record = Record { key: Some(key), value: Some(value), ..Record::default() };
        let id = bundle_meta(&record).map_err(|refusal| TestError::Violation(refusal.to_string()))?.id;
        self.in_flight.insert(id, number);
        Ok(self.writer.send(TOPIC, &record, 0).map_err(std::io::Error::other)?)
    }

    fn read(&mut self) -> Result<Vec<u64>, TestError> {
        self.writer.delivery_reports();
        let read = (self.poll)().map_err(std::io::Error::other)?;
        let ended = read.iter().filter_map(|value| outcome(value));
        Ok(ended.filter_map(|(id, _)| self.in_flight.remove(&id)).collect())
    }
}

/// Returns the CPU time that each process has used so far, in µs.
fn cpu_times(cluster: &TestCluster) -> Result<Vec<(String, u64)>, TestError> {
    let mut all = vec![("the broker".to_owned(), broker::pid()?.to_string())];
    for (index, node) in cluster.local.nodes.iter().enumerate() {
        all.extend(node.pid().map(|pid| (node.plan.name.clone(), pid.to_string())));
        all.extend(bridges::pid(cluster, index).map(|pid| ("its bridge".to_owned(), pid.to_string())));
    }
    all.push(("this program".to_owned(), "self".to_owned()));
    Ok(all.into_iter().map(|(name, pid)| (name, processor_us(&pid).unwrap_or_default())).collect())
}
