//! The queue of items that wait to be packed.
//!
//! Events pass three levels of weighted fair queuing: lane, tenant and producer. The events of one producer
//! in one lane keep their order. System items have separate batches, which tenants and their keys share equally. The
//! administrators and the validators together count as one more tenant.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::{Digest, ItemId, Kid};

use crate::checked::{CheckedItem, ItemInfo, Lane, Owner};
use crate::rules::Size;

/// The arrival number of an item. A requeued item keeps its number and therefore its position.
pub(crate) type Arrival = u64;

/// An item in the queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct QueueEntry {
    pub(crate) number: Arrival,
    pub(crate) id: ItemId,
    pub(crate) size: Size,
    /// The weight that the item's tenant had at the item's admission.
    weight: u8,
}

impl QueueEntry {
    pub(crate) fn new(number: Arrival, item: &CheckedItem) -> Self {
        Self { number, id: item.id(), size: item.size(), weight: item.info().weight }
    }
}

/// The lanes from which a batch takes its items.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lanes {
    System,
    Events,
    Critical,
}

type Fifo = BTreeMap<Arrival, QueueEntry>;
type Producers = FairQueue<Kid, Fifo>;
type Tenants = FairQueue<Arc<str>, Producers>;

/// All items that wait to be packed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queue {
    events: FairQueue<Lane, Tenants>,
    system: Tenants,
    /// System items by age.
    system_ages: BTreeMap<Arrival, ItemId>,
    /// Events and redrives by age.
    ages: BTreeMap<Arrival, ItemId>,
    /// The events of the critical lane by age.
    critical: BTreeMap<Arrival, ItemId>,
    /// The size of all bundles and redrives.
    size: Size,
}

impl Queue {
    pub(crate) fn push(&mut self, info: &ItemInfo, queued: QueueEntry) {
        let (tenant, kid) = sender_of(info);
        if info.lane == Lane::System {
            self.system.entry(&tenant).entry(&kid).insert(queued.number, queued);
            self.system_ages.insert(queued.number, queued.id);
            return;
        }
        let fifo = self.events.entry(&info.lane).entry(&tenant).entry(&kid);
        fifo.insert(queued.number, queued);
        self.ages.insert(queued.number, queued.id);
        if info.lane == Lane::Critical {
            self.critical.insert(queued.number, queued.id);
        }
        self.size = self.size.plus(queued.size);
    }

    /// Removes an item if it is queued.
    pub(crate) fn remove(&mut self, info: &ItemInfo, number: Arrival) {
        let (tenant, kid) = sender_of(info);
        let take = |tenants: &mut Tenants| {
            tenants.withdraw(&tenant, |producers| producers.withdraw(&kid, |fifo| fifo.remove(&number)))
        };
        if info.lane == Lane::System {
            take(&mut self.system);
            self.system_ages.remove(&number);
            return;
        }
        let found = self.events.withdraw(&info.lane, take);
        self.on_removed(found);
    }

    /// Takes the next item of these lanes, unless it is larger than `max`.
    pub(crate) fn pop(&mut self, lanes: Lanes, max: Size) -> Option<QueueEntry> {
        let first = |fifo: &mut Fifo| {
            let next = fifo.first_entry()?;
            if next.get().size.fits(max) { Some(next.remove()) } else { None }
        };
        let from_tenant = |producers: &mut Producers| producers.serve(|_, _| 1, first);
        let from_lane = |tenants: &mut Tenants| tenants.serve(|_, queued| queued.weight.into(), from_tenant);
        let found = match lanes {
            Lanes::System => {
                let found = self.system.serve(|_, _| 1, from_tenant)?;
                self.system_ages.remove(&found.number);
                return Some(found);
            }
            Lanes::Events => self.events.serve(|lane, _| lane.weight(), from_lane),
            Lanes::Critical => self.events.withdraw(&Lane::Critical, from_lane),
        };
        self.on_removed(found);
        found
    }

    fn on_removed(&mut self, queued: Option<QueueEntry>) {
        if let Some(queued) = queued {
            self.ages.remove(&queued.number);
            self.critical.remove(&queued.number);
            self.size = self.size.minus(queued.size);
        }
    }

    /// The oldest event or redrive.
    pub(crate) fn oldest(&self) -> Option<ItemId> {
        self.ages.first_key_value().map(|(_, id)| *id)
    }

    /// The oldest event of the critical lane.
    pub(crate) fn oldest_critical(&self) -> Option<ItemId> {
        self.critical.first_key_value().map(|(_, id)| *id)
    }

    /// The oldest system item.
    pub(crate) fn oldest_system(&self) -> Option<ItemId> {
        self.system_ages.first_key_value().map(|(_, id)| *id)
    }

    /// Returns the size of the queued bundles and redrives.
    pub(crate) const fn size(&self) -> Size {
        self.size
    }
}

/// Returns the tenant and the key that an item counts for.
fn sender_of(info: &ItemInfo) -> (Arc<str>, Kid) {
    match &info.owner {
        Owner::Key(tenant, kid) | Owner::Agent(tenant, kid) => (Arc::clone(tenant), *kid),
        Owner::Administrators | Owner::Validator(..) => (Arc::default(), Kid(Digest::ZERO)),
    }
}

/// One byte at weight 1 advances the virtual time by 1,024 steps. Rounding is then negligible, and the
/// counter lasts for 10^16 bytes.
const STEPS: u64 = 1024;

/// The queue of one key of a [`FairQueue`].
pub(crate) trait Subqueue {
    /// Returns whether the queue contains items.
    fn has_waiting(&self) -> bool;
}

/// A weighted fair queue with one subqueue per key.
///
/// The key with the lowest virtual time is served next, and its time advances by the bytes served divided by
/// its weight. Each key thus gets its share, whatever the size and number of its items. A new key starts at
/// the time of the last service, so it has neither credit nor debt.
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
    /// Returns the subqueue of a key, creating it if necessary.
    pub(crate) fn entry(&mut self, key: &K) -> &mut V {
        let served_at = self.served_at;
        let order = &mut self.order;
        let (_, queue) = self.waiting.entry(key.clone()).or_insert_with(|| {
            order.insert((served_at, key.clone()));
            (served_at, V::default())
        });
        queue
    }

    /// Serves the next subqueue, unless `take` removes no item from it.
    pub(crate) fn serve(
        &mut self,
        weight: impl Fn(&K, &QueueEntry) -> u32,
        take: impl FnOnce(&mut V) -> Option<QueueEntry>,
    ) -> Option<QueueEntry> {
        let (virtual_time, key) = self.order.first()?.clone();
        let (at, queue) = self.waiting.get_mut(&key)?;
        let taken = take(queue)?;
        let cost = taken.size.weighted_bytes().saturating_mul(STEPS);
        let steps = cost.checked_div(weight(&key, &taken).into()).unwrap_or(u64::MAX);
        *at = virtual_time.saturating_add(steps);
        self.order.remove(&(virtual_time, key.clone()));
        if queue.has_waiting() {
            self.order.insert((*at, key));
        } else {
            self.waiting.remove(&key);
        }

        self.served_at = virtual_time;
        Some(taken)
    }

    /// Removes an item from a key's subqueue without advancing the virtual time.
    pub(crate) fn withdraw<T>(&mut self, key: &K, take: impl FnOnce(&mut V) -> Option<T>) -> Option<T> {
        let (virtual_time, queue) = self.waiting.get_mut(key)?;
        let taken = take(queue);
        if !queue.has_waiting() {
            self.order.remove(&(*virtual_time, key.clone()));
            self.waiting.remove(key);
        }
        taken
    }
}
