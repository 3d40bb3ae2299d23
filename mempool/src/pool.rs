//! The pool: one owner calls it, no call waits, and what it says depends on nothing but the calls before.
//!
//! **When a batch is packed.** At once if nothing of this node is under way: an idle node adds no delay. With each own batch
//! that is not decided, the next one waits [`PoolSettings::linger`] longer for company, and none at all once it is full. So
//! batches are tiny when there is little to do, and large under load.
//!
//! **Time** comes in as µs of a clock that never goes back; only differences count.

use std::collections::BTreeMap;

use cybermesh_proto::agree::{Batch, BatchRef, Evidence};
use cybermesh_proto::limits::BATCH_ITEMS_MAX;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{
    BatchId, BlockId, Class, Code, Epoch, Height, ItemId, Refusal, TimeUs, ValidatorIndex,
};

use crate::block::{Availability, BlockParams, PayloadPolicy, choose, judge, may_order};
use crate::checked::{CheckedBatch, CheckedItem};
use crate::lane::Lane;
use crate::own::{Admission, BatchDraft, DroppedItem, Own, later};
use crate::recent::Recent;
use crate::rules::{batch_bytes_max, foreseen, fresh_until};
use crate::settings::{PoolSettings, micros};
use crate::shelf::{Shelf, Stage};

/// 32 own batches of events under way: half of the window that others keep for this node, so that it is never full there.
const EVENT_BATCHES_MAX: usize = 32;
/// 4 own batches of duties under way, whatever becomes of events.
const DUTY_BATCHES_MAX: usize = 4;
/// 64 undecided batches of one author are taken from pushes; further ones when a block names them.
const WINDOW_BATCHES: usize = 64;
/// Undecided pushes of one author may have as many bytes as 2 blocks; its own rule is 1.
const WINDOW_BLOCKS: u64 = 2;
/// 65,536 identities of decided items, and as many names of ordered batches: some seconds of full load. Whoever asks later
/// finds them in the state.
const DECIDED_MAX: usize = 64 * 1024;
/// 8 batches offered again at once.
const OFFERS_MAX: usize = 8;
/// 32 times the first pause between two offers of a batch is the longest.
const OFFER_PAUSES: u64 = 32;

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
    own: Own,
    shelf: Shelf,
    finals: Recent<ItemId>,
    ordered: Recent<BatchId>,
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
            own: Own::default(),
            shelf: Shelf::default(),
            finals: Recent::new(DECIDED_MAX),
            ordered: Recent::new(DECIDED_MAX),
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
            None => Admission::Refused(no_validator()),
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
        let duty = [true, false].into_iter().find(|duty| self.due(*duty).is_some_and(|due| due <= now))?;
        let most = (BATCH_ITEMS_MAX, batch_bytes_max(&self.settings.limits, self.n));
        let items = self.own.pack(duty, most, |tenant| self.settings.weight(tenant));
        (!items.is_empty()).then_some(BatchDraft { epoch: self.epoch, author, reg: self.certified, items })
    }

    /// When a batch of duties, or of events, is due.
    fn due(&self, duty: bool) -> Option<TimeUs> {
        let limits = &self.settings.limits;
        // Without certificates for half the time that a batch has, it would be too old before it is ordered.
        let stands_still = fresh_until(limits, self.certified).get().saturating_sub(self.applied.get())
            < u64::from(limits.registry_lag / 2);
        if self.me.is_none() || stands_still {
            return None;
        }
        let under_way = self.own.under_way(duty);
        if duty {
            let since = self.own.since(self.own.queue.oldest_duty()?)?;
            return (under_way.batches < DUTY_BATCHES_MAX).then_some(since);
        }
        let window = self.own.window().min(limits.block_bytes.into());
        if under_way.batches >= EVENT_BATCHES_MAX || under_way.bytes >= window {
            return None;
        }
        let since = self.own.since(self.own.queue.oldest()?)?;
        let (count, bytes) = self.own.queue.events();
        if count >= BATCH_ITEMS_MAX || bytes >= batch_bytes_max(limits, self.n) {
            return Some(since);
        }
        let others = u64::try_from(under_way.batches).unwrap_or(u64::MAX);
        Some(later(since, micros(self.settings.linger).saturating_mul(others)))
    }

    /// An own batch is signed and on disk; also one that was found there at the start, whose items are taken up with it. If it
    /// can be ordered no more, its items wait for the next one.
    pub fn add_own_batch(&mut self, now: TimeUs, batch: &CheckedBatch) -> Option<Evidence> {
        let (id, evidence) = (batch.id(), self.add_batch(batch));
        if self.ordered.contains(&id) {
            let items: Vec<_> = batch.facts().iter().map(|facts| facts.id).collect();
            self.requeue(&items);
            return evidence;
        }
        let finals = &self.finals;
        self.own.batched(now, batch, micros(self.settings.resend), |item| !finals.contains(item));
        self.take_back();
        evidence
    }

    /// An own batch that may not be ordered any more gives back what of its items is not final.
    fn take_back(&mut self) {
        let is_open = |id: &BatchId| self.shelf.get(id).is_some_and(|known| known.stage == Stage::Open);
        let lost: Vec<_> = self.own.batches().filter(|id| !is_open(id)).collect();
        lost.iter().for_each(|id| self.own.unbatched(id));
        if self.me.is_none() {
            self.own.dismiss(&no_validator());
        }
    }

    /// Nothing came of a parcel, or of what was left of it: its items wait again, in their old place.
    pub fn requeue(&mut self, items: &[ItemId]) {
        self.own.unpacked(items);
        self.take_back();
    }

    /// Items that a newer registry refuses leave.
    pub fn refused(&mut self, items: Vec<(ItemId, Refusal)>) {
        items.into_iter().for_each(|(id, why)| self.own.leave(id, why));
    }

    /// Items that left without a final outcome since the last call. To be asked after every other call.
    #[must_use]
    pub fn take_dropped(&mut self) -> Vec<DroppedItem> {
        self.own.left()
    }

    /// Own undecided batches that are due to be pushed once more, to peers that may have missed them.
    pub fn due_resends(&mut self, now: TimeUs) -> Vec<BatchId> {
        self.own.offers(now, OFFERS_MAX, micros(self.settings.resend).saturating_mul(OFFER_PAUSES))
    }

    /// Whether a pushed batch is worth its check: wanted by a live block, or within its author's window.
    #[must_use]
    pub fn accepts_push(&self, pushed: &Verified<Batch>) -> bool {
        let header = &pushed.get().header;
        let (id, limits) = (header.id(), &self.settings.limits);
        if self.shelf.get(&id).is_some_and(crate::shelf::Known::is_held) {
            return false;
        }
        if self.shelf.is_relied_on(&id) {
            return true;
        }
        let (count, bytes) = self.shelf.window(header.author);
        header.epoch == self.epoch
            && Some(header.author) != self.me
            && fresh_until(limits, header.reg) > self.applied
            && header.reg <= foreseen(limits, self.applied)
            && count < WINDOW_BATCHES
            && bytes.saturating_add(header.bytes.get())
                <= u64::from(limits.block_bytes).saturating_mul(WINDOW_BLOCKS)
    }

    /// Remembers the header of a batch that is not taken: with another of the same number it convicts their author.
    pub fn record_header(&mut self, batch: &Verified<Batch>) -> Option<Evidence> {
        self.shelf.put(batch.get().signed(), false, Stage::Noted)
    }

    /// A batch of another author is on disk.
    pub fn add_batch(&mut self, batch: &CheckedBatch) -> Option<Evidence> {
        let header = &batch.batch().header;
        let stage = if header.epoch < self.epoch {
            Stage::Noted
        } else if self.ordered.contains(&batch.id())
            || fresh_until(&self.settings.limits, header.reg) <= self.applied
        {
            Stage::Closed
        } else {
            Stage::Open
        };
        self.shelf.put(batch.batch().signed(), batch.is_duty(), stage)
    }

    /// The batches for a block of this node, without those that its chain has already.
    #[must_use]
    pub fn choose(&self, turn: &BlockParams, exclude: &[BatchId]) -> Vec<BatchRef> {
        choose(&self.shelf, &self.settings.limits, self.n, turn, exclude)
    }

    /// Judges the batches of a block. Unless they are refused, they stay until the block is applied or [`Pool::forget`] names
    /// it: a vote relies on them.
    pub fn validate(&mut self, block: BlockId, turn: &BlockParams, batches: &[BatchRef]) -> Availability {
        let judgement = judge(&self.shelf, &self.settings.limits, turn, batches);
        match &judgement {
            Availability::Available | Availability::Missing(_) => {
                self.shelf.rely(block, turn.height, batches)
            }
            Availability::Refused(_) => self.shelf.release(&[block]),
        }
        judgement
    }

    /// Blocks that will not be applied: another one was decided, or the epoch was over.
    pub fn forget(&mut self, blocks: &[BlockId]) {
        if planted(Fault::ItemsReturnTwice) {
            self.shelf.named_by(blocks).iter().for_each(|batch| self.own.unbatched(batch));
        }
        self.shelf.release(blocks);
    }

    /// A block was applied. Whatever ended for good is done with; a copy that failed through its packing goes back to its
    /// submitter if it was this node's, and changes nothing if it was another's.
    pub fn applied(&mut self, height: Height, batches: &[BatchRef], ended: &[ItemOutcome]) {
        for one in ended {
            if one.code.class() == Class::Final {
                self.finals.insert(one.id);
                self.own.remove(&one.id);
            } else {
                let batch = usize::try_from(one.batch).ok().and_then(|batch| batches.get(batch));
                let why = Refusal::new(one.code, "decided without effect, through its packing");
                self.own.failed(one.id, batch.map(|batch| batch.id), why);
            }
        }
        for batch in batches.iter().filter(|_| !planted(Fault::OrderedForgotten)) {
            self.own.decided(&batch.id, micros(self.settings.resend));
            self.ordered.insert(batch.id);
            self.shelf.close(&batch.id);
        }
        self.applied = self.applied.max(height);
        self.shelf.release_up_to(height);
        self.shelf.age(&self.settings.limits, self.applied);
        self.take_back();
    }

    /// The newest height that is certified and applied here: the next batches are judged by its registry.
    pub fn certified(&mut self, height: Height) {
        self.certified = self.certified.max(height);
    }

    /// This node is in an epoch, as this member of n or as none. Undecided batches of older epochs leave; the items of this
    /// node's wait again, or leave with it.
    pub fn enter_epoch(&mut self, epoch: Epoch, me: Option<ValidatorIndex>, n: usize) {
        (self.epoch, self.me, self.n) = (epoch, me, n.max(1));
        self.shelf.enter(epoch);
        self.take_back();
    }

    /// R13 (b): whether there is anything here that such a block may order, now or after the next certificates.
    #[must_use]
    pub fn has_payload(&self, turn: &BlockParams) -> bool {
        self.own.waits(true)
            || (turn.policy == PayloadPolicy::Any && self.own.waits(false))
            || self.shelf.open().any(|(_, known)| may_order(&self.settings.limits, turn, known))
    }

    /// What is in here.
    #[must_use]
    pub fn load(&self) -> PoolLoad {
        let own = [true, false].map(|duty| self.own.under_way(duty).batches);
        PoolLoad {
            lanes: self.own.lanes().clone(),
            own_batches: own.into_iter().fold(0, usize::saturating_add),
            open_batches: self.shelf.open().count(),
            refused: self.refused.clone(),
        }
    }
}

fn no_validator() -> Refusal {
    Refusal::new(Code::NodeNotReady, "this node is no validator of the present epoch")
}
