//! Builds the records that the bridge writes, and answers its questions about them.
//!
//! The node has the records of the certified heights above its oldest block in its stores, and older ones in its
//! [`Spool`]. The methods block on disk reads.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use cybermesh_api::pb;
use cybermesh_consensus::retention::partition_point;
use cybermesh_engine::EngineHandle;
use cybermesh_executor::outbound;
use cybermesh_proto::commits::{CommitsRecord, encode_value};
use cybermesh_proto::consensus::{Decision, OutboxHeads};
use cybermesh_proto::message::pb::control::v1::Leaf;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Height, Refusal};
use cybermesh_service::traces::{self, Sampler, Stage};
use cybermesh_state::{StateError, StateReader};
use cybermesh_verify::{Partition, Topics};
use prost::Message as _;

use super::spool::Spool;
use crate::chain::{BlockReader, CertifiedView, ReadError, missing_data};

/// A page has at most 16 heights, so that the bridge's thread soon reads back again.
const PAGE_HEIGHTS_MAX: usize = 16;
/// A page takes no further height once it has 1 MiB.
const PAGE_BYTES: usize = 1024 * 1024;
/// A height continues on the next page after 16 MiB, a quarter of the largest reply.
const HEIGHT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A page has at most 32 decisions, more than a bridge reads back in one fetch from a busy chain.
const DECISIONS_MAX: usize = 32;
/// The node keeps the samplers of 1,024 heights, as far as a bridge writes ahead of what it has read back.
const SAMPLERS_MAX: usize = 1024;

/// A height, and the number of its records on earlier pages. The commits record counts first.
type Start = (Height, usize);

/// The sampler after each recent part of a height. After a failed send, the bridge reads heights again, and their events
/// must not count twice against the limit of traces.
struct Samplers<S = Sampler> {
    fresh: S,
    after: BTreeMap<Start, S>,
}

impl<S: Clone> Samplers<S> {
    const fn new(fresh: S) -> Self {
        Self { fresh, after: BTreeMap::new() }
    }

    /// Returns a sampler that has counted only the records before `start`.
    fn at(&mut self, start: Start) -> &mut S {
        drop(self.after.split_off(&start));
        let sampler = self.after.values().next_back().unwrap_or(&self.fresh).clone();
        if self.after.len() >= SAMPLERS_MAX {
            self.after.pop_first();
        }
        self.after.entry(start).or_insert(sampler)
    }
}

/// The records of one height that fit into a page.
struct Part {
    commit: CommitsRecord,
    /// The number of records on earlier pages, of which the commits record is the first.
    skip: usize,
    /// Each further record as its leaf and its encoding.
    leaves: Vec<(Leaf, Vec<u8>)>,
}

impl Part {
    fn is_cut(&self) -> bool {
        let end = self.skip.saturating_sub(1).saturating_add(self.leaves.len());
        (end as u64) < self.commit.decision.outbox.count.get()
    }
}

/// The outbound records that this node keeps.
pub(super) struct Outbox {
    topics: Topics,
    spool: Spool,
    /// Chooses the records that carry a `traceparent`, if tracing is on.
    samplers: Option<Mutex<Samplers>>,
}

impl Outbox {
    pub(super) fn new(engine: &EngineHandle, spool: Spool) -> Self {
        let samplers = traces::sampler().map(Samplers::new).map(Mutex::new);
        Self { topics: Topics::new(&engine.genesis), spool, samplers }
    }

    /// Returns a page of heights with their records.
    pub(super) fn records(
        &self,
        view: &CertifiedView,
        request: pb::OutboxRecordsRequest,
    ) -> Result<pb::OutboxRecordsReply, ReadError> {
        let mut page = pb::OutboxRecordsReply::default();
        let (mut from, mut bytes) = (Height::new(request.from_height), 0);
        while page.heights.len() < PAGE_HEIGHTS_MAX
            && bytes < PAGE_BYTES
            && let Some(part) = self.next_part(view, from, &request)?
        {
            let is_cut = part.is_cut();
            if is_cut && !page.heights.is_empty() {
                break;
            }
            page.continues = is_cut;
            let part = self.encode(part);
            bytes += part.encoded_len();
            from = Height::new(part.height).next();
            page.heights.push(part);
        }
        Ok(page)
    }

    /// Reads the first certified height at or above `from` that has records.
    fn next_part(
        &self,
        view: &CertifiedView,
        from: Height,
        request: &pb::OutboxRecordsRequest,
    ) -> Result<Option<Part>, ReadError> {
        let state = &view.engine.state;
        if from > view.certified.height {
            return Ok(None);
        }
        let requested = usize::try_from(request.skip).unwrap_or(usize::MAX);
        let skip_at = |height: Height| if height.get() == request.from_height { requested } else { 0 };
        if let Some(height) = self.spool.next_height(from) {
            // The spool drops a height once Kafka has it.
            let (commit, mut records) = self.spool.records(height)?.ok_or_else(|| pruned(height))?;
            let skip = skip_at(height);
            records.drain(..skip.saturating_sub(1).min(records.len()));
            cut_to(&mut records, HEIGHT_BYTES_MAX);
            let with_leaf = |bytes: Vec<u8>| {
                let leaf = record_from_bytes(&bytes).ok().and_then(|record| record.leaf);
                Ok((leaf.ok_or_else(|| missing_data(format!("a spooled record of height {height}")))?, bytes))
            };
            let leaves = records.into_iter().map(with_leaf).collect::<Result<_, ReadError>>()?;
            return Ok(Some(Part { commit, skip, leaves }));
        }
        let found = state.outbox_from(from.max(state.oldest().next()))?;
        let Some(height) = found.filter(|height| *height <= view.certified.height) else { return Ok(None) };
        let (decision, decision_proof) = view.decision_proven_within_epoch(height)?;
        let skip = skip_at(height);
        let mut reader = BlockReader::new(view, height, decision.time_us.get() / 1000)?;
        let records = reader.records(skip.saturating_sub(1), HEIGHT_BYTES_MAX, |_| true)?;
        let commit = CommitsRecord { decision, decision_proof, heads: state.heads(height)? };
        let leaves = records.into_iter().map(|proven| (proven.leaf, proven.record)).collect();
        Ok(Some(Part { commit, skip, leaves }))
    }

    fn encode(&self, Part { commit, skip, leaves }: Part) -> pb::OutboxHeight {
        let decision = &commit.decision;
        let traces = self.samplers.as_ref().map(|samplers| {
            let mut samplers = samplers.lock().unwrap_or_else(PoisonError::into_inner);
            samplers.at((decision.height, skip)).sample_records(decision, leaves.iter().map(|(leaf, _)| leaf))
        });
        let mut traces = traces.into_iter().flatten();
        let mut records = Vec::from_iter((skip == 0).then(|| pb::OutboxRecord {
            topic: self.topics.commits().topic.into(),
            seq: outbound::commits(&commit.heads),
            value: encode_value(&commit),
            ..pb::OutboxRecord::default()
        }));
        records.extend(leaves.into_iter().map(|(leaf, value)| pb::OutboxRecord {
            topic: self.topics.index_of(&leaf.topic).map_or(u32::MAX, u32::from),
            partition: leaf.partition,
            seq: leaf.seq,
            key: leaf.key,
            value,
            traceparent: traces.next().flatten().map(|trace| trace.traceparent(Stage::Record, "")),
        }));
        pb::OutboxHeight { height: decision.height.get(), epoch: decision.epoch.get(), records }
    }

    /// Finds the certified height of a record.
    pub(super) fn height(
        &self,
        view: &CertifiedView,
        pb::OutboxHeightRequest { topic, partition: number, seq }: pb::OutboxHeightRequest,
    ) -> Result<pb::OutboxHeightReply, ReadError> {
        let unknown = |_| Refusal::new(Code::ApiArgument, format!("the genesis has no topic {topic}"));
        let partition = Partition { topic: topic.try_into().map_err(unknown)?, number };
        let state = &view.engine.state;
        let stored = if partition == self.topics.commits() {
            search_commit(seq, state.oldest(), view.certified.height, |height| count_commits(state, height))
        } else {
            height_of_leaf(state, partition, seq)
        };
        let found = match stored {
            Err(error @ StateError::Pruned { .. }) => {
                Some(self.spool.height_of(partition, seq)?.ok_or(error)?)
            }
            stored => stored?,
        };
        let certified = found.filter(|height| *height <= view.certified.height);
        Ok(pb::OutboxHeightReply { height: certified.map(Height::get) })
    }

    /// Returns the decisions of consecutive certified heights.
    pub(super) fn decisions(
        &self,
        view: &CertifiedView,
        request: pb::OutboxDecisionsRequest,
    ) -> Result<pb::OutboxDecisionsReply, ReadError> {
        let mut decisions = Vec::new();
        for height in (request.from_height..=view.certified.height.get()).take(DECISIONS_MAX).map(Height::new)
        {
            let found = match self.spool.commit(height)? {
                Some(commit) => Some((outbound::commits(&commit.heads), commit.decision)),
                None => stored_decision(&view.engine.state, height)?,
            };
            let encode =
                |(commits, decision)| pb::OutboxDecision { commits, decision: encode_canonical(&decision) };
            decisions.push(found.map(encode).unwrap_or_default());
        }
        Ok(pb::OutboxDecisionsReply { decisions })
    }

    /// Returns the heads at a time, or the heads before the oldest kept record if that record is newer.
    pub(super) fn heads(
        &self,
        view: &CertifiedView,
        pb::OutboxHeadsRequest { before_ms }: pb::OutboxHeadsRequest,
    ) -> Result<pb::OutboxHeadsReply, ReadError> {
        let state = &view.engine.state;
        let oldest = state.oldest();
        let is_before = |height| state.time_of(height).map(|time| time.get() / 1000 < before_ms);
        let (height, heads) = match self.spool.heads_before() {
            Some(first) if !is_before(oldest)? => self.spooled_heads(first, oldest, before_ms)?,
            _ => {
                let height = last_passing(oldest, view.certified.height, is_before)?;
                (height, state.heads(height)?)
            }
        };
        Ok(pb::OutboxHeadsReply { height: height.get(), heads: encode_canonical(&heads) })
    }

    /// Returns the newest spooled height before a time with its heads, or else `first`, which precedes the spool.
    fn spooled_heads(
        &self,
        first: (Height, OutboxHeads),
        newest: Height,
        before_ms: u64,
    ) -> Result<(Height, OutboxHeads), ReadError> {
        let height = last_passing(first.0, newest, |height| -> Result<bool, ReadError> {
            let Some(height) = self.spool.next_height(height) else { return Ok(false) };
            Ok(self
                .spool
                .commit(height)?
                .is_some_and(|commit| commit.decision.time_us.get() / 1000 < before_ms))
        })?;
        Ok(self.spool.commit(height)?.map_or(first, |commit| (height, commit.heads)))
    }
}

/// Drops the records after the one that reaches `bytes_max`.
fn cut_to(records: &mut Vec<Vec<u8>>, bytes_max: usize) {
    let mut bytes = 0;
    records.retain(|record| {
        let fits = bytes < bytes_max;
        bytes += record.len();
        fits
    });
}

/// Returns the last height above `floor` and up to `newest` that passes the test, or else `floor`.
fn last_passing<E>(
    floor: Height,
    newest: Height,
    passes: impl FnMut(Height) -> Result<bool, E>,
) -> Result<Height, E> {
    Ok(Height::new(partition_point(floor.next(), newest.next(), passes)?.get().saturating_sub(1)))
}

/// Finds the height of a record that is a leaf of an outbox.
fn height_of_leaf(state: &StateReader, partition: Partition, seq: u64) -> Result<Option<Height>, StateError> {
    if seq > state.outbox_head(partition.topic, partition.number) {
        return Ok(None);
    }
    match state.outbox_above(partition.topic, partition.number, seq.saturating_sub(1), 1)?.first() {
        Some(leaf) if leaf.row.seq == seq && leaf.height > state.oldest() => Ok(Some(leaf.height)),
        _ => Err(pruned(state.oldest())),
    }
}

/// Reads the decision of a height, and the number of commits records that a bridge needs before it may use its root.
fn stored_decision(state: &StateReader, height: Height) -> Result<Option<(u64, Decision)>, StateError> {
    // Decisions reach further back than heads. For these heights, the count of the oldest block is a safe upper bound.
    let seq = count_commits(state, height.max(state.oldest()))?;
    match state.decision(height) {
        Err(StateError::Pruned { .. }) => Ok(None),
        decision => Ok(decision?.map(|decision| (seq, decision))),
    }
}

/// Returns the number of commits records up to a height.
fn count_commits(state: &StateReader, height: Height) -> Result<u64, StateError> {
    Ok(outbound::commits(&state.heads(height)?))
}

/// Searches the heights above `oldest`. `commits` counts the commits records up to a height.
fn search_commit(
    seq: u64,
    oldest: Height,
    newest: Height,
    commits: impl Fn(Height) -> Result<u64, StateError>,
) -> Result<Option<Height>, StateError> {
    if commits(newest)? < seq {
        return Ok(None);
    }
    let found = partition_point(oldest, newest, |height| match commits(height) {
        // The floor may rise during the search.
        Err(StateError::Pruned { .. }) => Ok(true),
        result => result.map(|commits| commits < seq),
    })?;
    // Pruning keeps the heads before the first missing record.
    if commits(Height::new(found.get().saturating_sub(1)))? >= seq {
        return Err(pruned(found));
    }
    Ok(Some(found))
}

/// Returns the error for a record at or below `height`.
fn pruned(height: Height) -> StateError {
    StateError::Pruned { height, oldest: height.next() }
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::{ChainId, Digest};
    use cybermesh_state::fixtures::{BlockShape, genesis_rows, initial_state, next_block};
    use cybermesh_state::{Horizon, InstanceId, MemoryBudget, Owner, StateStore};

    use super::*;

    #[test]
    fn rebuilt_height_is_counted_once() {
        let mut samplers = Samplers::new(Vec::new());
        for (height, skip) in [(1, 0), (2, 0), (4, 0), (2, 0), (4, 0), (4, 9), (4, 9)] {
            samplers.at((Height::new(height), skip)).push((height, skip));
        }
        assert_eq!(*samplers.at((Height::new(5), 0)), [(1, 0), (2, 0), (4, 0), (4, 9)]);
    }

    #[test]
    fn large_height_is_cut_after_the_record_that_reaches_the_limit() {
        let kept = |bytes_max| {
            let mut records = vec![vec![0; 100]; 3];
            cut_to(&mut records, bytes_max);
            records.len()
        };
        assert_eq!([1, 100, 101, 201].map(kept), [1, 1, 2, 3]);
    }

    #[test]
    fn search_for_a_time_stays_between_the_floor_and_the_newest_height() {
        let search = |last: u64| {
            let passes = |height: Height| Ok::<_, ()>(height.get() <= last);
            last_passing(Height::new(10), Height::new(20), passes).unwrap().get()
        };
        assert_eq!([0, 10, 11, 19, 20, 99].map(search), [10, 10, 11, 19, 20, 20]);
    }

    #[test]
    fn decision_outlives_the_heads_of_its_height() {
        let folder = tempfile::TempDir::new().unwrap();
        let path = folder.path().join("state");
        let owner = Owner { chain: ChainId(Digest::ZERO), instance: InstanceId([1; 16]) };
        let memory = MemoryBudget::new(8 * 1024 * 1024, 8 * 1024 * 1024);
        let (writes, tree) = genesis_rows(10).unwrap();
        StateStore::create(&path, &owner, &memory, &initial_state(&writes, &tree)).unwrap();
        let mut store = StateStore::open(&path, &owner, &memory).unwrap();
        let state = store.reader().clone();
        for _ in 0..4 {
            store.commit(&next_block(&state, &owner, &BlockShape::default()).unwrap().commit()).unwrap();
        }
        let (_, decision) = stored_decision(&state, Height::new(1)).unwrap().unwrap();

        store.prune(&Horizon { blocks: Height::new(3), undo: Height::ZERO, journal: Height::ZERO }).unwrap();
        assert_eq!(state.oldest(), Height::new(3));
        let commits = count_commits(&state, Height::new(3)).unwrap();
        assert_eq!(stored_decision(&state, Height::new(1)), Ok(Some((commits, decision))));
    }

    #[test]
    fn floor_that_rises_during_the_search_hides_only_pruned_records() {
        // Every second height has a record. The floor has risen from 10 to 79.
        let commits =
            |height: Height| if height.get() < 79 { Err(pruned(height)) } else { Ok(height.get() / 2) };
        let search = |seq| search_commit(seq, Height::new(10), Height::new(100), commits);
        assert!(matches!(search(39), Err(StateError::Pruned { .. })));
        assert_eq!(search(40), Ok(Some(Height::new(80))));
        assert_eq!(search(50), Ok(Some(Height::new(100))));
        assert_eq!(search(51), Ok(None));
    }
}
