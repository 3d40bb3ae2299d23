//! The check of saved topics: whatever is wrong with them, each thing once, at its place, under its own code.
//!
//! | what was done to a record | code |
//! |---|---|
//! | removed | `record.missing` |
//! | moved behind later ones | `record.order` |
//! | written twice | `record.repeated` |
//! | altered, or made up | that of the rule it breaks: `proof.root`, `record.malformed`, `record.unproven`, … |
//!
//! Records are read in three passes, so that whatever proves a record is known before it and nothing has to wait: files of any
//! size take the memory of their heights, some 150 bytes each. How many records there should be, the newest commits record tells:
//! what was cut off behind it, with it and all that rests on it, nobody can know without a node.
//!
//! In a [`Scope::part`], the first records of a partition can be older than every saved commits record. The check counts them in
//! [`Report::unchecked`]. They can be forged, so a caller must not call such a report verified.

use std::collections::BTreeMap;

use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::{Code, Epoch, Height, Refusal};

use crate::{Followed, Judged, Partition, Read, Records, STARTS_ANYWHERE, Saved, Topics};

/// 1,000 findings: whoever has so many needs no further one.
const FINDINGS_MAX: usize = 1000;

/// What is read in one go through all files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Pass {
    /// `control.epochs.v1`: who could sign.
    Epochs,
    /// `control.commits.v1`: what was decided.
    Commits,
    /// Everything that is proven by it.
    Others,
}

impl Pass {
    /// All, in order.
    pub const ALL: [Self; 3] = [Self::Epochs, Self::Commits, Self::Others];
}

/// What should be there.
#[derive(Clone, Default, Debug)]
pub struct Scope {
    /// These topics, by their places; all, if none is named. Commits and epochs always.
    pub topics: Vec<u16>,
    /// Each partition may begin and end anywhere; between, nothing may be missing.
    pub part: bool,
}

/// Something that is wrong.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// Where it stands; `None` if it is not there.
    pub offset: Option<u64>,
    /// The record's number, as far as it can be told.
    pub number: Option<u64>,
    /// What is wrong.
    pub refusal: Refusal,
}

/// What was found out.
#[derive(Clone, Debug)]
pub struct Report {
    /// Everything that is wrong; 1,000 findings at most.
    pub findings: Vec<Finding>,
    /// By topic and partition, how many of its first records are older than every commits record. Nothing proves or refutes them.
    pub unchecked: BTreeMap<(String, u32), u64>,
    /// How many records are proven, and stand where they belong.
    pub records: u64,
    /// The newest height that sends one of them.
    pub height: Height,
    /// An epoch that has ended and whose keys some of them rest on.
    pub retired: Option<Epoch>,
}

/// One partition, as far as it was read.
#[derive(Default)]
struct Way {
    /// Numbers not seen yet below the newest one: the first of each run, with the last one.
    missing: BTreeMap<u64, u64>,
    /// The findings since the last proven record: one of them may stand in the place of a missing one.
    strange: Vec<usize>,
    /// Whether a record of this partition was proven or refused. Unchecked records stand only before that.
    begun: bool,
}

/// The check of saved topics.
pub struct Audit {
    records: Records,
    scope: Scope,
    ways: BTreeMap<Partition, Way>,
    findings: Vec<Finding>,
    unchecked: BTreeMap<(String, u32), u64>,
    /// The number and the height of the first proven commits record.
    first_commit: Option<(u64, Height)>,
    proven: u64,
    height: Height,
}

impl Audit {
    /// A check that has read nothing yet.
    #[must_use]
    pub fn new(genesis: TrustedGenesis, topics: Topics, scope: Scope) -> Self {
        let begin = if scope.part { STARTS_ANYWHERE } else { Some(0) };
        let ways: BTreeMap<_, _> = topics.partitions().map(|one| (one, Way::default())).collect();
        let from: Vec<_> = ways.keys().map(|one| (*one, begin)).collect();
        let records = Records::new(topics, Followed::new(genesis), from, usize::MAX).in_any_order();
        Self {
            records,
            scope,
            ways,
            findings: Vec::new(),
            unchecked: BTreeMap::new(),
            first_commit: None,
            proven: 0,
            height: Height::ZERO,
        }
    }

    /// Looks at a record, if this is its pass. Those of a partition are handed in as they stand there.
    pub fn take(&mut self, pass: Pass, saved: Saved, signatures: &dyn SignatureCheck) {
        let topics = self.records.topics();
        let place = topics.place(&saved.topic);
        let partition = place.map(|topic| Partition { topic, number: saved.partition });
        let own = match partition {
            Some(one) if one == topics.epochs() => Pass::Epochs,
            Some(one) if one == topics.commits() => Pass::Commits,
            _ => Pass::Others,
        };
        if own != pass || self.findings.len() >= FINDINGS_MAX {
            return;
        }
        let Some(partition) = partition.filter(|one| self.ways.contains_key(one)) else {
            let refusal = Refusal::new(Code::RecordPlace, "the chain has no such topic or partition");
            let Saved { topic, partition, offset, .. } = saved;
            self.findings.push(Finding { topic, partition, offset: Some(offset), number: None, refusal });
            return;
        };
        self.records.take(partition, saved.offset, saved.value);
        let mut read = self.records.judge(signatures);
        if read.is_empty() {
            // Whatever could prove it was read in an earlier pass.
            self.records.asks();
            self.records.settle();
            read = self.records.judge(signatures);
        }
        for read in read {
            if pass == Pass::Others && self.proof_expired(&read) {
                let count = self.unchecked.entry((saved.topic.clone(), saved.partition)).or_default();
                *count = count.saturating_add(1);
            } else {
                self.note(read);
            }
        }
    }

    /// Whether a record stands at the beginning of its partition and names a height whose commits record can have expired.
    fn proof_expired(&self, read: &Read) -> bool {
        let Some((number, height)) = self.first_commit else { return false };
        self.scope.part
            && number > 1
            && matches!(&read.judged, Judged::Refused(refusal) if refusal.code == Code::RecordUnproven)
            && self.ways.get(&read.partition).is_some_and(|way| !way.begun)
            && record_from_bytes(&read.value).is_ok_and(|record| record.height < height.get())
    }

    fn note(&mut self, read: Read) {
        let Read { partition, offset, seq, .. } = read;
        let epochs = partition == self.records.topics().epochs();
        let Some(way) = self.ways.get_mut(&partition) else { return };
        way.begun = true;
        let (number, refusal) = match read.judged {
            Judged::Refused(refusal) => {
                way.strange.push(self.findings.len());
                (None, refusal)
            }
            // Who signed it cannot be known.
            Judged::Gap { after } if epochs => {
                way.missing.entry(after.saturating_add(1)).or_insert(seq.saturating_sub(1));
                (Some(seq), Refusal::new(Code::RecordUnproven, "the epoch change before it is missing"))
            }
            Judged::Repeated if way.found(seq) => {
                (Some(seq), Refusal::new(Code::RecordOrder, "it stands behind later ones"))
            }
            Judged::Repeated => (Some(seq), Refusal::new(Code::RecordRepeated, "it was there before")),
            Judged::Gap { .. } | Judged::Next => {
                if let Judged::Gap { after } = read.judged {
                    self.jump(partition, after, seq);
                    self.records.raise(partition, seq);
                }
                self.ways.entry(partition).or_default().strange.clear();
                if partition == self.records.topics().commits() {
                    self.first_commit.get_or_insert((seq, read.height));
                }
                self.proven = self.proven.saturating_add(1);
                self.height = self.height.max(read.height);
                return;
            }
        };
        self.find(partition, Some(offset), number, refusal);
    }

    /// Nothing proven stands between these two numbers of a partition. If as many refused records do, each stands in the place of
    /// one: it was altered, and none is missing.
    fn jump(&mut self, partition: Partition, after: u64, next: u64) {
        let Some(way) = self.ways.get_mut(&partition) else { return };
        let (first, last) = (after.saturating_add(1), next.saturating_sub(1));
        let strange = std::mem::take(&mut way.strange);
        if u64::try_from(strange.len()) != Ok(next.saturating_sub(first)) {
            way.missing.entry(first).or_insert(last);
            return;
        }
        for (number, place) in (first..=last).zip(strange) {
            if let Some(finding) = self.findings.get_mut(place) {
                finding.number = Some(number);
            }
        }
    }

    fn find(&mut self, partition: Partition, offset: Option<u64>, number: Option<u64>, refusal: Refusal) {
        let topic = self.records.topics().name(partition.topic).to_owned();
        self.findings.push(Finding { topic, partition: partition.number, offset, number, refusal });
    }

    /// All passes are over: what is missing, and what all comes to.
    #[must_use]
    pub fn end(mut self) -> Report {
        let (commits, epochs) = (self.records.topics().commits(), self.records.topics().epochs());
        let asked = |one: &Partition| {
            let named = self.scope.topics.is_empty() || self.scope.topics.contains(&one.topic);
            named || *one == commits || *one == epochs
        };
        let behind = self.records.behind();
        let behind: Vec<_> = behind.into_iter().filter(|(one, _)| !self.scope.part && asked(one)).collect();
        for (partition, head) in behind {
            let last = self.records.last(partition).unwrap_or(0);
            self.jump(partition, last, head.saturating_add(1));
        }
        for (partition, way) in std::mem::take(&mut self.ways) {
            for (first, last) in way.missing {
                let note = format!("numbers {first} to {last} are not there");
                let refusal = Refusal::new(Code::RecordMissing, note);
                self.find(partition, None, Some(first), refusal);
            }
        }
        // What else would have proven others comes first: it explains them.
        let passes = [epochs, commits].map(|one| self.records.topics().name(one.topic).to_owned());
        self.findings
            .sort_by_key(|one| passes.iter().position(|pass| *pass == one.topic).unwrap_or(passes.len()));
        self.findings.truncate(FINDINGS_MAX);
        let (records, height) = (self.proven, self.height);
        Report {
            findings: self.findings,
            unchecked: self.unchecked,
            records,
            height,
            retired: self.records.retired(),
        }
    }
}

impl Way {
    /// Whether this number was missing until now.
    fn found(&mut self, number: u64) -> bool {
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
