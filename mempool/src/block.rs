//! The rules by which a leader chooses the payload of a block and a voter validates it.
//!
//! The rules depend on the block and its batches, never on the progress of this node. A voter therefore
//! accepts the choice of an honest leader, whether the voter is ahead or behind. R is the chain's registry
//! lag.
//!
//! | a batch in a block of height h | leader | voter |
//! |---|---|---|
//! | epoch | the block's epoch | the same |
//! | `reg` | at most the anchor; h ≤ reg + R | at most the anchor; h ≤ reg + 2R |
//! | total size | at most `block_bytes`, and 16,384 transactions | the same |
//! | order and share | oldest first; 1/n for each author while others wait | – |
//!
//! A voter accepts a batch that an earlier block has already ordered, because a restarted node may not know
//! about that block. The repeated items have no effect.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_executor::context::applied::DecidedItem;
use cybermesh_proto::consensus::{Batch, BatchRef};
use cybermesh_proto::event::Bundle;
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::limits::BLOCK_BATCHES_MAX;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{BatchId, Code, Epoch, Height, ItemId, Refusal, ValidatorIndex};

use crate::index::{BatchIndex, IndexEntry, Status};
use crate::rules::{Size, fresh_until, readable_until};

/// A voter requests at most 32 batches of a block at once, or 128 MiB. A Byzantine leader can name 512
/// batches that do not fit into a block.
const MISSING_MAX: usize = 32;

/// The properties of a block that restrict its payload. These properties follow from the block's header.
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
    /// These batches must be fetched. The caller validates again after each arrival, because the block may
    /// then be refused.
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
    pub fn of_block<'a>(batches: impl IntoIterator<Item = &'a Batch>, decided: &[DecidedItem]) -> Vec<Self> {
        let mut outcomes = Vec::new();
        let mut rest = decided;
        for item in batches.into_iter().flat_map(|batch| batch.items.iter()) {
            let Some(own @ [first, ..]) = rest.split_off(..item.transaction_count()) else { break };
            let codes = own.iter().filter_map(|decided| Code::from_number(decided.outcome)).collect();
            let id = item.bundle().map_or(first.id, Bundle::id);
            outcomes.push(Self { id, codes, batch: first.batch });
        }
        outcomes
    }
}

/// Chooses the batches for a block. The first pass respects each author's share, and the second fills the
/// remaining space.
pub(crate) fn choose(
    index: &BatchIndex,
    limits: &Limits,
    n: usize,
    params: &BlockParams,
    is_excluded: impl Fn(&BatchId, &IndexEntry) -> bool,
) -> Vec<BatchRef> {
    let fits = |id: &BatchId, entry: &IndexEntry| {
        may_order(limits, params, entry) && entry.header().reg <= params.anchor && !is_excluded(id, entry)
    };
    let waiting: Vec<_> = index.open().filter(|(id, entry)| fits(id, entry)).collect();
    let mut block = BlockBuilder {
        free: Size::block_max(limits),
        share: Size::block_share(limits, n),
        count: (BLOCK_BATCHES_MAX.checked_div(n).unwrap_or(0)).max(1),
        authors: BTreeMap::new(),
        chosen: Vec::new(),
        names: BTreeSet::new(),
    };

    for shared in [true, false] {
        waiting.iter().for_each(|(id, entry)| block.offer(*id, entry, shared));
    }
    block.chosen
}

/// Returns whether a leader may order this batch once its anchor has reached the batch's registry height.
pub(crate) fn may_order(limits: &Limits, params: &BlockParams, entry: &IndexEntry) -> bool {
    let header = entry.header();
    entry.status == Status::Open
        && header.epoch == params.epoch
        && params.height <= fresh_until(limits, header.reg)
}

/// The payload that a leader has chosen so far.
struct BlockBuilder {
    free: Size,
    share: Size,
    count: usize,
    /// The number and size of each author's batches. The value is `None` after a batch was skipped, which
    /// preserves the author's order.
    authors: BTreeMap<ValidatorIndex, Option<(usize, Size)>>,
    chosen: Vec<BatchRef>,
    names: BTreeSet<BatchId>,
}

impl BlockBuilder {
    fn offer(&mut self, id: BatchId, entry: &IndexEntry, shared: bool) {
        let author = entry.signed.author;
        let size = Size::of_batch(entry.header());
        if self.names.contains(&id) {
            return;
        }

        let fits = size.fits(self.free) && self.chosen.len() < BLOCK_BATCHES_MAX;
        if shared {
            let part = self.authors.entry(author).or_insert(Some((0, Size::default())));
            let Some((count, sum)) = *part else { return };
            let more = sum.plus(size);
            // The first batch of an author may exceed its share, because shares shrink as the set grows.
            if !fits || count >= self.count || (count > 0 && !more.fits(self.share)) {
                *part = None;
                return;
            }
            *part = Some((count.saturating_add(1), more));
        } else if !fits {
            return;
        }

        self.free = self.free.minus(size);
        self.names.insert(id);
        self.chosen.push(BatchRef { id, author, batch_seq: entry.header().batch_seq });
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
    let mut names = BTreeSet::new();
    let mut size = Size::default();
    for batch in batches {
        if !names.insert(batch.id) {
            return refused("the block names a batch twice");
        }

        let entry = index.get(&batch.id);
        // A batch of an earlier epoch never becomes available, so fetching it would repeat without end.
        if entry.is_some_and(|entry| entry.header().epoch != params.epoch) {
            return refused("the block names a batch of another epoch");
        }

        let Some(entry) = entry.filter(|entry| entry.is_available()) else {
            missing.push(*batch);
            continue;
        };
        let header = entry.header();
        if (header.author, header.batch_seq) != (batch.author, batch.batch_seq) {
            return refused("the block names a batch with the wrong author or number");
        }
        if header.reg > params.anchor || params.height > readable_until(limits, header.reg) {
            return refused("the registry height of a batch is too old, or newer than the block's anchor");
        }

        size = size.plus(Size::of_batch(header));
        if !size.fits(Size::block_max(limits)) && !planted(Fault::PayloadUnbounded) {
            return refused("the batches exceed the bytes or the transactions of a block");
        }
    }

    missing.truncate(MISSING_MAX);
    if missing.is_empty() { Availability::Available } else { Availability::Missing(missing) }
}

fn refused(note: &'static str) -> Availability {
    Availability::Refused(Refusal::new(Code::BlockShare, note))
}
