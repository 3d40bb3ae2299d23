//! Each validator in turn censors events: it submits none, writes a false dead letter for every record, and
//! commits its Kafka offsets.
//!
//! **Checks**: every event is decided through another validator.

use std::time::{Duration, Instant};

use cybermesh_ingest::kafka::{Connection, Polled, Reader, Sender, TopicPartition};
use cybermesh_ingest::source::dead_letter;
use cybermesh_proto::{Code, Refusal};

use crate::producers::{KafkaProducers, TOPIC};
use crate::{Plan, TestCluster, TestError, broker};

/// The number of records in each validator's round.
const RECORDS: u64 = 300;
const POLL_TIMEOUT: Duration = Duration::from_millis(1);

/// The results of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The number of events with an outcome.
    pub events: usize,
    /// The number of dead letters that the censors wrote.
    pub false_dead_letters: u64,
    /// The time from writing each round's records to their last outcome, sorted.
    pub waited: Vec<Duration>,
}

/// Runs one round for each validator.
pub async fn run(plan: &Plan) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster).await).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<Report, TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    producers.foreign_records = true;
    let mut report = Report::default();
    // The first validator writes the records. It comes last, so that the other rounds measure only the takeover of
    // the source partitions.
    for index in (0..cluster.n()).rev() {
        // A killed node submits nothing. `Censor` performs the Kafka writes in the node's name.
        cluster.kill(index)?;
        let mut censor = Censor::new(&connection, &cluster.name(index))?;
        producers.write(RECORDS)?;
        let started = Instant::now();
        let events = producers.events.len();
        let mut failed = None;
        let mut all_decided = async |_: &TestCluster| {
            failed = censor.poll().and_then(|()| control.poll()).err();
            failed.is_some() || control.events.len() >= events
        };
        cluster.until("every event is decided through other validators", &mut all_decided).await?;
        failed.map_or(Ok(()), Err)?;
        report.waited.push(started.elapsed());
        report.false_dead_letters += censor.false_dead_letters;
        cluster.start_node(index)?;
        cluster.ready().await?;
    }
    producers.check_outcomes(cluster, &mut control).await?;
    cluster.check_invariants(&producers.sent_by_correct()).await?;
    report.waited.sort_unstable();
    Ok(Report { events: control.events.len(), ..report })
}

/// The Kafka clients of the censoring validator.
struct Censor {
    reader: Reader,
    writer: Sender,
    false_dead_letters: u64,
}

impl Censor {
    fn new(connection: &Connection, name: &str) -> Result<Self, TestError> {
        let group = format!("cybermesh-{name}");
        let reader = Reader::new(connection, &group, false).map_err(std::io::Error::other)?;
        for partition in reader.partitions(TOPIC).map_err(std::io::Error::other)? {
            let tp = TopicPartition { topic: TOPIC.to_owned(), partition };
            let end = reader.watermarks(&tp).map_err(std::io::Error::other)?.1;
            reader.assign(&tp, end).map_err(std::io::Error::other)?;
        }
        Ok(Self {
            reader,
            writer: Sender::new(connection).map_err(std::io::Error::other)?,
            false_dead_letters: 0,
        })
    }

    /// Writes a false dead letter for each new record, and commits its offset.
    fn poll(&mut self) -> Result<(), TestError> {
        let refusal = Refusal::new(Code::EventUnsigned, "false dead letter");
        while let Polled::Record(tp, record) =
            self.reader.poll(POLL_TIMEOUT).map_err(std::io::Error::other)?
        {
            let dead_letter = dead_letter(TOPIC, tp.partition, &record, &refusal);
            self.writer.send(&format!("{TOPIC}.dlq"), &dead_letter, 0).map_err(std::io::Error::other)?;
            self.reader.commit_offset(&tp, record.offset + 1).map_err(std::io::Error::other)?;
            self.false_dead_letters += 1;
        }
        self.writer.delivery_reports();
        Ok(())
    }
}
