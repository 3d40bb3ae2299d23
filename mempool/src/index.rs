//! The index of known batches, which serves proposals and votes and detects equivocation.
//!
//! ```text
//!  checked ────────────▶ Open ── ordered or too old ─▶ Closed ─────▶ evicted
//!  push declined, or epoch over ─────────────────────▶ HeaderOnly ─▶ evicted
//! ```
//!
//! **Evidence (R11).** The index keeps signed headers and evicts them in order of arrival, not by
//! number. An open batch is never evicted, so a flood of high numbers cannot hide a second batch
//! with its number.
//!
//! **Pinning.** A batch that a live block names is neither closed for its age nor evicted, because
//! a vote may rely on it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cybermesh_proto::consensus::{BatchHeader, BatchRef, Evidence, Pair, Signed};
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::{BatchId, BatchSeq, BlockId, Epoch, Height, ValidatorIndex};

use crate::checked::CheckedBatch;
use crate::rules::fresh_until;

/// An author has at most 576 open batches: its window of 64 pushes, plus one full block that a
/// leader named.
const OPEN_MAX: usize = 64 + cybermesh_proto::limits::BLOCK_BATCHES_MAX;
/// The index keeps 128 closed or header-only batches per author, twice the push window. Each entry
/// takes 4 KB with hybrid signatures.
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
    pub(crate) has_critical: bool,
    pub(crate) status: Status,
    /// The position of the batch in the order of arrival.
    arrival: u64,
}

/// The number and the bytes of one author's open batches.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OpenTotal {
    pub(crate) batches: usize,
    pub(crate) bytes: u64,
}

/// The open batches in order of arrival, with the total of each author.
#[derive(Clone, Debug, Default)]
struct OpenBatches {
    by_arrival: BTreeMap<u64, BatchId>,
    totals: BTreeMap<ValidatorIndex, OpenTotal>,
}

impl OpenBatches {
    fn insert(&mut self, id: BatchId, entry: &IndexEntry) {
        self.by_arrival.insert(entry.arrival, id);
        let total = self.totals.entry(entry.signed.author).or_default();
        total.batches = total.batches.saturating_add(1);
        total.bytes = total.bytes.saturating_add(entry.header().bytes.get());
    }

    /// Removes a batch if it is open.
    fn remove(&mut self, entry: &IndexEntry) {
        if self.by_arrival.remove(&entry.arrival).is_none() {
            return;
        }
        if let Some(total) = self.totals.get_mut(&entry.signed.author) {
            total.batches = total.batches.saturating_sub(1);
            total.bytes = total.bytes.saturating_sub(entry.header().bytes.get());
        }
    }
}

/// A batch number, which its author may use only once in an epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Slot {
    epoch: Epoch,
    author: ValidatorIndex,
    number: BatchSeq,
}

impl Slot {
    const fn of(signed: &Signed<BatchHeader>) -> Self {
        Self {
            epoch: signed.statement.epoch,
            author: signed.author,
            number: signed.statement.batch_seq,
        }
    }
}

/// A block that is neither applied nor abandoned.
#[derive(Clone, Debug)]
struct LiveBlock {
    height: Height,
    batches: Vec<BatchId>,
}

/// The batches that this node knows.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchIndex {
    batches: BTreeMap<BatchId, IndexEntry>,
    open: OpenBatches,
    /// The first batch seen with each batch number.
    slots: BTreeMap<Slot, BatchId>,
    /// The closed and header-only batches of each author, oldest first.
    closed: BTreeMap<ValidatorIndex, VecDeque<BatchId>>,
    /// The live blocks, whose batches are pinned.
    pinned: BTreeMap<BlockId, LiveBlock>,
    /// The number of batches that have arrived so far.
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
    /// Keeps a node with a low disk from ordering a batch.
    pub(crate) fn deny_reserve(&mut self, id: &BatchId) {
        if let Some(entry) = self.batches.get_mut(id) {
            entry.may_use_reserve = false;
        }
    }

    /// Inserts a batch or upgrades its header-only entry. Returns evidence if the author has used
    /// the number before.
    pub(crate) fn put(
        &mut self,
        signed: Signed<BatchHeader>,
        checked: Option<&CheckedBatch>,
        status: Status,
    ) -> Option<Evidence> {
        let id = signed.statement.id();
        let author = signed.author;
        // The only entry that can be replaced is a header whose batch has now become available.
        if let Some(known) = self.get(&id)
            && (known.is_available() || status == Status::HeaderOnly)
        {
            return None;
        }

        let evidence = self.find_equivocation(id, &signed);
        self.forget(&id);
        self.arrivals = self.arrivals.saturating_add(1);
        self.slots.entry(Slot::of(&signed)).or_insert(id);

        let may_use_reserve = checked.is_some_and(CheckedBatch::may_use_reserve);
        let has_critical = checked.is_some_and(CheckedBatch::has_critical);
        let entry = IndexEntry {
            signed,
            may_use_reserve,
            has_critical,
            status,
            arrival: self.arrivals,
        };
        if status == Status::Open {
            self.open.insert(id, &entry);
            self.batches.insert(id, entry);
            self.enforce_open_limit(author);
        } else {
            self.batches.insert(id, entry);
            self.push_closed(author, id);
        }
        evidence
    }

    /// Returns evidence if the index has another batch with the same author, epoch and number.
    fn find_equivocation(&self, id: BatchId, signed: &Signed<BatchHeader>) -> Option<Evidence> {
        let first_id = self.slots.get(&Slot::of(signed))?;
        if *first_id == id {
            return None;
        }
        let first = self.batches.get(first_id)?;
        Some(Evidence::Batches(Pair::new(
            first.signed.clone(),
            signed.clone(),
        )))
    }

    /// Records a closed or header-only batch, and evicts the author's oldest if there are too many.
    fn push_closed(&mut self, author: ValidatorIndex, id: BatchId) {
        self.closed.entry(author).or_default().push_back(id);

        // A pinned batch cannot be evicted and moves to the back instead, so the queue can exceed
        // its limit. Each new batch therefore evicts up to two, which shrinks the queue again.
        for _ in 0..2 {
            let closed = self.closed.entry(author).or_default();
            if closed.len() <= CLOSED_MAX {
                return;
            }

            let Some(oldest) = closed.pop_front() else {
                return;
            };
            if self.is_pinned(&oldest) {
                self.closed.entry(author).or_default().push_back(oldest);
            } else {
                self.forget(&oldest);
            }
        }
    }

    /// Removes every trace of a batch.
    fn forget(&mut self, id: &BatchId) {
        let Some(entry) = self.batches.remove(id) else {
            return;
        };
        self.open.remove(&entry);

        // After an equivocation, the slot may name the other batch.
        let slot = Slot::of(&entry.signed);
        if self.slots.get(&slot) == Some(id) {
            self.slots.remove(&slot);
        }

        if let Some(closed) = self.closed.get_mut(&entry.signed.author) {
            closed.retain(|other| other != id);
        }
    }

    /// Closes an author's oldest unpinned batch if the author has too many open batches. Only
    /// batches fetched for blocks can exceed the limit.
    fn enforce_open_limit(&mut self, author: ValidatorIndex) {
        if self.open_total(author).batches <= OPEN_MAX {
            return;
        }

        let oldest = self
            .open()
            .find(|(id, entry)| entry.signed.author == author && !self.is_pinned(id));
        if let Some((id, _)) = oldest {
            self.close(&id);
        }
    }

    /// Stops proposing a batch.
    pub(crate) fn close(&mut self, id: &BatchId) {
        let Some(entry) = self.batches.get_mut(id) else {
            return;
        };
        if entry.status != Status::Open {
            return;
        }

        entry.status = Status::Closed;
        let author = entry.signed.author;
        self.open.remove(entry);
        self.push_closed(author, *id);
    }

    /// Closes the batches that no leader may name above this height.
    pub(crate) fn close_stale(&mut self, limits: &Limits, applied: Height) {
        let mut stale = Vec::new();
        for (id, entry) in self.open() {
            if fresh_until(limits, entry.header().reg) <= applied && !self.is_pinned(&id) {
                stale.push(id);
            }
        }

        for id in &stale {
            self.close(id);
        }
    }

    /// Begins an epoch. Batches of older epochs become unavailable, but the headers of the previous
    /// epoch remain as evidence.
    pub(crate) fn enter(&mut self, epoch: Epoch) {
        self.pinned.clear();

        let mut obsolete = Vec::new();
        let mut newly_closed = Vec::new();
        for (id, entry) in &mut self.batches {
            let batch_epoch = entry.header().epoch;
            if batch_epoch >= epoch {
                continue;
            }

            if batch_epoch.next() < epoch {
                obsolete.push(*id);
            } else if entry.status == Status::Open {
                // The other batches are in their author's queue of closed batches already.
                newly_closed.push((entry.signed.author, *id));
            }
            self.open.remove(entry);
            entry.status = Status::HeaderOnly;
        }

        for id in &obsolete {
            self.forget(id);
        }
        for (author, id) in newly_closed {
            self.push_closed(author, id);
        }
    }

    /// Pins the batches of a live block.
    pub(crate) fn pin(&mut self, block: BlockId, height: Height, batches: &[BatchRef]) {
        let batches = batches.iter().map(|batch| batch.id).collect();
        self.pinned.insert(block, LiveBlock { height, batches });
    }

    /// Removes the pins of abandoned blocks.
    pub(crate) fn release(&mut self, blocks: &[BlockId]) {
        for block in blocks {
            self.pinned.remove(block);
        }
    }

    /// Removes the pins of all blocks at or below an applied height.
    pub(crate) fn release_up_to(&mut self, applied: Height) {
        self.pinned.retain(|_, block| block.height > applied);
    }

    pub(crate) fn is_pinned(&self, id: &BatchId) -> bool {
        self.pinned.values().any(|block| block.batches.contains(id))
    }

    pub(crate) fn is_open(&self, id: &BatchId) -> bool {
        self.get(id)
            .is_some_and(|entry| entry.status == Status::Open)
    }

    pub(crate) fn get(&self, id: &BatchId) -> Option<&IndexEntry> {
        self.batches.get(id)
    }

    /// Returns the open batches, oldest first.
    pub(crate) fn open(&self) -> impl Iterator<Item = (BatchId, &IndexEntry)> {
        self.open
            .by_arrival
            .values()
            .filter_map(|id| Some((*id, self.batches.get(id)?)))
    }

    /// Returns the count and bytes of an author's open batches.
    pub(crate) fn open_total(&self, author: ValidatorIndex) -> OpenTotal {
        self.open.totals.get(&author).copied().unwrap_or_default()
    }
}

/// A bounded set of IDs that evicts the oldest.
#[derive(Clone, Debug)]
pub(crate) struct RecentIds<T> {
    max: usize,
    order: VecDeque<T>,
    ids: BTreeSet<T>,
}

impl<T: Ord + Copy> RecentIds<T> {
    pub(crate) const fn new(max: usize) -> Self {
        Self {
            max,
            order: VecDeque::new(),
            ids: BTreeSet::new(),
        }
    }

    pub(crate) fn insert(&mut self, id: T) {
        if !self.ids.insert(id) {
            return;
        }

        // The oldest ID leaves first, because one ID beyond the limit would double the queue's
        // allocation.
        if self.order.len() >= self.max
            && let Some(oldest) = self.order.pop_front()
        {
            self.ids.remove(&oldest);
        }
        self.order.push_back(id);
    }

    pub(crate) fn contains(&self, id: &T) -> bool {
        self.ids.contains(id)
    }
}
