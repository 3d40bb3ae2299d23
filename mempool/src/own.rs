//! The items that this node has accepted and that have no final outcome yet.
//!
//! ```text
//!                ┌── signing failed, batch too old, or epoch over ──┐
//!                ▼                                                  │
//! accepted ─▶ Waiting ─▶ Packing (in a draft) ─▶ Batched (pushed) ──┴▶ final outcome, or dropped
//! ```

use std::collections::BTreeMap;

use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{BatchId, Class, Code, Epoch, Height, ItemId, Refusal, TimeUs};

use crate::checked::{CheckedBatch, CheckedItem, Lane};
use crate::queue::{Arrival, Lanes, Queue, QueueEntry};
use crate::quota::{PoolSettings, Quota};
use crate::rules::Size;
use crate::window::{Delivery, Window};

/// At most 65,536 dropped items wait for the caller to collect them. Beyond that, the pool accepts no items.
const DROPPED_MAX: usize = 64 * 1024;
/// Up to 4 undecided system batches leave at once, independently of the batches of events.
const SYSTEM_BATCHES_AT_ONCE: usize = 4;
/// Each applied block allows one more, up to 8. A sender that keeps the first 4 busy thus delays others by one block only.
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

/// An accepted item that has left the pool before all its outcomes were final. The submitter may send it again.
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
enum Stage {
    Waiting,
    Packing(Arrival),
    Batched(BatchId),
}

#[derive(Clone, Debug)]
struct Entry {
    item: CheckedItem,
    number: Arrival,
    since: TimeUs,
    stage: Stage,
}

/// An undecided batch of this node.
#[derive(Clone, Debug)]
struct OwnBatch {
    items: Vec<ItemId>,
    /// The epoch and the registry height, which determine how long the batch can be ordered.
    freshness: (Epoch, Height),
    system: bool,
    bytes: u64,
    packed_at: TimeUs,
    /// The bytes of all undecided batches of events at that time, including this one.
    in_flight: u64,
    /// The time of the next push.
    resend_at: TimeUs,
    pause: u64,
}

/// The undecided own batches of one kind, either system items or events.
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
    events: Quota,
    pub(crate) system: Quota,
    /// The drafts that are not signed yet. Each entry records whether the draft contains system items, and
    /// its item count.
    drafts: BTreeMap<Arrival, (bool, usize)>,
    batches: BTreeMap<BatchId, OwnBatch>,
    pub(crate) window: Window,
    /// Whether this node has packed system items since it applied the last block.
    pub(crate) has_system_batch_since_block: bool,
    numbers: Arrival,
    /// The transactions and bytes of the items in each lane.
    pub(crate) lanes: BTreeMap<Lane, (u64, u64)>,
    pub(crate) dropped: Vec<DroppedItem>,
}

impl OwnItems {
    pub(crate) fn admit(&mut self, now: TimeUs, item: CheckedItem, settings: &PoolSettings) -> Admission {
        if self.entries.contains_key(&item.id()) {
            return Admission::Known;
        }
        if self.dropped.len() >= DROPPED_MAX {
            let note = "too many dropped items are not reported yet";
            return Admission::Refused(Refusal::new(Code::MempoolFull, note));
        }
        let max = if item.lane() == Lane::System { settings.system_bytes_max } else { settings.bytes_max };
        if let Err(refusal) = self.quota(item.lane()).check(max, &item) {
            return Admission::Refused(refusal);
        }
        self.insert(now, item, Stage::Waiting);
        Admission::Accepted
    }

    fn insert(&mut self, now: TimeUs, item: CheckedItem, stage: Stage) {
        let id = item.id();
        let number = self.number();
        self.quota(item.lane()).charge(&item);
        let (transactions, bytes) = self.lanes.entry(item.lane()).or_default();
        *transactions = transactions.saturating_add(item.size().transactions);
        *bytes = bytes.saturating_add(item.bytes());
        if stage == Stage::Waiting {
            self.queue.push(item.info(), QueueEntry::new(number, &item));
        }
        self.entries.insert(id, Entry { item, number, since: now, stage });
    }

    fn quota(&mut self, lane: Lane) -> &mut Quota {
        if lane == Lane::System { &mut self.system } else { &mut self.events }
    }

    fn number(&mut self) -> Arrival {
        self.numbers = self.numbers.saturating_add(1);
        self.numbers
    }

    /// Takes items for a draft from the queue, up to the size `max`. The draft ends early after the item with which it
    /// reaches `enough` weighted bytes.
    ///
    /// The lanes choose the items, and the draft has them in the order of their arrival. A stream therefore stays in order,
    /// unless so much waits that its small urgent bundles must overtake.
    pub(crate) fn pack(&mut self, lanes: Lanes, max: Size, enough: u64) -> Vec<CheckedItem> {
        let draft = self.number();
        let mut items = Vec::new();
        let mut free = max;
        while max.minus(free).weighted_bytes() < enough {
            let mixes = planted(Fault::SystemItemsBehindEvents) && !items.is_empty();
            let Some(queued) = self.queue.pop(if mixes { Lanes::Events } else { lanes }, free) else { break };
            free = free.minus(queued.size);
            if let Some(entry) = self.entries.get_mut(&queued.id) {
                entry.stage = Stage::Packing(draft);
                items.push((entry.number, entry.item.clone()));
            }
        }

        if !items.is_empty() {
            self.drafts.insert(draft, (lanes == Lanes::System, items.len()));
            self.has_system_batch_since_block |= lanes == Lanes::System;
        }
        items.sort_unstable_by_key(|(number, _)| *number);
        items.into_iter().map(|(_, item)| item).collect()
    }

    /// Records a signed own batch. Unknown items date from before a restart, and the pool adopts
    /// them.
    pub(crate) fn add_batch(
        &mut self,
        now: TimeUs,
        batch: &CheckedBatch,
        pause: u64,
        open: impl Fn(&ItemId) -> bool,
    ) {
        let id = batch.id();
        if self.batches.contains_key(&id) {
            return;
        }

        let ids: Vec<_> = batch.info().iter().map(|info| info.id).collect();
        let header = &batch.batch().header;
        let freshness = (header.epoch, header.reg);
        let mut has_unknown = false;
        for item in &ids {
            // After a restart, an item can be in several stored batches. The item belongs to the batch that
            // expires last.
            if let Some(Entry { stage: Stage::Batched(other), .. }) = self.entries.get(item)
                && self.batches.get(other).is_some_and(|other| other.freshness > freshness)
            {
                continue;
            }
            has_unknown |= !self.move_to(item, Stage::Batched(id));
        }

        if has_unknown {
            for mut item in batch.items() {
                if !self.entries.contains_key(&item.id()) && open(&item.id()) {
                    if item.info().is_remedy() && !self.system.has_room_for_remedy(&item) {
                        item.info_mut().lane = Lane::High;
                    }
                    self.insert(now, item, Stage::Batched(id));
                }
            }
        }

        let resend_at = later(now, pause);
        // A second check of an item forgets that admission has taken it out of the first lane, so the entry's lane counts.
        let system = batch.info().iter().all(|info| {
            self.entries.get(&info.id).map_or(info.lane, |entry| entry.item.lane()) == Lane::System
        });
        let bytes = Size::of_batch(header).weighted_bytes();
        let in_flight = self.in_flight(false).bytes.saturating_add(bytes);
        let batch =
            OwnBatch { items: ids, freshness, system, bytes, packed_at: now, in_flight, resend_at, pause };
        self.batches.insert(id, batch);
    }

    /// Adapts the window after a batch is decided, if it is an own batch of events.
    pub(crate) fn decided(&mut self, id: &BatchId, now: TimeUs, pace_us: u64) {
        if let Some(&OwnBatch { system: false, bytes, packed_at, in_flight, .. }) = self.batches.get(id) {
            let took_us = now.get().saturating_sub(packed_at.get());
            self.window.on_delivery(Delivery { bytes, in_flight, took_us }, pace_us);
        }
    }

    /// Forgets an own batch that is decided or can no longer be ordered, and queues its remaining items
    /// again.
    pub(crate) fn release_batch(&mut self, id: &BatchId) {
        let Some(batch) = self.batches.remove(id) else { return };
        for item in &batch.items {
            if self.entries.get(item).is_some_and(|entry| entry.stage == Stage::Batched(*id)) {
                self.move_to(item, Stage::Waiting);
            }
        }
    }

    /// Queues the items of a failed draft again.
    pub(crate) fn requeue(&mut self, items: &[ItemId]) {
        for item in items {
            if self.entries.get(item).is_some_and(|entry| matches!(entry.stage, Stage::Packing(_))) {
                self.move_to(item, Stage::Waiting);
            }
        }
    }

    /// Moves an item to a stage. Returns false if the item is unknown.
    fn move_to(&mut self, id: &ItemId, stage: Stage) -> bool {
        let Some(entry) = self.entries.get_mut(id) else { return false };
        let before = std::mem::replace(&mut entry.stage, stage);
        let queued = QueueEntry::new(entry.number, &entry.item);
        if before != Stage::Waiting && stage == Stage::Waiting {
            self.queue.push(entry.item.info(), queued);
        }
        if before == Stage::Waiting && stage != Stage::Waiting {
            self.queue.remove(entry.item.info(), queued.number);
        }
        self.leave_stage(before);
        true
    }

    fn leave_stage(&mut self, stage: Stage) {
        if let Stage::Packing(draft) = stage
            && let Some((_, items)) = self.drafts.get_mut(&draft)
        {
            *items = items.saturating_sub(1);
            if *items == 0 {
                self.drafts.remove(&draft);
            }
        }
    }

    /// Removes an item and releases its quota.
    pub(crate) fn remove(&mut self, id: &ItemId) -> Option<CheckedItem> {
        let entry = self.entries.remove(id)?;
        let info = entry.item.info();
        if entry.stage == Stage::Waiting {
            self.queue.remove(info, entry.number);
        }
        self.quota(info.lane).release(&entry.item);
        let (transactions, bytes) = self.lanes.entry(info.lane).or_default();
        *transactions = transactions.saturating_sub(entry.item.size().transactions);
        *bytes = bytes.saturating_sub(entry.item.bytes());
        self.leave_stage(entry.stage);
        Some(entry.item)
    }

    /// Counts those events of a pooled bundle against their quotas that the chain did not count, given their outcomes.
    pub(crate) fn bill(&mut self, id: &ItemId, codes: &[Code]) {
        if let Some(entry) = self.entries.get(id) {
            self.events.undecided.bill(&entry.item, codes);
        }
    }

    /// Removes an item without a final outcome, and records it for its submitter.
    pub(crate) fn drop_item(&mut self, id: ItemId, reason: Refusal) {
        if let Some(item) = self.remove(&id) {
            self.dropped.push(DroppedItem { id, ids: item.ids(), reason });
        }
    }

    /// Handles a copy with a non-final outcome. The item is dropped only if the copy was in this node's own batch.
    pub(crate) fn failed(&mut self, id: ItemId, batch: Option<BatchId>, codes: &[Code]) {
        let is_open = |code: &Code| code.class() != Class::Final;
        let Some((index, &code)) = (0..=u8::MAX).zip(codes).find(|(_, code)| is_open(code)) else { return };
        let own = self.entries.get(&id).is_some_and(|entry| batch.map(Stage::Batched) == Some(entry.stage));
        if own && let Some(item) = self.remove(&id) {
            let reason =
                Refusal::new(code, "this copy of the item had no effect; the item may be submitted again");
            let open = item.ids().into_iter().zip(codes).filter(|(_, code)| is_open(code));
            let ids = open.map(|(id, _)| id).collect();
            self.dropped.push(DroppedItem { id, ids, reason: item.blame(reason, index) });
        }
    }

    /// Drops the items that have waited longer than `ttl`.
    pub(crate) fn expire(&mut self, now: TimeUs, ttl: u64) {
        while let Some(id) = self.queue.oldest()
            && self.entries.get(&id).is_some_and(|entry| later(entry.since, ttl) <= now)
        {
            self.drop_item(id, Refusal::new(Code::MempoolFull, "the item waited too long for a batch"));
        }
    }

    /// Drops all queued items.
    pub(crate) fn drop_waiting(&mut self, reason: &Refusal) {
        let has_waiting = |(id, entry): (&ItemId, &Entry)| (entry.stage == Stage::Waiting).then_some(*id);
        let waiting: Vec<_> = self.entries.iter().filter_map(has_waiting).collect();
        waiting.into_iter().for_each(|id| self.drop_item(id, reason.clone()));
    }

    /// Returns the time at which an item was accepted.
    pub(crate) fn since(&self, id: ItemId) -> Option<TimeUs> {
        self.entries.get(&id).map(|entry| entry.since)
    }

    /// Returns the time at which the oldest item was accepted, whether it is queued or in a batch.
    pub(crate) fn oldest_since(&self) -> Option<TimeUs> {
        self.entries.values().map(|entry| entry.since).min()
    }

    /// Counts the drafts and undecided batches of system items, or those of events.
    pub(crate) fn in_flight(&self, system: bool) -> InFlight {
        let drafts = self.drafts.values().filter(|(is_system, _)| *is_system == system).count();
        let batches = self.batches.values().filter(|batch| batch.system == system);
        batches.fold(InFlight { batches: drafts, bytes: 0 }, |sum, batch| InFlight {
            batches: sum.batches.saturating_add(1),
            bytes: sum.bytes.saturating_add(batch.bytes),
        })
    }

    /// Returns the time since which the waiting system items need a batch, if one may leave.
    pub(crate) fn system_batch_due(&self) -> Option<TimeUs> {
        let since = self.since(self.queue.oldest_system()?)?;
        let max = if self.has_system_batch_since_block { SYSTEM_BATCHES_AT_ONCE } else { SYSTEM_BATCHES_MAX };
        (self.in_flight(true).batches < max).then_some(since)
    }

    /// The undecided batches of this node.
    pub(crate) fn batches(&self) -> impl Iterator<Item = BatchId> {
        self.batches.keys().copied()
    }

    /// Returns up to `max` own batches that are due for another push, and doubles their delays.
    pub(crate) fn due_resends(&mut self, now: TimeUs, max: usize, longest: u64) -> Vec<BatchId> {
        let due = self.batches.iter_mut().filter(|(_, batch)| batch.resend_at <= now).take(max);
        due.map(|(id, batch)| {
            batch.pause = batch.pause.saturating_mul(2).min(longest);
            batch.resend_at = later(now, batch.pause);
            *id
        })
        .collect()
    }

    /// Returns whether any system items, or any events, are not in a batch yet.
    pub(crate) fn has_waiting(&self, system: bool) -> bool {
        let queued = if system { self.queue.oldest_system() } else { self.queue.oldest() };
        queued.is_some() || self.drafts.values().any(|(is_system, _)| *is_system == system)
    }
}

/// Adds microseconds to a time.
pub(crate) fn later(time: TimeUs, us: u64) -> TimeUs {
    TimeUs::new(time.get().saturating_add(us))
}
