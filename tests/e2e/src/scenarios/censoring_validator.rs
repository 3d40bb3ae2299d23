//! A validator that cheats where events come in: it hands none in, calls every record unfit in a dead letter of its own, and shows
//! tools that it has read all of them. Each validator does it once.
//!
//! **Demands**: every event is decided through another one.

use std::time::{Duration, Instant};

use cybermesh_ingest::kafka::{Connection, Polled, Reader, Sender, TopicPartition};
use cybermesh_ingest::source::dead_letter;
use cybermesh_proto::{Code, Refusal};

use crate::producers::{KafkaProducers, TOPIC};
use crate::{Plan, TestCluster, TestError, broker};

/// 300 records for each cheat.
const RECORDS: u64 = 300;
/// 1 ms for the next record.
const POLL_TIMEOUT: Duration = Duration::from_millis(1);

/// What came of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Events with an outcome, each once.
    pub events: usize,
    /// Letters that call records unfit.
    pub false_dead_letters: u64,
    /// From the writing of records to the outcome of the last of them, sorted.
    pub waited: Vec<Duration>,
}

/// Every validator cheats in its turn.
pub async fn run(plan: &Plan) -> Result<Report, TestError> {
    TestCluster::run(plan, async |cluster| scenario(cluster).await).await
}

async fn scenario(cluster: &mut TestCluster) -> Result<Report, TestError> {
    let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
    let (mut producers, mut control) = KafkaProducers::start(cluster).await?;
    producers.foreign_records = true;
    let mut report = Report::default();
    // Publishers take turns by number: the next one to die is none, and what is measured is the taking over of sources.
    for index in (0..cluster.n()).rev() {
        // Whoever takes no part hands nothing in. What it says to the broker is said here, in its name.
        cluster.kill(index)?;
        let mut censor = Censor::new(&connection, &cluster.name(index))?;
        producers.write(RECORDS)?;
        let started = Instant::now();
        let events = producers.events.len();
        let mut failed = None;
        let mut false_dead_letters = async |_: &TestCluster| {
            failed = censor.poll().and_then(|()| control.poll()).err();
            failed.is_some() || control.events.len() >= events
        };
        cluster.until("every event is decided through others", &mut false_dead_letters).await?;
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

/// What it does with its credentials.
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

    /// Takes what has come, and lies about it.
    fn poll(&mut self) -> Result<(), TestError> {
        let refusal = Refusal::new(Code::EventUnsigned, "believe me");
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
