//! Checks saved topics offline, and reports each defect once with its position and code.
//!
//! | manipulation of a record | code |
//! |---|---|
//! | removed | `record.missing` |
//! | moved behind later records | `record.order` |
//! | rewritten and signed with retired keys | `record.link` |
//! | modified or forged | the code of the violated rule: `proof.root`, `record.malformed`, `record.unproven`, … |
//!
//! A repeated record is no defect, because a bridge may write records again. [`Report::repeated`] counts
//! the repeats. A repeated commits record or epoch change must have the decision of its first copy. Its certificate
//! is not verified again.
//!
//! The check reads the records in three passes, so every proof is known before the record that needs it.
//! Memory use is about 150 bytes for each height since the last [`SavedCheck::end_segment`]. The newest commits
//! record determines how many records must exist. An offline check cannot detect that the newest heights were
//! removed completely.
//!
//! Each commits record names its predecessor by hash. A report without defects therefore depends only on the
//! keys of the newest certificate.
//!
//! In a [`Scope::partial`] check, the first records of a partition can be older than every saved commits
//! record. The check counts them in [`Report::unchecked`]. Such records can be forged, so a caller must not
//! call that report verified.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::commits::{CommitsRecord, decode_value};
use cybermesh_proto::consensus::EpochChange;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::receipt::DecisionProof;
use cybermesh_proto::{Code, DecisionHash, Epoch, Height, Refusal};

use crate::{
    CheckedRecord, LightClient, Partition, RecordStatus, RecordVerifier, STARTS_ANYWHERE, SavedRecord, Topics,
};

/// The check stops after this many defects, because further defects add no information.
const DEFECTS_MAX: usize = 1000;

/// A pass over all files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pass {
    /// Reads `control.epochs.v1`, which establishes the validator sets.
    Epochs,
    /// Reads `control.commits.v1`, which establishes the decisions.
    Commits,
    /// Reads all other topics.
    Others,
}

impl Pass {
    /// All passes, in order.
    pub const ALL: [Self; 3] = [Self::Epochs, Self::Commits, Self::Others];
}

/// The records that the check expects.
#[derive(Clone, Default, Debug)]
pub struct Scope {
    /// The indexes of the expected topics, or empty for all topics. Commits and epochs are always expected.
    pub topics: Vec<u16>,
    /// If true, each partition may begin and end anywhere, but must have no gap.
    pub partial: bool,
}

/// A defect in the saved topics.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Defect {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The record's offset, or `None` for a missing record.
    pub offset: Option<u64>,
    /// The record's sequence number, if known.
    pub number: Option<u64>,
    /// The violated rule.
    pub refusal: Refusal,
}

/// The result of a check.
#[derive(Clone, Debug)]
pub struct Report {
    /// The first 1,000 defects.
    pub defects: Vec<Defect>,
    /// The number of leading records in each partition that are older than every commits record. The check
    /// can neither prove nor refute these records.
    pub unchecked: BTreeMap<(String, u32), u64>,
    /// The number of records that are proven and in order.
    pub records: u64,
    /// The number of further copies of these records.
    pub repeated: u64,
    /// The highest height of a proven record.
    pub height: Height,
    /// The epoch of the newest certificate, if that epoch has ended.
    pub retired: Option<Epoch>,
    /// The refusal if an epoch change proves that the chain is too new. The defects may then be true records.
    pub too_new: Option<Refusal>,
}

/// The check's state for one partition.
#[derive(Default)]
struct PartitionState {
    /// The missing ranges of sequence numbers, as a map from the first number to the last.
    missing: BTreeMap<u64, u64>,
    /// The indexes of the defects since the last proven record. Each refused record may account for a missing
    /// number.
    refused: Vec<usize>,
    /// True once a record of this partition was proven or refused. Unchecked records can occur only before
    /// that record.
    begun: bool,
}

/// An offline check of saved topics.
pub struct SavedCheck {
    records: RecordVerifier,
    scope: Scope,
    partitions: BTreeMap<Partition, PartitionState>,
    defects: Vec<Defect>,
    unchecked: BTreeMap<(String, u32), u64>,
    /// The number and the height of the first proven commits record.
    first_commit: Option<(u64, Height)>,
    /// The decision of the newest proven commits record, and the epoch of its certificate.
    last_commit: Option<(DecisionHash, Epoch)>,
    /// The decisions of the proven epoch changes.
    epoch_ends: BTreeSet<DecisionHash>,
    proven: u64,
    repeated: u64,
    height: Height,
}

impl SavedCheck {
    /// Starts a check.
    #[must_use]
    pub fn new(genesis: TrustedGenesis, topics: Topics, scope: Scope) -> Self {
        let begin = if scope.partial { STARTS_ANYWHERE } else { Some(0) };
        let partitions: BTreeMap<_, _> =
            topics.partitions().map(|one| (one, PartitionState::default())).collect();
        let from: Vec<_> = partitions.keys().map(|one| (*one, begin)).collect();
        let records = RecordVerifier::new(topics, LightClient::new(genesis), from, usize::MAX).in_any_order();
        Self {
            records,
            scope,
            partitions,
            defects: Vec::new(),
            unchecked: BTreeMap::new(),
            first_commit: None,
            last_commit: None,
            epoch_ends: BTreeSet::new(),
            proven: 0,
            repeated: 0,
            height: Height::ZERO,
        }
    }

    /// Checks a record if it belongs to this pass. The caller must push the records of each partition in
    /// offset order. Returns the record if it is proven and in order.
    pub fn push(
        &mut self,
        pass: Pass,
        saved: SavedRecord,
        signatures: &dyn SignatureCheck,
    ) -> Option<CheckedRecord> {
        let topics = self.records.topics();
        let index = topics.index_of(&saved.topic);
        let partition = index.map(|topic| Partition { topic, number: saved.partition });
        let own = match partition {
            Some(one) if one == topics.epochs() => Pass::Epochs,
            Some(one) if one == topics.commits() => Pass::Commits,
            _ => Pass::Others,
        };
        if own != pass || self.defects.len() >= DEFECTS_MAX {
            return None;
        }
        let Some(partition) = partition.filter(|one| self.partitions.contains_key(one)) else {
            let refusal = Refusal::new(Code::RecordPartition, "the chain has no such topic or partition");
            let SavedRecord { topic, partition, offset, .. } = saved;
            self.defects.push(Defect { topic, partition, offset: Some(offset), number: None, refusal });
            return None;
        };
        let is_new_decision = match pass {
            Pass::Epochs => decode_value(&saved.value)
                .is_ok_and(|one: EpochChange| !self.epoch_ends.contains(&one.decision.hash())),
            Pass::Commits => match decode_value::<CommitsRecord>(&saved.value) {
                Ok(one) if self.precedes_first_commit(partition.head(&one.heads)) => {
                    return self.skip_unchecked(saved.topic, saved.partition);
                }
                decoded => decoded.is_ok_and(|one| !self.records.knows(&one.decision)),
            },
            Pass::Others => false,
        };
        let read = self.records.check(partition, saved.offset, saved.value, signatures)?;
        if pass == Pass::Others && self.proof_expired(&read) {
            return self.skip_unchecked(saved.topic, saved.partition);
        }
        if pass == Pass::Epochs && read.status == RecordStatus::Next {
            self.epoch_ends.extend(decode_value(&read.value).map(|one: EpochChange| one.decision.hash()));
        }
        self.note(read, is_new_decision)
    }

    /// Returns whether a partial check began after the commits record `seq`. A bridge may repeat that record.
    fn precedes_first_commit(&self, seq: u64) -> bool {
        self.scope.partial && self.first_commit.is_some_and(|(first, _)| seq < first)
    }

    fn skip_unchecked(&mut self, topic: String, partition: u32) -> Option<CheckedRecord> {
        let count = self.unchecked.entry((topic, partition)).or_default();
        *count = count.saturating_add(1);
        None
    }

    /// Frees the memory of the passes so far. The caller may repeat the passes with the next *segment*: a
    /// file with all records of the following heights.
    pub fn end_segment(&mut self) {
        self.records.forget_heights();
    }

    /// Checks that a proven commits record names the previous commits record.
    fn check_link(&mut self, read: &CheckedRecord) {
        let Ok(CommitsRecord { decision, decision_proof, .. }) = decode_value(&read.value) else {
            return;
        };
        let signers = match decision_proof {
            DecisionProof::Certificate(_) => decision.epoch,
            DecisionProof::History(proof) => proof.decision.epoch,
        };
        let Some((previous, _)) = self.last_commit.replace((decision.hash(), signers)) else { return };
        // A gap is already a defect.
        if read.status == RecordStatus::Next && decision.outbox.previous != previous {
            let refusal = Refusal::new(Code::RecordLink, "the previous commits record has another decision");
            self.add_defect(read.partition, Some(read.offset), Some(read.seq), refusal);
        }
    }

    /// Returns whether a record is at the beginning of its partition and names a height whose commits record
    /// may have expired.
    fn proof_expired(&self, read: &CheckedRecord) -> bool {
        let Some((number, height)) = self.first_commit else { return false };
        self.scope.partial
            && number > 1
            && matches!(&read.status, RecordStatus::Refused(refusal) if refusal.code == Code::RecordUnproven)
            && self.partitions.get(&read.partition).is_some_and(|state| !state.begun)
            && record_from_bytes(&read.value).is_ok_and(|record| record.height < height.get())
    }

    fn note(&mut self, read: CheckedRecord, is_new_decision: bool) -> Option<CheckedRecord> {
        let CheckedRecord { partition, offset, seq, .. } = read;
        let epochs = partition == self.records.topics().epochs();
        let state = self.partitions.get_mut(&partition)?;
        state.begun = true;
        let (number, refusal) = match read.status {
            RecordStatus::Refused(refusal) => {
                state.refused.push(self.defects.len());
                (None, refusal)
            }
            // The signers are unknown without the previous epoch change.
            RecordStatus::Gap { after } if epochs => {
                state.missing.entry(after.saturating_add(1)).or_insert(seq.saturating_sub(1));
                (Some(seq), Refusal::new(Code::RecordUnproven, "the previous epoch change is missing"))
            }
            RecordStatus::Repeated if state.remove_missing(seq) => (
                Some(seq),
                Refusal::new(Code::RecordOrder, "the record comes after records with higher numbers"),
            ),
            // The chain of hashes does not cover this decision, so it may be forged.
            RecordStatus::Repeated if is_new_decision => (
                Some(seq),
                Refusal::new(Code::RecordLink, "the record repeats a number with another decision"),
            ),
            RecordStatus::Repeated => {
                self.repeated = self.repeated.saturating_add(1);
                return None;
            }
            RecordStatus::Gap { .. } | RecordStatus::Next => {
                if let RecordStatus::Gap { after } = read.status {
                    self.record_gap(partition, after, seq);
                    self.records.skip_to(partition, seq);
                }
                self.partitions.entry(partition).or_default().refused.clear();
                if partition == self.records.topics().commits() {
                    self.first_commit.get_or_insert((seq, read.height));
                    self.check_link(&read);
                }
                self.proven = self.proven.saturating_add(1);
                self.height = self.height.max(read.height);
                return Some(read);
            }
        };
        self.add_defect(partition, Some(offset), number, refusal);
        None
    }

    /// Records a gap between two proven sequence numbers. If the refused records fill the gap exactly, the
    /// check reports them as modified and reports no missing records.
    fn record_gap(&mut self, partition: Partition, after: u64, next: u64) {
        let Some(state) = self.partitions.get_mut(&partition) else { return };
        let (first, last) = (after.saturating_add(1), next.saturating_sub(1));
        let refused = std::mem::take(&mut state.refused);
        if u64::try_from(refused.len()) != Ok(next.saturating_sub(first)) {
            state.missing.entry(first).or_insert(last);
            return;
        }
        for (number, index) in (first..=last).zip(refused) {
            if let Some(defect) = self.defects.get_mut(index) {
                defect.number = Some(number);
            }
        }
    }

    fn add_defect(
        &mut self,
        partition: Partition,
        offset: Option<u64>,
        number: Option<u64>,
        refusal: Refusal,
    ) {
        let topic = self.records.topics().name(partition.topic).to_owned();
        self.defects.push(Defect { topic, partition: partition.number, offset, number, refusal });
    }

    /// Adds the missing records and returns the report. Call this method after the last pass.
    #[must_use]
    pub fn finish(mut self) -> Report {
        let (commits, epochs) = (self.records.topics().commits(), self.records.topics().epochs());
        let expected = |one: &Partition| {
            let named = self.scope.topics.is_empty() || self.scope.topics.contains(&one.topic);
            named || *one == commits || *one == epochs
        };
        let behind = self.records.behind();
        let behind: Vec<_> =
            behind.into_iter().filter(|(one, _)| !self.scope.partial && expected(one)).collect();
        for (partition, head) in behind {
            let last = self.records.last(partition).unwrap_or(0);
            self.record_gap(partition, last, head.saturating_add(1));
        }
        for (partition, state) in std::mem::take(&mut self.partitions) {
            for (first, last) in state.missing {
                let note = format!("numbers {first} to {last} are missing");
                let refusal = Refusal::new(Code::RecordMissing, note);
                self.add_defect(partition, None, Some(first), refusal);
            }
        }
        // Defects in epochs and commits come first, because they often cause the other defects.
        let passes = [epochs, commits].map(|one| self.records.topics().name(one.topic).to_owned());
        self.defects
            .sort_by_key(|one| passes.iter().position(|pass| *pass == one.topic).unwrap_or(passes.len()));
        self.defects.truncate(DEFECTS_MAX);
        let (records, height) = (self.proven, self.height);
        Report {
            too_new: self.records.check_not_too_new().err(),
            defects: self.defects,
            unchecked: self.unchecked,
            records,
            repeated: self.repeated,
            height,
            retired: self
                .last_commit
                .map(|(_, epoch)| epoch)
                .filter(|epoch| self.records.client().has_ended(*epoch)),
        }
    }
}

impl PartitionState {
    /// Removes a number from the missing ranges, and returns whether the number was missing.
    fn remove_missing(&mut self, number: u64) -> bool {
        let run = self.missing.range(..=number).next_back().map(|(first, last)| (*first, *last));
        let Some((first, last)) = run.filter(|(_, last)| *last >= number) else { return false };
        self.missing.remove(&first);
        if first < number {
            self.missing.insert(first, number.saturating_sub(1));
        }
        if number < last {
            self.missing.insert(number.saturating_add(1), last);
        }
        true
    }
}
