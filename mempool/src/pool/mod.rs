//! The in-memory pool of submitted items and available batches, which [`crate::BatchMachine`] owns.
//!
//! This file admits items and follows the chain. `packing` decides when the items leave in a batch.
//!
//! **Time.** The caller passes the microseconds of a monotonic clock. The pool uses only
//! differences.

mod packing;

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_model::view::{View, ViewError};
use cybermesh_proto::consensus::{Batch, BatchRef, Evidence};
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{
    BatchId, BlockId, Class, Code, Epoch, Height, ItemId, Refusal, TimeUs, ValidatorIndex,
};

use crate::allowance::Allowances;
use crate::block::{Availability, BlockParams, ItemOutcome, choose, may_order, validate};
use crate::checked::{BatchKind, CheckedBatch, CheckedItem, Lane};
use crate::disk::{DiskSpace, ReserveUse};
use crate::index::{BatchIndex, IndexEntry, RecentIds, Status};
use crate::own::{Admission, DroppedItem, OwnItems};
use crate::quota::{PoolSettings, micros};
use crate::rules::{fresh_until, push_horizon};

/// The pool expects a block every 20 ms until consensus reports its pace.
const PACE_FIRST_US: u64 = 20_000;
/// The longest pace is 200 ms. Slower blocks do not widen the window further.
const PACE_MAX_US: u64 = 200_000;
/// A node accepts 64 undecided pushed batches per author. The node fetches further batches when a
/// block names them.
const WINDOW_BATCHES: usize = 64;
/// The undecided pushes of an author may total 2 blocks' worth of bytes. An honest author stops
/// at 1.
const WINDOW_BLOCKS: u64 = 2;
/// The pool remembers 65,536 final items and as many ordered batches, or at least several seconds
/// of full load. Admission finds older items in the state.
const DECIDED_MAX: usize = 64 * 1024;
/// At most 8 batches are pushed again at once.
const RESENDS_MAX: usize = 8;
/// The delay between two pushes of a batch grows to at most 32 times its first value.
const RESEND_BACKOFF_MAX: u64 = 32;

/// The accepted items of one lane that have no final outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LaneLoad {
    /// The number of transactions in the items.
    pub transactions: u64,
    /// The size of the items, in bytes.
    pub bytes: u64,
}

/// The contents of the pool, for metrics.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PoolLoad {
    /// The transactions and bytes of the accepted items without a final outcome, by lane.
    pub lanes: BTreeMap<Lane, LaneLoad>,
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
    /// The index of this node, if it is a validator of the epoch.
    me: Option<ValidatorIndex>,
    /// The number of validators.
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
    reserve_use: ReserveUse,
    index: BatchIndex,
    /// The batches of the blocks that are decided but not applied. Consensus bounds the number of
    /// these blocks.
    pub(crate) decided: BTreeSet<BatchId>,
    /// The items that have recently got their final outcomes.
    finals: RecentIds<ItemId>,
    /// The batches of the recently applied blocks.
    ordered: RecentIds<BatchId>,
    refused: BTreeMap<Code, u64>,
}

impl Pool {
    /// Creates an empty pool. The pool refuses items until [`Pool::enter_epoch`] makes this node a
    /// validator.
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
            reserve_use: ReserveUse::default(),
            index: BatchIndex::default(),
            decided: BTreeSet::new(),
            finals: RecentIds::new(DECIDED_MAX),
            ordered: RecentIds::new(DECIDED_MAX),
            refused: BTreeMap::new(),
        }
    }

    /// Applies the quotas to items that are about to be admitted. `view` shows the state after
    /// the pool's last applied block. `now_ms` is the later of the wall clock and that block's time:
    /// the chain charges at block time, so an earlier time would count the difference as debt.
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

        // No quota limits remedies. A flood of them must neither fill the system lane nor use up
        // the disk's reserve, so the excess travels with the events.
        if item.info().is_remedy() {
            let owner = &item.info().owner;
            let has_disk = self
                .me
                .is_some_and(|me| self.reserve_use.has_room(me, owner));
            if !has_disk || !self.own.has_room_for_remedy(&item) {
                item.info_mut().lane = Lane::High;
            }
        }

        let uses_reserve = item.info().is_remedy() && self.disk != DiskSpace::Ample;
        let owner = uses_reserve.then(|| item.info().owner.clone());
        let admission = if self.me.is_none() {
            Admission::Refused(not_a_validator())
        } else if let Some(refusal) = self.disk.refusal(item.lane().batch_kind()) {
            Admission::Refused(refusal)
        } else {
            self.own.admit(now, item, &self.settings)
        };

        // The node's own remedies count here and not in their batch, which would otherwise exceed
        // the share and take other keys' items down with it.
        if let (Admission::Accepted, Some(me), Some(owner)) = (&admission, self.me, owner) {
            self.reserve_use.count(me, owner);
        }
        if let Admission::Refused(refusal) = &admission {
            let count = self.refused.entry(refusal.code).or_default();
            *count = count.saturating_add(1);
        }
        admission
    }

    /// Adds an own batch, and adopts its items if it dates from before a restart. If the
    /// batch can no longer be ordered, its items are queued again.
    pub fn add_own_batch(&mut self, now: TimeUs, batch: &CheckedBatch) -> Option<Evidence> {
        let evidence = self.add_batch(batch);

        // A batch that a block has ordered is no longer in flight, so the pool does not track it.
        if self.ordered.contains(&batch.id()) {
            let items: Vec<_> = batch.info().iter().map(|info| info.id).collect();
            self.requeue(&items);
            return evidence;
        }

        self.own
            .add_batch(now, batch, micros(self.settings.resend), |item| {
                self.finals.contains(item)
            });
        self.requeue_closed();
        evidence
    }

    /// Queues the remaining items of the own batches that can no longer be ordered.
    fn requeue_closed(&mut self) {
        let closed: Vec<_> = self
            .own
            .batches()
            .filter(|id| !self.index.is_open(id))
            .collect();
        for id in &closed {
            self.own.release_batch(id);
        }

        // A node that has left the validators packs nothing, so its queue would never drain.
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
        for (id, reason) in items {
            self.own.drop_item(id, reason);
        }
    }

    /// Returns the items that were dropped since the last call.
    #[must_use]
    pub fn take_dropped(&mut self) -> Vec<DroppedItem> {
        std::mem::take(&mut self.own.dropped)
    }

    /// Returns the undecided own batches that are due for another push, because peers may have
    /// missed them.
    pub fn due_resends(&mut self, now: TimeUs) -> Vec<BatchId> {
        let pause_max_us = micros(self.settings.resend).saturating_mul(RESEND_BACKOFF_MAX);
        self.own.due_resends(now, RESENDS_MAX, pause_max_us)
    }

    /// Returns whether a pushed batch should be checked: a live block names it, or it fits into its
    /// author's window.
    #[must_use]
    pub fn accepts_push(&self, pushed: &Verified<Batch>) -> bool {
        let header = &pushed.get().header;
        let id = header.id();
        let limits = &self.settings.limits;
        if self.index.get(&id).is_some_and(IndexEntry::is_available) {
            return false;
        }
        if self.index.is_pinned(&id) {
            return true;
        }

        if header.epoch != self.epoch || Some(header.author) == self.me {
            return false;
        }

        // No leader would name a batch that is too old. A node that lags far behind a batch gets
        // that batch later, together with its block.
        let is_too_old = fresh_until(limits, header.reg) <= self.applied;
        let is_far_ahead = header.reg > push_horizon(limits, self.applied);
        if is_too_old || is_far_ahead {
            return false;
        }

        let open = self.index.open_total(header.author);
        let bytes_max = u64::from(limits.block_bytes).saturating_mul(WINDOW_BLOCKS);
        open.batches < WINDOW_BATCHES && open.bytes.saturating_add(header.bytes.get()) <= bytes_max
    }

    /// Records the header of a declined batch. Returns evidence if the author has used the number
    /// before.
    pub fn record_header(&mut self, batch: &Verified<Batch>) -> Option<Evidence> {
        self.index
            .put(batch.get().signed(), None, Status::HeaderOnly)
    }

    /// Adds a checked batch. Returns evidence if the author has used the number before.
    pub fn add_batch(&mut self, batch: &CheckedBatch) -> Option<Evidence> {
        let header = &batch.batch().header;
        let is_too_old = fresh_until(&self.settings.limits, header.reg) <= self.applied;
        let status = if header.epoch < self.epoch {
            // No block may name a batch of an earlier epoch.
            Status::HeaderOnly
        } else if self.ordered.contains(&batch.id()) || is_too_old {
            // This node no longer proposes the batch, but another leader's block may name it.
            Status::Closed
        } else {
            Status::Open
        };

        let is_new = !self
            .index
            .get(&batch.id())
            .is_some_and(IndexEntry::is_available);
        let evidence = self.index.put(batch.batch().signed(), Some(batch), status);
        let is_counted = is_new && self.disk != DiskSpace::Ample && self.me != Some(header.author);
        if is_counted && !self.reserve_use.charge(batch) {
            self.index.deny_reserve(&batch.id());
        }
        evidence
    }

    /// Sets the state of the disk. Once it has space again, each key gets a new share of the
    /// reserve.
    pub(crate) fn set_disk(&mut self, space: DiskSpace) {
        self.disk = space;
        if space == DiskSpace::Ample {
            self.reserve_use = ReserveUse::default();
        }
    }

    /// Chooses the batches for a proposal, omitting those that its ancestors have ordered. A leader
    /// that is short of disk space chooses only system items.
    #[must_use]
    pub fn choose(&self, params: &BlockParams, exclude: &[BatchId]) -> Vec<BatchRef> {
        let exclude: BTreeSet<_> = exclude.iter().collect();
        choose(
            &self.index,
            &self.settings.limits,
            self.n,
            params,
            |id, entry| {
                exclude.contains(id) || (!entry.may_use_reserve && self.disk != DiskSpace::Ample)
            },
        )
    }

    /// Validates the batches of a block. Unless the block is refused, its batches stay pinned until
    /// it is applied or passed to [`Pool::forget`].
    pub fn validate(
        &mut self,
        block: BlockId,
        params: &BlockParams,
        batches: &[BatchRef],
    ) -> Availability {
        let availability = validate(&self.index, &self.settings.limits, params, batches);
        match &availability {
            Availability::Available | Availability::Missing(_) => {
                self.index.pin(block, params.height, batches);
            }
            Availability::Refused(_) => self.index.release(&[block]),
        }
        availability
    }

    /// Unpins the batches of blocks that will never be applied.
    pub fn forget(&mut self, blocks: &[BlockId]) {
        self.index.release(blocks);
    }

    /// Processes an applied block. An item leaves the pool if all its outcomes are final. A
    /// non-final outcome drops an item only if the failed copy was in this node's own batch.
    pub fn applied(
        &mut self,
        now: TimeUs,
        height: Height,
        batches: &[BatchRef],
        outcomes: &[ItemOutcome],
    ) {
        // Blocks can come more slowly than the pace, and the window must still hold two of them.
        let interval_us = now.get().saturating_sub(self.last_applied.get());
        let pace_us = self.pace_us.max(interval_us.min(PACE_MAX_US));
        self.last_applied = now;
        self.own.has_system_batch_since_block = false;

        for outcome in outcomes {
            self.on_outcome(outcome, batches);
        }

        for batch in batches {
            self.decided.remove(&batch.id);
            self.own.decided(&batch.id, now, pace_us);
            self.ordered.insert(batch.id);
            self.index.close(&batch.id);
        }

        // The pins end first, because a pinned batch is not closed for its age.
        self.applied = self.applied.max(height);
        self.index.release_up_to(height);
        self.index.close_stale(&self.settings.limits, self.applied);
        self.requeue_closed();
    }

    /// Processes the outcome of one item of a block that has these batches.
    fn on_outcome(&mut self, outcome: &ItemOutcome, batches: &[BatchRef]) {
        let ItemOutcome { id, codes, batch } = outcome;
        // Governance may have changed the cached policies.
        if codes.contains(&Code::GovernanceApplied) {
            self.allowances = Allowances::default();
        }

        // Billing reads the item's charges, so it comes before the item leaves the pool.
        self.own.bill(id, codes);
        if codes.iter().all(|code| code.class() == Class::Final) {
            self.finals.insert(*id);
            self.own.remove(id);
        } else {
            let batch = usize::try_from(*batch)
                .ok()
                .and_then(|index| batches.get(index));
            self.own.failed(*id, batch.map(|batch| batch.id), codes);
        }
    }

    /// Sets the newest certified and applied height, which new batches name as their registry
    /// height.
    pub fn certified(&mut self, height: Height) {
        self.certified = self.certified.max(height);
    }

    /// Begins an epoch of `n` validators, in which this node has the index `me`. The items of its
    /// undecided batches are queued again, or dropped if it is no longer a validator.
    pub fn enter_epoch(&mut self, epoch: Epoch, me: Option<ValidatorIndex>, n: usize) {
        self.epoch = epoch;
        self.me = me;
        self.n = n.max(1);
        self.index.enter(epoch);
        // The remaining blocks of the previous epoch are void.
        self.decided.clear();
        self.requeue_closed();
    }

    /// Returns whether a block with these parameters could order anything, now or after the next
    /// certificates (R13 b). A decided batch does not count, or a slow write of its result would
    /// cause empty blocks and timeouts.
    #[must_use]
    pub fn has_payload(&self, params: &BlockParams) -> bool {
        if self.own.has_unbatched_items() {
            return true;
        }
        let mut undecided = self
            .index
            .open()
            .filter(|(id, _)| !self.decided.contains(id));
        undecided.any(|(_, entry)| may_order(&self.settings.limits, params, entry))
    }

    /// Returns whether a batch with a critical event is in no block yet.
    pub(crate) fn is_urgent(&self) -> bool {
        self.index.open().any(|(id, entry)| {
            entry.has_critical && !self.decided.contains(&id) && !self.index.is_pinned(&id)
        })
    }

    /// Records items that got their final outcome before a restart.
    pub(crate) fn add_final_items(&mut self, items: &[ItemId]) {
        for id in items {
            self.finals.insert(*id);
        }
    }

    /// Returns whether the disk has space for a vote on these available batches.
    pub(crate) fn has_space_for(&self, batches: &[BatchRef]) -> bool {
        if self.disk == DiskSpace::Ample {
            return true;
        }
        batches.iter().all(|batch| {
            self.index
                .get(&batch.id)
                .is_some_and(|entry| entry.may_use_reserve)
        })
    }

    pub(crate) fn is_ordered(&self, id: &BatchId) -> bool {
        self.ordered.contains(id)
    }

    pub(crate) const fn applied_height(&self) -> Height {
        self.applied
    }

    /// Returns the parameters of the block that would follow the last applied one.
    pub(crate) fn next_block(&self) -> BlockParams {
        BlockParams {
            epoch: self.epoch,
            height: self.applied.next(),
            anchor: self.certified,
        }
    }

    /// Returns the validator with the index `rotation` modulo n, unless that validator is this
    /// node.
    pub(crate) fn other_validator(&self, rotation: usize) -> Option<ValidatorIndex> {
        let index = ValidatorIndex::new(rotation.checked_rem(self.n)?);
        if index == self.me { None } else { index }
    }

    /// Returns the contents of the pool, for metrics.
    #[must_use]
    pub fn load(&self) -> PoolLoad {
        let system = self.own.in_flight(BatchKind::System);
        let events = self.own.in_flight(BatchKind::Events);
        PoolLoad {
            lanes: self
                .own
                .lanes
                .iter()
                .map(|(lane, size)| {
                    (
                        *lane,
                        LaneLoad {
                            transactions: size.transactions,
                            bytes: size.bytes,
                        },
                    )
                })
                .collect(),
            own_batches: system.batches.saturating_add(events.batches),
            open_batches: self.index.open().count(),
            refused: self.refused.clone(),
        }
    }
}

fn not_a_validator() -> Refusal {
    Refusal::new(
        Code::NodeNotReady,
        "this node is not a validator of the current epoch",
    )
}
