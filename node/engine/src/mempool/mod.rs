//! The desk: the one owner of the mempool, which also sees to it that this node holds what blocks name.
//!
//! ```text
//!   submissions, evidence ─▶ admitted ─▶ packed, signed ─▶ on disk ─▶ pushed to all
//!   pushed or asked for   ─▶ wanted or room? ─▶ items checked ─▶ on disk ─▶ held: may be ordered, lets this node vote
//! ```
//!
//! **Promises**: a batch is named to the core only when it is verified and on disk; nothing is asked for twice at once; whoever owes a
//! batch is not the only one asked.

mod decided;
mod early;
mod hold;
pub(crate) mod lag;
mod pack;
#[cfg(test)]
mod tests;
mod unordered;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_consensus::Input;
use cybermesh_executor::applied::DecidedItem;
use cybermesh_mempool::{BlockParams, CheckedBatch, ItemOutcome, PayloadPolicy, Pool};
use cybermesh_proto::agree::{Batch, BatchHeader, BatchRef, Block, Committee};
use cybermesh_proto::limits::BLOCK_BATCHES_MAX;
use cybermesh_proto::network::Peer;
use cybermesh_proto::wire::{List, Verified, decode_canonical};
use cybermesh_proto::{BatchId, BatchSeq, BlockId, Code, Epoch, Height, ValidatorIndex};
use cybermesh_state::Period;
use tokio::sync::broadcast;

use crate::bus_feed::BusFeed;
use crate::clock;
use crate::committees::validator_index;
use crate::handle::Dropped;
use crate::mailbox::Taken;
use crate::messages::{MempoolMsg, PayloadWrite, WorkerTask};
use crate::payload_writer::{first_height_of, period_of};
use crate::shared::Shared;
use early::Early;
use hold::Want;
use unordered::Unordered;

/// 100 ms between two looks at what is overdue.
const TICK: Duration = Duration::from_millis(100);

/// The thread's own.
pub(crate) struct MempoolTask {
    shared: Arc<Shared>,
    pool: Pool,
    left: broadcast::Sender<Dropped>,
    epoch: Epoch,
    applied: Height,
    /// What this node orders where it leads.
    payload: PayloadPolicy,
    /// Batches that are asked for.
    wants: BTreeMap<BatchId, Want>,
    /// Blocks that lack a batch, with the peer that delivered them.
    holding: BTreeMap<BlockId, (Arc<Block>, Option<Peer>)>,
    /// Checked, on their way to the disk; true for own ones.
    storing: BTreeMap<BatchId, (CheckedBatch, bool)>,
    /// Of decided blocks, on their way to the disk.
    unchecked: BTreeMap<BatchId, Arc<Verified<Batch>>>,
    /// Batches of the executed block whose result is being written.
    executed: Vec<BatchId>,
    /// At the clerks.
    checking: BTreeSet<BatchId>,
    /// Wait for a height to be applied.
    early: Early<Arc<Verified<Batch>>>,
    /// Batches of others that no block has ordered.
    unordered: Unordered,
    /// Batches of this node that no applied block has ordered.
    own_unordered: Unordered,
    /// Whom evidence was packed against since the last tick.
    convicted: BTreeSet<(ValidatorIndex, Epoch)>,
    last_seq: BatchSeq,
    works: bool,
    bus_feed: Arc<BusFeed>,
    /// Items that were taken here are not final yet.
    waiting: bool,
    /// All records of the state are published.
    published: bool,
    /// The last value of `Input::Unsettled` that the core got.
    unsettled: bool,
    ticked: Instant,
    /// A parcel came to nothing: none is made before that.
    rests_until: Instant,
}

/// The periods whose batches a start looks through: what is undecided is no older.
fn late_periods(applied: Height) -> [Period; 2] {
    let newest = period_of(applied);
    [Period(newest.0.saturating_sub(1)), newest]
}

/// The batches that the block of a height has ordered.
struct Ordered {
    height: Height,
    epoch: Epoch,
    batches: List<BatchRef, BLOCK_BATCHES_MAX>,
}

/// The batches that blocks of late have ordered: offered again, or found on disk, they are not ordered again.
fn ordered_lately(shared: &Shared, applied: Height) -> Vec<Ordered> {
    let lag = u64::from(shared.genesis.genesis().limits.registry_lag).saturating_mul(2);
    let first = applied.get().saturating_sub(lag).min(first_height_of(late_periods(applied)[0]).get());
    let heights = (first..=applied.get()).map(Height::new);
    let batches = |height| {
        let decision = shared.or_halt(shared.state.decision(height)).flatten();
        let epoch = decision.as_ref().map(|decision| decision.epoch).unwrap_or_default();
        let block = decision.and_then(|decision| shared.block(decision.block));
        Ordered { height, epoch, batches: block.map(|block| block.batches).unwrap_or_default() }
    };
    heights.map(batches).collect()
}

/// Batches on disk that no block of late has ordered, this node's own among them: whoever handed their items in counts on it.
fn undecided(shared: &Shared, applied: Height, ordered: &BTreeSet<BatchId>) -> BTreeSet<BatchId> {
    let found = late_periods(applied)
        .into_iter()
        .flat_map(|period| shared.or_halt(shared.payload.batches_of(period)).unwrap_or_default());
    found.filter(|id| !ordered.contains(id)).collect()
}

/// Reads the headers of batches on disk.
fn headers(shared: &Shared, batches: &BTreeSet<BatchId>) -> Vec<BatchHeader> {
    let header = |id| {
        let bytes = shared.or_halt(shared.payload.batch(id))??;
        // One that cannot be decoded is refused when it is taken up again.
        Some(decode_canonical::<Batch>(&bytes).ok()?.header)
    };
    batches.iter().filter_map(header).collect()
}

/// The highest number that an own batch has, of those that were ordered lately and those on disk. The clock may have been set back
/// since: two batches of one number are evidence against their author.
fn newest_number(
    lately: &[Ordered],
    found: &[BatchHeader],
    own: impl Fn(Epoch) -> Option<ValidatorIndex>,
) -> BatchSeq {
    let ordered = lately.iter().flat_map(|one| {
        let own = own(one.epoch);
        one.batches.iter().filter(move |batch| Some(batch.author) == own).map(|batch| batch.batch_seq)
    });
    let found = found.iter().filter(|header| own(header.epoch) == Some(header.author));
    ordered.chain(found.map(|header| header.batch_seq)).max().unwrap_or_default()
}

impl MempoolTask {
    pub(crate) fn new(
        shared: Arc<Shared>,
        mut pool: Pool,
        committee: &Committee,
        left: broadcast::Sender<Dropped>,
        bus_feed: Arc<BusFeed>,
    ) -> Self {
        let applied = shared.state.newest().height;
        pool.enter_epoch(committee.epoch, validator_index(committee, &shared.key), committee.set.n());
        let lately = ordered_lately(&shared, applied);
        let ordered: BTreeSet<_> =
            lately.iter().flat_map(|one| one.batches.iter().map(|one| one.id)).collect();
        for one in &lately {
            pool.applied(one.height, &one.batches, &[]);
        }
        pool.certified(shared.certified_height());
        let published = lag::is_published(&shared, applied);
        let checking = undecided(&shared, applied, &ordered);
        let found = headers(&shared, &checking);
        let own = |epoch| {
            shared.committees.of(epoch).and_then(|committee| validator_index(&committee, &shared.key))
        };
        let last_seq = newest_number(&lately, &found, own);
        let mut unordered = Unordered::new(&shared.genesis.genesis().limits);
        let mut own_unordered = Unordered::new(&shared.genesis.genesis().limits);
        for header in &found {
            let is_own = own(header.epoch) == Some(header.author);
            if is_own { own_unordered.put(header) } else { unordered.put(header) }
        }
        checking.iter().for_each(|id| shared.workers.send(WorkerTask::Reload(*id)));
        Self {
            payload: lag::payload(&shared, applied, lag::LEADER),
            shared,
            pool,
            left,
            epoch: committee.epoch,
            applied,
            wants: BTreeMap::new(),
            holding: BTreeMap::new(),
            storing: BTreeMap::new(),
            unchecked: BTreeMap::new(),
            executed: Vec::new(),
            checking,
            early: Early::default(),
            unordered,
            own_unordered,
            convicted: BTreeSet::new(),
            last_seq,
            works: false,
            bus_feed,
            waiting: false,
            published,
            unsettled: false,
            ticked: Instant::now(),
            rests_until: Instant::now(),
        }
    }

    /// Works until the end.
    pub(crate) fn run(mut self) {
        loop {
            match self.shared.mempool.take(Some(self.next())) {
                Taken::Item(next) => self.handle(next),
                Taken::TimedOut => {}
                Taken::Closed => return,
            }
            // What came together is packed together.
            while let Some(next) = self.shared.mempool.try_take() {
                self.handle(next);
            }
            self.pack();
            if self.ticked.elapsed() >= TICK {
                self.tick();
            }
            self.tell_left();
            self.say_whether_work_waits();
            self.say_whether_all_is_settled();
        }
    }

    fn next(&self) -> Instant {
        let tick = self.ticked + TICK;
        let pack = self.pool.pack_at().map(|at| {
            let wait = at.get().saturating_sub(clock::monotonic().get());
            Instant::now() + Duration::from_micros(wait)
        });
        pack.map_or(tick, |pack| pack.max(self.rests_until).min(tick))
    }

    fn handle(&mut self, next: MempoolMsg) {
        match next {
            MempoolMsg::Fetch(block, peer) => self.fetch(block, peer),
            MempoolMsg::Forget(blocks) => self.forget(&blocks),
            MempoolMsg::Decided(block) => {
                block.batches.iter().for_each(|one| self.unordered.remove(&one.id));
                self.decided(&block);
            }
            MempoolMsg::Void(blocks) => self.void(&blocks),
            MempoolMsg::Build(build) => {
                // What voters would refuse is not proposed, however much was confirmed since.
                let payload = match self.payload {
                    PayloadPolicy::Any => lag::payload(&self.shared, build.anchor, lag::VOTER),
                    PayloadPolicy::SystemOnly => PayloadPolicy::SystemOnly,
                };
                let turn = BlockParams {
                    epoch: build.epoch,
                    height: build.height,
                    anchor: build.anchor,
                    policy: payload,
                };
                let exclude = [build.exclude, self.executed.clone()].concat();
                let chosen = self.pool.choose(&turn, &exclude);
                self.shared.consensus.send(Input::Built(build.epoch, build.view, chosen));
            }
            MempoolMsg::Evidence(evidence) => self.convict(&evidence),
            MempoolMsg::Certified(height) => self.pool.certified(height),
            MempoolMsg::Entered(committee) => {
                self.epoch = committee.epoch;
                let me = validator_index(&committee, &self.shared.key);
                self.pool.enter_epoch(committee.epoch, me, committee.set.n());
            }
            MempoolMsg::Executed(block) => self.executed = block.batches.iter().map(|one| one.id).collect(),
            MempoolMsg::Applied(block, items) => self.applied(&block, &items),
            MempoolMsg::Want(batches) => batches.into_iter().for_each(|batch| self.want(batch, None, None)),
            MempoolMsg::Stored(id) => self.stored(id),
            MempoolMsg::Admit(items, _done) => self.admit(items),
            MempoolMsg::Pushed(batch) => self.pushed(batch),
            MempoolMsg::Held(batch) => {
                // An own one comes back from the disk after a start, perhaps of an epoch in which this node had another place.
                let header = &batch.batch().header;
                let committee = self.shared.committees.of(header.epoch);
                let own =
                    committee.and_then(|one| validator_index(&one, &self.shared.key)) == Some(header.author);
                self.keep(*batch, own);
            }
            MempoolMsg::Early(batch, height) => self.wait_for(batch, height),
            MempoolMsg::Refused(id) => drop(self.checking.remove(&id)),
        }
    }

    fn applied(&mut self, block: &Block, items: &[DecidedItem]) {
        let height = block.header.height;
        let ended = |item: &DecidedItem| {
            Code::from_number(item.outcome).map(|code| ItemOutcome { id: item.id, code, batch: item.batch })
        };
        let ended: Vec<_> = items.iter().filter_map(ended).collect();
        self.pool.applied(height, &block.batches, &ended);
        self.executed.retain(|id| !block.batches.iter().any(|one| one.id == *id));
        // The executor may have read them from disk a moment before they got in there.
        block.batches.iter().for_each(|one| drop(self.shared.batch_cache.take(&one.id)));
        block.batches.iter().for_each(|one| self.unordered.remove(&one.id));
        block.batches.iter().for_each(|one| self.own_unordered.remove(&one.id));
        let over = self.unordered.over(height);
        if !over.is_empty() {
            self.shared.payload_writer.send(PayloadWrite::DeleteBatches(over));
        }
        self.applied = height;
        self.payload = lag::payload(&self.shared, height, lag::LEADER);
        self.published = lag::is_published(&self.shared, height);
        // No other block of these heights is ever decided, whatever its leader named.
        let over = self.holding.iter().filter(|(_, (held, _))| held.header.height <= height);
        let over: Vec<_> = over.map(|(id, _)| *id).collect();
        self.forget(&over);
        self.early.due(height).into_iter().for_each(|batch| self.check(batch));
    }

    /// Tells the core whenever it is worth asking for payload, and once when it is not any more.
    fn say_whether_work_waits(&mut self) {
        let turn = BlockParams {
            epoch: self.epoch,
            height: self.applied.next(),
            anchor: self.shared.certified_height(),
            policy: self.payload,
        };
        let works = self.pool.has_payload(&turn);
        if works != self.works {
            self.works = works;
            self.shared.consensus.send(Input::PayloadAvailable(works));
        }
    }

    /// Tells the core whether only blocks at the fast pace bring everything that was submitted to its end.
    fn say_whether_all_is_settled(&mut self) {
        let unsettled = self.waiting || !self.published || self.bus_feed.has_pending();
        if unsettled != self.unsettled {
            self.unsettled = unsettled;
            self.shared.consensus.send(Input::Unsettled(unsettled));
        }
    }

    fn tick(&mut self) {
        self.ticked = Instant::now();
        self.convicted.clear();
        self.ask_again();
        self.offer();
        let shared = &self.shared;
        let depths = [
            ("admission", shared.submissions.depth()),
            ("consensus", shared.consensus.depth()),
            ("verifier", shared.verifier.depth()),
            ("workers", shared.workers.depth()),
            ("mempool", shared.mempool.depth()),
            ("payload_writer", shared.payload_writer.depth()),
            ("apply", shared.apply.depth()),
        ];
        for (queue, depth) in depths {
            let depth = i64::try_from(depth).unwrap_or(i64::MAX);
            shared.metrics.depth.with_label_values(&[queue]).set(depth);
        }
        self.measure();
    }
}
