//! Tracks how far each outbound partition has been published correctly.
//!
//! Each node verifies `control.*` like any other consumer and reports its progress to the chain. A sequence
//! number that f+1 nodes have reported becomes the *confirmed cursor*, and a lagging follower skips ahead to
//! that cursor. A node without a checkpoint takes the cursor as the last accepted sequence number.

use std::collections::BTreeMap;

use cybermesh_proto::consensus::RunEnd;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::limits::{PARTITIONS_MAX, REPORT_ENDS_MAX};
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::wire::{List, Wire};
use cybermesh_proto::{Code, Count};
use cybermesh_verify::{CheckedRecord, Partition, RecordStatus, RecordVerifier};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

use super::{OutboxReader, StoreReadError};

/// The follower's progress in one partition. The state store keeps it beside the source positions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Checkpoint {
    /// The offset of the last checked record.
    pub offset: Count,
    /// The last accepted sequence number.
    pub seq: Count,
}

impl Wire for Checkpoint {
    const NAME: &'static str = "checkpoint of a follower";
    /// The limit covers two encoded integers.
    const BYTES_MAX: usize = 32;
}

/// A node's verifying consumer of the outbound topics.
pub struct Follower {
    records: RecordVerifier,
    checkpoints: BTreeMap<Partition, Checkpoint>,
    /// The last reported value for each partition.
    reported: BTreeMap<Partition, u64>,
    /// The offset in each source partition below which records expired unread.
    lost: BTreeMap<Partition, u64>,
}

impl Follower {
    /// Creates a follower that continues from the state of `records`.
    #[must_use]
    pub const fn new(records: RecordVerifier) -> Self {
        Self { records, checkpoints: BTreeMap::new(), reported: BTreeMap::new(), lost: BTreeMap::new() }
    }

    /// Returns the verifier, which also buffers the records that wait for a proof.
    pub const fn records(&mut self) -> &mut RecordVerifier {
        &mut self.records
    }

    /// Verifies the buffered records. Returns the suspicious ones: invalid records, and records after a gap.
    pub fn verify(
        &mut self,
        signatures: &dyn SignatureCheck,
        outbox: &dyn OutboxReader,
    ) -> Result<Vec<CheckedRecord>, StoreReadError> {
        let mut failure = None;
        let checked = self.records.poll_with_store(signatures, &mut |height| match outbox.decision(height) {
            Ok(found) => found,
            Err(StoreReadError::Pruned) => None,
            Err(error) => {
                failure = Some(error);
                None
            }
        });
        if let Some(error) = failure {
            return Err(error);
        }
        let mut suspicious = Vec::new();
        for read in checked {
            // The checkpoint also passes records that were not accepted. Rechecking them after a restart
            // could accept a record that other consumers have dropped.
            let seq = self.records.last(read.partition).unwrap_or(0);
            let checkpoint = Checkpoint { offset: Count::new(read.offset), seq: Count::new(seq) };
            self.checkpoints.insert(read.partition, checkpoint);
            if is_suspicious(&read, seq) {
                suspicious.push(read);
            }
        }
        Ok(suspicious)
    }

    /// Takes the checkpoints that have changed since the last call.
    pub fn checkpoints(&mut self) -> BTreeMap<Partition, Checkpoint> {
        std::mem::take(&mut self.checkpoints)
    }

    /// Advances a partition to a sequence number that f+1 nodes have confirmed.
    pub fn on_confirmed(&mut self, partition: Partition, seq: u64) {
        self.records.skip_to(partition, seq);
    }

    /// Notes for the next report that source records below `until` expired unread.
    pub fn lost(&mut self, source: Partition, until: u64) {
        // The broker chooses partition numbers. A number beyond the limit would invalidate every report that
        // contains it.
        if source.number >= PARTITIONS_MAX {
            return;
        }
        let known = self.lost.entry(source).or_default();
        *known = until.max(*known);
    }

    /// Returns the last accepted sequence number of each partition.
    #[must_use]
    pub fn last_seqs(&self) -> BTreeMap<Partition, u64> {
        let partitions = self.records.topics().partitions();
        partitions.map(|part| (part, self.records.last(part).unwrap_or(0))).collect()
    }

    /// Returns up to `REPORT_ENDS_MAX` partitions that have advanced since their last report, or `None` if
    /// there are none.
    pub fn report(&mut self) -> Option<List<RunEnd, REPORT_ENDS_MAX>> {
        let ends = self.last_seqs().into_iter().chain(self.lost.clone());
        let moved = ends.filter(|(part, end)| self.reported.get(part).copied().unwrap_or(0) < *end);
        let moved: Vec<_> = moved.take(REPORT_ENDS_MAX).collect();
        self.reported.extend(moved.iter().copied());
        let end = |(part, seq): (Partition, u64)| RunEnd {
            topic: part.topic,
            partition: part.number,
            seq: Count::new(seq),
        };
        List::new(moved.into_iter().map(end).collect()).filter(|ends| !ends.is_empty())
    }

    /// Makes the next reports cover all partitions again. Call this method when a report was lost.
    pub fn reset_reported(&mut self) {
        self.reported.clear();
    }
}

/// Returns whether an honest publisher would not have written a record. `last` is the last accepted number.
fn is_suspicious(read: &CheckedRecord, last: u64) -> bool {
    match &read.status {
        RecordStatus::Next | RecordStatus::Repeated => false,
        // An old record can outlive its commits record.
        RecordStatus::Refused(refusal) if refusal.code == Code::RecordUnproven => {
            let leaf = record_from_bytes(&read.value).ok().and_then(|record| record.leaf);
            leaf.is_none_or(|leaf| leaf.seq > last)
        }
        RecordStatus::Refused(_) | RecordStatus::Gap { .. } => true,
    }
}
