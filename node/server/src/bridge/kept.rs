//! Relates the positions of the bridge to the records that the node keeps, in its stores and in its spool.

use std::collections::BTreeMap;

use cybermesh_consensus::retention::partition_point;
use cybermesh_proto::commits::{CommitsRecord, RESPONSE_BYTES, RecordsRequest, RecordsResponse};
use cybermesh_proto::consensus::OutboxHeads;
use cybermesh_proto::wire::{Blob, List, encode_canonical};
use cybermesh_proto::{Count, Height};
use cybermesh_state::StateError;
use cybermesh_verify::{Partition, Topics};

use super::positions::Positions;
use super::spool::{Records, Spool};
use crate::chain::{BlockReader, CertifiedView, ReadError};

/// A response has at most 256 heights, so that it delays the pieces of snapshots only briefly.
const RESPONSE_HEIGHTS_MAX: usize = 256;

/// The number up to which each partition needs no record from this node. Epoch changes are never pruned, so their
/// partition has no entry.
pub(super) struct Published(pub(super) BTreeMap<Partition, u64>);

impl Published {
    /// Returns whether all records up to these heads are published.
    pub(super) fn covers(&self, heads: &OutboxHeads) -> bool {
        self.0.iter().all(|(partition, seq)| partition.head(heads) <= *seq)
    }
}

/// The heights that wait for Kafka.
pub(super) struct Unpublished {
    /// The stores need no height up to this one.
    pub(super) after: Height,
    /// The node keeps the heights after this commits record.
    pub(super) after_commit: u64,
    /// The time of the oldest height that waits, if any.
    pub(super) since_ms: Option<u64>,
}

/// The records of the node at one certified height. The methods block on the disk.
pub(super) struct Kept<'a> {
    pub(super) view: CertifiedView,
    pub(super) spool: &'a Spool,
    pub(super) topics: &'a Topics,
}

impl Kept<'_> {
    pub(super) fn heads(&self, height: Height) -> Result<OutboxHeads, StateError> {
        self.view.engine.state.heads(height)
    }

    pub(super) fn time_ms(&self, height: Height) -> Result<u64, StateError> {
        Ok(self.view.engine.state.time_of(height)?.get() / 1000)
    }

    pub(super) fn commits(&self, heads: &OutboxHeads) -> u64 {
        self.topics.commits().head(heads)
    }

    /// Returns the heads before the oldest record that the node has.
    pub(super) fn start(&self) -> Result<OutboxHeads, StateError> {
        match self.spool.start() {
            Some((_, before)) => Ok(before),
            None => self.heads(self.view.engine.state.oldest()),
        }
    }

    /// Returns the newest stored height up to which all heights pass the test, or the oldest block.
    fn last_passing(
        &self,
        passes: impl Fn(Height) -> Result<bool, StateError>,
    ) -> Result<Height, StateError> {
        partition_point(self.view.engine.state.oldest(), self.view.certified.height, |height| {
            passes(height.next())
        })
    }

    /// Returns the reported numbers. A partition without a position is published up to the start of the duty.
    pub(super) fn published(&self, positions: &Positions) -> Result<Published, StateError> {
        let partitions = || self.topics.partitions().filter(|partition| *partition != self.topics.epochs());
        let is_before_duty = |height| Ok::<_, StateError>(self.time_ms(height)? < positions.duty_since_ms);
        let before_duty = if partitions().all(|partition| positions.records.contains_key(&partition)) {
            OutboxHeads(List::default())
        } else if is_before_duty(self.view.engine.state.oldest())? {
            self.heads(self.last_passing(is_before_duty)?)?
        } else {
            self.start()?
        };
        let seq = |partition: Partition| match positions.records.get(&partition) {
            Some(position) => (partition, position.seq),
            None => (partition, partition.head(&before_duty)),
        };
        Ok(Published(partitions().map(seq).collect()))
    }

    pub(super) fn unpublished(&self, published: &Published) -> Result<Unpublished, StateError> {
        let newest = self.view.certified.height;
        let is_published = |height| Ok::<_, StateError>(published.covers(&self.heads(height)?));
        let after = if is_published(newest)? { newest } else { self.last_passing(is_published)? };
        let heads = self.heads(after)?;
        if published.covers(&heads) {
            let since_ms = if after < newest { Some(self.time_ms(after.next())?) } else { None };
            return Ok(Unpublished { after, after_commit: self.commits(&heads), since_ms });
        }
        let since_ms = match self.spool.start() {
            Some((commit, _)) => commit.decision.time_us.get() / 1000,
            None => self.time_ms(after)?,
        };
        Ok(Unpublished { after, after_commit: self.commits(&self.start()?), since_ms: Some(since_ms) })
    }

    /// Returns the height of a commits record, if the stores have it.
    pub(super) fn stored_height(&self, commit: u64) -> Result<Option<Height>, StateError> {
        let is_older = |height| Ok::<_, StateError>(self.commits(&self.heads(height)?) < commit);
        let before = self.last_passing(is_older)?;
        Ok((before < self.view.certified.height && is_older(before)?).then(|| before.next()))
    }

    /// Returns the records of the height with this commits record, from index `skip` on, or none if the node lacks them.
    /// The list may end once it has `bytes_max`.
    fn records(&self, commit: u64, skip: usize, bytes_max: usize) -> Result<Records, ReadError> {
        if let Some(height) = self.spool.height_of(self.topics.commits(), commit)? {
            return Ok(self.spool.first_records(height, usize::MAX)?.into_iter().skip(skip).collect());
        }
        let Some(height) = self.stored_height(commit)? else { return Ok(Vec::new()) };
        let (decision, decision_proof) = self.view.decision_proven_within_epoch(height)?;
        let mut reader = BlockReader::new(&self.view, height, decision.time_us.get() / 1000)?;
        let others = reader.records(skip.saturating_sub(1), bytes_max, |_| true)?;
        let commit = CommitsRecord { decision, decision_proof, heads: self.heads(height)? };
        let commit = (skip == 0).then(|| encode_canonical(&commit));
        Ok(commit.into_iter().chain(others.into_iter().map(|proven| proven.record)).collect())
    }

    /// Answers a peer with the heights after the commits record `kept_after`.
    pub(super) fn response(
        &self,
        request: RecordsRequest,
        kept_after: u64,
    ) -> Result<RecordsResponse, ReadError> {
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut skip = usize::try_from(request.skip.get()).unwrap_or(usize::MAX);
        for commit in (kept_after.saturating_add(1)..=request.commit.get()).rev().take(RESPONSE_HEIGHTS_MAX) {
            if bytes >= RESPONSE_BYTES {
                break;
            }
            let records = self.records(commit, std::mem::take(&mut skip), RESPONSE_BYTES - bytes)?;
            if records.is_empty() {
                break;
            }
            for record in records {
                if bytes < RESPONSE_BYTES {
                    bytes += record.len();
                    page.push(Blob::truncated(record));
                }
            }
        }
        Ok(RecordsResponse {
            request,
            kept_after: Some(Count::new(kept_after)),
            records: List::truncated(page),
        })
    }
}
