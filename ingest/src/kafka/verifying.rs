//! A consumer of `control.*` that trusts only the genesis.

use std::time::{Duration, Instant};

use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::pb::control::v1::EventRecord;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::{Code, Digest, ItemId};
use cybermesh_verify::{CheckedRecord, LightClient, RecordVerifier, Topics};
use prost::Message as _;

use super::control::ControlReader;
use super::{Connection, KafkaError};
use crate::relay::Resume;

/// The longest wait in one poll. After the timeout, the poll takes only prefetched records.
const POLL_TIMEOUT: Duration = Duration::from_millis(10);
/// A lying bridge can write a record just before its commits record. The other bridges may accept that copy and write
/// no other, so a consumer waits 1 s longer for a proof than they do.
const PROOF_WAIT: Duration = Duration::from_secs(1);

/// A consumer that trusts only the genesis. The consumer reads every outbound topic from its start and keeps
/// the roots of all heights.
pub struct VerifyingConsumer {
    reader: ControlReader,
    records: RecordVerifier,
}

impl VerifyingConsumer {
    /// Creates a consumer. `group` only identifies it in monitoring tools.
    pub fn new(
        connection: &Connection,
        group: &str,
        genesis: TrustedGenesis,
        topics: Topics,
    ) -> Result<Self, KafkaError> {
        let reader = ControlReader::new(connection, group, &topics, |_| (Resume::Offset(0), None))?;
        let from: Vec<_> = topics.partitions().map(|part| (part, Some(0))).collect();
        Ok(Self { reader, records: RecordVerifier::new(topics, LightClient::new(genesis), from, usize::MAX) })
    }

    /// Reads for the duration `wait` and returns each record with its verification result.
    pub fn read(
        &mut self,
        wait: Duration,
        signatures: &dyn SignatureCheck,
    ) -> Result<Vec<CheckedRecord>, KafkaError> {
        let started = Instant::now();
        let mut read = Vec::new();
        while started.elapsed() < wait {
            self.reader.maintain()?;
            for (partition, offset, value) in self.reader.read(wait.min(POLL_TIMEOUT))? {
                self.records.push(partition, offset, value);
            }
            read.extend(self.records.poll(signatures));
            if self.reader.expire_unproven(&mut self.records, PROOF_WAIT)? {
                read.extend(self.records.poll(signatures));
            }
        }
        Ok(read)
    }

    /// Returns the verifier's state.
    #[must_use]
    pub const fn records(&self) -> &RecordVerifier {
        &self.records
    }
}

/// Extracts the event ID and the outcome from a record of `control.events.v1`.
#[must_use]
pub fn outcome(record: &[u8]) -> Option<(ItemId, Code)> {
    let leaf = record_from_bytes(record).ok()?.leaf?;
    let event = EventRecord::decode(leaf.value.as_slice()).ok()?;
    let code = u16::try_from(event.outcome).ok().and_then(Code::from_number)?;
    Some((Digest::from_slice(&event.event_id).map(ItemId)?, code))
}
