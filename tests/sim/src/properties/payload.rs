//! Batches and what blocks make of them: honest ones are refused by nobody, an item stands in one undecided batch of a node at a
//! time, and no decided block has more than a block may have.

use std::collections::BTreeMap;

use cybermesh_mempool::{CheckedBatch, CheckedItem, DroppedItem, Lane};
use cybermesh_proto::agree::{Batch, BatchHeader, Header};
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::{Epoch, Height, ItemId, Refusal};

use super::{Checker, RunStatus};
use crate::ledger::Executed;

/// What is known of batches.
#[derive(Debug)]
pub(super) struct Payload {
    limits: Limits,
    /// Where each item of an honest author stands, by node and incarnation: epoch and `reg` of its newest batch.
    newest_batch: BTreeMap<(u32, u32, ItemId), (Epoch, Height)>,
}

impl Payload {
    pub(super) const fn new(limits: Limits) -> Self {
        Self { limits, newest_batch: BTreeMap::new() }
    }
}

impl Checker {
    /// An honest author packed a batch.
    pub fn packed(&mut self, node: u32, incarnation: u32, batch: &CheckedBatch) {
        if self.is_faulty(node) {
            return;
        }
        self.expect_included(batch.id());
        let (items, header) = (batch.items(), &batch.batch().header);
        let system = items.iter().filter(|item| item.lane() == Lane::System).count();
        if system > 0 && system < items.len() {
            let detail = format!("{system} of {} items are system items", items.len());
            self.violation(node, "system-items-have-their-own-batches", &detail);
        }
        for id in items.iter().map(CheckedItem::id) {
            if self.is_in_live_batch(node, incarnation, id, header) || self.is_final_at(id, header.reg) {
                self.violation(node, "items-are-packed-once", &format!("item {id} again"));
            }
        }
        self.check_batch_number(node, header.batch_seq);
        self.owns_batch(node, incarnation, batch.batch());
    }

    /// Whether an item is in another batch of this node that blocks may still name: that is not too old, and its epoch not over.
    fn is_in_live_batch(&self, node: u32, incarnation: u32, id: ItemId, header: &BatchHeader) -> bool {
        let lag = u64::from(self.payload.limits.registry_lag);
        let before = self.payload.newest_batch.get(&(node, incarnation, id));
        before.is_some_and(|(epoch, reg)| *epoch == header.epoch && reg.get() + lag > self.height().get())
    }

    /// A node answers for an own batch, a new one or one that it found on its disk.
    pub fn owns_batch(&mut self, node: u32, incarnation: u32, batch: &Batch) {
        for id in batch.items.iter().filter_map(|item| item.identity().ok()) {
            let newest = self.payload.newest_batch.entry((node, incarnation, id)).or_default();
            *newest = (batch.header.epoch, batch.header.reg).max(*newest);
        }
    }

    /// A node handed back an item that it had taken.
    pub fn item_dropped(&mut self, node: u32, incarnation: u32, item: &DroppedItem) {
        self.payload.newest_batch.remove(&(node, incarnation, item.id));
        self.item_refused(node, &item.reason);
    }

    /// A node did not take an item, or handed it back.
    pub fn item_refused(&mut self, node: u32, reason: &Refusal) {
        if !self.is_faulty(node) {
            self.note(format!("refused item: {}", reason.code.name()));
        }
    }

    /// A node refused a batch whose author's signature holds.
    pub fn batch_refused(
        &mut self,
        node: u32,
        author: Option<[u8; 32]>,
        header: &BatchHeader,
        reason: &Refusal,
    ) {
        self.note(format!("refused batch: {}", reason.code.name()));
        if author.is_some_and(|key| self.key_is_honest(&key)) {
            let detail = format!("batch {} of validator {}: {reason}", header.batch_seq, header.author);
            self.violation(node, "nothing-honest-is-refused", &detail);
        }
    }

    /// A node refused a block for its payload.
    pub fn block_refused(&mut self, node: u32, proposer: Option<[u8; 32]>, height: Height, reason: &Refusal) {
        self.note("refused block".to_owned());
        if proposer.is_some_and(|key| self.key_is_honest(&key)) {
            self.violation(node, "nothing-honest-is-refused", &format!("block {height}: {reason}"));
        }
    }

    /// A block was applied for the first time: by this judge's own reckoning it may have this payload.
    pub(super) fn payload_fits(&mut self, header: &Header, executed: &Executed) {
        self.batches.ordered.extend(&executed.batches);
        let limits = self.payload.limits;
        let bytes: u64 = executed.payload.iter().map(|batch| batch.bytes.get()).sum();
        let readable = 2 * u64::from(limits.registry_lag);
        let foreign = |batch: &&BatchHeader| {
            batch.epoch != header.epoch
                || batch.reg > header.anchor_height
                || header.height.get() > batch.reg.get() + readable
        };
        let wrong = if bytes > limits.block_bytes.into() {
            Some(format!("{bytes} bytes"))
        } else {
            let found = executed.payload.iter().find(foreign);
            found.map(|batch| format!("a batch of epoch {} and registry {}", batch.epoch, batch.reg))
        };
        if let Some(detail) = wrong {
            let detail = format!("height {} of epoch {}: {detail}", header.height, header.epoch);
            self.report(RunStatus::Diverged, "payload-is-bounded", None, detail);
        }
    }
}
