//! Asks the brokers where the logs begin and end, without blocking the caller.
//!
//! A thread with an idle client does the asking. A request of the reading client would wait behind its fetch. The client
//! is `read_uncommitted`, so it sees the true ends even while transactions are open.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use rdkafka::Offset;
use rdkafka::error::KafkaError as Error;

use super::reader::{Reader, kafka_offset};
use super::{Connection, KafkaError, TopicPartition};

/// The timeout of a request. A later answer is too old to tell that a reader is current.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after an incomplete answer, because the next question first reads the metadata of every topic.
const PAUSE: Duration = Duration::from_millis(250);

/// The offsets of a partition's log.
#[derive(Clone, Copy)]
pub(super) struct Log {
    pub(super) start: u64,
    /// The high watermark.
    pub(super) end: u64,
    /// The first offset from the requested time on, or the end.
    pub(super) since: u64,
}

/// The partitions for which the brokers have answered.
pub(super) type Logs = BTreeMap<TopicPartition, Log>;
/// The times to search for, in ms since 1970.
type Times = BTreeMap<TopicPartition, u64>;

/// The handle of the thread, which ends with it.
pub(super) struct LogFinder {
    questions: SyncSender<Times>,
    answers: Receiver<Logs>,
}

impl LogFinder {
    /// Starts the thread for these partitions.
    pub(super) fn new(
        connection: &Connection,
        group: &str,
        wanted: BTreeSet<TopicPartition>,
    ) -> Result<Self, KafkaError> {
        let reader = Reader::new(connection, group, false)?;
        let mut client = Client { reader, wanted, served: Vec::new() };
        let ((questions, asked), (answered, answers)) = (sync_channel(1), sync_channel(1));
        let thread = std::thread::Builder::new().name("kafka-logs".to_owned());
        let spawned = thread.spawn(move || client.serve(&asked, &answered));
        spawned.map_err(|error| Error::ClientCreation(format!("a thread cannot start: {error}")))?;
        Ok(Self { questions, answers })
    }

    /// Asks for all logs. The caller takes the answer before it asks again.
    pub(super) fn ask(&self, times: Times) -> Result<(), KafkaError> {
        let ended = |_| Error::ClientCreation("the thread that asks for offsets has ended".to_owned());
        Ok(self.questions.try_send(times).map_err(ended)?)
    }

    /// Returns the answer once it has arrived. The answer to a failed request is empty.
    pub(super) fn answer(&self) -> Option<Logs> {
        self.answers.try_recv().ok()
    }
}

struct Client {
    reader: Reader,
    wanted: BTreeSet<TopicPartition>,
    /// The wanted partitions that have a leader. Any other partition would fail the whole request.
    served: Vec<TopicPartition>,
}

impl Client {
    fn serve(&mut self, questions: &Receiver<Times>, answers: &SyncSender<Logs>) {
        for times in questions {
            let logs = self.find(&times).unwrap_or_else(|error| {
                tracing::warn!(event = "kafka_unavailable", %error);
                self.served.clear();
                // The old client may have a dead connection, or the leader epoch of a deleted topic.
                if let Err(error) = self.reader.reconnect() {
                    tracing::warn!(event = "kafka_unavailable", %error);
                }
                Logs::new()
            });
            let is_complete = logs.len() == self.wanted.len();
            if answers.send(logs).is_err() {
                return;
            }
            if !is_complete {
                std::thread::park_timeout(PAUSE);
            }
        }
    }

    fn find(&mut self, times: &Times) -> Result<Logs, KafkaError> {
        // The client queues its errors until it is polled.
        self.reader.poll(Duration::ZERO)?;
        if self.served.len() < self.wanted.len() {
            let mut led = BTreeSet::new();
            for TopicPartition { topic, .. } in self.wanted.iter().filter(|tp| tp.partition == 0) {
                let partitions = self.reader.partitions(topic)?.into_iter();
                led.extend(partitions.map(|partition| TopicPartition { topic: topic.clone(), partition }));
            }
            self.served = led.intersection(&self.wanted).cloned().collect();
        }
        let all = |question| self.reader.look_up(self.served.iter().map(|tp| (tp, question)), TIMEOUT);
        let (starts, ends) = (all(Offset::Beginning)?, all(Offset::End)?);
        // The search follows the ends, so a log without a new enough record had none before its end.
        let searches = self.served.iter().filter_map(|tp| Some((tp, kafka_offset(*times.get(tp)?))));
        let found = self.reader.look_up(searches, TIMEOUT)?;
        let log = |tp: &TopicPartition| {
            let (start, end) = (*starts.get(tp)?, *ends.get(tp)?);
            Some((tp.clone(), Log { start, end, since: found.get(tp).map_or(end, |since| end.min(*since)) }))
        };
        Ok(self.served.iter().filter_map(log).collect())
    }
}
