//! What the outbound topics tell whoever takes nothing but what is proven and next.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh::local::LocalCluster;
use cybermesh_ingest::kafka::{Connection, Polled, Reader, TopicPartition, VerifyingConsumer, outcome};
use cybermesh_ingest::source::Record;
use cybermesh_keys::Fast;
use cybermesh_proto::audit::{AuditEntry, AuditLeaf, SourceGap};
use cybermesh_proto::message::pb::control::v1::AuditRecord;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Code, ItemId};
use cybermesh_verify::{RecordStatus, Topics};
use prost::Message as _;

use crate::error::ensure;
use crate::{TestCluster, TestError};

/// 20 ms for the next records.
const POLL_TIMEOUT: Duration = Duration::from_millis(20);
/// 1 s at most before anybody else has a look, while records keep coming.
const POLL_TIME_MAX: Duration = Duration::from_secs(1);

/// What the topics have told.
pub(crate) struct ControlObserver {
    consumer: VerifyingConsumer,
    dlq_reader: Reader,
    /// What each event ended with.
    pub(crate) events: BTreeMap<ItemId, Code>,
    /// Records that were applied, of all topics.
    pub(crate) read: u64,
    /// Dead letters of the sources.
    pub(crate) dead_letters: Vec<Record>,
    /// Records of sources that the chain says were lost in front of it.
    pub(crate) gaps: Vec<SourceGap>,
    /// Records that were dropped; none where nobody lies, and then any is a fault.
    pub(crate) dropped: Option<u64>,
}

impl ControlObserver {
    pub(crate) fn new(connection: &Connection, cluster: &LocalCluster) -> Result<Self, TestError> {
        let topics = Topics::new(&cluster.genesis)
            .ok_or_else(|| TestError::Violation("a chain without a bus".into()))?;
        let consumer = VerifyingConsumer::new(connection, "cybermesh-judge", cluster.genesis.clone(), topics);
        let dlq_reader = Reader::new(connection, "cybermesh-judge", true).map_err(std::io::Error::other)?;
        let dead_letters = TopicPartition { topic: "ai.anomalies.v1.dlq".to_owned(), partition: 0 };
        dlq_reader.assign(&dead_letters, 0).map_err(std::io::Error::other)?;
        Ok(Self {
            consumer: consumer.map_err(std::io::Error::other)?,
            dlq_reader,
            events: BTreeMap::new(),
            read: 0,
            dead_letters: Vec::new(),
            gaps: Vec::new(),
            dropped: None,
        })
    }

    /// Reads what has come. Under `read_committed` a consumer of honest nodes sees each number once, and in order.
    pub(crate) fn poll(&mut self) -> Result<(), TestError> {
        while let Polled::Record(_, dead_letter) =
            self.dlq_reader.poll(Duration::ZERO).map_err(std::io::Error::other)?
        {
            self.dead_letters.push(dead_letter);
        }
        let started = Instant::now();
        let mut received = Vec::new();
        while started.elapsed() < POLL_TIME_MAX {
            let more = self.consumer.read(POLL_TIMEOUT, &Fast).map_err(std::io::Error::other)?;
            if more.is_empty() {
                break;
            }
            received.extend(more);
        }
        for read in received {
            let topic = self.consumer.records().topics().name(read.partition.topic).to_owned();
            if let Some(dropped) = self.dropped.as_mut().filter(|_| read.status != RecordStatus::Next) {
                *dropped += 1;
                continue;
            }
            ensure(read.status == RecordStatus::Next, || {
                format!("{topic}/{}, offset {}: {:?}", read.partition.number, read.offset, read.status)
            })?;
            self.read += 1;
            match topic.as_str() {
                "control.events.v1" => self.event(&read.value)?,
                "control.audit.v1" => self.gaps.extend(source_gap(&read.value)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Reads until something holds.
    pub(crate) async fn until(
        &mut self,
        cluster: &mut TestCluster,
        what: &str,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> Result<(), TestError> {
        let mut result = Ok(());
        let waited = cluster.until(what, async |_| {
            result = self.poll();
            result.is_err() || holds(self)
        });
        let waited = waited.await;
        result?;
        waited
    }

    /// Waits for the record of one more event.
    pub(crate) async fn await_next_event(&mut self, cluster: &mut TestCluster) -> Result<(), TestError> {
        let goal = self.events.len() + 1;
        self.until(cluster, "records go on", |control| control.events.len() >= goal).await
    }

    /// Whether so many events have their record, and no other record is missing that a commits record names.
    pub(crate) fn has_all(&self, events: usize) -> bool {
        self.events.len() >= events && self.consumer.records().behind().is_empty()
    }

    fn event(&mut self, record: &[u8]) -> Result<(), TestError> {
        let (id, code) =
            outcome(record).ok_or_else(|| TestError::Violation("a proven record is not readable".into()))?;
        let before = self.events.insert(id, code);
        ensure(before.is_none(), || format!("event {id} has two outcomes: {before:?} and {code:?}"))
    }
}

/// What a record of `control.audit.v1` says of records that were lost, if that is its matter.
fn source_gap(record: &[u8]) -> Option<SourceGap> {
    let value = record_from_bytes(record).ok()?.leaf?.value;
    let leaf = AuditRecord::decode(value.as_slice()).ok()?.leaf;
    match decode_canonical::<AuditLeaf>(&leaf).ok()?.entry {
        AuditEntry::SourceGap(gap) => Some(gap),
        _ => None,
    }
}
