//! Producers that write to `ai.*`, and the list of what has to become of it.

use std::collections::BTreeSet;

use cybermesh::produce::Producer;
use cybermesh_ingest::kafka::{Connection, Sender};
use cybermesh_ingest::source::{Record, event_meta};
use cybermesh_keys::Signer as _;
use cybermesh_proto::{Code, ItemId};

use crate::control::ControlObserver;
use crate::error::ensure;
use crate::load::Sent;
use crate::load::finding;
use crate::operator::publisher;
use crate::{TestCluster, TestError, broker};

/// The topic that producers write to.
pub(crate) const TOPIC: &str = "ai.anomalies.v1";
/// Every 50th record of the careless one is of each kind that comes to nothing.
const MISTAKE_PERIOD: u64 = 50;
/// 1 h ahead of its time: no block applies that.
const AHEAD_MS: u64 = 3_600_000;

/// Producers with what they wrote.
pub(crate) struct KafkaProducers {
    producers: Vec<Producer>,
    writer: Sender,
    /// Records written.
    pub(crate) written: u64,
    /// Their bytes.
    pub(crate) bytes: u64,
    /// Written, and not acknowledged yet.
    unacknowledged: usize,
    /// Events that are fit for a block.
    pub(crate) events: BTreeSet<ItemId>,
    /// Those of them that come to nothing there.
    dated_ahead: BTreeSet<ItemId>,
    /// What is fit for none, as it was written.
    pub(crate) invalid: BTreeSet<Vec<u8>>,
    /// Somebody else writes to their topics, or about their records: there is more than what follows from theirs.
    pub(crate) foreign_records: bool,
}

impl KafkaProducers {
    /// Begins once all nodes read; with whoever reads the other end.
    pub(crate) async fn start(cluster: &mut TestCluster) -> Result<(Self, ControlObserver), TestError> {
        let connection = cluster.brokers.clone().ok_or_else(broker::missing)?;
        // By then they have made all topics.
        let ready = async |cluster: &TestCluster| {
            (0..cluster.n()).all(|producer| cluster.count_log_lines(producer, "\"inbound_started\"") > 0)
                && publisher(cluster).is_some()
        };
        cluster.until("nodes read and publish", ready).await?;
        let producers = Self {
            producers: cluster.producers()?,
            writer: Sender::new(&connection).map_err(std::io::Error::other)?,
            written: 0,
            bytes: 0,
            unacknowledged: 0,
            events: BTreeSet::new(),
            dated_ahead: BTreeSet::new(),
            invalid: BTreeSet::new(),
            foreign_records: false,
        };
        Ok((producers, ControlObserver::new(&connection, &cluster.local)?))
    }

    /// The next records, by each producer in turn; the last one is careless.
    pub(crate) fn write(&mut self, records: u64) -> Result<(), TestError> {
        (0..records).try_for_each(|_| self.write_one())
    }

    /// Writes so many, and waits until all events have their record.
    pub(crate) async fn write_and_wait(
        &mut self,
        cluster: &mut TestCluster,
        control: &mut ControlObserver,
        records: u64,
    ) -> Result<(), TestError> {
        self.write(records)?;
        control.until(cluster, "every event has its record", |control| self.all_published(control)).await
    }

    /// Whether every event that is fit for a block has its record.
    fn all_published(&self, control: &ControlObserver) -> bool {
        control.events.len() >= self.events.len()
            && self.events.iter().all(|id| control.events.contains_key(id))
    }

    /// The careless one leaves the others, and writes so many events to another topic: with holes in their numbers, two with the same
    /// one, and some far ahead.
    pub(crate) fn flood(&mut self, topic: &str, records: u64) -> Result<(), TestError> {
        let Some(mut producer) = self.producers.pop() else { return Ok(()) };
        self.foreign_records = true;
        let key = producer.keys.bundle().kid().0.as_bytes().to_vec();
        for number in 0..records {
            let next = producer.seq;
            producer.seq = match number % 100 {
                20 => next + 3,
                40 => next - 1,
                60 => next + (1 << 20),
                _ => next,
            };
            let value = producer.sign(finding(number)).map_err(std::io::Error::other)?;
            if number % 100 == 60 {
                producer.seq = next;
            }
            let record = Record { key: Some(key.clone()), value: Some(value), ..Record::default() };
            self.writer.send(topic, &record, 0).map_err(std::io::Error::other)?;
            self.unacknowledged += 1;
        }
        Ok(())
    }

    /// Learns anew which partitions their topics have.
    pub(crate) fn reconnect(&mut self, connection: &Connection) -> Result<(), TestError> {
        self.writer = Sender::new(connection).map_err(std::io::Error::other)?;
        Ok(())
    }

    fn write_one(&mut self) -> Result<(), TestError> {
        let number = self.written;
        self.written += 1;
        let count = self.producers.len() as u64;
        let turn = number.checked_rem(count).and_then(|turn| usize::try_from(turn).ok()).unwrap_or_default();
        let faulty = turn + 1 == self.producers.len();
        let mut event = finding(number);
        let mistake = if faulty { number / count % MISTAKE_PERIOD } else { u64::MAX };
        if mistake == 1 {
            event.created_at_ms += AHEAD_MS;
        }
        let Some(producer) = self.producers.get_mut(turn) else { return Ok(()) };
        let key = producer.keys.bundle().kid().0.as_bytes().to_vec();
        let value = match mistake {
            2 => format!(r#"{{"class_uid":2004,"number":{number}}}"#).into_bytes(),
            3 => {
                // A place that is not used: the next event takes it.
                let mut forged = producer.sign(event).map_err(std::io::Error::other)?;
                producer.seq -= 1;
                forged.last_mut().into_iter().for_each(|byte| *byte ^= 1);
                forged
            }
            _ => producer.sign(event).map_err(std::io::Error::other)?,
        };
        let record = Record { key: Some(key), value: Some(value), ..Record::default() };
        if mistake == 2 || mistake == 3 {
            self.invalid.extend(record.value.clone());
        } else {
            let id = event_meta(&record).map_err(|refusal| TestError::Violation(refusal.to_string()))?.id;
            self.events.insert(id);
            self.dated_ahead.extend((mistake == 1).then_some(id));
        }
        self.writer.send(TOPIC, &record, 0).map_err(std::io::Error::other)?;
        self.unacknowledged += 1;
        self.bytes += record.value.map_or(0, |value| value.len() as u64);
        Ok(())
    }

    /// Whether everything that was written stands.
    fn all_delivered(&mut self) -> Result<bool, TestError> {
        let acknowledged = self.writer.delivery_reports();
        self.unacknowledged -= acknowledged.len();
        ensure(acknowledged.iter().all(|(_, written)| written.is_ok()), || {
            "the broker refused a record".into()
        })?;
        Ok(self.unacknowledged == 0)
    }

    /// The newest seq of each producer that makes no mistakes.
    pub(crate) fn sent_by_correct(&self) -> Sent {
        let sent_by_correct =
            self.producers.split_last().map_or(&[][..], |(_, sent_by_correct)| sent_by_correct);
        sent_by_correct
            .iter()
            .map(|producer| (producer.keys.bundle().kid().0, producer.seq.saturating_sub(1)))
            .collect()
    }

    /// Waits until everything has its outcome, and compares that with what was written, as lists. Gives how many events were rejected.
    pub(crate) async fn check_outcomes(
        &mut self,
        cluster: &mut TestCluster,
        control: &mut ControlObserver,
    ) -> Result<u64, TestError> {
        let mut all_delivered = Ok(false);
        cluster
            .until("everything stands that was written", async |_| {
                all_delivered = self.all_delivered();
                !matches!(all_delivered, Ok(false))
            })
            .await?;
        all_delivered?;
        let dead_lettered = |control: &ControlObserver| -> BTreeSet<_> {
            control.dead_letters.iter().filter_map(|dead_letter| dead_letter.value.clone()).collect()
        };
        control
            .until(cluster, "everything has its outcome", |control| {
                self.all_published(control) && dead_lettered(control).is_superset(&self.invalid)
            })
            .await?;
        let rejected = |id: &ItemId| control.events.get(id).is_some_and(|code| !is_applied(*code));
        let rejected: BTreeSet<_> = self.events.iter().copied().filter(rejected).collect();
        ensure(self.foreign_records || control.events.len() == self.events.len(), || {
            "other events than were sent".into()
        })?;
        ensure(rejected == self.dated_ahead, || format!("{} events were rejected", rejected.len()))?;
        ensure(self.foreign_records || dead_lettered(control) == self.invalid, || {
            "there are letters about other records than those unfit for a block".into()
        })?;
        Ok(rejected.len() as u64)
    }
}

/// Whether an event had its effect.
pub(crate) const fn is_applied(code: Code) -> bool {
    matches!(code, Code::EventApplied | Code::EventAppliedLate)
}
