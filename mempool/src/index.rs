//! The index of known batches, which serves proposals and votes and detects equivocation.
//!
//! ```text
//!  checked ────────────▶ Open ── ordered or too old ─▶ Closed ─────▶ evicted
//!  push declined, or epoch over ─────────────────────▶ HeaderOnly ─▶ evicted
//! ```
//!
//! **Evidence (R11).** The index keeps signed headers and evicts them in order of arrival, not by number. An
//! open batch is never evicted, so a flood of high numbers cannot hide a second batch with its number.
//!
//! **Pinning.** A batch that a live block names is neither closed for its age nor evicted, because a vote may
//! rely on it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cybermesh_proto::consensus::{BatchHeader, BatchRef, Evidence, Pair, Signed};
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::{BatchId, BatchSeq, BlockId, Epoch, Height, ValidatorIndex};

use crate::checked::CheckedBatch;
use crate::rules::fresh_until;

/// An author has at most 576 open batches: its window of 64 pushes, plus one full block that a leader named.
const OPEN_MAX: usize = 64 + cybermesh_proto::limits::BLOCK_BATCHES_MAX;
/// The index keeps 128 closed or header-only batches per author, twice the push window. Each entry takes 4 KB
/// with hybrid signatures.
const CLOSED_MAX: usize = 128;

/// The uses for which a known batch qualifies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Status {
    /// The batch is available, and this node may propose it.
    Open,
    /// The batch is available for votes, but this node no longer proposes it.
    Closed,
    /// The batch is not available, and its verified header serves only as evidence.
    HeaderOnly,
}

/// A batch in the index.
#[derive(Clone, Debug)]
pub(crate) struct IndexEntry {
    pub(crate) signed: Signed<BatchHeader>,
    /// Whether a node with a low disk still orders the batch.
    pub(crate) may_use_reserve: bool,
    /// Whether the batch has a critical event.
    pub(crate) critical: bool,
    pub(crate) status: Status,
    arrival: u64,
}

/// The open batches in order of arrival, with the count and bytes of each author.
#[derive(Clone, Debug, Default)]
struct Open {
    order: BTreeMap<u64, BatchId>,
    windows: BTreeMap<ValidatorIndex, (usize, u64)>,
}

impl Open {
    fn put(&mut self, id: BatchId, entry: &IndexEntry) {
        self.order.insert(entry.arrival, id);
        let (count, bytes) = self.windows.entry(entry.signed.author).or_default();
        *count = count.saturating_add(1);
        *bytes = bytes.saturating_add(entry.header().bytes.get());
    }

    fn take(&mut self, entry: &IndexEntry) {
        if self.order.remove(&entry.arrival).is_some()
            && let Some((count, bytes)) = self.windows.get_mut(&entry.signed.author)
        {
            *count = count.saturating_sub(1);
            *bytes = bytes.saturating_sub(entry.header().bytes.get());
        }
    }
}

/// The batches that this node knows.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchIndex {
    batches: BTreeMap<BatchId, IndexEntry>,
    open: Open,
    /// The first batch seen with each batch number.
    numbers: BTreeMap<(Epoch, ValidatorIndex, BatchSeq), BatchId>,
    /// The closed and header-only batches of each author, oldest first.
    closed: BTreeMap<ValidatorIndex, VecDeque<BatchId>>,
    /// The batches that each live block names.
    pinned: BTreeMap<BlockId, (Height, Vec<BatchId>)>,
    arrivals: u64,
}

impl IndexEntry {
    pub(crate) const fn header(&self) -> &BatchHeader {
        &self.signed.statement
    }

    pub(crate) const fn is_available(&self) -> bool {
        matches!(self.status, Status::Open | Status::Closed)
    }
}

impl BatchIndex {
    /// Inserts a batch or upgrades its header-only entry. Returns evidence if the author has used the number
    /// before.
    pub(crate) fn put(
        &mut self,
        signed: Signed<BatchHeader>,
        checked: Option<&CheckedBatch>,
        status: Status,
    ) -> Option<Evidence> {
        let id = signed.statement.id();
        let author = signed.author;
        if self.get(&id).is_some_and(|entry| entry.is_available() || status == Status::HeaderOnly) {
            return None;
        }

        let evidence = self.find_equivocation(id, &signed);
        self.forget(&id);
        self.arrivals = self.arrivals.saturating_add(1);
        let slot = (signed.statement.epoch, author, signed.statement.batch_seq);
        self.numbers.entry(slot).or_insert(id);

        let may_use_reserve = checked.is_some_and(CheckedBatch::may_use_reserve);
        let critical = checked.is_some_and(CheckedBatch::has_critical);
        let entry = IndexEntry { signed, may_use_reserve, critical, status, arrival: self.arrivals };
        if status == Status::Open {
            self.open.put(id, &entry);
        }

        self.batches.insert(id, entry);
        if status == Status::Open {
            self.enforce_open_limit(author);
        } else {
            self.push_closed(author, id);
        }
        evidence
    }

    fn find_equivocation(&self, id: BatchId, signed: &Signed<BatchHeader>) -> Option<Evidence> {
        let header = &signed.statement;
        let first = self.numbers.get(&(header.epoch, signed.author, header.batch_seq))?;
        let other = self.batches.get(first).filter(|_| *first != id)?;
        Some(Evidence::Batches(Pair::new(other.signed.clone(), signed.clone())))
    }

    /// Records a closed or header-only batch, and evicts the author's oldest if there are too many.
    fn push_closed(&mut self, author: ValidatorIndex, id: BatchId) {
        self.closed.entry(author).or_default().push_back(id);
        // A pinned batch moves to the back of the queue instead, so the queue can exceed its limit. The second
        // round shrinks the queue again.
        for _ in 0..2 {
            let closed = self.closed.entry(author).or_default();
            if closed.len() <= CLOSED_MAX {
                return;
            }
            let Some(oldest) = closed.pop_front() else { return };
            if self.is_pinned(&oldest) {
                self.closed.entry(author).or_default().push_back(oldest);
            } else {
                self.forget(&oldest);
            }
        }
    }

    fn forget(&mut self, id: &BatchId) {
        let Some(entry) = self.batches.remove(id) else { return };
        self.open.take(&entry);
        let header = entry.header();
        let slot = (header.epoch, entry.signed.author, header.batch_seq);
        if self.numbers.get(&slot) == Some(id) {
            self.numbers.remove(&slot);
        }
        if let Some(closed) = self.closed.get_mut(&entry.signed.author) {
            closed.retain(|other| other != id);
        }
    }

    /// Closes an author's oldest unpinned batch if the author has too many open batches. Only batches fetched
    /// for blocks can exceed the limit.
    fn enforce_open_limit(&mut self, author: ValidatorIndex) {
        if self.window(author).0 <= OPEN_MAX {
            return;
        }
        let of_author = self.open().filter(|(_, entry)| entry.signed.author == author);
        let oldest = of_author.map(|(id, _)| id).find(|id| !self.is_pinned(id));
        oldest.into_iter().for_each(|id| self.close(&id));
    }

    /// Stops proposing a batch.
    pub(crate) fn close(&mut self, id: &BatchId) {
        let Some(entry) = self.batches.get_mut(id).filter(|entry| entry.status == Status::Open) else {
            return;
        };
        entry.status = Status::Closed;
        let author = entry.signed.author;
        self.open.take(entry);
        self.push_closed(author, *id);
    }

    /// Closes the batches that no leader may name above this height.
    pub(crate) fn close_stale(&mut self, limits: &Limits, applied: Height) {
        let stale = |entry: &IndexEntry| fresh_until(limits, entry.header().reg) <= applied;
        let stale = self.open().filter(|(id, entry)| stale(entry) && !self.is_pinned(id));
        let stale: Vec<_> = stale.map(|(id, _)| id).collect();
        stale.iter().for_each(|id| self.close(id));
    }

    /// Begins an epoch. Batches of older epochs become unavailable, but the headers of the previous epoch
    /// remain as evidence.
    pub(crate) fn enter(&mut self, epoch: Epoch) {
        self.pinned.clear();
        let old = self.batches.iter_mut().filter(|(_, entry)| entry.header().epoch < epoch);
        let mut header_only = Vec::new();
        let mut gone = Vec::new();
        for (id, entry) in old {
            if entry.header().epoch.next() < epoch {
                gone.push(*id);
            } else if entry.status == Status::Open {
                header_only.push((entry.signed.author, *id));
            }
            self.open.take(entry);
            entry.status = Status::HeaderOnly;
        }

        gone.iter().for_each(|id| self.forget(id));
        header_only.into_iter().for_each(|(author, id)| self.push_closed(author, id));
    }

    /// Pins the batches of a live block.
    pub(crate) fn pin(&mut self, block: BlockId, height: Height, batches: &[BatchRef]) {
        self.pinned.insert(block, (height, batches.iter().map(|batch| batch.id).collect()));
    }

    /// Removes the pins of abandoned blocks.
    pub(crate) fn release(&mut self, blocks: &[BlockId]) {
        blocks.iter().for_each(|block| drop(self.pinned.remove(block)));
    }

    /// Removes the pins of all blocks at or below an applied height.
    pub(crate) fn release_up_to(&mut self, applied: Height) {
        self.pinned.retain(|_, (height, _)| *height > applied);
    }

    pub(crate) fn is_pinned(&self, id: &BatchId) -> bool {
        self.pinned.values().any(|(_, batches)| batches.contains(id))
    }

    pub(crate) fn get(&self, id: &BatchId) -> Option<&IndexEntry> {
        self.batches.get(id)
    }

    /// Returns the open batches, oldest first.
    pub(crate) fn open(&self) -> impl Iterator<Item = (BatchId, &IndexEntry)> {
        self.open.order.values().filter_map(|id| Some((*id, self.batches.get(id)?)))
    }

    /// Returns the count and bytes of an author's open batches.
    pub(crate) fn window(&self, author: ValidatorIndex) -> (usize, u64) {
        self.open.windows.get(&author).copied().unwrap_or_default()
    }
}

/// A bounded set of IDs that evicts the oldest.
#[derive(Clone, Debug)]
pub(crate) struct RecentIds<T> {
    max: usize,
    order: VecDeque<T>,
    names: BTreeSet<T>,
}

impl<T: Ord + Copy> RecentIds<T> {
    pub(crate) const fn new(max: usize) -> Self {
        Self { max, order: VecDeque::new(), names: BTreeSet::new() }
    }

    pub(crate) fn insert(&mut self, name: T) {
        if !self.names.insert(name) {
            return;
        }
        // One ID beyond the limit would double the queue's memory.
        if self.order.len() >= self.max
            && let Some(oldest) = self.order.pop_front()
        {
            self.names.remove(&oldest);
        }
        self.order.push_back(name);
    }

    pub(crate) fn contains(&self, name: &T) -> bool {
        self.names.contains(name)
    }
}
