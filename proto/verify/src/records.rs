//! The rule of whoever consumes `control.*`: **a record is applied only if it is proven and its number follows**.
//!
//! Nodes that watch the topics, the check of saved topics and agents that enforce rules run this one code. It reads nothing
//! itself: records are handed in as they stand in their partitions, in order of their offsets.
//!
//! ```text
//!   epochs ─▶ epoch changes: whose signatures count ─┐
//!   commits ─▶ certified decisions ──────────────┴▶ outbox roots by height ─▶ every other record: in it? next in number?
//! ```
//!
//! **Waiting.** A record whose commits record was not seen yet waits, and what stands behind it in its partition with it; other
//! partitions go on. It is given up as `record.unproven` only after [`Records::asks`] and [`Records::settle`]: between them the
//! caller reads commits and epochs up to their high watermarks. Publishers write a height's commits record no later than its
//! other records, so an honest one is never given up; a liar's costs one such reading.
//!
//! **Bounds**: [`WAITING_MAX`] records and [`WAITING_BYTES_MAX`] wait in a partition; the caller reads on when [`Records::has_room`]. The roots of as many
//! heights as asked for are kept.

use std::collections::{BTreeMap, VecDeque};

use cybermesh_proto::agree::{EpochChange, Outbox, OutboxHeads};
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::{check_in_outbox, record_from_bytes};
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Code, DecisionHash, Epoch, Height, Refusal};

use crate::Followed;

/// 1,024 records of a partition wait for their proof: a commits record is rarely far.
const WAITING_MAX: usize = 1024;
/// 4 MiB of them: brokers take a megabyte in each.
const WAITING_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Where a consumer without memory begins: at the first proven record that it is shown.
pub const STARTS_ANYWHERE: Option<u64> = None;

/// A partition of an outbound topic, the topic by its place in the genesis.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Partition {
    /// The topic.
    pub topic: u16,
    /// The partition.
    pub number: u32,
}

/// What became of a record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Judged {
    /// It is proven and follows: apply it.
    Next,
    /// It is proven, and was applied before, or lies below the beginning.
    Repeated,
    /// It is proven, but what lies between is missing: fill it from a node's API, or go on with [`Records::raise`].
    Gap {
        /// The newest number before the gap.
        after: u64,
    },
    /// It proves nothing.
    Refused(Refusal),
}

/// A record that was judged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Read {
    /// Where it stands.
    pub partition: Partition,
    /// Its offset, as it was handed in.
    pub offset: u64,
    /// Its number; 0 if it was refused.
    pub seq: u64,
    /// The height that sends it; 0 if it was refused.
    pub height: Height,
    /// What became of it.
    pub judged: Judged,
    /// The record as it was handed in.
    pub value: Vec<u8>,
}

/// The outbound topics of a chain.
#[derive(Clone, Debug)]
pub struct Topics {
    names: Vec<(String, u32)>,
    commits: Partition,
    epochs: Partition,
}

impl Topics {
    /// Those that a genesis names; none without a bus.
    #[must_use]
    pub fn new(genesis: &TrustedGenesis) -> Option<Self> {
        let topics = genesis.genesis().topics.iter();
        let names: Vec<_> = topics.map(|one| (one.topic.as_str().to_owned(), one.partitions)).collect();
        let only = |wanted: &str| {
            let place = names.iter().position(|(name, _)| name == wanted)?;
            Some(Partition { topic: u16::try_from(place).ok()?, number: 0 })
        };
        let (commits, epochs) = (only("control.commits.v1")?, only("control.epochs.v1")?);
        Some(Self { names, commits, epochs })
    }

    /// The place of a topic.
    #[must_use]
    pub fn place(&self, name: &str) -> Option<u16> {
        self.names.iter().position(|(one, _)| one == name).and_then(|place| u16::try_from(place).ok())
    }

    /// The name of a topic.
    #[must_use]
    pub fn name(&self, topic: u16) -> &str {
        self.names.get(usize::from(topic)).map_or("", |(name, _)| name)
    }

    /// Every partition there is.
    pub fn partitions(&self) -> impl Iterator<Item = Partition> {
        (0_u16..)
            .zip(&self.names)
            .flat_map(|(topic, (_, count))| (0..*count).map(move |number| Partition { topic, number }))
    }

    /// The partition of `control.commits.v1`.
    #[must_use]
    pub const fn commits(&self) -> Partition {
        self.commits
    }

    /// The partition of `control.epochs.v1`.
    #[must_use]
    pub const fn epochs(&self) -> Partition {
        self.epochs
    }
}

/// How long a record may wait yet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Patience {
    /// Nobody has looked for its proof.
    New,
    /// Watermarks taken from now on are above its proof.
    Asked,
    /// Everything up to them was read.
    Over,
}

struct Waiting {
    offset: u64,
    value: Vec<u8>,
    patience: Patience,
}

#[derive(Default)]
struct Stream {
    last: Option<u64>,
    /// The height that sent it.
    height: Height,
    waiting: VecDeque<Waiting>,
    /// The bytes of what waits.
    bytes: usize,
}

/// A record's number and height, and how it fits; `None` while its proof may still come.
type Verdict = Option<Result<(u64, Height), Refusal>>;

/// What a consumer knows and how far it is.
pub struct Records {
    topics: Topics,
    followed: Followed,
    heights: BTreeMap<Height, (DecisionHash, Outbox)>,
    heights_max: usize,
    heads: OutboxHeads,
    streams: BTreeMap<Partition, Stream>,
    /// Whether the past may be told after what came later.
    any_order: bool,
}

impl Records {
    /// A consumer of some partitions, each from after a number on. Commits and epochs belong to all of them.
    /// `heights_max` heights are provable at once.
    #[must_use]
    pub fn new(
        topics: Topics,
        followed: Followed,
        from: impl IntoIterator<Item = (Partition, Option<u64>)>,
        heights_max: usize,
    ) -> Self {
        let stream = |(partition, last)| (partition, Stream { last, ..Stream::default() });
        let own = [(topics.commits, STARTS_ANYWHERE), (topics.epochs, Some(followed.epoch().get()))];
        let mut streams: BTreeMap<_, _> = own.into_iter().map(stream).collect();
        streams.extend(from.into_iter().filter(|(partition, _)| *partition != topics.epochs).map(stream));
        let (heights, heads) = (BTreeMap::new(), OutboxHeads(Default::default()));
        Self { topics, followed, heights, heights_max, heads, streams, any_order: false }
    }

    /// For records that somebody saved, in whatever order: commits records prove what they can, also behind later ones. Who consumes
    /// live does without: by then their keys may have ended, and be stolen.
    #[must_use]
    pub fn in_any_order(self) -> Self {
        Self { any_order: true, ..self }
    }

    /// The topics.
    #[must_use]
    pub const fn topics(&self) -> &Topics {
        &self.topics
    }

    /// Takes note of a certified decision whose commits record was read before: what a node knows at its start.
    pub fn know(&mut self, height: Height, decision: DecisionHash, outbox: Outbox) {
        self.heights.insert(height, (decision, outbox));
        if let Some(commits) = self.streams.get_mut(&self.topics.commits) {
            commits.height = commits.height.max(height);
        }
    }

    /// Whether a partition takes more now.
    #[must_use]
    pub fn has_room(&self, partition: Partition) -> bool {
        let has_room =
            |stream: &Stream| stream.waiting.len() < WAITING_MAX && stream.bytes < WAITING_BYTES_MAX;
        self.streams.get(&partition).is_none_or(has_room)
    }

    /// Takes the next record of a partition. What is not followed is dropped.
    pub fn take(&mut self, partition: Partition, offset: u64, value: Vec<u8>) {
        if let Some(stream) = self.streams.get_mut(&partition) {
            stream.bytes = stream.bytes.saturating_add(value.len());
            stream.waiting.push_back(Waiting { offset, value, patience: Patience::New });
        }
    }

    /// Judges whatever can be judged now.
    pub fn judge(&mut self, signatures: &dyn SignatureCheck) -> Vec<Read> {
        let mut read = Vec::new();
        let (epochs, commits) = (self.topics.epochs, self.topics.commits);
        let others = self.streams.keys().copied().filter(|one| *one != epochs && *one != commits);
        let order: Vec<_> = [epochs, commits].into_iter().chain(others).collect();
        for partition in order {
            while let Some(next) = self.judge_next(partition, signatures) {
                read.push(next);
            }
        }
        self.forget();
        read
    }

    fn judge_next(&mut self, partition: Partition, signatures: &dyn SignatureCheck) -> Option<Read> {
        let front = self.streams.get_mut(&partition)?.waiting.pop_front()?;
        let verdict = if partition == self.topics.epochs {
            self.epoch_change(&front.value, signatures)
        } else if partition == self.topics.commits {
            self.commit(&front.value, signatures)
        } else {
            self.control(partition, &front.value)
        };
        let unproven = || Err(Refusal::new(Code::RecordUnproven, "nothing in the topics proves it"));
        let verdict = match verdict {
            None if front.patience != Patience::Over => {
                self.streams.get_mut(&partition)?.waiting.push_front(front);
                return None;
            }
            verdict => verdict.unwrap_or_else(unproven),
        };
        let stream = self.streams.get_mut(&partition)?;
        stream.bytes = stream.bytes.saturating_sub(front.value.len());
        let (seq, height, judged) = match verdict {
            Err(refusal) => (0, Height::ZERO, Judged::Refused(refusal)),
            Ok((seq, height)) => (seq, height, stream.number(seq, height)),
        };
        Some(Read { partition, offset: front.offset, seq, height, judged, value: front.value })
    }

    fn epoch_change(&mut self, value: &[u8], signatures: &dyn SignatureCheck) -> Verdict {
        let epoch_change: EpochChange = match decode_canonical(value) {
            Ok(epoch_change) => epoch_change,
            Err(refusal) => return Some(Err(refusal)),
        };
        let (seq, height) = (epoch_change.decision.epoch.next().get(), epoch_change.decision.height);
        let follows = epoch_change.decision.epoch == self.followed.epoch();
        let entered = if follows { self.followed.enter(&epoch_change, signatures) } else { Ok(()) };
        Some(entered.map(|()| (seq, height)))
    }

    fn commit(&mut self, value: &[u8], signatures: &dyn SignatureCheck) -> Verdict {
        let record: CommitsRecord = match decode_canonical(value) {
            Ok(record) => record,
            Err(refusal) => return Some(Err(refusal)),
        };
        let (decision, height, hash) = (&record.decision, record.decision.height, record.decision.hash());
        let seq = head(&record.heads, self.topics.commits);
        let known = self.heights.get(&decision.height).is_some_and(|(known, _)| *known == hash);
        if !known {
            // The past is not told anew: whoever stole keys that have ended could sign any.
            let commits = self.streams.get(&self.topics.commits);
            if let Some(commits) = commits.filter(|commits| !self.any_order && height <= commits.height) {
                let repeated = commits.last.is_some_and(|last| seq <= last);
                let late =
                    || Refusal::new(Code::RecordOrder, format!("height {height}, behind {}", commits.height));
                return Some(if repeated { Ok((seq, height)) } else { Err(late()) });
            }
            match self.followed.prove(decision, &record.grounds, signatures) {
                Ok(_) => {}
                Err(refusal) if refusal.code == Code::ReceiptEpochUnknown => return None,
                Err(refusal) => return Some(Err(refusal)),
            }
            self.heights.insert(decision.height, (hash, decision.outbox));
        }
        if seq > head(&self.heads, self.topics.commits) {
            self.heads = record.heads;
        }
        Some(Ok((seq, height)))
    }

    fn control(&self, partition: Partition, value: &[u8]) -> Verdict {
        let record = match record_from_bytes(value) {
            Ok(record) => record,
            Err(refusal) => return Some(Err(refusal)),
        };
        let leaf = record.leaf.as_ref()?;
        if leaf.topic != self.topics.name(partition.topic) || leaf.partition != partition.number {
            let note = format!("it belongs to {}/{}", leaf.topic, leaf.partition);
            return Some(Err(Refusal::new(Code::RecordPlace, note)));
        }
        let height = Height::new(record.height);
        let (_, outbox) = self.heights.get(&height)?;
        Some(check_in_outbox(&record, outbox).map(|()| (leaf.seq, height)))
    }

    /// Whether records wait for a proof.
    #[must_use]
    pub fn waits(&self) -> bool {
        self.streams.values().any(|stream| !stream.waiting.is_empty())
    }

    /// Whether one of those does that stand below these ends.
    #[must_use]
    pub fn waits_below(&self, ends: &BTreeMap<Partition, u64>) -> bool {
        let waits = |(partition, end): (&Partition, &u64)| {
            let front = self.streams.get(partition).and_then(|stream| stream.waiting.front());
            front.is_some_and(|front| front.offset < *end)
        };
        ends.iter().any(waits)
    }

    /// Whether records wait, and takes note of which: watermarks of commits and epochs that are taken after this call are above
    /// their proofs. Whoever calls it again before [`Self::settle`] takes them anew.
    pub fn asks(&mut self) -> bool {
        let waiting = self.streams.values_mut().flat_map(|stream| &mut stream.waiting);
        waiting.filter(|one| one.patience == Patience::New).for_each(|one| one.patience = Patience::Asked);
        self.waits()
    }

    /// Commits and epochs were read up to the watermarks and handed in: what was asked about and is not proven then is nothing.
    pub fn settle(&mut self) {
        self.streams.values_mut().for_each(Stream::settle);
    }

    /// Epochs alone were: that is enough for commits. Many may wait behind a made-up one, and then nobody reads them further.
    pub fn settle_commits(&mut self) {
        self.streams.get_mut(&self.topics.commits).into_iter().for_each(Stream::settle);
    }

    /// An epoch that has ended and whose keys a proof rests on.
    #[must_use]
    pub fn retired(&self) -> Option<Epoch> {
        self.followed.retired()
    }

    /// The newest number applied of a partition.
    #[must_use]
    pub fn last(&self, partition: Partition) -> Option<u64> {
        if partition == self.topics.epochs {
            return Some(self.followed.epoch().get());
        }
        self.streams.get(&partition)?.last
    }

    /// Goes on after this number, if that is further: a gap was filled, or is given up.
    pub fn raise(&mut self, partition: Partition, last: u64) {
        if let Some(stream) = self.streams.get_mut(&partition).filter(|stream| stream.last < Some(last)) {
            stream.last = Some(last);
        }
    }

    /// Partitions that the newest commits record knows to be further, with the number they have there.
    #[must_use]
    pub fn behind(&self) -> Vec<(Partition, u64)> {
        let heads = self.streams.keys().map(|partition| (*partition, head(&self.heads, *partition)));
        heads.filter(|(partition, head)| self.last(*partition).unwrap_or(0) < *head).collect()
    }

    /// Lets go of heights that no record can need any more; of the oldest ones, where there are too many.
    fn forget(&mut self) {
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
        for waiting in self.waiting.iter_mut().filter(|one| one.patience == Patience::Asked) {
            waiting.patience = Patience::Over;
        }
    }

    fn number(&mut self, seq: u64, height: Height) -> Judged {
        match self.last {
            Some(last) if seq <= last && !planted(Fault::RepetitionsApplied) => {
                self.height = self.height.max(height);
                Judged::Repeated
            }
            Some(last) if seq > last.saturating_add(1) && !planted(Fault::TailTrusted) => {
                Judged::Gap { after: last }
            }
            _ => {
                (self.last, self.height) = (Some(seq), height);
                Judged::Next
            }
        }
    }
}

/// The newest number of a partition; 0 where nothing was sent.
fn head(heads: &OutboxHeads, partition: Partition) -> u64 {
    let topic = heads.0.iter().find(|one| one.topic == partition.topic);
    let place = usize::try_from(partition.number).ok();
    topic.zip(place).and_then(|(topic, place)| topic.seqs.get(place)).map_or(0, |seq| seq.get())
}
