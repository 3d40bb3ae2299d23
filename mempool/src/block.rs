//! The rules by which a leader chooses the payload of a block and a voter validates it.
//!
//! The rules depend on the block and its batches, never on the progress of this node. A voter
//! therefore accepts the choice of an honest leader, whether the voter is ahead or behind. R is the
//! chain's registry lag.
//!
//! | a batch in a block of height h | leader | voter |
//! |---|---|---|
//! | epoch | the block's epoch | the same |
//! | `reg` | at most the anchor; h ≤ reg + R | at most the anchor; h ≤ reg + 2R |
//! | total size | at most `block_bytes`, and 16,384 transactions | the same |
//! | order and share | oldest first; 1/n for each author while others wait | – |
//!
//! A voter accepts a batch that an earlier block has already ordered, because a restarted node may
//! not know about that block. The repeated items have no effect.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_executor::context::applied::DecidedItem;
use cybermesh_proto::consensus::{Batch, BatchRef};
use cybermesh_proto::event::Bundle;
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::limits::BLOCK_BATCHES_MAX;
use cybermesh_proto::{BatchId, Code, Epoch, Height, ItemId, Refusal, ValidatorIndex};

use crate::index::{BatchIndex, IndexEntry, Status};
use crate::rules::{Size, fresh_until, readable_until};

/// A voter requests at most 32 batches of a block at once, or 128 MiB. A Byzantine leader can name
/// 512 batches that do not fit into a block.
const MISSING_MAX: usize = 32;

/// The properties of a block that restrict its payload. These properties follow from the block's
/// header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BlockParams {
    /// The epoch of the block.
    pub epoch: Epoch,
    /// The height of the block.
    pub height: Height,
    /// The height of the block's anchor.
    pub anchor: Height,
}

/// The result of validating the payload of a block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Availability {
    /// All batches are available, and a block may order them together.
    Available,
    /// These batches must be fetched. The caller validates again after each arrival, because the
    /// block may then be refused.
    Missing(Vec<BatchRef>),
    /// No honest leader proposes this payload.
    Refused(Refusal),
}

/// The outcome of one item of an applied block.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ItemOutcome {
    /// The ID of the item.
    pub id: ItemId,
    /// The outcome of each event of a bundle, or the only outcome of another item.
    pub codes: Vec<Code>,
    /// The index, within the block, of the batch that contained this copy.
    pub batch: u32,
}

impl ItemOutcome {
    /// Groups the outcomes of a block's transactions by the items of its batches.
    #[must_use]
    pub fn of_block<'a>(
        batches: impl IntoIterator<Item = &'a Batch>,
        decided: &[DecidedItem],
    ) -> Vec<Self> {
        let mut outcomes = Vec::new();
        let mut remaining = decided;
        for item in batches.into_iter().flat_map(|batch| batch.items.iter()) {
            // `decided` has one entry for each transaction, in the order of the block.
            let Some(transactions) = remaining.split_off(..item.transaction_count()) else {
                break;
            };
            let Some(first) = transactions.first() else {
                break;
            };

            // The entries of a bundle have the IDs of its events, but the pool knows the bundle
            // by an ID of its own.
            let id = item.bundle().map_or(first.id, Bundle::id);
            let codes = transactions
                .iter()
                .filter_map(|decided| Code::from_number(decided.outcome))
                .collect();
            outcomes.push(Self {
                id,
                codes,
                batch: first.batch,
            });
        }
        outcomes
    }
}

/// Chooses the batches for a block of a chain with `n` validators.
pub(crate) fn choose(
    index: &BatchIndex,
    limits: &Limits,
    n: usize,
    params: &BlockParams,
    is_excluded: impl Fn(&BatchId, &IndexEntry) -> bool,
) -> Vec<BatchRef> {
    let mut candidates = Vec::new();
    for (id, entry) in index.open() {
        // Voters refuse a batch whose registry height is above the block's anchor.
        let is_anchored = entry.header().reg <= params.anchor;
        if may_order(limits, params, entry) && is_anchored && !is_excluded(&id, entry) {
            candidates.push((id, entry));
        }
    }

    // Every author first gets its share, so that a flooding author cannot crowd out the others.
    let mut block = BlockBuilder::new(limits, n);
    for (id, entry) in &candidates {
        block.add_within_share(*id, entry);
    }

    // The space that some authors leave unused goes to the oldest remaining batches.
    for (id, entry) in &candidates {
        if !block.chosen_ids.contains(id) && block.has_room_for(entry) {
            block.add(*id, entry);
        }
    }
    block.chosen
}

/// Returns whether a leader may order this batch once its anchor has reached the batch's registry
/// height.
pub(crate) fn may_order(limits: &Limits, params: &BlockParams, entry: &IndexEntry) -> bool {
    let header = entry.header();
    entry.status == Status::Open
        && header.epoch == params.epoch
        && params.height <= fresh_until(limits, header.reg)
}

/// The payload that a leader has chosen so far.
struct BlockBuilder {
    free: Size,
    /// The size that each author may use in the first pass.
    share: Size,
    /// The number of batches that each author may have in the first pass.
    batches_per_author: usize,
    authors: BTreeMap<ValidatorIndex, UsedShare>,
    chosen: Vec<BatchRef>,
    chosen_ids: BTreeSet<BatchId>,
}

/// The part of its share that an author has used.
#[derive(Default)]
struct UsedShare {
    batches: usize,
    size: Size,
    /// Whether a batch of the author did not fit.
    has_skipped: bool,
}

impl BlockBuilder {
    fn new(limits: &Limits, n: usize) -> Self {
        Self {
            free: Size::block_max(limits),
            share: Size::block_share(limits, n),
            batches_per_author: BLOCK_BATCHES_MAX.checked_div(n).unwrap_or(0).max(1),
            authors: BTreeMap::new(),
            chosen: Vec::new(),
            chosen_ids: BTreeSet::new(),
        }
    }

    /// Adds a batch if it fits into the block and into its author's share.
    fn add_within_share(&mut self, id: BatchId, entry: &IndexEntry) {
        let fits_block = self.has_room_for(entry);
        let used = self.authors.entry(entry.signed.author).or_default();
        // A smaller, later batch must not overtake the batch that was skipped.
        if used.has_skipped {
            return;
        }

        let size = used.size.plus(Size::of_batch(entry.header()));
        // The first batch of an author may exceed its share, because shares shrink as the set
        // grows.
        let fits_share = used.batches == 0 || size.fits(self.share);
        if fits_block && fits_share && used.batches < self.batches_per_author {
            used.batches = used.batches.saturating_add(1);
            used.size = size;
            self.add(id, entry);
        } else {
            used.has_skipped = true;
        }
    }

    fn has_room_for(&self, entry: &IndexEntry) -> bool {
        Size::of_batch(entry.header()).fits(self.free) && self.chosen.len() < BLOCK_BATCHES_MAX
    }

    fn add(&mut self, id: BatchId, entry: &IndexEntry) {
        let header = entry.header();
        self.free = self.free.minus(Size::of_batch(header));
        self.chosen_ids.insert(id);
        self.chosen.push(BatchRef {
            id,
            author: entry.signed.author,
            batch_seq: header.batch_seq,
        });
    }
}

/// Validates the batches of a proposed block.
pub(crate) fn validate(
    index: &BatchIndex,
    limits: &Limits,
    params: &BlockParams,
    batches: &[BatchRef],
) -> Availability {
    let mut missing = Vec::new();
    let mut seen = BTreeSet::new();
    let mut size = Size::default();
    for batch in batches {
        if !seen.insert(batch.id) {
            return refused("the block names a batch twice");
        }

        let entry = index.get(&batch.id);
        // A batch of an earlier epoch never becomes available, so fetching it would repeat without
        // end.
        if entry.is_some_and(|entry| entry.header().epoch != params.epoch) {
            return refused("the block names a batch of another epoch");
        }

        let header = match entry {
            Some(entry) if entry.is_available() => entry.header(),
            _ => {
                missing.push(*batch);
                continue;
            }
        };
        if (header.author, header.batch_seq) != (batch.author, batch.batch_seq) {
            return refused("the block names a batch with the wrong author or number");
        }
        if header.reg > params.anchor || params.height > readable_until(limits, header.reg) {
            return refused(
                "the registry height of a batch is too old, or newer than the block's anchor",
            );
        }

        // The available batches can prove the block too large before the others are fetched.
        size = size.plus(Size::of_batch(header));
        if !size.fits(Size::block_max(limits)) {
            return refused("the batches exceed the bytes or the transactions of a block");
        }
    }

    missing.truncate(MISSING_MAX);
    if missing.is_empty() {
        Availability::Available
    } else {
        Availability::Missing(missing)
    }
}

fn refused(note: &'static str) -> Availability {
    Availability::Refused(Refusal::new(Code::BlockShare, note))
}
