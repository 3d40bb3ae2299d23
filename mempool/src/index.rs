//! The batches that are known here: which may go into a block, which a block may still name, and who made two of one number.
//!
//! ```text
//!            hold                    ordered, too old, epoch over
//!  nothing ───────▶ open: chosen ───────────────────────────────▶ closed: held, not chosen ─▶ forgotten
//!     └─ header verified, batch not taken ─▶ noted: only its header counts ──────────────────────┘
//! ```
//!
//! **Evidence (R11)**: the signed header of everything on the shelf is remembered, in the order in which it came and not by
//! its number: no flood of high numbers makes room for a second batch of a low one. What is open is never forgotten.
//!
//! **What a vote relies on** stays: a batch that a live block names is neither closed for its age nor forgotten.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cybermesh_proto::agree::{BatchHeader, BatchRef, Evidence, Pair, Signed};
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::{BatchId, BatchSeq, BlockId, Epoch, Height, ValidatorIndex};

use crate::rules::fresh_until;

/// 576 open batches of one author: its window of pushes, and one whole block of them that a leader named.
const OPEN_MAX: usize = 64 + cybermesh_proto::limits::BLOCK_BATCHES_MAX;
/// 128 closed or noted batches of one author: twice its window. With hybrid signatures each takes 4 KB.
const CLOSED_MAX: usize = 128;

/// How far a batch may be used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Status {
    /// Held, and may be ordered.
    Open,
    /// Held; nothing here orders it any more, but another node's block may.
    Closed,
    /// Not held: only the header was verified.
    HeaderOnly,
}

/// A batch on the shelf.
#[derive(Clone, Debug)]
pub(crate) struct IndexEntry {
    pub(crate) signed: Signed<BatchHeader>,
    pub(crate) system: bool,
    pub(crate) status: Status,
    arrival: u64,
}

/// Open batches in the order in which they came, and how many of each author, with their bytes.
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

/// The batches known here.
#[derive(Clone, Debug, Default)]
pub(crate) struct BatchIndex {
    batches: BTreeMap<BatchId, IndexEntry>,
    open: Open,
    /// The first batch seen of each number.
    numbers: BTreeMap<(Epoch, ValidatorIndex, BatchSeq), BatchId>,
    /// Closed and noted ones of each author, the oldest first.
    closed: BTreeMap<ValidatorIndex, VecDeque<BatchId>>,
    /// What live blocks name.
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
    /// Puts a batch on the shelf, or raises it to what is known of it now. Two of one number are evidence.
    pub(crate) fn put(
        &mut self,
        signed: Signed<BatchHeader>,
        system: bool,
        status: Status,
    ) -> Option<Evidence> {
        let (id, author) = (signed.statement.id(), signed.author);
        if self.get(&id).is_some_and(|entry| entry.is_available() || status == Status::HeaderOnly) {
            return None;
        }
        let evidence = self.find_equivocation(id, &signed);
        self.forget(&id);
        self.arrivals = self.arrivals.saturating_add(1);
        let slot = (signed.statement.epoch, author, signed.statement.batch_seq);
        self.numbers.entry(slot).or_insert(id);
        let entry = IndexEntry { signed, system, status, arrival: self.arrivals };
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

    /// Remembers a closed or noted one, and forgets the author's oldest if they are too many.
    fn push_closed(&mut self, author: ValidatorIndex, id: BatchId) {
        let closed = self.closed.entry(author).or_default();
        closed.push_back(id);
        if closed.len() <= CLOSED_MAX {
            return;
        }
        // One that a live block names waits for the next round, behind all others.
        if let Some(oldest) = closed.pop_front() {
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
            closed.retain(|one| one != id);
        }
    }

    /// Only blocks can bring more than its window of an author: the oldest that no live one names is closed.
    fn enforce_open_limit(&mut self, author: ValidatorIndex) {
        if self.window(author).0 <= OPEN_MAX {
            return;
        }
        let of_author = self.open().filter(|(_, entry)| entry.signed.author == author);
        let oldest = of_author.map(|(id, _)| id).find(|id| !self.is_pinned(id));
        oldest.into_iter().for_each(|id| self.close(&id));
    }

    /// Nothing here orders it any more.
    pub(crate) fn close(&mut self, id: &BatchId) {
        let Some(entry) = self.batches.get_mut(id).filter(|entry| entry.status == Status::Open) else {
            return;
        };
        entry.status = Status::Closed;
        let author = entry.signed.author;
        self.open.take(entry);
        self.push_closed(author, *id);
    }

    /// Closes what no leader may name any more above this height.
    pub(crate) fn close_stale(&mut self, limits: &Limits, applied: Height) {
        let stale = |entry: &IndexEntry| fresh_until(limits, entry.header().reg) <= applied;
        let stale = self.open().filter(|(id, entry)| stale(entry) && !self.is_pinned(id));
        let stale: Vec<_> = stale.map(|(id, _)| id).collect();
        stale.iter().for_each(|id| self.close(id));
    }

    /// Another epoch began: batches of older ones can be named no more. The last one's headers may still convict.
    pub(crate) fn enter(&mut self, epoch: Epoch) {
        self.pinned.clear();
        let old = self.batches.iter_mut().filter(|(_, entry)| entry.header().epoch < epoch);
        let (mut header_only, mut gone) = (Vec::new(), Vec::new());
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

    /// A live block names these.
    pub(crate) fn pin(&mut self, block: BlockId, height: Height, batches: &[BatchRef]) {
        self.pinned.insert(block, (height, batches.iter().map(|one| one.id).collect()));
    }

    /// What these live blocks name.
    pub(crate) fn named_by(&self, blocks: &[BlockId]) -> Vec<BatchId> {
        blocks
            .iter()
            .filter_map(|block| self.pinned.get(block))
            .flat_map(|(_, named)| named.clone())
            .collect()
    }

    /// Blocks that are live no more.
    pub(crate) fn release(&mut self, blocks: &[BlockId]) {
        blocks.iter().for_each(|block| drop(self.pinned.remove(block)));
    }

    /// Blocks up to this height were applied, or never will be.
    pub(crate) fn release_up_to(&mut self, applied: Height) {
        self.pinned.retain(|_, (height, _)| *height > applied);
    }

    pub(crate) fn is_pinned(&self, id: &BatchId) -> bool {
        self.pinned.values().any(|(_, batches)| batches.contains(id))
    }

    pub(crate) fn get(&self, id: &BatchId) -> Option<&IndexEntry> {
        self.batches.get(id)
    }

    /// Open batches, the oldest first.
    pub(crate) fn open(&self) -> impl Iterator<Item = (BatchId, &IndexEntry)> {
        self.open.order.values().filter_map(|id| Some((*id, self.batches.get(id)?)))
    }

    /// How many open batches there are of an author, and their bytes.
    pub(crate) fn window(&self, author: ValidatorIndex) -> (usize, u64) {
        self.open.windows.get(&author).copied().unwrap_or_default()
    }
}

/// The newest names, at most so many: the oldest are forgotten.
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
        self.order.push_back(name);
        if self.order.len() > self.max
            && let Some(oldest) = self.order.pop_front()
        {
            self.names.remove(&oldest);
        }
    }

    pub(crate) fn contains(&self, name: &T) -> bool {
        self.names.contains(name)
    }
}
