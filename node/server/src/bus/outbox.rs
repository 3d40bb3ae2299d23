//! Builds the publisher's records from the node's stores.
//!
//! A node can build the records of the certified heights above its oldest block, and all epoch changes.

use std::cell::RefCell;
use std::collections::BTreeMap;

use cybermesh_consensus::retention::partition_point;
use cybermesh_executor::outbound;
use cybermesh_ingest::relay::{OutboundRecord, OutboxReader, StoreReadError};
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::consensus::{Decision, EpochChange};
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Epoch, Height};
use cybermesh_service::traces::{Sampler, Stage};
use cybermesh_state::{StateError, StateReader};
use cybermesh_verify::{Partition, Topics};

use super::store_error;
use crate::chain::{CertifiedView, ReadError, missing_data};

/// The publisher keeps the samplers of 1,024 heights, as far as it runs ahead of the bus.
const SAMPLERS_MAX: usize = 1024;

/// The sampler after each recent height. After a failed send, the publisher builds heights again, and their events must
/// not count twice against the limit of traces.
pub(super) struct Samplers<S = Sampler> {
    fresh: S,
    after: BTreeMap<Height, S>,
}

impl<S: Clone> Samplers<S> {
    pub(super) const fn new(fresh: S) -> Self {
        Self { fresh, after: BTreeMap::new() }
    }

    /// Returns a sampler for `height` that has counted only the heights below it.
    fn at(&mut self, height: Height) -> &mut S {
        drop(self.after.split_off(&height));
        let sampler = self.after.values().next_back().unwrap_or(&self.fresh).clone();
        if self.after.len() >= SAMPLERS_MAX {
            self.after.pop_first();
        }
        self.after.entry(height).or_insert(sampler)
    }
}

/// The outbox as of the newest certified height.
pub(super) struct StoredOutbox<'a> {
    pub(super) view: CertifiedView,
    pub(super) topics: &'a Topics,
    /// The newest epoch that this node has seen on the bus.
    pub(super) published: Epoch,
    /// Chooses the records that carry a `traceparent`, if tracing is on.
    pub(super) sampler: Option<&'a RefCell<Samplers>>,
}

impl OutboxReader for StoredOutbox<'_> {
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError> {
        let state = &self.view.engine.state;
        let found = state.outbox_from(from.max(state.oldest().next())).map_err(store_error)?;
        Ok(found.filter(|height| *height <= self.view.certified.height))
    }

    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError> {
        self.read_records(height).map_err(store_error)
    }

    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError> {
        let found = if partition == self.topics.commits() {
            height_of_commit(&self.view, seq)
        } else if partition == self.topics.epochs() {
            self.end_of_epoch(seq)
        } else {
            self.height_of_leaf(partition, seq)
        };
        Ok(found.map_err(store_error)?.filter(|height| *height <= self.view.certified.height))
    }

    fn decision(&self, height: Height) -> Result<Option<(u64, Decision)>, StoreReadError> {
        if height > self.view.certified.height {
            return Ok(None);
        }
        stored_decision(&self.view.engine.state, height).map_err(store_error)
    }
}

impl StoredOutbox<'_> {
    fn read_records(&self, height: Height) -> Result<Vec<OutboundRecord>, ReadError> {
        let heads = self.view.engine.state.heads(height)?;
        let (decision, decision_proof) = self.view.decision_proven_within_epoch(height)?;
        // Consumers need every epoch change, even if the other records of its height are lost.
        let earlier =
            (self.published.get()..decision.epoch.get()).map(|epoch| self.epoch_change(Epoch::new(epoch)));
        let mut records = earlier.collect::<Result<Vec<_>, _>>()?;
        let last = if decision.ends_epoch() { Some(self.epoch_change(decision.epoch)?) } else { None };
        let partition = self.topics.commits();
        let seq = partition.head(&heads);
        let leaves = self.view.outbound(height, decision.time_us.get() / 1000)?;
        let traces = self.sampler.map(|sampler| {
            sampler
                .borrow_mut()
                .at(height)
                .sample_records(&decision, leaves.iter().map(|record| &record.leaf))
        });
        let mut traces = traces.into_iter().flatten();
        let value = encode_canonical(&CommitsRecord { decision, decision_proof, heads });
        records.push(OutboundRecord { partition, seq, key: Vec::new(), value, traceparent: None });
        records.extend(leaves.into_iter().map(|one| {
            let partition = Partition { topic: one.topic, number: one.leaf.partition };
            let traceparent = traces.next().flatten().map(|trace| trace.traceparent(Stage::Record, ""));
            OutboundRecord { partition, seq: one.leaf.seq, key: one.leaf.key, value: one.record, traceparent }
        }));
        records.extend(last);
        Ok(records)
    }

    /// Builds the record of the epoch change that ends `epoch`.
    fn epoch_change(&self, epoch: Epoch) -> Result<OutboundRecord, ReadError> {
        let missing = || missing_data(format!("the epoch change out of epoch {epoch}"));
        let value = self.view.epoch_change(epoch)?.ok_or_else(missing)?;
        Ok(OutboundRecord {
            partition: self.topics.epochs(),
            seq: epoch.next().get(),
            key: Vec::new(),
            value,
            traceparent: None,
        })
    }

    /// Finds the height of a record that is a leaf of an outbox.
    fn height_of_leaf(&self, partition: Partition, seq: u64) -> Result<Option<Height>, ReadError> {
        let state = &self.view.engine.state;
        if seq > state.outbox_head(partition.topic, partition.number) {
            return Ok(None);
        }
        match state.outbox_above(partition.topic, partition.number, seq.saturating_sub(1), 1)?.first() {
            Some(leaf) if leaf.row.seq == seq && leaf.height > state.oldest() => Ok(Some(leaf.height)),
            _ => Err(pruned(state.oldest()).into()),
        }
    }

    /// Returns the last height of the epoch before `epoch`.
    fn end_of_epoch(&self, epoch: u64) -> Result<Option<Height>, ReadError> {
        let Some(before) = epoch.checked_sub(1) else { return Ok(None) };
        let Some(bytes) = self.view.epoch_change(Epoch::new(before))? else {
            return Ok(None);
        };
        Ok(Some(decode_canonical::<EpochChange>(&bytes)?.decision.height))
    }
}

/// Finds the certified height of the commits record `seq`.
pub(super) fn height_of_commit(view: &CertifiedView, seq: u64) -> Result<Option<Height>, ReadError> {
    let state = &view.engine.state;
    Ok(search_commit(seq, state.oldest(), view.certified.height, |height| count_commits(state, height))?)
}

/// Reads the decision of a height, and the number of commits records that a follower needs before it may use its root.
fn stored_decision(state: &StateReader, height: Height) -> Result<Option<(u64, Decision)>, StateError> {
    // Decisions reach further back than heads. For these heights, the count of the oldest block is a safe upper bound.
    let seq = count_commits(state, height.max(state.oldest()))?;
    Ok(state.decision(height)?.map(|decision| (seq, decision)))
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
    // Pruning keeps the heads before the first unconfirmed record.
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
        for height in [1, 2, 4, 2, 4, 4] {
            samplers.at(Height::new(height)).push(height);
        }
        assert_eq!(*samplers.at(Height::new(5)), [1, 2, 4]);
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
