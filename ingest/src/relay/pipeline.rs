//! Loads the missing records from the node, and releases them in an order that every consumer accepts.
//!
//! - A record waits until its proof is present or acknowledged. A commits record needs the change into its epoch, and
//!   the other records need the commits record of their height.
//! - The first record of each partition is sent alone ([`Track::is_open`]).
//! - Commits records stay within [`HEIGHTS_AHEAD_MAX`] of the oldest missing record.

use std::collections::{BTreeMap, VecDeque};

use cybermesh_proto::commits::encode_value;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{Epoch, Height};
use cybermesh_verify::{Partition, Topics};

use super::outbox::{HeightRecords, OutboundRecord, OutboxReader, StoreReadError, if_kept};
use super::track::Track;

/// The bridge loads no further page while 4 MiB are unacknowledged. That is a second of records at the highest rate.
const PENDING_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Verifiers keep only the newest proofs, so the record of a stuck partition must not fall far behind the commits records.
const HEIGHTS_AHEAD_MAX: u64 = 1024;

/// The state of each partition.
pub(super) type Tracks = BTreeMap<Partition, Track>;

/// A loaded record.
struct Queued {
    record: OutboundRecord,
    height: Height,
    /// The partition and number of the record's proof.
    proof: Option<(Partition, u64)>,
}

/// The records between the node and the producer.
pub(super) struct Pipeline {
    commits: Partition,
    epochs: Partition,
    /// The unsent records of each partition, without gaps. No queue is empty.
    queues: BTreeMap<Partition, VecDeque<Queued>>,
    queued_bytes: usize,
    /// The lowest height that is not loaded yet, if it is known.
    next: Option<Height>,
    /// The number and height of the record that was last looked up in each partition.
    located: BTreeMap<Partition, (u64, Height)>,
    /// The node lacks the records up to this height.
    pub(super) floor: Height,
}

impl Pipeline {
    pub(super) const fn new(topics: &Topics) -> Self {
        Self {
            commits: topics.commits(),
            epochs: topics.epochs(),
            queues: BTreeMap::new(),
            queued_bytes: 0,
            next: None,
            located: BTreeMap::new(),
            floor: Height::ZERO,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Drops the loaded records. The next load begins at the first record that is not sent.
    pub(super) fn clear(&mut self) {
        self.queues.clear();
        (self.queued_bytes, self.next) = (0, None);
    }

    /// Loads one epoch change and one page of heights, if records are missing and the memory allows it.
    pub(super) fn load(&mut self, tracks: &Tracks, outbox: &dyn OutboxReader) -> Result<(), StoreReadError> {
        let mut unloaded = Vec::new();
        let mut bytes = 0_usize;
        for (&partition, track) in tracks {
            while self.front(partition).is_some_and(|queued| queued.record.seq <= track.sent()) {
                self.pop(partition);
            }
            bytes = bytes.saturating_add(track.unreported_bytes());
            let loaded = self.loaded(partition, track);
            if loaded >= track.head || track.lacks() {
                continue;
            }
            if partition != self.epochs {
                unloaded.push((partition, loaded.saturating_add(1)));
            } else if let Some(change) = outbox.epoch_change(Epoch::new(loaded))? {
                let (seq, value) = (loaded.saturating_add(1), encode_value(&change));
                let record = OutboundRecord { partition, seq, key: Vec::new(), value, traceparent: None };
                self.push(Queued { record, height: change.decision.height, proof: None });
            }
        }
        if unloaded.is_empty() || bytes.saturating_add(self.queued_bytes) >= PENDING_BYTES_MAX {
            return Ok(());
        }
        if self.next.is_none() {
            let heights = unloaded.into_iter().map(|(partition, seq)| self.locate(partition, seq, outbox));
            self.next = heights.collect::<Result<Vec<_>, _>>()?.into_iter().flatten().min();
        }
        let Some(from) = self.next.take() else { return Ok(()) };
        let page = if_kept(outbox.records(from).map(Some))?.unwrap_or_default();
        self.next = page.last().map(|last| last.height.next());
        page.into_iter().for_each(|height| self.queue_height(height, tracks));
        Ok(())
    }

    fn queue_height(&mut self, HeightRecords { height, epoch, records }: HeightRecords, tracks: &Tracks) {
        let commits_seq = records.first().map_or(0, |record| record.seq);
        for record in records {
            let Some(track) = tracks.get(&record.partition) else { continue };
            let next = self.loaded(record.partition, track).saturating_add(1);
            if record.seq == next {
                let is_commits = record.partition == self.commits;
                let proof = if is_commits { (self.epochs, epoch.get()) } else { (self.commits, commits_seq) };
                self.push(Queued { record, height, proof: Some(proof) });
            } else if record.seq > next && !track.lacks() {
                // The node has just pruned records, so the next load searches anew.
                self.next = None;
            }
        }
    }

    /// Returns the partitions with loaded records: first those of the proofs, then the others by the age of the record.
    pub(super) fn partitions(&self) -> Vec<Partition> {
        let mut partitions: Vec<_> = self.queues.keys().copied().collect();
        partitions.sort_by_key(|&partition| {
            (
                partition != self.epochs,
                partition != self.commits,
                self.front(partition).map(|queued| queued.height),
            )
        });
        partitions
    }

    /// Takes the next record of a partition and counts it as sent, unless the record must wait.
    pub(super) fn take(
        &mut self,
        partition: Partition,
        tracks: &mut Tracks,
        now_ms: u64,
        outbox: &dyn OutboxReader,
    ) -> Result<Option<OutboundRecord>, StoreReadError> {
        let Some(&Queued { height, proof, .. }) = self.front(partition) else { return Ok(None) };
        let is_proven = proof.is_none_or(|(partition, seq)| {
            tracks.get(&partition).is_some_and(|track| track.acknowledged() >= seq)
        });
        if !(is_proven || planted(Fault::RecordBeforeProof))
            || !tracks.get(&partition).is_some_and(|track| track.is_open(now_ms))
            || (partition == self.commits && self.is_too_far_ahead(height, tracks, outbox)?)
        {
            return Ok(None);
        }
        let record = self.pop(partition);
        if let (Some(record), Some(track)) = (&record, tracks.get_mut(&partition)) {
            track.on_sent(record, now_ms);
        }
        Ok(record)
    }

    fn is_too_far_ahead(
        &mut self,
        height: Height,
        tracks: &Tracks,
        outbox: &dyn OutboxReader,
    ) -> Result<bool, StoreReadError> {
        let lowest = Height::new(height.get().saturating_sub(HEIGHTS_AHEAD_MAX));
        for (&partition, track) in tracks {
            let seq = track.done().saturating_add(1);
            // The height of an earlier record is a lower bound, which saves most calls to the node.
            let is_near = |&(earlier, at): &(u64, Height)| earlier <= seq && at >= lowest;
            if seq > track.head
                || partition == self.epochs
                || self.located.get(&partition).is_some_and(is_near)
            {
                continue;
            }
            let missing = if seq <= track.floor { None } else { self.locate(partition, seq, outbox)? };
            if missing.unwrap_or(self.floor) < lowest {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the time at which the oldest missing record was decided, in ms.
    pub(super) fn oldest_missing_ms(
        &mut self,
        tracks: &Tracks,
        outbox: &dyn OutboxReader,
    ) -> Result<Option<u64>, StoreReadError> {
        let mut heights = Vec::new();
        for (&partition, track) in tracks {
            if track.is_missing() && partition != self.epochs {
                heights.extend(self.locate(partition, track.done().saturating_add(1), outbox)?);
            }
        }
        let Some(height) = heights.into_iter().min() else { return Ok(None) };
        Ok(if_kept(outbox.decision(height))?.map(|(_, decision)| decision.time_us.get() / 1000))
    }

    /// Returns the height of a record, or `None` if the node lacks it.
    fn locate(
        &mut self,
        partition: Partition,
        seq: u64,
        outbox: &dyn OutboxReader,
    ) -> Result<Option<Height>, StoreReadError> {
        if let Some(&(located, height)) = self.located.get(&partition)
            && located == seq
        {
            return Ok(Some(height));
        }
        let height = if_kept(outbox.height_of(partition, seq))?;
        self.located.extend(height.map(|height| (partition, (seq, height))));
        Ok(height)
    }

    fn loaded(&self, partition: Partition, track: &Track) -> u64 {
        self.queues.get(&partition).and_then(VecDeque::back).map_or(track.sent(), |queued| queued.record.seq)
    }

    fn front(&self, partition: Partition) -> Option<&Queued> {
        self.queues.get(&partition)?.front()
    }

    fn push(&mut self, queued: Queued) {
        self.queued_bytes = self.queued_bytes.saturating_add(queued.record.size());
        self.queues.entry(queued.record.partition).or_default().push_back(queued);
    }

    fn pop(&mut self, partition: Partition) -> Option<OutboundRecord> {
        let queue = self.queues.get_mut(&partition)?;
        let record = queue.pop_front()?.record;
        if queue.is_empty() {
            self.queues.remove(&partition);
        }
        self.queued_bytes = self.queued_bytes.saturating_sub(record.size());
        Some(record)
    }
}
