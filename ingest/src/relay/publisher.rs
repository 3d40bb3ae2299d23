//! The state machine that publishes outbound records while this node holds the publisher term.
//!
//! ```text
//!          own term, node up to date
//!   Idle ───────────────────────────▶ Fencing ─▶ Scanning ─▶ Waiting ◀─▶ Publishing
//!    ▲                                   ▲                                   │
//!    └── another node's term             └──────── BackingOff ◀── failure ───┘
//! ```
//!
//! **Guarantees**: the publisher first fences all other writers, then scans the topics, and continues where
//! they end. A crash at any moment therefore causes neither a gap nor a duplicate. One transaction contains
//! all records of a height, so a record never appears without its proof.
//!
//! A Byzantine node could fence the publisher forever. After being fenced more than [`FENCED_MAX`] times in
//! one term, the publisher writes without transactions. Consumers then rely on sequence numbers and proofs
//! alone.

use std::collections::BTreeMap;

use cybermesh_proto::Height;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_verify::Partition;

/// The size limit of a transaction, unless a single height is larger. Under load, several heights share the
/// cost of one commit.
const TRANSACTION_BYTES: usize = 4 * 1024 * 1024;
/// The maximum number of heights in the first transaction; the limit doubles with each transaction. Loading a
/// large backlog at once could take so long that every publisher loses its term before it writes.
const INITIAL_HEIGHTS: usize = 16;
/// The greatest age of the newest certified block at which a node still trusts that it holds the term. The
/// limit grows with [`Term::stall_ms`], because an overloaded chain certifies every block later than this.
const FRESH_MS: u64 = 5000;
/// The number of fencings without a successful write that one term tolerates. An honest former publisher
/// fences at most once when it resumes from a pause.
const FENCED_MAX: u32 = 8;
/// The first retry delay. The delay doubles with each failure, up to 3.2 s.
const BACKOFF_MS: u64 = 100;
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

/// The publisher term according to the newest certified state. One validator publishes in each term.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Term {
    /// The term number, or 0 before the first term.
    pub number: u64,
    /// Whether this node is the term's publisher.
    pub ours: bool,
    /// The time of the newest certified block, in ms.
    pub certified_ms: u64,
    /// The time without progress that ends the term, in ms. The time doubles after each term without progress.
    pub stall_ms: u64,
}

/// The reason why a write failed or has an unknown result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PublishError {
    /// Another producer has fenced this node.
    Fenced,
    /// Any other failure, such as an unreachable broker or an aborted transaction.
    Other,
}

/// An input to [`Publisher::step`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Input {
    /// A block was certified, or time has passed.
    Term(Term),
    /// This node has fenced all other writers.
    FenceAcquired,
    /// The scan is complete. The map contains the last valid sequence number of each partition.
    Scanned(BTreeMap<Partition, u64>),
    /// The records have been written.
    Published,
    /// The last effect failed or has an unknown result. The publisher backs off and starts over.
    Failed(PublishError),
}

/// An action that the caller must perform for the publisher.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Fence all other writers.
    Fence,
    /// Read all outbound topics to their current ends.
    Scan,
    /// Write records.
    Publish {
        /// The records, in the order in which to write them.
        records: Vec<OutboundRecord>,
        /// Whether to use a transaction. The flag is false after repeated fencing.
        transaction: bool,
    },
    /// Drop the Kafka producer, because this node writes no more in this term.
    Release,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Idle,
    /// The publisher retries at this time, in ms.
    BackingOff(u64),
    /// This node lacks an unpublished record, so it lets its term stall. Later records would follow a gap,
    /// and a retry would fence a removed validator that has the record.
    Abstaining,
    Fencing,
    Scanning,
    /// The publisher waits for a certified height with unpublished records.
    Waiting,
    /// The publisher is writing the records up to this height.
    Publishing(Height),
}

/// The publisher state machine of one node.
#[derive(Clone, Debug)]
pub struct Publisher {
    stage: Stage,
    term: Term,
    failed: u32,
    fenced: u32,
    last_seqs: BTreeMap<Partition, u64>,
    next: Height,
    /// The maximum number of heights in the next transaction.
    heights: usize,
}

impl Default for Publisher {
    fn default() -> Self {
        let term = Term::default();
        let last_seqs = BTreeMap::new();
        Self {
            stage: Stage::Idle,
            term,
            failed: 0,
            fenced: 0,
            last_seqs,
            next: Height::ZERO,
            heights: INITIAL_HEIGHTS,
        }
    }
}

impl Publisher {
    /// Handles an input and returns the next effect, if any. `now_ms` is this node's wall clock.
    pub fn step(
        &mut self,
        now_ms: u64,
        input: Input,
        outbox: &dyn OutboxReader,
    ) -> Result<Option<Effect>, StoreReadError> {
        match self.handle(now_ms, input, outbox) {
            Err(StoreReadError::Pruned) => {
                self.stage = Stage::Abstaining;
                Ok(Some(Effect::Release))
            }
            result => result,
        }
    }

    fn handle(
        &mut self,
        now_ms: u64,
        input: Input,
        outbox: &dyn OutboxReader,
    ) -> Result<Option<Effect>, StoreReadError> {
        match input {
            Input::Term(term) => return self.on_term(now_ms, term, outbox),
            Input::FenceAcquired if self.stage == Stage::Fencing && planted(Fault::ScanBeforeFence) => {
                self.stage = Stage::Waiting;
            }
            Input::FenceAcquired if self.stage == Stage::Fencing => return Ok(Some(self.start_scan())),
            Input::Scanned(last_seqs) if self.stage == Stage::Scanning => {
                self.last_seqs = last_seqs;
                self.next = self.first_unpublished(outbox)?;
                self.stage = Stage::Waiting;
                self.heights = INITIAL_HEIGHTS;
                if planted(Fault::ScanBeforeFence) {
                    self.stage = Stage::Fencing;
                    return Ok(Some(Effect::Fence));
                }
            }
            Input::Published => {
                if let Stage::Publishing(reached) = self.stage {
                    self.next = reached.next();
                    self.stage = Stage::Waiting;
                    self.failed = 0;
                    self.heights = self.heights.saturating_mul(2);
                    if self.fenced <= FENCED_MAX {
                        self.fenced = 0;
                    }
                }
            }
            Input::Failed(why) if self.stage != Stage::Idle => {
                let pause = BACKOFF_MS << self.failed.min(BACKOFF_DOUBLINGS_MAX);
                self.failed = self.failed.saturating_add(1);
                self.fenced = self.fenced.saturating_add((why == PublishError::Fenced).into());
                self.stage = Stage::BackingOff(now_ms.saturating_add(pause));
            }
            _ => {}
        }
        self.publish(outbox)
    }

    fn on_term(
        &mut self,
        now_ms: u64,
        term: Term,
        outbox: &dyn OutboxReader,
    ) -> Result<Option<Effect>, StoreReadError> {
        let newer = term.number > self.term.number;
        self.term = term;
        if newer {
            self.failed = 0;
            self.fenced = 0;
        }
        let was_idle = self.stage == Stage::Idle;
        if !term.ours {
            self.stage = Stage::Idle;
            return Ok(if was_idle { None } else { Some(Effect::Release) });
        }
        let due = match self.stage {
            Stage::Idle => true,
            Stage::Abstaining => newer,
            // A deadline beyond the longest backoff means that the clock was set back.
            Stage::BackingOff(until) => {
                until <= now_ms || until > now_ms.saturating_add(BACKOFF_MS << BACKOFF_DOUBLINGS_MAX)
            }
            _ => false,
        };
        // A node with stale state would fence the publisher of a newer term.
        let fresh = now_ms.saturating_sub(term.certified_ms) <= FRESH_MS.max(term.stall_ms / 2);
        if due && fresh {
            if self.fenced > FENCED_MAX || planted(Fault::ScanBeforeFence) {
                return Ok(Some(self.start_scan()));
            }
            self.stage = Stage::Fencing;
            return Ok(Some(Effect::Fence));
        }
        self.publish(outbox)
    }

    fn start_scan(&mut self) -> Effect {
        self.stage = Stage::Scanning;
        Effect::Scan
    }

    /// Returns the first height with an unpublished record, or else the height after the last published one.
    /// The search uses sequence numbers, because the chain may be long and its first heights may be pruned.
    fn first_unpublished(&self, outbox: &dyn OutboxReader) -> Result<Height, StoreReadError> {
        let mut missing = None;
        let mut after = self.next;
        for (partition, end) in &self.last_seqs {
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

    fn publish(&mut self, outbox: &dyn OutboxReader) -> Result<Option<Effect>, StoreReadError> {
        if self.stage != Stage::Waiting {
            return Ok(None);
        }
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut reached = None;
        for _ in 0..self.heights {
            let Some(height) = outbox.next_height(reached.map_or(self.next, Height::next))? else { break };
            let missing: Vec<_> =
                outbox.records(height)?.into_iter().filter(|record| self.is_unpublished(record)).collect();
            let lengths = missing.iter().flat_map(|record| [record.key.len(), record.value.len()]);
            bytes = lengths.fold(bytes, usize::saturating_add);
            if bytes > TRANSACTION_BYTES && reached.is_some() {
                break;
            }
            // A failed write is followed by a scan, which resets these numbers.
            self.last_seqs.extend(missing.iter().map(|record| (record.partition, record.seq)));
            records.extend(missing);
            reached = Some(height);
        }
        let Some(reached) = reached else { return Ok(None) };
        if records.is_empty() {
            self.next = reached.next();
            self.heights = self.heights.saturating_mul(2);
            return Ok(None);
        }
        self.stage = Stage::Publishing(reached);
        Ok(Some(Effect::Publish { records, transaction: self.fenced <= FENCED_MAX }))
    }

    fn is_unpublished(&self, record: &OutboundRecord) -> bool {
        self.last_seqs.get(&record.partition).is_none_or(|end| record.seq > *end)
    }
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
}

/// Read access to the outbound records of certified heights. A node never prunes an unconfirmed record,
/// but lacks the records from before its snapshot.
pub trait OutboxReader {
    /// Returns the first certified height at or above `from` that has outbound records.
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError>;

    /// Returns the records of a height in publishing order: the epoch changes up to that height, the
    /// commits record, then the other records by sequence number. Published epoch changes may be left out.
    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError>;

    /// Returns the certified height that contains this record, or `None` if no such height exists yet. A
    /// record that the node does not keep gives [`StoreReadError::Pruned`].
    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError>;
}
