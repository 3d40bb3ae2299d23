//! Holding: every batch of a block that the core relies on, verified and on disk (R2).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_consensus::Input;
use cybermesh_mempool::{Availability, BlockParams, CheckedBatch};
use cybermesh_proto::agree::{Batch, BatchHeader, BatchRef, Block, SyncRequest};
use cybermesh_proto::network::{Destination, Peer};
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::{Verified, encode_canonical};
use cybermesh_proto::{BatchId, BlockId, Height, ValidatorIndex};

use super::{MempoolTask, lag};
use crate::clock;
use crate::messages::{ApplyMsg, PayloadWrite, WorkerTask};

/// 300 ms until somebody else is asked for a batch, twice as long before each further one, up to 4.8 s: what was asked for may
/// wait to be opened here.
const ASK_AGAIN: Duration = Duration::from_millis(300);
const PAUSES_MAX: u32 = 4;
/// 2 s: its author pushes a batch to everybody before anybody can name it. Asked for at once, a young one would come twice, and the
/// busier the nodes, the oftener.
const YOUNG_US: u64 = 2_000_000;

/// A batch that is asked for.
pub(crate) struct Want {
    reference: BatchRef,
    /// Blocks that need it; the executor may, too.
    blocks: BTreeSet<BlockId>,
    pub(super) for_apply: bool,
    asked: u32,
    at: Instant,
}

impl MempoolTask {
    pub(super) fn fetch(&mut self, block: Arc<Block>, peer: Option<Peer>) {
        let id = block.header.id();
        self.holding.insert(id, (block, peer));
        self.judge(id);
    }

    /// Whether this node holds all that a block names, and whether a block may name it.
    fn judge(&mut self, id: BlockId) {
        let Some((block, peer)) = self.holding.get(&id).cloned() else { return };
        let header = &block.header;
        let (epoch, height, anchor) = (header.epoch, header.height, header.anchor_height);
        let turn =
            BlockParams { epoch, height, anchor, policy: lag::payload(&self.shared, anchor, lag::VOTER) };
        match self.pool.validate(id, &turn, &block.batches) {
            Availability::Available => {
                self.holding.remove(&id);
                self.shared.consensus.send(Input::BatchesAvailable(id));
            }
            Availability::Missing(batches) => {
                batches.into_iter().for_each(|batch| self.want(batch, Some(id), peer));
            }
            Availability::Refused(refusal) => {
                self.shared.metrics.refused.with_label_values(&["block", refusal.code.name()]).inc();
                tracing::warn!(event = "block_refused", height = %height, refusal = %refusal);
                self.forget(&[id]);
            }
        }
    }

    /// Makes sure that a batch comes: from the disk, from whoever named it, from its author, from everybody in turn.
    pub(super) fn want(&mut self, reference: BatchRef, block: Option<BlockId>, peer: Option<Peer>) {
        let id = reference.id;
        let for_apply = block.is_none();
        if let Some(want) = self.wants.get_mut(&id) {
            want.blocks.extend(block);
            want.for_apply |= for_apply;
            return;
        }
        let blocks = block.into_iter().collect();
        let want = Want { reference, blocks, for_apply, asked: 0, at: Instant::now() + ASK_AGAIN };
        self.wants.insert(id, want);
        if self.is_under_way(&id) {
            return;
        }
        let is_young = clock::monotonic().get() < reference.batch_seq.get().saturating_add(YOUNG_US);
        match self.shared.or_halt(self.shared.payload.contains_batch(&id)) {
            Some(true) if for_apply => self.came(id),
            // It was checked before it was stored; the pool needs to know it again.
            Some(true) => {
                self.checking.insert(id);
                self.shared.workers.send(WorkerTask::Reload(id));
            }
            Some(false) if is_young => {}
            Some(false) => match peer {
                Some(peer) => self.ask(Destination::Peer(peer), id),
                None => self.ask_next(id),
            },
            None => {}
        }
    }

    fn ask(&self, to: Destination, id: BatchId) {
        self.shared.network.send(to, Kind::SyncRequest, encode_canonical(&SyncRequest::Batch(id)).into());
    }

    /// The author first, then everybody in turn.
    fn ask_next(&mut self, id: BatchId) {
        let Some(committee) = self.shared.committees.current() else { return };
        let Some(want) = self.wants.get_mut(&id) else { return };
        let turn = want.reference.author.as_usize() + want.asked as usize;
        want.at = Instant::now() + ASK_AGAIN * (1 << want.asked.min(PAUSES_MAX));
        want.asked += 1;
        let member = ValidatorIndex::new(turn % committee.set.n().max(1));
        let member = member.and_then(|index| committee.set.get(index).ok());
        if let Some(member) = member.filter(|member| member.ed25519 != self.shared.key) {
            self.ask(self.shared.committees.destination_for(member.libp2p, turn), id);
        }
    }

    /// It is here, and not ready yet.
    pub(super) fn is_under_way(&self, id: &BatchId) -> bool {
        let stores = self.storing.contains_key(id) || self.unchecked.contains_key(id);
        stores || self.checking.contains(id) || self.early.holds(id)
    }

    pub(super) fn ask_again(&mut self) {
        let now = Instant::now();
        let overdue = self.wants.iter().filter(|(id, want)| want.at <= now && !self.is_under_way(id));
        let overdue: Vec<_> = overdue.map(|(id, _)| *id).collect();
        overdue.into_iter().for_each(|id| self.ask_next(id));
    }

    /// A peer delivered a batch, asked or not. Only what is wanted or finds room is checked any further.
    pub(super) fn pushed(&mut self, batch: Arc<Verified<Batch>>) {
        let id = batch.get().header.id();
        if self.is_under_way(&id) {
            return;
        }
        if self.is_decided(&id) {
            return self.keep_decided(batch);
        }
        if !self.wants.contains_key(&id) {
            if !self.pool.accepts_push(&batch) || !self.unordered.has_room(&batch.get().header) {
                if let Some(evidence) = self.pool.record_header(&batch) {
                    self.convict(&evidence);
                }
                return;
            }
            if self.shared.or_halt(self.shared.payload.contains_batch(&id)) != Some(false) {
                return;
            }
        }
        self.check(batch);
    }

    pub(super) fn check(&mut self, batch: Arc<Verified<Batch>>) {
        self.count_unordered(&batch.get().header);
        self.checking.insert(batch.get().header.id());
        self.shared.workers.send(WorkerTask::CheckBatch(batch));
    }

    /// Counts a batch against its author's limit, unless it is on disk: then a block may have ordered it already.
    fn count_unordered(&mut self, header: &BatchHeader) {
        if self.shared.or_halt(self.shared.payload.contains_batch(&header.id())) == Some(false) {
            self.unordered.put(header);
        }
    }

    /// Its registry is not applied here yet.
    pub(super) fn wait_for(&mut self, batch: Arc<Verified<Batch>>, height: Height) {
        let (id, author) = (batch.get().header.id(), batch.get().header.author);
        self.checking.remove(&id);
        if self.is_decided(&id) {
            return self.keep_decided(batch);
        }
        if height <= self.applied {
            return self.check(batch);
        }
        // The height may never come. If it does, the next check counts the batch again.
        self.unordered.remove(&id);
        self.early.put(height, id, author, batch);
    }

    /// A checked batch goes to the disk, or is known to be there.
    pub(super) fn keep(&mut self, batch: CheckedBatch, own: bool) {
        let id = batch.id();
        self.checking.remove(&id);
        if own {
            // The clients that submitted its items rely on it, also across a restart.
            self.unordered.remove(&id);
        } else {
            // The batch may have expired during its check, before there was anything to delete.
            self.count_unordered(&batch.batch().header);
        }
        let bytes: Arc<[u8]> = batch.bytes().into();
        self.storing.insert(id, (batch, own));
        self.shared.payload_writer.send(PayloadWrite::Batch(id, bytes));
    }

    /// A batch is on disk: it may be ordered, and whoever waited for it goes on.
    pub(super) fn stored(&mut self, id: BatchId) {
        if self.stored_decided(id) {
            return;
        }
        let Some((batch, own)) = self.storing.remove(&id) else { return };
        let now = clock::monotonic();
        let evidence = if own { self.pool.add_own_batch(now, &batch) } else { self.pool.add_batch(&batch) };
        if own {
            self.shared.network.send(Destination::All, Kind::Batch, batch.bytes().into());
        }
        self.shared.batch_cache.put(id, Arc::new(batch.into_batch()));
        if let Some(evidence) = evidence {
            self.convict(&evidence);
        }
        self.came(id);
        // Something new to order: the core asks again, even if it knew of other work.
        self.works = false;
    }

    pub(super) fn came(&mut self, id: BatchId) {
        if let Some(want) = self.wants.remove(&id) {
            if want.for_apply {
                self.shared.apply.send(ApplyMsg::PayloadStored);
            }
            want.blocks.into_iter().for_each(|block| self.judge(block));
        }
    }

    /// Blocks that nobody relies on any more: what only they needed is not asked for any longer.
    pub(super) fn forget(&mut self, blocks: &[BlockId]) {
        self.pool.forget(blocks);
        self.holding.retain(|id, _| !blocks.contains(id));
        self.wants.retain(|_, want| {
            want.blocks.retain(|block| !blocks.contains(block));
            want.for_apply || !want.blocks.is_empty()
        });
    }
}
