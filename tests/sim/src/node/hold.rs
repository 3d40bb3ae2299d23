//! Holding: every batch of a block that the core relies on, verified and on disk (R2).

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use cybermesh_consensus::Peer;
use cybermesh_consensus::codec::Inbound;
use cybermesh_mempool::{Availability, BlockParams, CheckError, CheckedBatch, CheckedItem, PayloadPolicy};
use cybermesh_proto::agree::{Batch, BatchRef, Block, SyncRequest};
use cybermesh_proto::wire::{Verified, encode_canonical};
use cybermesh_proto::{BatchId, BlockId, Height};

use super::{Node, Work};
use crate::disk::PayloadWrite;
use crate::net::{Kind, Packet, VerifyContext};
use crate::world::Env;

/// 300 ms until somebody else is asked for a batch.
const ASK_AGAIN_US: u64 = 300_000;
/// 64 batches that wait for a height: others come again.
const EARLY_MAX: usize = 64;

/// A batch that is asked for.
pub(crate) struct Want {
    reference: BatchRef,
    /// Blocks that need it; the executor may, too.
    blocks: BTreeSet<BlockId>,
    for_apply: bool,
    asked: usize,
    at: u64,
}

impl Node {
    pub(crate) fn fetch(&mut self, env: &mut Env, block: Arc<Block>, peer: Option<Peer>) {
        let id = block.header.id();
        self.desk().holding.insert(id, (block, peer));
        self.judge(env, id);
    }

    /// Whether this node holds all that a block names, and whether a block may name it.
    fn judge(&mut self, env: &mut Env, id: BlockId) {
        let Some((block, peer)) = self.desk().holding.get(&id).cloned() else { return };
        let header = &block.header;
        let (epoch, height, anchor) = (header.epoch, header.height, header.anchor_height);
        let turn = BlockParams { epoch, height, anchor, policy: PayloadPolicy::Any };
        match self.desk().pool.validate(id, &turn, &block.batches) {
            Availability::Available => {
                self.desk().holding.remove(&id);
                self.later(env, 1, Work::Held(id));
            }
            Availability::Missing(batches) => {
                batches.into_iter().for_each(|batch| self.want(env, batch, Some(id), peer));
            }
            Availability::Refused(refusal) => {
                self.desk().holding.remove(&id);
                let proposer = self.process.committees.get(epoch).and_then(|one| one.key(header.proposer));
                env.checker.block_refused(self.number, proposer, height, &refusal);
            }
        }
    }

    /// Makes sure that a batch comes: from the disk, from whoever named it, from its author, from everybody in turn.
    pub(crate) fn want(
        &mut self,
        env: &mut Env,
        reference: BatchRef,
        block: Option<BlockId>,
        peer: Option<Peer>,
    ) {
        let id = reference.id;
        let for_apply = block.is_none();
        let desk = self.desk();
        if let Some(want) = desk.wants.get_mut(&id) {
            want.blocks.extend(block);
            want.for_apply |= for_apply;
            return;
        }
        let blocks = block.into_iter().collect();
        let want = Want { reference, blocks, for_apply, asked: 0, at: env.now + ASK_AGAIN_US };
        desk.wants.insert(id, want);
        if desk.storing.contains_key(&id) || desk.checking.contains(&id) {
            return;
        }
        match self.disks.payload.batch(&id).cloned() {
            Some(_) if for_apply => self.came(env, id),
            // It was checked before it was stored; the pool needs to know it again.
            Some(packet) => self.reload(env, &packet),
            None => match peer.filter(|peer| peer.0 != self.number) {
                Some(peer) => self.ask(env, peer.0, id),
                None => self.ask_next(env, id),
            },
        }
    }

    fn ask(&mut self, env: &mut Env, to: u32, id: BatchId) {
        let packet = Packet::new(Kind::SyncRequest, encode_canonical(&SyncRequest::Batch(id)), None);
        self.transmit(env, to, &packet);
    }

    /// The author first, then everybody in turn.
    fn ask_next(&mut self, env: &mut Env, id: BatchId) {
        let present = Rc::clone(self.process.committees.current());
        let Some(want) = self.desk().wants.get_mut(&id) else { return };
        let turn = want.reference.author.as_usize() + want.asked;
        want.asked += 1;
        want.at = env.now + ASK_AGAIN_US;
        let member = present.keys().nth(turn % present.committee.set.n());
        let nodes = member.and_then(|key| env.running.get(&key)).cloned().unwrap_or_default();
        for node in nodes {
            if node != self.number {
                self.ask(env, node, id);
            }
        }
    }

    pub(crate) fn ask_again(&mut self, env: &mut Env) {
        let desk = self.desk();
        let busy = |id: &BatchId| desk.storing.contains_key(id) || desk.checking.contains(id);
        let overdue = desk.wants.iter().filter(|(id, want)| want.at <= env.now && !busy(id));
        let overdue: Vec<_> = overdue.map(|(id, _)| *id).collect();
        overdue.into_iter().for_each(|id| self.ask_next(env, id));
    }

    /// A peer delivered a batch, asked or not. Only what is wanted or finds room is checked any further.
    pub(crate) fn pushed(&mut self, env: &mut Env, batch: Arc<Verified<Batch>>) {
        let id = batch.get().header.id();
        let desk = self.desk();
        if desk.storing.contains_key(&id) || desk.checking.contains(&id) {
            return;
        }
        if !desk.wants.contains_key(&id) {
            if !desk.pool.accepts_push(&batch) {
                if let Some(evidence) = desk.pool.record_header(&batch) {
                    self.found(env, &evidence);
                }
                return;
            }
            if self.disks.payload.batch(&id).is_some() {
                return;
            }
        }
        self.check(env, batch);
    }

    pub(crate) fn check(&mut self, env: &mut Env, batch: Arc<Verified<Batch>>) {
        self.desk().checking.insert(batch.get().header.id());
        let us = env.rng.range(env.plan.executor.check_us);
        self.later(env, us, Work::Checked(batch));
    }

    /// The items of a batch were looked at.
    pub(crate) fn judged(&mut self, env: &mut Env, batch: Arc<Verified<Batch>>) {
        let id = batch.get().header.id();
        match self.checked_batch(env, &batch) {
            Ok(held) => self.keep(env, held, false),
            Err(CheckError::Wait(height)) => self.wait_for(env, batch, height),
            Err(CheckError::Refused(refusal)) => {
                self.desk().checking.remove(&id);
                let header = &batch.get().header;
                let author = self.process.committees.get(header.epoch).and_then(|one| one.key(header.author));
                env.checker.batch_refused(self.number, author, header, &refusal);
            }
            Err(CheckError::Unreadable(why)) => {
                env.checker.violation(self.number, "the-registry-can-be-read", &why.to_string());
            }
        }
    }

    /// Its registry is not applied here yet.
    fn wait_for(&mut self, env: &mut Env, batch: Arc<Verified<Batch>>, height: Height) {
        let applied = self.process.applied;
        let desk = self.desk();
        desk.checking.remove(&batch.get().header.id());
        if height <= applied {
            return self.check(env, batch);
        }
        if desk.early.values().map(Vec::len).sum::<usize>() < EARLY_MAX {
            desk.early.entry(height).or_default().push(batch);
        }
    }

    /// A checked batch goes to the disk.
    pub(crate) fn keep(&mut self, env: &mut Env, batch: Rc<CheckedBatch>, own: bool) {
        let id = batch.id();
        let packet = env.packets.get(id.0, Kind::Batch, batch.bytes());
        self.desk().checking.remove(&id);
        self.desk().storing.insert(id, (batch, own));
        self.write_payload(env, PayloadWrite::Batch(id, packet));
    }

    /// A batch is on disk: it may be ordered, and whoever waited for it goes on.
    pub(crate) fn stored(&mut self, env: &mut Env, id: BatchId, packet: &Rc<Packet>) {
        let now = super::desk::now(env);
        let desk = self.desk();
        let Some((batch, own)) = desk.storing.remove(&id) else { return };
        let evidence = if own { desk.pool.add_own_batch(now, &batch) } else { desk.pool.add_batch(&batch) };
        // Something new to order: the core asks again, even if it knew of other work.
        desk.works = false;
        if own {
            self.promised.extend(batch.items().iter().map(CheckedItem::id));
            self.broadcast(env, packet);
        }
        if let Some(evidence) = evidence {
            self.found(env, &evidence);
        }
        self.came(env, id);
        self.turn_soon(env);
    }

    fn came(&mut self, env: &mut Env, id: BatchId) {
        if let Some(want) = self.desk().wants.remove(&id) {
            want.blocks.into_iter().for_each(|block| self.judge(env, block));
            if want.for_apply {
                self.execute_next(env);
            }
        }
    }

    /// Whether the next block to be executed lacks batches that are asked for.
    pub(crate) fn asks_to_execute(&mut self) -> bool {
        self.desk().wants.values().any(|want| want.for_apply)
    }

    /// Blocks that nobody relies on any more: what only they needed is not asked for any longer.
    pub(crate) fn forget(&mut self, blocks: &[BlockId]) {
        let desk = self.desk();
        desk.pool.forget(blocks);
        desk.holding.retain(|id, _| !blocks.contains(id));
        desk.wants.retain(|_, want| {
            want.blocks.retain(|block| !blocks.contains(block));
            want.for_apply || !want.blocks.is_empty()
        });
    }

    fn opened(&self, env: &Env, packet: &Packet) -> Option<Arc<Verified<Batch>>> {
        let known = VerifyContext { committees: &self.process.committees, check: env.setup.scheme.check() };
        match packet.decode_and_verify(&known) {
            Inbound::Batch(batch) => Some(batch),
            _ => None,
        }
    }

    fn reload(&mut self, env: &mut Env, packet: &Packet) {
        if let Some(batch) = self.opened(env, packet) {
            self.check(env, batch);
        }
    }

    /// At a start: the batches on disk that no applied block names. What can still be ordered is, and items of own ones are this
    /// node's again.
    pub(crate) fn take_up(&mut self, env: &mut Env) {
        let ordered: BTreeSet<_> =
            self.disks.state.all_applied().flat_map(|one| one.executed.batches.clone()).collect();
        let open = self.disks.payload.batches().filter(|(id, _)| !ordered.contains(id));
        let packets: Vec<_> = open.map(|(_, packet)| Rc::clone(packet)).collect();
        for packet in packets {
            if let Some(batch) = self.opened(env, &packet) {
                self.take_up_one(env, &batch);
            }
        }
    }

    fn take_up_one(&mut self, env: &mut Env, batch: &Verified<Batch>) {
        let header = &batch.get().header;
        let own = self.index_in(header.epoch) == Some(header.author);
        match self.checked_batch(env, batch) {
            Ok(held) if own => {
                env.checker.took_up(self.number, self.incarnation, &held);
                let now = super::desk::now(env);
                // Evidence was found when the second one came.
                drop(self.desk().pool.add_own_batch(now, &held));
            }
            Ok(held) => drop(self.desk().pool.add_batch(&held)),
            // Too old for any block: its items come again.
            Err(_) if own => batch.get().items.iter().for_each(|item| self.submit(env, item.clone())),
            Err(_) => {}
        }
    }
}
