//! The desk of a node: the one owner of its mempool, which also sees to it that the node holds what blocks name. It takes the
//! steps of the running node's desk in their order.
//!
//! ```text
//!   submitted, evidence ─▶ checked, admitted ─▶ packed, signed ─▶ on disk ─▶ pushed to all
//!   pushed or asked for ─▶ wanted or room? ─▶ items checked ─▶ on disk ─▶ held: may be ordered, lets this node vote
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use cybermesh_consensus::{Build, Input, Peer};
use cybermesh_executor::applied::DecidedItem;
use cybermesh_mempool::{BlockParams, CheckedBatch, Checker, ItemOutcome, PayloadPolicy, Pool, PoolSettings};
use cybermesh_proto::agree::{Batch, Block, Committee};
use cybermesh_proto::wire::Verified;
use cybermesh_proto::{BatchId, BatchSeq, BlockId, Code, Height, ItemId, TimeUs};

use super::hold::Want;
use super::{Node, Work};
use crate::disk::Applied;
use crate::ledger::{CheckContext, Executed, State, StateRegistry};
use crate::world::Env;

/// 100 ms between two looks at what is overdue.
const TICK_US: u64 = 100_000;

/// What the desk knows.
pub(crate) struct Desk {
    pub(crate) pool: Pool,
    /// Batches that are asked for.
    pub(super) wants: BTreeMap<BatchId, Want>,
    /// Blocks that lack a batch, with the peer that delivered them.
    pub(super) holding: BTreeMap<BlockId, (Arc<Block>, Option<Peer>)>,
    /// Checked, on their way to the disk; true for own ones.
    pub(super) storing: BTreeMap<BatchId, (Rc<CheckedBatch>, bool)>,
    /// Batches of executed blocks whose results are being written: the core does not name them any more.
    executed: BTreeSet<BatchId>,
    /// Under their check.
    pub(super) checking: BTreeSet<BatchId>,
    /// Wait for a height to be applied.
    pub(super) early: BTreeMap<Height, Vec<Arc<Verified<Batch>>>>,
    /// The newest number that this node gave a batch.
    pub(super) last_seq: BatchSeq,
    /// Items that this node has taken and still answers for.
    pub(crate) answers_for: BTreeSet<ItemId>,
    pub(super) works: bool,
    /// When the next turn comes.
    turn_at: Option<u64>,
}

impl Node {
    /// The desk of the running process.
    pub(crate) fn desk(&mut self) -> &mut Desk {
        self.process.desk.as_mut().expect("a running process has a desk")
    }

    /// A desk that knows what is on disk: which batches were ordered, then the others.
    pub(crate) fn open_desk(&mut self, env: &mut Env) {
        let present = Rc::clone(self.process.committees.current());
        let limits = env.setup.genesis.genesis().limits;
        let mut settings = PoolSettings::new(limits);
        if env.plan.load.pool_bytes > 0 {
            settings.bytes_max = env.plan.load.pool_bytes;
        }
        let mut pool = Pool::new(settings);
        pool.enter_epoch(present.committee.epoch, present.index(&self.key), present.committee.set.n());
        pool.certified(self.process.certified);
        let oldest = self.process.applied.get().saturating_sub(2 * u64::from(limits.registry_lag));
        let applied = self.disks.state.all_applied().filter(|one| one.block.header.height.get() > oldest);
        applied
            .for_each(|one| pool.applied(one.block.header.height, &one.block.batches, &ended(&one.executed)));
        self.process.desk = Some(Desk {
            pool,
            wants: BTreeMap::new(),
            holding: BTreeMap::new(),
            storing: BTreeMap::new(),
            executed: BTreeSet::new(),
            checking: BTreeSet::new(),
            early: BTreeMap::new(),
            last_seq: self.newest_number(),
            answers_for: BTreeSet::new(),
            works: false,
            turn_at: None,
        });
        self.take_up(env);
        self.later(env, TICK_US, Work::Tick);
        self.turn_soon(env);
    }

    /// The newest number of an own batch on disk: clocks go back, numbers must not.
    fn newest_number(&self) -> BatchSeq {
        let batches = self.disks.payload.batches().filter_map(|(_, packet)| packet.batch());
        let own = batches.filter(|batch| self.index_in(batch.header.epoch) == Some(batch.header.author));
        own.map(|batch| batch.header.batch_seq).max().unwrap_or_default()
    }

    /// Something happened here: there may be something to pack or to say. What comes together is looked at together.
    pub(crate) fn turn_soon(&mut self, env: &mut Env) {
        if self.core.is_some() {
            self.turn_at(env, env.now + 1);
        }
    }

    fn turn_at(&mut self, env: &mut Env, at: u64) {
        let at = at.max(env.now + 1);
        let next = &mut self.desk().turn_at;
        if next.is_none_or(|next| next > at) {
            *next = Some(at);
            self.later(env, at - env.now, Work::Turn);
        }
    }

    /// One turn: packs what is due, tells whose items left, says whether work waits.
    pub(crate) fn turn(&mut self, env: &mut Env) {
        if self.desk().turn_at != Some(env.now) {
            return;
        }
        self.desk().turn_at = None;
        self.pack(env);
        self.tell_left(env);
        self.say_whether_work_waits(env);
        if self.core.is_some()
            && let Some(at) = self.desk().pool.pack_at()
        {
            self.turn_at(env, at.get());
        }
    }

    /// Looks at what is overdue.
    pub(crate) fn tick(&mut self, env: &mut Env) {
        self.ask_again(env);
        self.offer(env);
        self.turn_soon(env);
        self.later(env, TICK_US, Work::Tick);
    }

    /// Tells the core whenever it is worth asking for payload, and once when it is not any more.
    fn say_whether_work_waits(&mut self, env: &mut Env) {
        let epoch = self.process.committees.newest();
        let (height, anchor) = (self.process.applied.next(), self.process.certified);
        let desk = self.desk();
        let works = desk.pool.has_payload(&BlockParams { epoch, height, anchor, policy: PayloadPolicy::Any });
        if works != desk.works {
            desk.works = works;
            self.feed(env, Input::PayloadAvailable(works));
            if let Some(percent) = env.plan.core.unsettled_percent {
                let unsettled = env.rng.between(1, 100) <= percent;
                self.feed(env, Input::Unsettled(unsettled));
            }
        }
    }

    pub(crate) fn build(&mut self, env: &mut Env, build: &Build) {
        let Build { epoch, view, height, anchor, exclude } = build;
        let turn =
            BlockParams { epoch: *epoch, height: *height, anchor: *anchor, policy: PayloadPolicy::Any };
        let desk = self.desk();
        let exclude: Vec<_> = exclude.iter().chain(&desk.executed).copied().collect();
        let chosen = desk.pool.choose(&turn, &exclude);
        self.feed(env, Input::Built(*epoch, *view, chosen));
    }

    pub(crate) fn desk_entered(&mut self, env: &mut Env, committee: &Committee) {
        let me = self.index_in(committee.epoch);
        self.desk().pool.enter_epoch(committee.epoch, me, committee.set.n());
        self.turn_soon(env);
    }

    pub(crate) fn desk_executed(&mut self, block: &Block) {
        self.desk().executed.extend(block.batches.iter().map(|one| one.id));
    }

    pub(crate) fn desk_applied(&mut self, env: &mut Env, applied: &Applied) {
        let (block, ended) = (&applied.block, ended(&applied.executed));
        let desk = self.desk();
        desk.pool.applied(block.header.height, &block.batches, &ended);
        desk.executed.retain(|id| block.batches.iter().all(|one| one.id != *id));
        desk.holding.remove(&block.header.id());
        for batches in std::mem::take(&mut desk.early).into_values() {
            batches.into_iter().for_each(|batch| self.check(env, batch));
        }
        self.turn_soon(env);
    }

    /// The state on disk: what this node executes may run ahead of it.
    fn committed<'a>(&'a self, env: &'a Env) -> &'a Rc<State> {
        self.disks.state.newest().map_or_else(|| env.ledger.first(), |applied| &applied.executed.state)
    }

    /// Checks by the state and the committees that this node has come to.
    pub(crate) fn checked<T>(&self, env: &Env, check: impl FnOnce(Checker<'_>) -> T) -> T {
        let registry = StateRegistry::new(self.committed(env), &self.process.committees);
        let (rules, signatures) = (&env.setup.rules, env.setup.scheme.check());
        check(Checker { rules, registry: &registry, signatures })
    }

    /// The held-check of a batch.
    pub(crate) fn checked_batch(
        &self,
        env: &mut Env,
        batch: &Verified<Batch>,
    ) -> Result<Rc<CheckedBatch>, cybermesh_mempool::CheckError> {
        let (setup, state) = (Rc::clone(&env.setup), Rc::clone(self.committed(env)));
        let bench = CheckContext {
            rules: &setup.rules,
            committees: &self.process.committees,
            signatures: setup.scheme.check(),
        };
        env.ledger.check_batch(&state, bench, batch)
    }
}

/// The clock of the pool: one that never goes back.
pub(super) fn now(env: &Env) -> TimeUs {
    TimeUs::new(env.now)
}

fn ended(executed: &Executed) -> Vec<ItemOutcome> {
    let ended = |item: &DecidedItem| {
        Some(ItemOutcome { id: item.id, code: Code::from_number(item.outcome)?, batch: item.batch })
    };
    executed.items.iter().filter_map(ended).collect()
}
