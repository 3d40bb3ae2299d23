//! The thread that follows `control.*`, and writes to it when it is this node's turn.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_proto::keys::SignatureCheck;
use cybermesh_verify::{Partition, Read};

use super::control::ControlReader;
use super::{Connection, KafkaError, Writer};
use crate::relay::{
    Checkpoint, Effect, Follower, Input, OutboundRecord, OutboxReader, PublishError, Publisher,
    StoreReadError, Term,
};

/// 60 s to read on: a transaction that somebody left open is over by then.
const SCAN_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the thread cannot go on for now.
#[derive(Clone, Debug, thiserror::Error)]
pub enum PollError {
    /// The broker is away, or refuses.
    #[error(transparent)]
    Kafka(#[from] KafkaError),
    /// The node's own store cannot be read: it must stop.
    #[error(transparent)]
    Store(#[from] StoreReadError),
}

/// Follower and publisher of one node. Whoever owns the thread calls [`Self::poll`] until it ends.
pub struct Relay {
    connection: Connection,
    transactional_id: String,
    reader: ControlReader,
    follower: Follower,
    publisher: Publisher,
    writer: Option<Writer>,
}

impl Relay {
    /// Goes on where the marks say, and at the beginning of the log where there is none.
    pub fn new(
        connection: Connection,
        transactional_id: &str,
        group: &str,
        mut follower: Follower,
        checkpoints: &BTreeMap<Partition, Checkpoint>,
    ) -> Result<Self, KafkaError> {
        let next = |one| checkpoints.get(&one).map(|mark| mark.offset.get().saturating_add(1));
        let reader = ControlReader::new(&connection, group, follower.records().topics(), next)?;
        let (publisher, transactional_id) = (Publisher::default(), transactional_id.to_owned());
        Ok(Self { connection, transactional_id, reader, follower, publisher, writer: None })
    }

    /// What it has seen.
    pub const fn follower(&mut self) -> &mut Follower {
        &mut self.follower
    }

    /// Follows for a moment, and publishes if it is this node's turn. Gives back what no honest publisher writes.
    pub fn poll(
        &mut self,
        now_ms: u64,
        term: Term,
        outbox: &dyn OutboxReader,
        signatures: &dyn SignatureCheck,
    ) -> Result<Vec<Read>, PollError> {
        let mut suspicious = self.follow(signatures)?;
        let mut input = Input::Term(term);
        while let Some(effect) = self.publisher.step(now_ms, input, outbox)? {
            input = match effect {
                Effect::Release => {
                    self.writer = None;
                    break;
                }
                Effect::Fence => {
                    tracing::debug!(event = "publisher", step = "fence", term = term.number);
                    // The old one first: two of one name in a process would fence each other.
                    self.writer = None;
                    self.on_fence_result(Writer::fence(&self.connection, &self.transactional_id))
                }
                Effect::Scan => {
                    tracing::debug!(event = "publisher", step = "scan", term = term.number);
                    self.scan(signatures, &mut suspicious).unwrap_or_else(|error| {
                        tracing::warn!(event = "scan", %error);
                        Input::Failed(PublishError::Other)
                    })
                }
                Effect::Publish { records, transaction } => self.publish(records, transaction),
            };
        }
        Ok(suspicious)
    }

    fn on_fence_result(&mut self, writer: Result<Writer, PublishError>) -> Input {
        match writer {
            Ok(writer) => {
                self.writer = Some(writer);
                Input::FenceAcquired
            }
            Err(failure) => Input::Failed(failure),
        }
    }

    fn publish(&mut self, records: Vec<OutboundRecord>, transaction: bool) -> Input {
        if !transaction {
            match Writer::non_transactional(&self.connection) {
                Ok(writer) => self.writer = Some(writer),
                Err(failure) => return Input::Failed(failure),
            }
        }
        let topics = self.follower.records().topics().clone();
        let named = |record: OutboundRecord| (topics.name(record.partition.topic).to_owned(), record);
        let records: Vec<_> = records.into_iter().map(named).collect();
        let written =
            self.writer.as_ref().map_or(Err(PublishError::Other), |writer| writer.publish(&records));
        match written {
            Ok(()) => Input::Published,
            Err(failure) => {
                self.writer = None;
                Input::Failed(failure)
            }
        }
    }

    /// Some records, judged.
    fn follow(&mut self, signatures: &dyn SignatureCheck) -> Result<Vec<Read>, KafkaError> {
        self.reader.poll_into(self.follower.records())?;
        let mut suspicious = self.follower.verify(signatures);
        if self.reader.expire_unproven(self.follower.records())? {
            suspicious.extend(self.follower.verify(signatures));
        }
        Ok(suspicious)
    }

    /// Reads everything up to the ends that the logs have now, and gives how far each partition carries what it should.
    fn scan(
        &mut self,
        signatures: &dyn SignatureCheck,
        suspicious: &mut Vec<Read>,
    ) -> Result<Input, KafkaError> {
        let partitions: Vec<_> = self.follower.records().topics().partitions().collect();
        let ends = self.reader.high_watermarks(partitions)?;
        let started = Instant::now();
        while started.elapsed() < SCAN_TIMEOUT {
            suspicious.extend(self.follow(signatures)?);
            if self.reader.has_read(&ends)? && !self.follower.records().waits_below(&ends) {
                return Ok(Input::Scanned(self.follower.last_seqs()));
            }
        }
        Ok(Input::Failed(PublishError::Other))
    }
}
