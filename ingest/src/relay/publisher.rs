//! The state machine that publishes outbound records while this node is the publisher or its substitute.
//!
//! **Guarantees**: the publisher starts at the lowest height of which its own follower lacks a record, and sends
//! the records of each partition in order. A crash at any moment, or a second publisher, therefore causes
//! repeats but never a gap. Several heights are in flight at once, under three rules:
//!
//! - A record waits until the broker has acknowledged the commits record of its height. A consumer would
//!   otherwise drop the record as unproven.
//! - An epoch change is sent alone: it waits for all earlier records, and all later records wait for it.
//!   Removed validators stop publishing when they see the epoch change, and later commits records need it.
//! - The first record of each partition is sent alone. A broker checks the order of a producer's records only
//!   after it has accepted one of them.
//!
//! **Limits**: [`PENDING_BYTES_MAX`] bounds the memory, [`HEIGHTS_PER_STEP`] the duration of a step, and
//! [`HEIGHTS_AHEAD_MAX`] the lead over the node's [`Follower`](super::Follower), which reads the records back.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cybermesh_proto::Height;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_verify::{Partition, Topics};

/// The publisher loads no further height while 4 MiB are unacknowledged. That is a second of records at the
/// highest rate.
const PENDING_BYTES_MAX: usize = 4 * 1024 * 1024;
/// One step loads at most 16 heights. The caller's thread also verifies and reports, and a term ends without reports.
const HEIGHTS_PER_STEP: usize = 16;
/// The publisher stays within 1,024 heights of the first record that its follower lacks. Verifiers keep only the
/// newest proofs, so the record of a stuck partition must not fall far behind the commits records.
const HEIGHTS_AHEAD_MAX: u64 = 1024;
/// The greatest age of the newest certified block at which a node still trusts that it holds the term. The
/// limit grows with [`Term::stall_ms`], because an overloaded chain certifies every block later than this.
const FRESH_MS: u64 = 5000;
/// The first retry delay. The delay doubles with each failure, up to 3.2 s.
const BACKOFF_MS: u64 = 100;
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// The publisher term according to the newest certified state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Term {
    /// The term number, or 0 before the first term.
    pub number: u64,
    /// Whether this node publishes: as the term's publisher, as its substitute, or as a removed validator.
    pub ours: bool,
    /// The time of the newest certified block, in ms.
    pub certified_ms: u64,
    /// The time without progress that ends the term, in ms. The time doubles after each term without progress.
    pub stall_ms: u64,
}

/// An input to [`Publisher::step`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// A block was certified, or time has passed.
    Tick {
        /// The current term.
        term: Term,
        /// The last sequence number of each partition that this node's follower has accepted.
        seen: BTreeMap<Partition, u64>,
    },
    /// The broker has acknowledged the oldest unacknowledged record of each listed partition.
    Acknowledged(Vec<Partition>),
    /// A record was not written. The publisher backs off and starts over.
    Failed,
}

/// An action that the caller must perform for the publisher.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Send the records in this order. After a failure, no later record may reach the same partition.
    Send(Vec<OutboundRecord>),
    /// Give up the unacknowledged records, and report none of them any more.
    Abandon,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Idle,
    /// The publisher retries at this time, in ms.
    BackingOff(u64),
    /// This node lacks an unpublished record, so it lets its term stall. Later records would follow a gap.
    Abstaining,
    Publishing,
}

/// The records between the store and the broker's acknowledgement.
#[derive(Clone, Default, Debug)]
struct Pipeline {
    /// The last loaded sequence number of each partition.
    loaded: BTreeMap<Partition, u64>,
    /// The loaded records that are not sent yet, in the order of [`OutboxReader::records`].
    queue: VecDeque<OutboundRecord>,
    /// For each unacknowledged commits record, oldest first, the records that wait for it.
    behind_commits: VecDeque<Vec<OutboundRecord>>,
    /// The sizes of the sent and unacknowledged records, oldest first. No entry is empty.
    sent: BTreeMap<Partition, VecDeque<usize>>,
    /// The partitions in which the broker has acknowledged a record.
    opened: BTreeSet<Partition>,
    /// The records that count as sent, but wait for the first acknowledgement in their partition.
    behind_first: Vec<OutboundRecord>,
    /// The highest height that may be loaded without another look at the follower.
    horizon: Height,
    /// The size of all loaded and unacknowledged records.
    bytes: usize,
}

/// The publisher state machine of one node.
#[derive(Clone, Debug)]
pub struct Publisher {
    commits: Partition,
    epochs: Partition,
    stage: Stage,
    term: Term,
    /// The number of failures since the last complete write.
    failed: u32,
    /// The lowest height that is not loaded yet.
    next: Height,
    pipeline: Pipeline,
}

impl Publisher {
    /// Creates an idle publisher.
    #[must_use]
    pub fn new(topics: &Topics) -> Self {
        Self {
            commits: topics.commits(),
            epochs: topics.epochs(),
            stage: Stage::Idle,
            term: Term::default(),
            failed: 0,
            next: Height::ZERO,
            pipeline: Pipeline::default(),
        }
    }

    /// Returns whether loaded records wait for an acknowledgement, so that the caller should report it soon.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        let Pipeline { behind_commits, queue, behind_first, .. } = &self.pipeline;
        !behind_commits.is_empty() || !queue.is_empty() || !behind_first.is_empty()
    }

    /// Handles an input and returns the next effect, if any. `now_ms` is this node's wall clock.
    pub fn step(
        &mut self,
        now_ms: u64,
        input: Input,
        outbox: &dyn OutboxReader,
    ) -> Result<Option<Effect>, StoreReadError> {
        let result = match input {
            Input::Tick { term, seen } => self.on_tick(now_ms, term, seen, outbox),
            Input::Acknowledged(partitions) => Ok(self.on_acknowledged(partitions)),
            Input::Failed => {
                let pause = BACKOFF_MS << self.failed.min(BACKOFF_DOUBLINGS_MAX);
                self.failed = self.failed.saturating_add(1);
                self.stop(Stage::BackingOff(now_ms.saturating_add(pause)));
                Ok(Some(Effect::Abandon))
            }
        };
        match result {
            Err(StoreReadError::Pruned) => Ok(self.stop(Stage::Abstaining)),
            result => result,
        }
    }

    fn stop(&mut self, stage: Stage) -> Option<Effect> {
        self.stage = stage;
        let pipeline = std::mem::take(&mut self.pipeline);
        if pipeline.sent.is_empty() { None } else { Some(Effect::Abandon) }
    }

    fn on_tick(
        &mut self,
        now_ms: u64,
        term: Term,
        seen: BTreeMap<Partition, u64>,
        outbox: &dyn OutboxReader,
    ) -> Result<Option<Effect>, StoreReadError> {
        let is_newer = term.number > self.term.number;
        self.term = term;
        if !term.ours {
            self.failed = 0;
            return Ok(self.stop(Stage::Idle));
        }
        let is_due = match self.stage {
            Stage::Idle => true,
            // The new term ends the abstention even if the tick is too stale to begin the work.
            Stage::Abstaining if is_newer => {
                self.stage = Stage::Idle;
                true
            }
            Stage::Abstaining => false,
            // A deadline beyond the longest backoff means that the clock was set back.
            Stage::BackingOff(until) => {
                until <= now_ms || until > now_ms.saturating_add(BACKOFF_MS << BACKOFF_DOUBLINGS_MAX)
            }
            // A node may get the next term without having seen the terms between.
            Stage::Publishing if is_newer => return Ok(self.stop(Stage::Idle)),
            Stage::Publishing => false,
        };
        // A node that catches up would repeat the records of all its old terms.
        let is_fresh = now_ms.saturating_sub(term.certified_ms) <= FRESH_MS.max(term.stall_ms / 2);
        if is_due && is_fresh {
            self.next = first_unpublished(&seen, self.next, outbox)?;
            self.pipeline.loaded = seen.clone();
            self.stage = Stage::Publishing;
        }
        if self.stage != Stage::Publishing {
            return Ok(None);
        }
        self.load(&seen, outbox)?;
        Ok(self.send(Vec::new()))
    }

    fn on_acknowledged(&mut self, partitions: Vec<Partition>) -> Option<Effect> {
        let pipeline = &mut self.pipeline;
        let mut released = Vec::new();
        for partition in partitions {
            let Some(size) = pipeline.sent.get_mut(&partition).and_then(VecDeque::pop_front) else {
                continue;
            };
            pipeline.bytes = pipeline.bytes.saturating_sub(size);
            pipeline.opened.insert(partition);
            if partition == self.commits {
                released.extend(pipeline.behind_commits.pop_front().unwrap_or_default());
            }
        }
        pipeline.sent.retain(|_, sizes| !sizes.is_empty());
        if pipeline.bytes == 0 {
            self.failed = 0;
        }
        self.send(released)
    }

    /// Queues the unpublished records of the next certified heights.
    fn load(
        &mut self,
        seen: &BTreeMap<Partition, u64>,
        outbox: &dyn OutboxReader,
    ) -> Result<(), StoreReadError> {
        let pipeline = &mut self.pipeline;
        for _ in 0..HEIGHTS_PER_STEP {
            if pipeline.bytes >= PENDING_BYTES_MAX {
                break;
            }
            let Some(height) = outbox.next_height(self.next)? else { break };
            if height > pipeline.horizon {
                let lacking = first_unpublished(seen, height, outbox)?;
                pipeline.horizon = Height::new(lacking.get().saturating_add(HEIGHTS_AHEAD_MAX));
            }
            if height > pipeline.horizon {
                break;
            }
            for record in outbox.records(height)? {
                let last = pipeline.loaded.entry(record.partition).or_default();
                if record.seq > *last {
                    *last = record.seq;
                    pipeline.bytes = pipeline.bytes.saturating_add(record.size());
                    pipeline.queue.push_back(record);
                }
            }
            self.next = height.next();
        }
        Ok(())
    }

    /// Sends the `released` records, and the queued records that need not wait.
    fn send(&mut self, released: Vec<OutboundRecord>) -> Option<Effect> {
        let pipeline = &mut self.pipeline;
        let mut records = released;
        while let Some(record) = pipeline.queue.pop_front() {
            let is_epoch_change = record.partition == self.epochs;
            let is_alone = records.is_empty() && pipeline.sent.is_empty();
            if (is_epoch_change && !is_alone) || pipeline.sent.contains_key(&self.epochs) {
                pipeline.queue.push_front(record);
                break;
            }
            if is_epoch_change {
                records.push(record);
                break;
            } else if record.partition == self.commits {
                pipeline.behind_commits.push_back(Vec::new());
                records.push(record);
            } else if let Some(behind_commits) = pipeline.behind_commits.back_mut()
                && !planted(Fault::RecordBeforeProof)
            {
                behind_commits.push(record);
            } else {
                records.push(record);
            }
        }
        let ready = pipeline.hand_over(records);
        if ready.is_empty() { None } else { Some(Effect::Send(ready)) }
    }
}

impl Pipeline {
    /// Counts the records as sent. Returns these and earlier records, unless they wait behind a first record.
    fn hand_over(&mut self, records: Vec<OutboundRecord>) -> Vec<OutboundRecord> {
        let opened = &self.opened;
        let mut ready: Vec<_> =
            self.behind_first.extract_if(.., |one| opened.contains(&one.partition)).collect();
        for record in records {
            let sizes = self.sent.entry(record.partition).or_default();
            sizes.push_back(record.size());
            if sizes.len() == 1 || opened.contains(&record.partition) {
                ready.push(record);
            } else {
                self.behind_first.push(record);
            }
        }
        ready
    }
}

/// Returns the first height with a record after `seen`, or else the height after the last seen record. The
/// search uses sequence numbers, because the chain may be long and its first heights may be pruned.
fn first_unpublished(
    seen: &BTreeMap<Partition, u64>,
    known: Height,
    outbox: &dyn OutboxReader,
) -> Result<Height, StoreReadError> {
    let mut missing = None;
    let mut after = known;
    for (partition, end) in seen {
        if let Some(height) = outbox.height_of(*partition, end.saturating_add(1))? {
            missing = Some(missing.map_or(height, |first: Height| first.min(height)));
        } else if *end > 0 {
            match outbox.height_of(*partition, *end) {
                Ok(Some(height)) => after = after.max(height.next()),
                Ok(None) | Err(StoreReadError::Pruned) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(missing.unwrap_or(after))
}

/// The node's stores could not be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreReadError {
    /// A store has failed.
    #[error("the stores cannot be read: {0}")]
    Fault(String),
    /// A checksum has failed, so the node needs a new store.
    #[error("a store is damaged: {cause}")]
    Damaged {
        /// Whether the damage is in the payload store, and not in the state store.
        in_payload: bool,
        /// The store's own error.
        cause: String,
    },
    /// The node has pruned the data, or began with a newer snapshot.
    #[error("this node does not keep the data")]
    Pruned,
}

/// A record to be written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OutboundRecord {
    /// The target partition.
    pub partition: Partition,
    /// The record's sequence number within the partition.
    pub seq: u64,
    /// The Kafka key, which is empty for commits and epochs.
    pub key: Vec<u8>,
    /// The Kafka value.
    pub value: Vec<u8>,
    /// The Kafka header `traceparent`, if the record belongs to a traced event.
    pub traceparent: Option<String>,
}

impl OutboundRecord {
    const fn size(&self) -> usize {
        self.key.len().saturating_add(self.value.len())
    }
}

/// Read access to the outbound records of certified heights. A node never prunes an unconfirmed record,
/// but lacks the records from before its snapshot.
pub trait OutboxReader {
    /// Returns the first certified height at or above `from` that has outbound records.
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError>;

    /// Returns the records of a height in publishing order: the epoch changes before that height, the commits
    /// record, the other records by sequence number, and the epoch change that the height causes. Published
    /// epoch changes may be left out.
    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError>;

    /// Returns the certified height that contains this record, or `None` if no such height exists yet. A
    /// record that the node does not keep gives [`StoreReadError::Pruned`].
    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError>;

    /// Returns the sequence number of a height's commits record and its decision, or `None` if
    /// the height is not certified. For a height below the oldest state, the number may be higher.
    fn decision(&self, height: Height) -> Result<Option<(u64, Decision)>, StoreReadError>;
}
