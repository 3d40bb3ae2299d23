//! A consumer of `control.*` who trusts a genesis and nobody else.

use std::time::{Duration, Instant};

use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::pb::control::v1::EventRecord;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::{Code, Digest, ItemId};
use cybermesh_verify::{Followed, Read, Records, Topics};
use prost::Message as _;

use super::control::ControlReader;
use super::{Connection, KafkaError};

/// Reads every outbound topic from its first record on, and forgets no height.
pub struct VerifyingConsumer {
    reader: ControlReader,
    records: Records,
}

impl VerifyingConsumer {
    /// A consumer that has read nothing. `group` is shown by tools.
    pub fn new(
        connection: &Connection,
        group: &str,
        genesis: TrustedGenesis,
        topics: Topics,
    ) -> Result<Self, KafkaError> {
        let reader = ControlReader::new(connection, group, &topics, |_| None)?;
        let from: Vec<_> = topics.partitions().map(|one| (one, Some(0))).collect();
        Ok(Self { reader, records: Records::new(topics, Followed::new(genesis), from, usize::MAX) })
    }

    /// Reads for so long, and says what became of each record.
    pub fn read(&mut self, wait: Duration, signatures: &dyn SignatureCheck) -> Result<Vec<Read>, KafkaError> {
        let (started, mut read) = (Instant::now(), Vec::new());
        while started.elapsed() < wait {
            self.reader.poll_into(&mut self.records)?;
            read.extend(self.records.judge(signatures));
            if self.reader.expire_unproven(&mut self.records)? {
                read.extend(self.records.judge(signatures));
            }
        }
        Ok(read)
    }

    /// What was read, and by which rule.
    #[must_use]
    pub const fn records(&self) -> &Records {
        &self.records
    }
}

/// Which event a record of `control.events.v1` tells of, and what that ended with.
#[must_use]
pub fn outcome(record: &[u8]) -> Option<(ItemId, Code)> {
    let leaf = record_from_bytes(record).ok()?.leaf?;
    let event = EventRecord::decode(leaf.value.as_slice()).ok()?;
    let code = u16::try_from(event.outcome).ok().and_then(Code::from_number)?;
    Some((Digest::from_slice(&event.event_id).map(ItemId)?, code))
}
