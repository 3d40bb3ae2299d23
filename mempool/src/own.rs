//! The items that this node has accepted and that have no final outcome yet.
//!
//! ```text
//!                ┌── signing failed, batch too old, or epoch over ──┐
//!                ▼                                                  │
//! accepted ─▶ Waiting ─▶ Packing (in a draft) ─▶ Batched (pushed) ──┴▶ final outcome, or dropped
//! ```

use std::collections::BTreeMap;

use cybermesh_proto::{BatchId, Class, Code, Epoch, Height, ItemId, Refusal, TimeUs};

use crate::checked::{BatchKind, CheckedBatch, CheckedItem, Lane};
use crate::queue::{Arrival, Lanes, Queue, QueueEntry};
use crate::quota::{PoolSettings, Quota};
use crate::rules::Size;
use crate::window::{Delivery, Window};

/// At most 65,536 dropped items wait for the caller to collect them. Beyond that, the pool accepts
/// no items.
const DROPPED_MAX: usize = 64 * 1024;
/// Up to 4 undecided system batches leave at once, independently of the batches of events.
const SYSTEM_BATCHES_AT_ONCE: usize = 4;
/// Each applied block allows one more, up to 8. A sender that keeps the first 4 busy thus delays
/// others by one block only.
const SYSTEM_BATCHES_MAX: usize = 8;

/// The pool's answer to a submitted item.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    /// This node will get the item decided, or report why it could not.
    Accepted,
    /// The item was accepted earlier or decided recently.
    Known,
    /// The pool cannot accept the item now.
    Refused(Refusal),
}

/// An accepted item that has left the pool before all its outcomes were final. The submitter may
/// send it again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DroppedItem {
    /// The ID of the item.
    pub id: ItemId,
    /// Those of [`CheckedItem::ids`] to which the item has given no final outcome.
    pub ids: Vec<ItemId>,
    /// The reason, whose code may be the non-final outcome of this node's copy.
    pub reason: Refusal,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ItemStage {
    /// The item is in the queue.
    Waiting,
    /// The item is in the draft with this number.
    Packing(Arrival),
    /// The item is in this signed batch.
    Batched(BatchId),
}

#[derive(Clone, Debug)]
struct Entry {
    item: CheckedItem,
    number: Arrival,
    accepted_at: TimeUs,
    stage: ItemStage,
}

/// A draft that is not signed yet.
#[derive(Clone, Copy, Debug)]
struct Draft {
    kind: BatchKind,
    /// The number of items that are still in the draft.
    items: usize,
}

/// An undecided batch of this node.
#[derive(Clone, Debug)]
struct OwnBatch {
    items: Vec<ItemId>,
    /// The epoch and the registry height, which determine how long the batch can be ordered.
    freshness: (Epoch, Height),
    kind: BatchKind,
    /// The weighted bytes of the batch.
    bytes: u64,
    packed_at: TimeUs,
    /// The bytes of all undecided batches of events at that time, including this one.
    in_flight: u64,
    /// The time of the next push.
    resend_at: TimeUs,
    /// The time between the last push and the next.
    resend_pause_us: u64,
}

/// The drafts and undecided own batches of one kind, either system items or events.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct InFlight {
    pub(crate) batches: usize,
    pub(crate) bytes: u64,
}

/// The items of this node.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnItems {
    entries: BTreeMap<ItemId, Entry>,
    pub(crate) queue: Queue,
    event_quota: Quota,
    system_quota: Quota,
    drafts: BTreeMap<Arrival, Draft>,
    batches: BTreeMap<BatchId, OwnBatch>,
    pub(crate) window: Window,
    /// Whether this node has packed system items since it applied the last block.
    pub(crate) has_system_batch_since_block: bool,
    /// The last number that an item or a draft has got.
    last_number: Arrival,
    /// The total size of the items in each lane.
    pub(crate) lanes: BTreeMap<Lane, Size>,
    pub(crate) dropped: Vec<DroppedItem>,
}

impl OwnItems {
    pub(crate) fn admit(
        &mut self,
        now: TimeUs,
        item: CheckedItem,
        settings: &PoolSettings,
    ) -> Admission {
        if self.entries.contains_key(&item.id()) {
            return Admission::Known;
        }
        if self.dropped.len() >= DROPPED_MAX {
            let note = "too many dropped items are not reported yet";
            return Admission::Refused(Refusal::new(Code::MempoolFull, note));
        }

        let max = if item.lane() == Lane::System {
            settings.system_bytes_max
        } else {
            settings.bytes_max
        };
        if let Err(refusal) = self.quota(item.lane()).check(max, &item) {
            return Admission::Refused(refusal);
        }

        self.insert(now, item, ItemStage::Waiting);
        Admission::Accepted
    }

    /// Returns whether a remedy may stay in the system lane.
    pub(crate) fn has_room_for_remedy(&self, item: &CheckedItem) -> bool {
        self.system_quota.has_room_for_remedy(item)
    }

    fn insert(&mut self, now: TimeUs, item: CheckedItem, stage: ItemStage) {
        self.quota(item.lane()).charge(&item);
        let lane_size = self.lanes.entry(item.lane()).or_default();
        *lane_size = lane_size.plus(item.size());

        let number = self.next_number();
        if stage == ItemStage::Waiting {
            self.queue.push(item.info(), QueueEntry::new(number, &item));
        }
        self.entries.insert(
            item.id(),
            Entry {
                item,
                number,
                accepted_at: now,
                stage,
            },
        );
    }

    fn quota(&mut self, lane: Lane) -> &mut Quota {
        if lane == Lane::System {
            &mut self.system_quota
        } else {
            &mut self.event_quota
        }
    }

    fn next_number(&mut self) -> Arrival {
        self.last_number = self.last_number.saturating_add(1);
        self.last_number
    }

    /// Takes items for a draft from the queue, up to the size `max`. The draft ends early after the
    /// item with which it reaches `enough` weighted bytes.
    pub(crate) fn pack(&mut self, lanes: Lanes, max: Size, enough: u64) -> Vec<CheckedItem> {
        let draft = self.next_number();
        let mut items = Vec::new();
        let mut free = max;
        while max.minus(free).weighted_bytes() < enough {
            let Some(queued) = self.queue.pop(lanes, free) else {
                break;
            };

            free = free.minus(queued.size);
            if let Some(entry) = self.entries.get_mut(&queued.id) {
                entry.stage = ItemStage::Packing(draft);
                items.push((entry.number, entry.item.clone()));
            }
        }

        if !items.is_empty() {
            self.drafts.insert(
                draft,
                Draft {
                    kind: lanes.batch_kind(),
                    items: items.len(),
                },
            );
            if lanes == Lanes::System {
                self.has_system_batch_since_block = true;
            }
        }

        // The fair queue chooses the items, but the draft lists them in the order of their arrival.
        // A stream thus stays in order, unless its urgent bundles get into an earlier batch.
        items.sort_unstable_by_key(|(number, _)| *number);
        items.into_iter().map(|(_, item)| item).collect()
    }

    /// Records a signed own batch. Unknown items date from before a restart, and the pool adopts
    /// those that have no final outcome.
    pub(crate) fn add_batch(
        &mut self,
        now: TimeUs,
        batch: &CheckedBatch,
        resend_pause_us: u64,
        is_final: impl Fn(&ItemId) -> bool,
    ) {
        let id = batch.id();
        if self.batches.contains_key(&id) {
            return;
        }

        let items: Vec<_> = batch.info().iter().map(|info| info.id).collect();
        let header = &batch.batch().header;
        let freshness = (header.epoch, header.reg);
        let mut has_unknown_items = false;
        for item in &items {
            // After a restart, an item can be in several stored batches. The item belongs to the
            // batch that expires last.
            if self
                .batch_of(item)
                .is_some_and(|other| other.freshness > freshness)
            {
                continue;
            }
            if self.entries.contains_key(item) {
                self.move_to(item, ItemStage::Batched(id));
            } else {
                has_unknown_items = true;
            }
        }
        if has_unknown_items {
            self.adopt_items(now, batch, is_final);
        }

        let bytes = Size::of_batch(header).weighted_bytes();
        let own_batch = OwnBatch {
            items,
            freshness,
            kind: self.kind_of(batch),
            bytes,
            packed_at: now,
            in_flight: self
                .in_flight(BatchKind::Events)
                .bytes
                .saturating_add(bytes),
            resend_at: later(now, resend_pause_us),
            resend_pause_us,
        };
        self.batches.insert(id, own_batch);
    }

    /// Returns the signed batch to which an item belongs.
    fn batch_of(&self, item: &ItemId) -> Option<&OwnBatch> {
        let ItemStage::Batched(batch) = self.stage_of(item)? else {
            return None;
        };
        self.batches.get(&batch)
    }

    fn stage_of(&self, item: &ItemId) -> Option<ItemStage> {
        self.entries.get(item).map(|entry| entry.stage)
    }

    /// Tracks the unknown items of a batch. They were accepted once, so no limit refuses them now.
    fn adopt_items(
        &mut self,
        now: TimeUs,
        batch: &CheckedBatch,
        is_final: impl Fn(&ItemId) -> bool,
    ) {
        for mut item in batch.items() {
            if self.entries.contains_key(&item.id()) || is_final(&item.id()) {
                continue;
            }

            // As at admission, a flood of remedies must not fill the system lane.
            if item.info().is_remedy() && !self.has_room_for_remedy(&item) {
                item.info_mut().lane = Lane::High;
            }
            self.insert(now, item, ItemStage::Batched(batch.id()));
        }
    }

    /// Returns the kind of batch against whose limit an own batch counts.
    fn kind_of(&self, batch: &CheckedBatch) -> BatchKind {
        for info in batch.info() {
            // Admission may have moved a remedy out of the system lane. A second check of the item
            // puts it back there, so the lane in the pool counts, and not the lane in the batch.
            let lane = match self.entries.get(&info.id) {
                Some(entry) => entry.item.lane(),
                None => info.lane,
            };
            if lane != Lane::System {
                return BatchKind::Events;
            }
        }
        BatchKind::System
    }

    /// Adapts the window after a batch is decided, if it is an own batch of events.
    pub(crate) fn decided(&mut self, id: &BatchId, now: TimeUs, pace_us: u64) {
        let Some(batch) = self.batches.get(id) else {
            return;
        };
        if batch.kind == BatchKind::Events {
            let took_us = now.get().saturating_sub(batch.packed_at.get());
            let delivery = Delivery {
                bytes: batch.bytes,
                in_flight: batch.in_flight,
                took_us,
            };
            self.window.on_delivery(delivery, pace_us);
        }
    }

    /// Forgets an own batch that is decided or can no longer be ordered, and queues its remaining
    /// items again.
    pub(crate) fn release_batch(&mut self, id: &BatchId) {
        let Some(batch) = self.batches.remove(id) else {
            return;
        };
        for item in &batch.items {
            // The item may have left the pool, or may belong to a newer batch by now.
            if self.stage_of(item) == Some(ItemStage::Batched(*id)) {
                self.move_to(item, ItemStage::Waiting);
            }
        }
    }

    /// Queues the items of a failed draft again.
    pub(crate) fn requeue(&mut self, items: &[ItemId]) {
        for item in items {
            if matches!(self.stage_of(item), Some(ItemStage::Packing(_))) {
                self.move_to(item, ItemStage::Waiting);
            }
        }
    }

    /// Moves an item to a stage, and thereby into or out of the queue.
    fn move_to(&mut self, id: &ItemId, stage: ItemStage) {
        let Some(entry) = self.entries.get_mut(id) else {
            return;
        };
        let before = std::mem::replace(&mut entry.stage, stage);

        if before != ItemStage::Waiting && stage == ItemStage::Waiting {
            self.queue.push(
                entry.item.info(),
                QueueEntry::new(entry.number, &entry.item),
            );
        }
        if before == ItemStage::Waiting && stage != ItemStage::Waiting {
            self.queue.remove(entry.item.info(), entry.number);
        }
        self.leave_draft(before);
    }

    /// Takes an item off its draft, if the stage that it leaves is one. An empty draft ends.
    fn leave_draft(&mut self, left: ItemStage) {
        let ItemStage::Packing(number) = left else {
            return;
        };
        let Some(draft) = self.drafts.get_mut(&number) else {
            return;
        };
        draft.items = draft.items.saturating_sub(1);
        if draft.items == 0 {
            self.drafts.remove(&number);
        }
    }

    /// Removes an item and releases its quota.
    pub(crate) fn remove(&mut self, id: &ItemId) -> Option<CheckedItem> {
        let entry = self.entries.remove(id)?;
        let info = entry.item.info();
        if entry.stage == ItemStage::Waiting {
            self.queue.remove(info, entry.number);
        }
        self.leave_draft(entry.stage);

        self.quota(info.lane).release(&entry.item);
        let lane_size = self.lanes.entry(info.lane).or_default();
        *lane_size = lane_size.minus(entry.item.size());
        Some(entry.item)
    }

    /// Takes the outcomes of a pooled bundle, and charges the events that the chain did not count.
    pub(crate) fn bill(&mut self, id: &ItemId, codes: &[Code]) {
        if let Some(entry) = self.entries.get(id) {
            self.event_quota.undecided.bill(&entry.item, codes);
        }
    }

    /// Removes an item without a final outcome, and records it for its submitter.
    pub(crate) fn drop_item(&mut self, id: ItemId, reason: Refusal) {
        if let Some(item) = self.remove(&id) {
            self.dropped.push(DroppedItem {
                id,
                ids: item.ids(),
                reason,
            });
        }
    }

    /// Handles a copy of an item that got a non-final outcome in `batch`.
    pub(crate) fn failed(&mut self, id: ItemId, batch: Option<BatchId>, codes: &[Code]) {
        let first_failure = (0..=u8::MAX)
            .zip(codes)
            .find(|(_, code)| code.class() != Class::Final);
        let Some((index, &code)) = first_failure else {
            return;
        };

        // If the copy was in another node's batch, this node's own copy can still take effect.
        let Some(batch) = batch else { return };
        if self.stage_of(&id) != Some(ItemStage::Batched(batch)) {
            return;
        }

        let Some(item) = self.remove(&id) else { return };
        let mut undecided = Vec::new();
        for (transaction, outcome) in item.ids().into_iter().zip(codes) {
            if outcome.class() != Class::Final {
                undecided.push(transaction);
            }
        }

        let reason = Refusal::new(
            code,
            "this copy of the item had no effect; the item may be submitted again",
        );
        self.dropped.push(DroppedItem {
            id,
            ids: undecided,
            reason: item.blame(reason, index),
        });
    }

    /// Drops the queued events and redrives that have waited for `ttl_us`.
    pub(crate) fn expire(&mut self, now: TimeUs, ttl_us: u64) {
        while let Some(id) = self.queue.oldest()
            && let Some(accepted_at) = self.accepted_at(id)
            && later(accepted_at, ttl_us) <= now
        {
            self.drop_item(
                id,
                Refusal::new(Code::MempoolFull, "the item waited too long for a batch"),
            );
        }
    }

    /// Drops all queued items.
    pub(crate) fn drop_waiting(&mut self, reason: &Refusal) {
        let waiting = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.stage == ItemStage::Waiting);
        let waiting: Vec<_> = waiting.map(|(id, _)| *id).collect();
        for id in waiting {
            self.drop_item(id, reason.clone());
        }
    }

    /// Returns the time at which an item was accepted.
    pub(crate) fn accepted_at(&self, id: ItemId) -> Option<TimeUs> {
        self.entries.get(&id).map(|entry| entry.accepted_at)
    }

    /// Returns the time at which the oldest item was accepted, whether it is queued or in a batch.
    pub(crate) fn oldest_accepted_at(&self) -> Option<TimeUs> {
        self.entries.values().map(|entry| entry.accepted_at).min()
    }

    /// Counts the drafts and undecided batches of one kind. Only signed batches add to the bytes.
    /// The window still holds, because the driver answers for each draft before the machine packs
    /// the next one.
    pub(crate) fn in_flight(&self, kind: BatchKind) -> InFlight {
        let drafts = self
            .drafts
            .values()
            .filter(|draft| draft.kind == kind)
            .count();
        let mut total = InFlight {
            batches: drafts,
            bytes: 0,
        };
        for batch in self.batches.values().filter(|batch| batch.kind == kind) {
            total.batches = total.batches.saturating_add(1);
            total.bytes = total.bytes.saturating_add(batch.bytes);
        }
        total
    }

    /// Returns the time since which the waiting system items need a batch, if one may leave.
    pub(crate) fn system_batch_due(&self) -> Option<TimeUs> {
        let since = self.accepted_at(self.queue.oldest_system()?)?;
        let max = if self.has_system_batch_since_block {
            SYSTEM_BATCHES_AT_ONCE
        } else {
            SYSTEM_BATCHES_MAX
        };
        if self.in_flight(BatchKind::System).batches < max {
            Some(since)
        } else {
            None
        }
    }

    /// The undecided batches of this node.
    pub(crate) fn batches(&self) -> impl Iterator<Item = BatchId> {
        self.batches.keys().copied()
    }

    /// Returns up to `max` own batches that are due for another push, and doubles their delays.
    pub(crate) fn due_resends(
        &mut self,
        now: TimeUs,
        max: usize,
        pause_max_us: u64,
    ) -> Vec<BatchId> {
        let mut due = Vec::new();
        for (id, batch) in self
            .batches
            .iter_mut()
            .filter(|(_, batch)| batch.resend_at <= now)
            .take(max)
        {
            batch.resend_pause_us = batch.resend_pause_us.saturating_mul(2).min(pause_max_us);
            batch.resend_at = later(now, batch.resend_pause_us);
            due.push(*id);
        }
        due
    }

    /// Returns whether any item is still in the queue or in a draft.
    pub(crate) fn has_unbatched_items(&self) -> bool {
        self.queue.oldest_system().is_some()
            || self.queue.oldest().is_some()
            || !self.drafts.is_empty()
    }
}

/// Adds microseconds to a time.
pub(crate) fn later(time: TimeUs, us: u64) -> TimeUs {
    TimeUs::new(time.get().saturating_add(us))
}
