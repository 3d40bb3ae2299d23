//! The items that wait to be packed: lane ▸ tenant ▸ producer ▸ order of arrival, each but the last by weighted turns.
//!
//! Duties stand apart, in order of arrival: they are few, and they are packed apart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::{ItemId, Kid};

use crate::checked::{ItemInfo, Lane, Owner};

/// Where an item stood when it came; given back to it when it returns.
pub(crate) type Arrival = u64;

/// An item in its place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct QueueEntry {
    pub(crate) number: Arrival,
    pub(crate) id: ItemId,
    pub(crate) bytes: u64,
}

type Fifo = BTreeMap<Arrival, QueueEntry>;
type Producers = FairQueue<Kid, Fifo>;
type Tenants = FairQueue<Arc<str>, Producers>;

/// What waits.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queue {
    events: FairQueue<Lane, Tenants>,
    system: Fifo,
    /// Events and redrives by age.
    ages: BTreeMap<Arrival, ItemId>,
    /// Bytes of events and redrives.
    bytes: u64,
}

impl Queue {
    pub(crate) fn push(&mut self, info: &ItemInfo, queued: QueueEntry) {
        let Some((tenant, kid)) = producer_of(info) else {
            self.system.insert(queued.number, queued);
            return;
        };
        let fifo = self.events.entry(&info.lane).entry(tenant).entry(kid);
        fifo.insert(queued.number, queued);
        self.ages.insert(queued.number, queued.id);
        self.bytes = self.bytes.saturating_add(queued.bytes);
    }

    /// Takes an item out of its place, if it stands there.
    pub(crate) fn remove(&mut self, info: &ItemInfo, number: Arrival) {
        let Some((tenant, kid)) = producer_of(info) else {
            self.system.remove(&number);
            return;
        };
        let found = self.events.withdraw(&info.lane, |tenants| {
            tenants.withdraw(tenant, |producers| producers.withdraw(kid, |fifo| fifo.remove(&number)))
        });
        self.on_removed(found);
    }

    /// The next duty, if it has at most so many bytes.
    pub(crate) fn pop_system(&mut self, max: u64) -> Option<QueueEntry> {
        let (_, next) = self.system.first_key_value()?;
        if next.bytes > max {
            return None;
        }
        self.system.pop_first().map(|(_, queued)| queued)
    }

    /// The next event or redrive, if it has at most so many bytes.
    pub(crate) fn pop(&mut self, max: u64, weight: impl Fn(&str) -> u32) -> Option<QueueEntry> {
        let (_, next) = self.events.peek()?.peek()?.peek()?.first_key_value()?;
        if next.bytes > max {
            return None;
        }
        let first = |fifo: &mut Fifo| fifo.pop_first().map(|(_, queued)| (queued, queued.bytes));
        let of_tenant = |producers: &mut Producers| producers.serve(|_| 1, first);
        let of_lane = |tenants: &mut Tenants| tenants.serve(|tenant| weight(tenant), of_tenant);
        let found = self.events.serve(|lane| lane.weight(), of_lane).map(|(queued, _)| queued);
        self.on_removed(found);
        found
    }

    fn on_removed(&mut self, queued: Option<QueueEntry>) {
        if let Some(queued) = queued {
            self.ages.remove(&queued.number);
            self.bytes = self.bytes.saturating_sub(queued.bytes);
        }
    }

    /// The oldest event or redrive.
    pub(crate) fn oldest(&self) -> Option<ItemId> {
        self.ages.first_key_value().map(|(_, id)| *id)
    }

    /// The oldest duty.
    pub(crate) fn oldest_system(&self) -> Option<ItemId> {
        self.system.first_key_value().map(|(_, queued)| queued.id)
    }

    /// How many events and redrives wait, and their bytes.
    pub(crate) fn events(&self) -> (usize, u64) {
        (self.ages.len(), self.bytes)
    }
}

fn producer_of(info: &ItemInfo) -> Option<(&Arc<str>, &Kid)> {
    match &info.owner {
        Owner::Key(tenant, kid) => Some((tenant, kid)),
        Owner::Administrators | Owner::Validator(..) => None,
    }
}

/// 1,024 steps for a byte at weight 1: divisions by weights lose next to nothing, and a mark lasts for 10^16 bytes.
const STEPS: u64 = 1024;

/// Something that may have come to its end.
pub(crate) trait Subqueue {
    /// Whether anything is left of it.
    fn has_waiting(&self) -> bool;
}

/// Those who wait, with what each waits for.
#[derive(Clone, Debug)]
pub(crate) struct FairQueue<K, V> {
    waiting: BTreeMap<K, (u64, V)>,
    order: BTreeSet<(u64, K)>,
    served_at: u64,
}

impl<K, V> Default for FairQueue<K, V> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), order: BTreeSet::new(), served_at: 0 }
    }
}

impl<K, V> Subqueue for FairQueue<K, V> {
    fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }
}

impl<K: Ord, V> Subqueue for BTreeMap<K, V> {
    fn has_waiting(&self) -> bool {
        !self.is_empty()
    }
}

impl<K: Ord + Clone, V: Default + Subqueue> FairQueue<K, V> {
    /// What this one waits for; it joins the line if it did not wait yet.
    pub(crate) fn entry(&mut self, key: &K) -> &mut V {
        let (served_at, order) = (self.served_at, &mut self.order);
        let (_, queue) = self.waiting.entry(key.clone()).or_insert_with(|| {
            order.insert((served_at, key.clone()));
            (served_at, V::default())
        });
        queue
    }

    /// What the next one waits for.
    pub(crate) fn peek(&self) -> Option<&V> {
        let (_, key) = self.order.first()?;
        self.waiting.get(key).map(|(_, queue)| queue)
    }

    /// Serves the next one: `take` takes something of what it waits for, and says how much that is.
    pub(crate) fn serve<T>(
        &mut self,
        weight: impl Fn(&K) -> u32,
        take: impl FnOnce(&mut V) -> Option<(T, u64)>,
    ) -> Option<(T, u64)> {
        let (virtual_time, key) = self.order.first()?.clone();
        let (at, queue) = self.waiting.get_mut(&key)?;
        let (taken, cost) = take(queue)?;
        let steps = cost.saturating_mul(STEPS).checked_div(weight(&key).into()).unwrap_or(u64::MAX);
        *at = virtual_time.saturating_add(steps);
        let next = *at;
        let has_waiting = queue.has_waiting();
        self.order.remove(&(virtual_time, key.clone()));
        if has_waiting {
            self.order.insert((next, key));
        } else {
            self.waiting.remove(&key);
        }
        self.served_at = virtual_time;
        Some((taken, cost))
    }

    /// Takes something away from one out of its turn.
    pub(crate) fn withdraw<T>(&mut self, key: &K, take: impl FnOnce(&mut V) -> Option<T>) -> Option<T> {
        let (virtual_time, queue) = self.waiting.get_mut(key)?;
        let taken = take(queue);
        if !queue.has_waiting() {
            let virtual_time = *virtual_time;
            self.order.remove(&(virtual_time, key.clone()));
            self.waiting.remove(key);
        }
        taken
    }
}
