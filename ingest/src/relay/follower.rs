//! A node as a consumer of its own records: how far each partition carries what it should, by the rule that all consumers follow.
//!
//! What it finds is reported, and becomes the confirmed cursor once f+1 say so. The cursor in turn raises whoever fell behind: what
//! f+1 nodes have seen stands. A node that begins without a memory reads a partition from its start, with the cursor as the newest
//! number.

use std::collections::BTreeMap;

use cybermesh_proto::Count;
use cybermesh_proto::agree::RunEnd;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::limits::{PARTITIONS_MAX, REPORT_ENDS_MAX};
use cybermesh_proto::wire::{List, Wire};
use cybermesh_verify::{CheckedRecord, Partition, RecordStatus, RecordVerifier};
use serde_tuple::{Deserialize_tuple, Serialize_tuple};

/// How far a partition was followed: kept in the state beside the positions of sources.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize_tuple, Deserialize_tuple)]
pub struct Checkpoint {
    /// The offset of the last record that was judged.
    pub offset: Count,
    /// The newest number that followed.
    pub seq: Count,
}

impl Wire for Checkpoint {
    const NAME: &'static str = "mark of a follower";
    /// 32 bytes: two numbers.
    const BYTES_MAX: usize = 32;
}

/// A node's eyes on the outbound topics.
pub struct Follower {
    records: RecordVerifier,
    checkpoints: BTreeMap<Partition, Checkpoint>,
    /// What was reported last.
    reported: BTreeMap<Partition, u64>,
    /// Offsets of sources below which records were gone before this node could read them.
    lost: BTreeMap<Partition, u64>,
}

impl Follower {
    /// A follower that goes on as these records do.
    #[must_use]
    pub const fn new(records: RecordVerifier) -> Self {
        Self { records, checkpoints: BTreeMap::new(), reported: BTreeMap::new(), lost: BTreeMap::new() }
    }

    /// The rule, and what waits for its proof.
    pub const fn records(&mut self) -> &mut RecordVerifier {
        &mut self.records
    }

    /// Judges what was taken. What is given back is what no honest publisher writes: the lies, and what comes behind a gap.
    pub fn verify(&mut self, signatures: &dyn SignatureCheck) -> Vec<CheckedRecord> {
        let mut suspicious = Vec::new();
        for read in self.records.poll(signatures) {
            // Also behind what did not follow: a verdict stands. After a start this node may know more, but consumers do not.
            let seq = self.records.last(read.partition).unwrap_or(0);
            let checkpoint = Checkpoint { offset: Count::new(read.offset), seq: Count::new(seq) };
            self.checkpoints.insert(read.partition, checkpoint);
            if matches!(read.status, RecordStatus::Gap { .. } | RecordStatus::Refused(_)) {
                suspicious.push(read);
            }
        }
        suspicious
    }

    /// Marks that moved since the last call.
    pub fn checkpoints(&mut self) -> BTreeMap<Partition, Checkpoint> {
        std::mem::take(&mut self.checkpoints)
    }

    /// f+1 nodes have seen a partition come so far.
    pub fn on_confirmed(&mut self, partition: Partition, seq: u64) {
        self.records.skip_to(partition, seq);
    }

    /// Records of a source below this offset were gone before this node could read them: that is reported, too.
    pub fn lost(&mut self, source: Partition, until: u64) {
        // The broker numbers partitions. A report that names one beyond the limit is refused as a whole, each time.
        if source.number >= PARTITIONS_MAX {
            return;
        }
        let known = self.lost.entry(source).or_default();
        *known = until.max(*known);
    }

    /// The newest number of each partition.
    #[must_use]
    pub fn last_seqs(&self) -> BTreeMap<Partition, u64> {
        let partitions = self.records.topics().partitions();
        partitions.map(|part| (part, self.records.last(part).unwrap_or(0))).collect()
    }

    /// What to report: the ends that moved, as many as a report takes. None if nothing moved.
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

    /// A report came to nothing: everything is told again.
    pub fn reset_reported(&mut self) {
        self.reported.clear();
    }
}
