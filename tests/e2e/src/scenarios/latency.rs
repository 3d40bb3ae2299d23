//! Events in by Apache Kafka and records out by it at a fixed rate: how long each takes, and before that the same for plain records.
//!
//! **Tells** figures and judges none of them, but that every event has its record. Each counts from the moment at which it was due,
//! whether or not it was sent then.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use cybermesh::local::processor_us;
use cybermesh::produce::Producer;
use cybermesh_ingest::kafka::{
    Connection, Polled, Reader, Sender, TopicPartition, TopicSpec, VerifyingConsumer, ensure_topics, outcome,
};
use cybermesh_ingest::source::{Record, event_meta};
use cybermesh_keys::{Fast, Signer as _};
use cybermesh_proto::ItemId;
use cybermesh_verify::Topics;

use crate::cluster::TIMEOUT;
use crate::error::ensure;
use crate::invariants::ChainSummary;
use crate::load::finding;
use crate::producers::TOPIC;
use crate::{Plan, TestCluster, TestError, broker};

/// A topic of plain records, for what the broker takes by itself.
const PLAIN: &str = "plain";
/// 512 bytes in each event and plain record.
const PAYLOAD: usize = 512;
/// 5 s of the same before anything is measured.
const WARM_SECONDS: u64 = 5;
/// 2 ms for the next records: within the last one the client would not wait.
const POLL_TIMEOUT: Duration = Duration::from_millis(2);

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// From a plain record's time to its reading, sorted.
    pub plain: Vec<Duration>,
    /// From an event's time to its proven record, sorted.
    pub events: Vec<Duration>,
    /// From the making of an event to the time of its block, sorted.
    pub blocks: Vec<Duration>,
    /// From the time of the last event until all had their record.
    pub drain: Duration,
    /// Processor time in µs for each event: nodes, the broker, this program.
    pub cpu_times: Vec<(String, u64)>,
}

/// So many events a second.
pub async fn run(plan: &Plan, rate: u64, seconds: u64) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| measure(cluster, rate.max(1), seconds).await).await
}

async fn measure(cluster: &mut TestCluster, rate: u64, seconds: u64) -> Result<Report, TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let ready = async |cluster: &TestCluster| {
        (0..cluster.n()).all(|one| cluster.count_log_lines(one, "\"inbound_started\"") > 0)
    };
    cluster.until("nodes read", ready).await?;
    let spec =
        TopicSpec { name: PLAIN.to_owned(), partitions: 1, exact_partitions: true, retain_forever: false };
    let wrong = ensure_topics(&connection, &[spec]).await.map_err(std::io::Error::other)?;
    ensure(wrong.is_empty(), || wrong.join("; "))?;
    let count = rate * seconds;
    let pace = |number: u64| Duration::from_nanos(number * 1_000_000_000 / rate);

    let mut plain = Plain::new(&connection)?;
    plain.measure(pace, WARM_SECONDS * rate)?;
    let (plain, _) = plain.measure(pace, count)?;
    let mut events = Events::new(cluster, &connection)?;
    // A virtual machine learns its work by doing it.
    events.measure(pace, WARM_SECONDS * rate)?;
    let before = cpu_times(cluster)?;
    let (events, drain) = events.measure(pace, count)?;
    let spent = before.into_iter().zip(cpu_times(cluster)?);
    let cpu_times = spent.map(|((name, before), (_, now))| (name, (now - before) / count.max(1))).collect();
    let height = cluster.height().await;
    let mut blocks = ChainSummary::read(&mut cluster.client().await?, height).await?.latencies;
    blocks.sort_unstable();
    Ok(Report { plain, events, blocks, drain, cpu_times })
}

/// What is written and read at once.
trait RoundTrip {
    /// Writes number so-and-so.
    fn write(&mut self, number: u64) -> Result<(), TestError>;

    /// Reads for a moment: which numbers came.
    fn read(&mut self) -> Result<Vec<u64>, TestError>;

    /// Writes each number at its time, whatever came of those before. Gives what each took, sorted, and the time from the last one's to
    /// the end of all.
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
            ensure(now < pace(count) + TIMEOUT, || format!("{} of {count} came", times.len()))?;
        }
        times.sort_unstable();
        Ok((times, started.elapsed().saturating_sub(pace(count))))
    }
}

struct Plain {
    writer: Sender,
    reader: Reader,
    /// In the order of their partition.
    in_flight: VecDeque<u64>,
}

impl Plain {
    fn new(connection: &Connection) -> Result<Self, TestError> {
        let reader = Reader::new(connection, "cybermesh-judge", true).map_err(std::io::Error::other)?;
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

struct Events {
    producers: Vec<Producer>,
    writer: Sender,
    consumer: VerifyingConsumer,
    in_flight: BTreeMap<ItemId, u64>,
}

impl Events {
    fn new(cluster: &TestCluster, connection: &Connection) -> Result<Self, TestError> {
        let genesis = &cluster.local.genesis;
        let topics = Topics::new(genesis).ok_or_else(broker::missing)?;
        let consumer = VerifyingConsumer::new(connection, "cybermesh-judge", genesis.clone(), topics);
        Ok(Self {
            producers: cluster.producers()?,
            writer: Sender::new(connection).map_err(std::io::Error::other)?,
            consumer: consumer.map_err(std::io::Error::other)?,
            in_flight: BTreeMap::new(),
        })
    }
}

impl RoundTrip for Events {
    fn write(&mut self, number: u64) -> Result<(), TestError> {
        self.producers.rotate_left(1);
        let Some(producer) = self.producers.last_mut() else { return Ok(()) };
        let mut event = finding(number);
        event.payload.resize(PAYLOAD, b' ');
        let key = producer.keys.bundle().kid().0.as_bytes().to_vec();
        let value = producer.sign(event).map_err(std::io::Error::other)?;
        let record = Record { key: Some(key), value: Some(value), ..Record::default() };
        let id = event_meta(&record).map_err(|refusal| TestError::Violation(refusal.to_string()))?.id;
        self.in_flight.insert(id, number);
        Ok(self.writer.send(TOPIC, &record, 0).map_err(std::io::Error::other)?)
    }

    fn read(&mut self) -> Result<Vec<u64>, TestError> {
        self.writer.delivery_reports();
        let read = self.consumer.read(POLL_TIMEOUT, &Fast).map_err(std::io::Error::other)?;
        let ended = read.iter().filter_map(|read| outcome(&read.value));
        Ok(ended.filter_map(|(id, _)| self.in_flight.remove(&id)).collect())
    }
}

/// What each process has used so far.
fn cpu_times(cluster: &TestCluster) -> Result<Vec<(String, u64)>, TestError> {
    let folder = std::env::var("KAFKA_FOLDER").map_err(|_| broker::missing())?;
    let pid = std::fs::read_to_string(format!("{folder}/pid"))?;
    let mut all = vec![("the broker".to_owned(), pid.trim().to_owned())];
    let nodes =
        cluster.local.nodes.iter().filter_map(|node| Some((node.plan.name.clone(), node.pid()?.to_string())));
    all.extend(nodes);
    all.push(("this program".to_owned(), "self".to_owned()));
    Ok(all.into_iter().map(|(name, pid)| (name, processor_us(&pid).unwrap_or_default())).collect())
}
