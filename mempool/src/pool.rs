//! The in-memory pool of submitted items and available batches, which [`crate::BatchMachine`] owns.
//!
//! **Packing.** A node packs one batch of events for each block, just before the next proposal. Batches therefore grow
//! with the pace of blocks. An idle node packs at once, and so does a node with a full batch. A few critical events skip
//! the wait, and pass a full window.
//!
//! **Time.** The caller passes the microseconds of a monotonic clock. The pool uses only differences.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_model::view::{View, ViewError};
use cybermesh_proto::consensus::{Batch, BatchRef, Evidence};
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{
    BatchId, BlockId, Class, Code, Epoch, Height, ItemId, Refusal, TimeUs, ValidatorIndex,
};

use crate::allowance::Allowances;
use crate::block::{Availability, BlockParams, ItemOutcome, choose, may_order, validate};
use crate::checked::{BatchDraft, CheckedBatch, CheckedItem, Lane};
use crate::disk::DiskSpace;
use crate::index::{BatchIndex, RecentIds, Status};
use crate::own::{Admission, DroppedItem, OwnItems, later};
use crate::queue::Lanes;
use crate::quota::{PoolSettings, micros};
use crate::rules::{Size, bytes, fresh_until, push_horizon};

/// The pool expects a block every 20 ms until consensus reports its pace.
const PACE_FIRST_US: u64 = 20_000;
/// The longest pace is 200 ms. Slower blocks do not widen the window further.
const PACE_MAX_US: u64 = 200_000;
/// At most 32 own event batches are undecided. This limit is half of the push window, so peers never decline
/// a push because the window is full.
const EVENT_BATCHES_MAX: usize = 32;
/// Critical events may raise the number of undecided event batches to 56. With the system batches, that number still fits
/// into the push window.
const URGENT_BATCHES_MAX: usize = 56;
/// Critical events cause one batch every 5 ms on average, because each batch costs a signature and a sync.
const URGENT_PACE_US: u64 = 5000;
/// Up to 4 such batches go ahead of that pace. On a busy machine, a thread that sleeps for 5 ms often wakes after 10.
const URGENT_BURST_US: u64 = 3 * URGENT_PACE_US;
/// The critical lane is urgent while it has at most 256 KiB of undecided events. Producers choose the severity, so a flood
/// of critical events gets only the lane's weight.
const URGENT_BYTES_MAX: u64 = 256 * 1024;
/// A node accepts 64 undecided pushed batches per author. The node fetches further batches when a block names
/// them.
const WINDOW_BATCHES: usize = 64;
/// The undecided pushes of an author may total 2 blocks' worth of bytes. An honest author stops at 1.
const WINDOW_BLOCKS: u64 = 2;
/// The pool remembers 65,536 final items and as many ordered batches, or at least several seconds of full load.
/// Admission finds older items in the state.
const DECIDED_MAX: usize = 64 * 1024;
/// At most 8 batches are pushed again at once.
const RESENDS_MAX: usize = 8;
/// The delay between two pushes of a batch grows to at most 32 times its first value.
const RESEND_BACKOFF_MAX: u64 = 32;

/// The contents of the pool, for metrics.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PoolLoad {
    /// The transactions and bytes of the accepted items without a final outcome, by lane.
    pub lanes: BTreeMap<Lane, (u64, u64)>,
    /// The number of undecided own batches, including drafts.
    pub own_batches: usize,
    /// The number of batches of all authors that this node may propose.
    pub open_batches: usize,
    /// The number of items refused since the start, by code.
    pub refused: BTreeMap<Code, u64>,
}

/// The items that this node has accepted, and the available batches of all authors.
#[derive(Debug)]
pub struct Pool {
    settings: PoolSettings,
    epoch: Epoch,
    me: Option<ValidatorIndex>,
    n: usize,
    applied: Height,
    certified: Height,
    /// The time at which the newest block with payload arrived.
    pub(crate) last_block: TimeUs,
    /// The time at which this node packed its newest batch of events.
    last_batch: TimeUs,
    /// The expected time between two blocks with payload.
    pub(crate) pace_us: u64,
    /// The time at which the newest block was applied.
    last_applied: TimeUs,
    /// The time at which the pace allows the next batch for critical events.
    urgent_at: TimeUs,
    pub(crate) disk: DiskSpace,
    pub(crate) own: OwnItems,
    allowances: Allowances,
    index: BatchIndex,
    /// The batches of the blocks that are decided but not applied. Consensus bounds the number of these blocks.
    pub(crate) decided: BTreeSet<BatchId>,
    finals: RecentIds<ItemId>,
    ordered: RecentIds<BatchId>,
    refused: BTreeMap<Code, u64>,
}

impl Pool {
    /// Creates an empty pool. The pool refuses items until [`Pool::enter_epoch`] makes this node a validator.
    #[must_use]
    pub fn new(settings: PoolSettings) -> Self {
        Self {
            settings,
            epoch: Epoch::ZERO,
            me: None,
            n: 1,
            applied: Height::ZERO,
            certified: Height::ZERO,
            last_block: TimeUs::ZERO,
            last_batch: TimeUs::ZERO,
            pace_us: PACE_FIRST_US,
            last_applied: TimeUs::new(0),
            urgent_at: TimeUs::ZERO,
            disk: DiskSpace::Ample,
            own: OwnItems::default(),
            allowances: Allowances::default(),
            index: BatchIndex::default(),
            decided: BTreeSet::new(),
            finals: RecentIds::new(DECIDED_MAX),
            ordered: RecentIds::new(DECIDED_MAX),
            refused: BTreeMap::new(),
        }
    }

    /// Applies the policies to items that are about to be admitted. `view` shows the state after the pool's last
    /// applied block, and `now_ms` is the wall-clock time.
    pub fn limit(
        &mut self,
        view: &dyn View,
        now_ms: u64,
        items: &mut [CheckedItem],
    ) -> Result<(), ViewError> {
        self.allowances.attach(view, self.applied, now_ms, items)
    }

    /// Accepts an item if its quota and the disk allow it.
    pub fn admit(&mut self, now: TimeUs, mut item: CheckedItem) -> Admission {
        self.own.expire(now, micros(self.settings.ttl));
        if self.finals.contains(&item.id()) {
            return Admission::Known;
        }

        // No policy limits remedies, so a flood of them must neither fill the first lane nor use up the disk's reserve.
        if item.info().is_remedy()
            && (self.disk != DiskSpace::Ample || !self.own.system.has_room_for_remedy(&item))
        {
            item.info_mut().lane = Lane::High;
        }

        let admission = match (self.me, self.disk.refusal(item.lane() == Lane::System)) {
            (Some(_), None) => self.own.admit(now, item, &self.settings),
            (Some(_), Some(refusal)) => Admission::Refused(refusal),
            (None, _) => Admission::Refused(not_a_validator()),
        };
        if let Admission::Refused(refusal) = &admission {
            let count = self.refused.entry(refusal.code).or_default();
            *count = count.saturating_add(1);
        }
        admission
    }

    /// Returns the time at which the next batch is due, or `None` if no batch becomes due without further
    /// input.
    #[must_use]
    pub fn pack_at(&self) -> Option<TimeUs> {
        [Lanes::System, Lanes::Events, Lanes::Critical].into_iter().filter_map(|lanes| self.due(lanes)).min()
    }

    /// Returns the draft of the next own batch, if one is due. The caller must give each item back through
    /// [`Pool::add_own_batch`], [`Pool::refused`] or [`Pool::requeue`].
    pub fn pack(&mut self, now: TimeUs) -> Option<BatchDraft> {
        self.own.expire(now, micros(self.settings.ttl));
        if let Some(refusal) = self.disk.refusal(false) {
            // The submitters can turn to another node. Waiting events would also keep up the fast pace of blocks.
            while let Some(event) = self.own.queue.oldest() {
                self.own.drop_item(event, refusal.clone());
            }
        }

        let author = self.me?;
        let is_due = |lanes: &Lanes| self.due(*lanes).is_some_and(|due| due <= now);
        let mut lanes = [Lanes::System, Lanes::Events, Lanes::Critical].into_iter().find(is_due)?;
        if lanes == Lanes::Critical {
            self.urgent_at = later(self.urgent_at.max(now), URGENT_PACE_US);
            // The other events come along if the window has room, which saves their own batch.
            if self.own.in_flight(false).bytes < self.window() {
                lanes = Lanes::Events;
            }
        }

        if lanes == Lanes::Events {
            self.last_batch = now;
        }

        // The last batch may exceed the window, because the rest of the window may be too small to be worth a batch.
        let rest = self.window().saturating_sub(self.own.in_flight(false).bytes).max(self.window() / 2);
        let enough = if lanes == Lanes::Events { rest } else { u64::MAX };
        let items = self.own.pack(lanes, Size::batch_max(&self.settings.limits, self.n), enough);
        (!items.is_empty()).then_some(BatchDraft { epoch: self.epoch, author, reg: self.certified, items })
    }

    /// Returns the weighted bytes of events that may be in undecided own batches.
    fn window(&self) -> u64 {
        self.own.window.bytes().min(self.settings.limits.block_bytes.into())
    }

    /// Returns the time at which these lanes need a batch.
    fn due(&self, lanes: Lanes) -> Option<TimeUs> {
        let limits = &self.settings.limits;
        // If certification lags by half a batch's lifetime, a new batch would be too old before it is
        // ordered.
        let is_stalled = fresh_until(limits, self.certified).get().saturating_sub(self.applied.get())
            < u64::from(limits.registry_lag / 2);
        if self.me.is_none() || is_stalled || self.disk == DiskSpace::Full {
            return None;
        }

        if lanes == Lanes::System {
            return self.own.system_batch_due();
        }

        let in_flight = self.own.in_flight(false);
        if lanes == Lanes::Critical {
            let since = self.own.since(self.own.queue.oldest_critical()?)?;
            let (_, bytes) = self.own.lanes.get(&Lane::Critical)?;
            let is_urgent = *bytes <= URGENT_BYTES_MAX.min(self.window() / 2);
            let allowed = TimeUs::new(self.urgent_at.get().saturating_sub(URGENT_BURST_US));
            return (is_urgent && in_flight.batches < URGENT_BATCHES_MAX).then_some(since.max(allowed));
        }

        if in_flight.batches >= EVENT_BATCHES_MAX || in_flight.bytes >= self.window() {
            return None;
        }

        let since = self.own.since(self.own.queue.oldest()?)?;
        let waiting = self.own.queue.size();
        if !waiting.fits(Size::batch_max(limits, self.n)) || waiting.weighted_bytes() > self.window() {
            return Some(since);
        }
        Some(since.max(self.next_slot(since, in_flight.batches)))
    }

    /// Returns the time of the batch for the next block, given the arrival of the oldest waiting event.
    fn next_slot(&self, since: TimeUs, undecided: usize) -> TimeUs {
        if undecided > 0 && self.last_batch > self.last_block {
            // The last batch still waits for a block. Without blocks, the batches become ever rarer.
            return later(self.last_batch, self.pace_us.saturating_mul(bytes(undecided)));
        }
        // A third of the pace remains for the push and its check.
        let delay = (self.pace_us / 3).saturating_mul(2);
        // An event waits for at most one more block, even if blocks come in quick succession.
        later(self.last_block.min(later(since, delay)), delay)
    }

    /// Adds an own batch, and adopts its items if it dates from before a restart. If the
    /// batch can no longer be ordered, its items are queued again.
    pub fn add_own_batch(&mut self, now: TimeUs, batch: &CheckedBatch) -> Option<Evidence> {
        let id = batch.id();
        let evidence = self.add_batch(batch);
        if self.ordered.contains(&id) {
            let items: Vec<_> = batch.info().iter().map(|info| info.id).collect();
            self.requeue(&items);
            return evidence;
        }
        let finals = &self.finals;
        self.own.add_batch(now, batch, micros(self.settings.resend), |item| !finals.contains(item));
        self.requeue_closed();
        evidence
    }

    /// Queues the remaining items of the own batches that can no longer be ordered.
    fn requeue_closed(&mut self) {
        let is_open = |id: &BatchId| self.index.get(id).is_some_and(|entry| entry.status == Status::Open);
        let lost: Vec<_> = self.own.batches().filter(|id| !is_open(id)).collect();
        lost.iter().for_each(|id| self.own.release_batch(id));
        if self.me.is_none() {
            self.own.drop_waiting(&not_a_validator());
        }
    }

    /// Returns the items of a failed draft to their former positions in the queue.
    pub fn requeue(&mut self, items: &[ItemId]) {
        self.own.requeue(items);
        self.requeue_closed();
    }

    /// Drops the items that a newer registry refuses.
    pub fn refused(&mut self, items: Vec<(ItemId, Refusal)>) {
        items.into_iter().for_each(|(id, reason)| self.own.drop_item(id, reason));
    }

    /// Returns the items that were dropped since the last call.
    #[must_use]
    pub fn take_dropped(&mut self) -> Vec<DroppedItem> {
        std::mem::take(&mut self.own.dropped)
    }

    /// Returns the undecided own batches that are due for another push, because peers may have missed them.
    pub fn due_resends(&mut self, now: TimeUs) -> Vec<BatchId> {
        let longest = micros(self.settings.resend).saturating_mul(RESEND_BACKOFF_MAX);
        self.own.due_resends(now, RESENDS_MAX, longest)
    }

    /// Returns whether a pushed batch should be checked: a live block names it, or it fits into its author's
    /// window.
    #[must_use]
    pub fn accepts_push(&self, pushed: &Verified<Batch>) -> bool {
        let header = &pushed.get().header;
        let id = header.id();
        let limits = &self.settings.limits;
        if self.index.get(&id).is_some_and(crate::index::IndexEntry::is_available) {
            return false;
        }
        if self.index.is_pinned(&id) {
            return true;
        }

        let (count, bytes) = self.index.window(header.author);
        header.epoch == self.epoch
            && Some(header.author) != self.me
            && fresh_until(limits, header.reg) > self.applied
            && header.reg <= push_horizon(limits, self.applied)
            && count < WINDOW_BATCHES
            && bytes.saturating_add(header.bytes.get())
                <= u64::from(limits.block_bytes).saturating_mul(WINDOW_BLOCKS)
    }

    /// Records the header of a declined batch. Returns evidence if the author has used the number before.
    pub fn record_header(&mut self, batch: &Verified<Batch>) -> Option<Evidence> {
        self.index.put(batch.get().signed(), None, Status::HeaderOnly)
    }

    /// Adds a checked batch. Returns evidence if the author has used the number before.
    pub fn add_batch(&mut self, batch: &CheckedBatch) -> Option<Evidence> {
        let header = &batch.batch().header;
        let status = if header.epoch < self.epoch {
            Status::HeaderOnly
        } else if self.ordered.contains(&batch.id())
            || fresh_until(&self.settings.limits, header.reg) <= self.applied
        {
            Status::Closed
        } else {
            Status::Open
        };
        self.index.put(batch.batch().signed(), Some(batch), status)
    }

    /// Chooses the batches for a proposal, omitting those that its ancestors have ordered. A leader that is short of
    /// disk space chooses only system items.
    #[must_use]
    pub fn choose(&self, params: &BlockParams, exclude: &[BatchId]) -> Vec<BatchRef> {
        let exclude: BTreeSet<_> = exclude.iter().collect();
        choose(&self.index, &self.settings.limits, self.n, params, |id, entry| {
            exclude.contains(id) || (!entry.may_use_reserve && self.disk != DiskSpace::Ample)
        })
    }

    /// Validates the batches of a block. Unless the block is refused, its batches stay pinned until it is
    /// applied or passed to [`Pool::forget`].
    pub fn validate(&mut self, block: BlockId, params: &BlockParams, batches: &[BatchRef]) -> Availability {
        let availability = validate(&self.index, &self.settings.limits, params, batches);
        match &availability {
            Availability::Available | Availability::Missing(_) => {
                self.index.pin(block, params.height, batches)
            }
            Availability::Refused(_) => self.index.release(&[block]),
        }
        availability
    }

    /// Unpins the batches of blocks that will never be applied.
    pub fn forget(&mut self, blocks: &[BlockId]) {
        self.index.release(blocks);
    }

    /// Processes an applied block. An item leaves the pool if all its outcomes are final. A non-final outcome drops an
    /// item only if the failed copy was in this node's own batch.
    pub fn applied(&mut self, now: TimeUs, height: Height, batches: &[BatchRef], outcomes: &[ItemOutcome]) {
        // Blocks can come more slowly than the pace, and the window must still hold two of them.
        let interval_us = now.get().saturating_sub(std::mem::replace(&mut self.last_applied, now).get());
        let pace_us = self.pace_us.max(interval_us.min(PACE_MAX_US));
        self.own.has_system_batch_since_block = false;

        for ItemOutcome { id, codes, batch } in outcomes {
            if codes.contains(&Code::GovernanceApplied) {
                self.allowances = Allowances::default();
            }
            self.own.bill(id, codes);
            if codes.iter().all(|code| code.class() == Class::Final) {
                self.finals.insert(*id);
                self.own.remove(id);
            } else {
                let batch = usize::try_from(*batch).ok().and_then(|batch| batches.get(batch));
                self.own.failed(*id, batch.map(|batch| batch.id), codes);
            }
        }

        for batch in batches {
            self.decided.remove(&batch.id);
            if planted(Fault::OrderedForgotten) {
                continue;
            }
            self.own.decided(&batch.id, now, pace_us);
            self.ordered.insert(batch.id);
            self.index.close(&batch.id);
        }

        self.applied = self.applied.max(height);
        self.index.release_up_to(height);
        self.index.close_stale(&self.settings.limits, self.applied);
        self.requeue_closed();
    }

    /// Sets the newest certified and applied height, which new batches name as their registry height.
    pub fn certified(&mut self, height: Height) {
        self.certified = self.certified.max(height);
    }

    /// Begins an epoch of `n` validators, in which this node has the index `me`. The items of its undecided
    /// batches are queued again, or dropped if it is no longer a validator.
    pub fn enter_epoch(&mut self, epoch: Epoch, me: Option<ValidatorIndex>, n: usize) {
        self.epoch = epoch;
        self.me = me;
        self.n = n.max(1);
        self.index.enter(epoch);
        // The remaining blocks of the previous epoch are void.
        self.decided.clear();
        self.requeue_closed();
    }

    /// Returns whether a block with these parameters could order anything, now or after the next certificates
    /// (R13 b). A decided batch does not count, or a slow write of its result would cause empty blocks and timeouts.
    #[must_use]
    pub fn has_payload(&self, params: &BlockParams) -> bool {
        self.own.has_waiting(true)
            || self.own.has_waiting(false)
            || self.index.open().any(|(id, entry)| {
                !self.decided.contains(&id) && may_order(&self.settings.limits, params, entry)
            })
    }

    /// Returns whether a batch with a critical event is in no block yet.
    pub(crate) fn is_urgent(&self) -> bool {
        self.index
            .open()
            .any(|(id, entry)| entry.critical && !self.decided.contains(&id) && !self.index.is_pinned(&id))
    }

    /// Records items that got their final outcome before a restart.
    pub(crate) fn add_final_items(&mut self, items: &[ItemId]) {
        items.iter().for_each(|id| self.finals.insert(*id));
    }

    /// Returns whether the disk has space for a vote on these available batches.
    pub(crate) fn has_space_for(&self, batches: &[BatchRef]) -> bool {
        let is_exempt =
            |batch: &BatchRef| self.index.get(&batch.id).is_some_and(|entry| entry.may_use_reserve);
        self.disk == DiskSpace::Ample || batches.iter().all(is_exempt)
    }

    pub(crate) fn is_ordered(&self, id: &BatchId) -> bool {
        self.ordered.contains(id)
    }

    pub(crate) const fn applied_height(&self) -> Height {
        self.applied
    }

    /// Returns the parameters of the block that would follow the last applied one.
    pub(crate) fn next_block(&self) -> BlockParams {
        BlockParams { epoch: self.epoch, height: self.applied.next(), anchor: self.certified }
    }

    /// Returns the validator with the index `rotation` modulo n, unless that validator is this node.
    pub(crate) fn other_validator(&self, rotation: usize) -> Option<ValidatorIndex> {
        let index = ValidatorIndex::new(rotation.checked_rem(self.n)?);
        if index == self.me { None } else { index }
    }

    /// Returns the contents of the pool, for metrics.
    #[must_use]
    pub fn load(&self) -> PoolLoad {
        let own = [true, false].map(|system| self.own.in_flight(system).batches);
        PoolLoad {
            lanes: self.own.lanes.clone(),
            own_batches: own.into_iter().fold(0, usize::saturating_add),
            open_batches: self.index.open().count(),
            refused: self.refused.clone(),
        }
    }
}

fn not_a_validator() -> Refusal {
    Refusal::new(Code::NodeNotReady, "this node is not a validator of the current epoch")
}
