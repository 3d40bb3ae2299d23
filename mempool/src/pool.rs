//! The pool: one owner calls it, no call waits, and what it says depends on nothing but the calls before.
//!
//! **When a batch is packed.** At once if nothing of this node is under way: an idle node adds no delay. With each own batch
//! that is not decided, the next one waits [`PoolSettings::linger`] longer for company, and none at all once it is full. So
//! batches are tiny when there is little to do, and large under load.
//!
//! **Time** comes in as µs of a clock that never goes back; only differences count.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::agree::{Batch, BatchRef, Evidence};
use cybermesh_proto::limits::BATCH_ITEMS_MAX;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{
    BatchId, BlockId, Class, Code, Epoch, Height, ItemId, Refusal, TimeUs, ValidatorIndex,
};

use crate::block::{Availability, BlockParams, PayloadPolicy, choose, may_order, validate};
use crate::checked::{BatchDraft, CheckedBatch, CheckedItem, Lane};
use crate::index::{BatchIndex, RecentIds, Status};
use crate::own::{Admission, DroppedItem, OwnItems, later};
use crate::quota::{PoolSettings, micros};
use crate::rules::{batch_bytes_max, fresh_until, push_horizon};

/// 32 own batches of events under way: half of the window that others keep for this node, so that it is never full there.
const EVENT_BATCHES_MAX: usize = 32;
/// 4 own batches of duties under way, whatever becomes of events.
const SYSTEM_BATCHES_MAX: usize = 4;
/// 64 undecided batches of one author are taken from pushes; further ones when a block names them.
const WINDOW_BATCHES: usize = 64;
/// Undecided pushes of one author may have as many bytes as 2 blocks; its own rule is 1.
const WINDOW_BLOCKS: u64 = 2;
/// 65,536 identities of decided items, and as many names of ordered batches: some seconds of full load. Whoever asks later
/// finds them in the state.
const DECIDED_MAX: usize = 64 * 1024;
/// 8 batches offered again at once.
const RESENDS_MAX: usize = 8;
/// 32 times the first pause between two offers of a batch is the longest.
const RESEND_BACKOFF_MAX: u64 = 32;

/// How one item of an applied block ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ItemOutcome {
    /// Which.
    pub id: ItemId,
    /// Its outcome.
    pub code: Code,
    /// Which of the block's batches this copy was in.
    pub batch: u32,
}

/// What is in the pool, for metrics.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PoolLoad {
    /// Items taken here that are not final, and their bytes, by lane.
    pub lanes: BTreeMap<Lane, (u64, u64)>,
    /// Undecided batches of this node, those in the making included.
    pub own_batches: usize,
    /// Batches that may be ordered, of all authors.
    pub open_batches: usize,
    /// Items refused since the start, by code.
    pub refused: BTreeMap<Code, u64>,
}

/// Items that were taken here, and the batches of everybody.
#[derive(Clone, Debug)]
pub struct Pool {
    settings: PoolSettings,
    epoch: Epoch,
    me: Option<ValidatorIndex>,
    n: usize,
    applied: Height,
    certified: Height,
    own: OwnItems,
    index: BatchIndex,
    finals: RecentIds<ItemId>,
    ordered: RecentIds<BatchId>,
    refused: BTreeMap<Code, u64>,
}

impl Pool {
    /// An empty pool, which takes nothing yet. Before anything else it is told where this node stands, by [`Pool::enter_epoch`]
    /// and [`Pool::certified`]; then, by [`Pool::applied`], which batches the blocks of the last two registry lags ordered;
    /// and then it gets the others that are on disk, by [`Pool::add_own_batch`] and [`Pool::add_batch`].
    #[must_use]
    pub fn new(settings: PoolSettings) -> Self {
        Self {
            settings,
            epoch: Epoch::ZERO,
            me: None,
            n: 1,
            applied: Height::ZERO,
            certified: Height::ZERO,
            own: OwnItems::default(),
            index: BatchIndex::default(),
            finals: RecentIds::new(DECIDED_MAX),
            ordered: RecentIds::new(DECIDED_MAX),
            refused: BTreeMap::new(),
        }
    }

    /// Takes an item, if there is room for it.
    pub fn admit(&mut self, now: TimeUs, item: CheckedItem) -> Admission {
        self.own.expire(now, micros(self.settings.ttl));
        if self.finals.contains(&item.id()) {
            return Admission::Known;
        }
        let admission = match self.me {
            Some(_) => self.own.admit(now, item, &self.settings),
            None => Admission::Refused(not_a_validator()),
        };
        if let Admission::Refused(refusal) = &admission {
            let count = self.refused.entry(refusal.code).or_default();
            *count = count.saturating_add(1);
        }
        admission
    }

    /// The moment from which [`Pool::pack`] gives something; `None` while only another call can change that.
    #[must_use]
    pub fn pack_at(&self) -> Option<TimeUs> {
        self.due(true).into_iter().chain(self.due(false)).min()
    }

    /// Items for the next batch of this node, if one is due. To be asked until there are none. What is given out comes back by
    /// exactly one of [`Pool::add_own_batch`], [`Pool::refused`] and [`Pool::requeue`].
    pub fn pack(&mut self, now: TimeUs) -> Option<BatchDraft> {
        self.own.expire(now, micros(self.settings.ttl));
        let author = self.me?;
        let system =
            [true, false].into_iter().find(|system| self.due(*system).is_some_and(|due| due <= now))?;
        let max = (BATCH_ITEMS_MAX, batch_bytes_max(&self.settings.limits, self.n));
        let items = self.own.pack(system, max, |tenant| self.settings.weight(tenant));
        (!items.is_empty()).then_some(BatchDraft { epoch: self.epoch, author, reg: self.certified, items })
    }

    /// When a batch of duties, or of events, is due.
    fn due(&self, system: bool) -> Option<TimeUs> {
        let limits = &self.settings.limits;
        // Without certificates for half the time that a batch has, it would be too old before it is ordered.
        let is_stalled = fresh_until(limits, self.certified).get().saturating_sub(self.applied.get())
            < u64::from(limits.registry_lag / 2);
        if self.me.is_none() || is_stalled {
            return None;
        }
        let in_flight = self.own.in_flight(system);
        if system {
            let since = self.own.since(self.own.queue.oldest_system()?)?;
            return (in_flight.batches < SYSTEM_BATCHES_MAX).then_some(since);
        }
        let window = self.own.window().min(limits.block_bytes.into());
        if in_flight.batches >= EVENT_BATCHES_MAX || in_flight.bytes >= window {
            return None;
        }
        let since = self.own.since(self.own.queue.oldest()?)?;
        let (count, bytes) = self.own.queue.events();
        if count >= BATCH_ITEMS_MAX || bytes >= batch_bytes_max(limits, self.n) {
            return Some(since);
        }
        let others = u64::try_from(in_flight.batches).unwrap_or(u64::MAX);
        Some(later(since, micros(self.settings.linger).saturating_mul(others)))
    }

    /// An own batch is signed and on disk; also one that was found there at the start, whose items are taken up with it. If it
    /// can be ordered no more, its items wait for the next one.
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

    /// An own batch that may not be ordered any more gives back what of its items is not final.
    fn requeue_closed(&mut self) {
        let is_open = |id: &BatchId| self.index.get(id).is_some_and(|entry| entry.status == Status::Open);
        let lost: Vec<_> = self.own.batches().filter(|id| !is_open(id)).collect();
        lost.iter().for_each(|id| self.own.release_batch(id));
        if self.me.is_none() {
            self.own.drop_waiting(&not_a_validator());
        }
    }

    /// Nothing came of a parcel, or of what was left of it: its items wait again, in their old place.
    pub fn requeue(&mut self, items: &[ItemId]) {
        self.own.requeue(items);
        self.requeue_closed();
    }

    /// Items that a newer registry refuses leave.
    pub fn refused(&mut self, items: Vec<(ItemId, Refusal)>) {
        items.into_iter().for_each(|(id, reason)| self.own.drop_item(id, reason));
    }

    /// Items that left without a final outcome since the last call. To be asked after every other call.
    #[must_use]
    pub fn take_dropped(&mut self) -> Vec<DroppedItem> {
        self.own.take_dropped()
    }

    /// Own undecided batches that are due to be pushed once more, to peers that may have missed them.
    pub fn due_resends(&mut self, now: TimeUs) -> Vec<BatchId> {
        self.own.due_resends(
            now,
            RESENDS_MAX,
            micros(self.settings.resend).saturating_mul(RESEND_BACKOFF_MAX),
        )
    }

    /// Whether a pushed batch is worth its check: wanted by a live block, or within its author's window.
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

    /// Remembers the header of a batch that is not taken: with another of the same number it convicts their author.
    pub fn record_header(&mut self, batch: &Verified<Batch>) -> Option<Evidence> {
        self.index.put(batch.get().signed(), false, Status::HeaderOnly)
    }

    /// A batch of another author is on disk.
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
        self.index.put(batch.batch().signed(), batch.is_system(), status)
    }

    /// The batches for a block of this node, without those that its chain has already.
    #[must_use]
    pub fn choose(&self, params: &BlockParams, exclude: &[BatchId]) -> Vec<BatchRef> {
        let exclude: BTreeSet<_> = exclude.iter().collect();
        let is_excluded = |id: &BatchId| exclude.contains(id) || self.ordered.contains(id);
        choose(&self.index, &self.settings.limits, self.n, params, is_excluded)
    }

    /// Judges the batches of a block. Unless they are refused, they stay until the block is applied or [`Pool::forget`] names
    /// it: a vote relies on them.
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

    /// Blocks that will not be applied: another one was decided, or the epoch was over.
    pub fn forget(&mut self, blocks: &[BlockId]) {
        if planted(Fault::ItemsReturnTwice) {
            self.index.named_by(blocks).iter().for_each(|batch| self.own.release_batch(batch));
        }
        self.index.release(blocks);
    }

    /// Marks the batches of an executed block as ordered, because consensus no longer excludes them from proposals.
    pub(crate) fn executed(&mut self, batches: &[BatchRef]) {
        if !planted(Fault::OrderedForgotten) {
            batches.iter().for_each(|batch| self.ordered.insert(batch.id));
        }
    }

    /// A block was applied. Whatever ended for good is done with; a copy that failed through its packing goes back to its
    /// submitter if it was this node's, and changes nothing if it was another's.
    pub fn applied(&mut self, height: Height, batches: &[BatchRef], outcomes: &[ItemOutcome]) {
        for one in outcomes {
            if one.code.class() == Class::Final {
                self.finals.insert(one.id);
                self.own.remove(&one.id);
            } else {
                let batch = usize::try_from(one.batch).ok().and_then(|batch| batches.get(batch));
                let reason = Refusal::new(one.code, "decided without effect, through its packing");
                self.own.failed(one.id, batch.map(|batch| batch.id), reason);
            }
        }
        for batch in batches.iter().filter(|_| !planted(Fault::OrderedForgotten)) {
            self.own.decided(&batch.id, micros(self.settings.resend));
            self.ordered.insert(batch.id);
            self.index.close(&batch.id);
        }
        self.applied = self.applied.max(height);
        self.index.release_up_to(height);
        self.index.close_stale(&self.settings.limits, self.applied);
        self.requeue_closed();
    }

    /// The newest height that is certified and applied here: the next batches are judged by its registry.
    pub fn certified(&mut self, height: Height) {
        self.certified = self.certified.max(height);
    }

    /// This node is in an epoch, as this member of n or as none. Undecided batches of older epochs leave; the items of this
    /// node's wait again, or leave with it.
    pub fn enter_epoch(&mut self, epoch: Epoch, me: Option<ValidatorIndex>, n: usize) {
        (self.epoch, self.me, self.n) = (epoch, me, n.max(1));
        self.index.enter(epoch);
        self.requeue_closed();
    }

    /// R13 (b): whether there is anything here that such a block may order, now or after the next certificates.
    #[must_use]
    pub fn has_payload(&self, params: &BlockParams) -> bool {
        self.own.has_waiting(true)
            || (params.policy == PayloadPolicy::Any && self.own.has_waiting(false))
            || self.index.open().any(|(_, entry)| may_order(&self.settings.limits, params, entry))
    }

    pub(crate) const fn applied_height(&self) -> Height {
        self.applied
    }

    /// Returns the parameters of the block that would follow the last applied one.
    pub(crate) fn next_block(&self, policy: PayloadPolicy) -> BlockParams {
        BlockParams { epoch: self.epoch, height: self.applied.next(), anchor: self.certified, policy }
    }

    /// Returns the validator with the index `rotation` modulo n, unless that validator is this node.
    pub(crate) fn other_validator(&self, rotation: usize) -> Option<ValidatorIndex> {
        let index = ValidatorIndex::new(rotation.checked_rem(self.n)?);
        if index == self.me { None } else { index }
    }

    /// What is in here.
    #[must_use]
    pub fn load(&self) -> PoolLoad {
        let own = [true, false].map(|system| self.own.in_flight(system).batches);
        PoolLoad {
            lanes: self.own.lanes().clone(),
            own_batches: own.into_iter().fold(0, usize::saturating_add),
            open_batches: self.index.open().count(),
            refused: self.refused.clone(),
        }
    }
}

fn not_a_validator() -> Refusal {
    Refusal::new(Code::NodeNotReady, "this node is no validator of the present epoch")
}
