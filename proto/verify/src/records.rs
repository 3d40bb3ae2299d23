//! Verifies the records of `control.*`: **a consumer applies a record only if the record is proven and has
//! the next sequence number**.
//!
//! The verifier does no I/O. The caller pushes the
//! records of each partition in offset order, and polls for results.
//!
//! ```text
//! epochs  ─▶ validator sets ───────┐
//! commits ─▶ certified decisions ──┴▶ outbox roots by height ─▶ inclusion and order of all other records
//! ```
//!
//! **Pending records.** A record is buffered until its commits record arrives, and blocks only its own
//! partition. To time out pending records, the caller calls [`RecordVerifier::mark_pending`], reads commits
//! and epochs up to their high watermarks, and calls [`RecordVerifier::expire_marked`]. Marked records that
//! are still unproven are then refused with `record.unproven`. Bridges write a commits record
//! before the other records of its height, so a genuine record never expires. A forged record costs one such
//! round.
//!
//! **Limits.** The caller pauses a partition while [`RecordVerifier::has_capacity`] is false, which bounds
//! its buffer by [`WAITING_MAX`] and [`WAITING_BYTES_MAX`]. The caller also sets the number of outbox roots
//! to keep. A hostile bridge can write so many commits records in advance that needed roots are dropped. The
//! consumer then fetches those records from a node.

use std::collections::{BTreeMap, VecDeque};

use cybermesh_proto::commits::{CommitsRecord, decode_value};
use cybermesh_proto::consensus::{Decision, EpochChange, Outbox, OutboxHeads};
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::{check_in_outbox, record_from_bytes};
use cybermesh_proto::{Code, DecisionHash, Height, Refusal};

use crate::{LightClient, Partition, Topics};

/// The number of pending records in one partition. A commits record rarely lags further behind.
const WAITING_MAX: usize = 1024;
/// The pending bytes in one partition. Brokers accept about a megabyte in a single record.
const WAITING_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The start position of a consumer without saved state, which begins at the first proven record.
pub const STARTS_ANYWHERE: Option<u64> = None;

/// The result of verifying a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecordStatus {
    /// The record is proven and has the next sequence number. The consumer applies the record.
    Next,
    /// The record is proven, but was already applied or precedes the start position.
    Repeated,
    /// The record is proven, but earlier records are missing. The consumer can fetch them from a node's API.
    Gap {
        /// The newest number before the gap.
        after: u64,
    },
    /// The record is invalid or unproven.
    Refused(Refusal),
}

/// A record with the result of its verification.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckedRecord {
    /// The partition that the record was read from.
    pub partition: Partition,
    /// The record's offset.
    pub offset: u64,
    /// The sequence number, or 0 for a refused record.
    pub seq: u64,
    /// The height that emitted the record, or 0 for a refused record.
    pub height: Height,
    /// The result of verification.
    pub status: RecordStatus,
    /// The record's original bytes.
    pub value: Vec<u8>,
}

/// The stage of a pending record's timeout.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expiry {
    /// The record has not been marked yet.
    Unmarked,
    /// The record's proof, if it exists, is below any watermark that is read from now on.
    Marked,
    /// The caller has read commits and epochs up to those watermarks.
    Expired,
}

struct Waiting {
    offset: u64,
    value: Vec<u8>,
    expiry: Expiry,
}

#[derive(Default)]
struct Stream {
    last: Option<u64>,
    /// The height that emitted the last accepted record.
    height: Height,
    waiting: VecDeque<Waiting>,
    /// The total size of the pending records.
    bytes: usize,
}

/// A record's sequence number and height, or its refusal. `None` means that the proof may still arrive.
type Verification = Option<Result<(u64, Height), Refusal>>;

/// A consumer's verification state: the known decisions, and the position in each partition.
pub struct RecordVerifier {
    topics: Topics,
    client: LightClient,
    heights: BTreeMap<Height, (DecisionHash, Outbox)>,
    heights_max: usize,
    heads: OutboxHeads,
    streams: BTreeMap<Partition, Stream>,
}

impl RecordVerifier {
    /// Creates a verifier. `from` lists the partitions, each with its last applied sequence number. Commits
    /// and epochs are always included. The verifier keeps the outbox roots of at most `heights_max` heights.
    /// It refuses the records of dropped heights, which the consumer then has to fetch from a node.
    #[must_use]
    pub fn new(
        topics: Topics,
        client: LightClient,
        from: impl IntoIterator<Item = (Partition, Option<u64>)>,
        heights_max: usize,
    ) -> Self {
        let stream = |(partition, last)| (partition, Stream { last, ..Stream::default() });
        let own = [(topics.commits(), STARTS_ANYWHERE), (topics.epochs(), Some(client.epoch().get()))];
        let mut streams: BTreeMap<_, _> = own.into_iter().map(stream).collect();
        streams.extend(from.into_iter().filter(|(partition, _)| *partition != topics.epochs()).map(stream));
        let (heights, heads) = (BTreeMap::new(), OutboxHeads(Default::default()));
        Self { topics, client, heights, heights_max, heads, streams }
    }

    /// The topics.
    #[must_use]
    pub const fn topics(&self) -> &Topics {
        &self.topics
    }

    /// Returns whether the buffer of a partition can take another record.
    #[must_use]
    pub fn has_capacity(&self, partition: Partition) -> bool {
        let has_capacity =
            |stream: &Stream| stream.waiting.len() < WAITING_MAX && stream.bytes < WAITING_BYTES_MAX;
        self.streams.get(&partition).is_none_or(has_capacity)
    }

    /// Buffers the next record of a partition. Records of untracked partitions are dropped.
    pub fn push(&mut self, partition: Partition, offset: u64, value: Vec<u8>) {
        if let Some(stream) = self.streams.get_mut(&partition) {
            stream.bytes = stream.bytes.saturating_add(value.len());
            stream.waiting.push_back(Waiting { offset, value, expiry: Expiry::Unmarked });
        }
    }

    /// Verifies the buffered records, and returns the records whose status is now known.
    pub fn poll(&mut self, signatures: &dyn SignatureCheck) -> Vec<CheckedRecord> {
        let mut read = Vec::new();
        let (epochs, commits) = (self.topics.epochs(), self.topics.commits());
        let others = self.streams.keys().copied().filter(|one| *one != epochs && *one != commits);
        let order: Vec<_> = [epochs, commits].into_iter().chain(others).collect();
        for partition in order {
            while let Some(next) = self.poll_partition(partition, signatures) {
                read.push(next);
            }
        }
        self.prune_heights();
        read
    }

    fn poll_partition(
        &mut self,
        partition: Partition,
        signatures: &dyn SignatureCheck,
    ) -> Option<CheckedRecord> {
        let front = self.streams.get_mut(&partition)?.waiting.pop_front()?;
        let result = if partition == self.topics.epochs() {
            self.epoch_change(&front.value, signatures)
        } else if partition == self.topics.commits() {
            self.commit(&front.value, signatures)
        } else {
            self.control(partition, &front.value)
        };
        let unproven = || -> Result<_, Refusal> {
            Err(Refusal::new(Code::RecordUnproven, "no commits record or epoch change proves the record"))
        };
        let result = match result {
            None if front.expiry != Expiry::Expired => {
                self.streams.get_mut(&partition)?.waiting.push_front(front);
                return None;
            }
            result => result.unwrap_or_else(unproven),
        };
        let stream = self.streams.get_mut(&partition)?;
        stream.bytes = stream.bytes.saturating_sub(front.value.len());
        let (seq, height, status) = match result {
            Err(refusal) => (0, Height::ZERO, RecordStatus::Refused(refusal)),
            Ok((seq, height)) => (seq, height, stream.number(seq, height)),
        };
        Some(CheckedRecord { partition, offset: front.offset, seq, height, status, value: front.value })
    }

    fn epoch_change(&mut self, value: &[u8], signatures: &dyn SignatureCheck) -> Verification {
        let epoch_change: EpochChange = match decode_value(value) {
            Ok(epoch_change) => epoch_change,
            Err(refusal) => return Some(Err(refusal)),
        };
        let (seq, height) = (epoch_change.decision.epoch.next().get(), epoch_change.decision.height);
        let follows = epoch_change.decision.epoch == self.client.epoch();
        let entered = if follows { self.client.enter(&epoch_change, signatures) } else { Ok(()) };
        Some(entered.map(|()| (seq, height)))
    }

    fn commit(&mut self, value: &[u8], signatures: &dyn SignatureCheck) -> Verification {
        let record: CommitsRecord = match decode_value(value) {
            Ok(record) => record,
            Err(refusal) => return Some(Err(refusal)),
        };
        let (decision, height) = (&record.decision, record.decision.height);
        let seq = self.topics.commits().head(&record.heads);
        let known = self.knows(decision);
        // An early copy makes a decision known, but the consumer gets the copy that is next in sequence.
        if !known || self.last(self.topics.commits()).is_none_or(|last| seq > last) {
            // A live consumer accepts no new decision for an old height, because stolen retired keys could
            // have signed it.
            let commits = self.streams.get(&self.topics.commits());
            if let Some(commits) = commits.filter(|commits| !known && height <= commits.height) {
                let repeated = commits.last.is_some_and(|last| seq <= last);
                let late = || {
                    Refusal::new(
                        Code::RecordOrder,
                        format!("height {height} arrived after height {}", commits.height),
                    )
                };
                return Some(if repeated { Ok((seq, height)) } else { Err(late()) });
            }
            match self.client.prove(decision, &record.decision_proof, signatures) {
                Ok(_) => {}
                Err(refusal) if refusal.code == Code::ReceiptEpochUnknown => return None,
                Err(refusal) => return Some(Err(refusal)),
            }
            self.heights.insert(decision.height, (decision.hash(), decision.outbox));
        }
        if seq > self.topics.commits().head(&self.heads) {
            self.heads = record.heads;
        }
        Some(Ok((seq, height)))
    }

    fn control(&self, partition: Partition, value: &[u8]) -> Verification {
        let record = match record_from_bytes(value) {
            Ok(record) => record,
            Err(refusal) => return Some(Err(refusal)),
        };
        let leaf = record.leaf.as_ref()?;
        if leaf.topic != self.topics.name(partition.topic) || leaf.partition != partition.number {
            let note = format!("the record belongs to {}/{}", leaf.topic, leaf.partition);
            return Some(Err(Refusal::new(Code::RecordPartition, note)));
        }
        let height = Height::new(record.height);
        let (_, outbox) = self.heights.get(&height)?;
        Some(check_in_outbox(&record, outbox).map(|()| (leaf.seq, height)))
    }

    /// Returns whether records wait for a proof.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        self.streams.values().any(|stream| !stream.waiting.is_empty())
    }

    /// Marks all pending records, and returns whether there are any. The caller must then read the watermarks
    /// of commits and epochs, and must read them again after each further call.
    pub fn mark_pending(&mut self) -> bool {
        let waiting = self.streams.values_mut().flat_map(|stream| &mut stream.waiting);
        waiting.filter(|one| one.expiry == Expiry::Unmarked).for_each(|one| one.expiry = Expiry::Marked);
        self.has_pending()
    }

    /// Expires the marked records, so that the next poll refuses those without a proof. The caller must first
    /// push commits and epochs up to their watermarks.
    pub fn expire_marked(&mut self) {
        self.streams.values_mut().for_each(Stream::settle);
    }

    /// Expires only the marked commits records, for which reading the epochs topic suffices. A forged commits
    /// record can fill the buffer behind it, so that the caller never reaches the watermark of commits.
    pub fn expire_marked_commits(&mut self) {
        self.streams.get_mut(&self.topics.commits()).into_iter().for_each(Stream::settle);
    }

    /// Returns whether the verifier has accepted this decision.
    fn knows(&self, decision: &Decision) -> bool {
        self.heights.get(&decision.height).is_some_and(|(known, _)| *known == decision.hash())
    }

    /// Returns the last accepted sequence number of a partition.
    #[must_use]
    pub fn last(&self, partition: Partition) -> Option<u64> {
        if partition == self.topics.epochs() {
            return Some(self.client.epoch().get());
        }
        self.streams.get(&partition)?.last
    }

    /// Returns the partitions that lag behind the newest commits record, each with its head.
    #[must_use]
    pub fn behind(&self) -> Vec<(Partition, u64)> {
        let heads = self.streams.keys().map(|partition| (*partition, partition.head(&self.heads)));
        heads.filter(|(partition, head)| self.last(*partition).unwrap_or(0) < *head).collect()
    }

    /// Enforces `heights_max`. The method drops the heights that no record still needs, and then the oldest
    /// heights.
    fn prune_heights(&mut self) {
        if self.heights.len() <= self.heights_max {
            return;
        }
        let behind = self.behind();
        let needed = behind.iter().filter_map(|(partition, _)| self.streams.get(partition));
        let newest = self.heights.last_key_value().map_or(Height::ZERO, |(height, _)| *height);
        let floor = needed.map(|stream| stream.height).min().unwrap_or(newest);
        self.heights = self.heights.split_off(&floor);
        while self.heights.len() > self.heights_max {
            self.heights.pop_first();
        }
    }
}

impl Stream {
    fn settle(&mut self) {
        for waiting in self.waiting.iter_mut().filter(|one| one.expiry == Expiry::Marked) {
            waiting.expiry = Expiry::Expired;
        }
    }

    fn number(&mut self, seq: u64, height: Height) -> RecordStatus {
        match self.last {
            Some(last) if seq <= last => {
                self.height = self.height.max(height);
                RecordStatus::Repeated
            }
            Some(last) if seq > last.saturating_add(1) => RecordStatus::Gap { after: last },
            _ => {
                (self.last, self.height) = (Some(seq), height);
                RecordStatus::Next
            }
        }
    }
}
