//! The resource limits of the mempool: its settings, the memory quota of items, and the disk quota of
//! batches.
//!
//! All of these limits are local. The validity of a block never depends on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cybermesh_proto::consensus::{BatchHeader, BatchRef};
use cybermesh_proto::event_type::SOURCE_REPORT;
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::planted::{Fault, planted};
use cybermesh_proto::{BatchId, Code, Epoch, Height, Kid, Refusal, ValidatorIndex};

use crate::allowance::Undecided;
use crate::checked::{CheckedItem, Lane, Owner};
use crate::rules::readable_until;

/// The pool keeps up to 64 MiB of events, or several seconds of full load.
const BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The pool keeps up to 8 MiB of system items: 60 of the largest transactions, or hundreds of reports.
const SYSTEM_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// An item waits at most 15 minutes for a batch. After that time, the submitter should try another node.
const TTL: Duration = Duration::from_secs(15 * 60);
/// An undecided batch is pushed again after 10 s. A peer that needs it requests it sooner, and resends add
/// load to a busy cluster.
const RESEND: Duration = Duration::from_secs(10);

/// The capacity and the delays of a pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolSettings {
    /// The chain's limits.
    pub limits: Limits,
    /// The capacity for events and redrives without a final outcome, in bytes. Each transaction counts 1 KiB
    /// beyond its size.
    pub bytes_max: u64,
    /// The capacity for system items, in bytes.
    pub system_bytes_max: u64,
    /// The longest time that an item may wait for a batch.
    pub ttl: Duration,
    /// The delay before an undecided batch is pushed again. The delay doubles with each push.
    pub resend: Duration,
}

impl PoolSettings {
    /// Returns the settings that nodes use.
    #[must_use]
    pub const fn new(limits: Limits) -> Self {
        Self { limits, bytes_max: BYTES_MAX, system_bytes_max: SYSTEM_BYTES_MAX, ttl: TTL, resend: RESEND }
    }
}

/// Converts a duration to microseconds.
pub(crate) fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

/// Each transaction counts 1 KiB beyond its size, for its decoded fields and its queue entry.
const TRANSACTION_OVERHEAD: u64 = 1024;
/// A tenant may use twice the share of a producer, which is two thirds of an otherwise empty pool.
const TENANT_PARTS: u64 = 2;
/// A report or a piece of evidence counts at least 16 KiB, whatever the signature scheme.
const SYSTEM_BYTES_MIN: u64 = 16 * 1024;
/// The reports of one validator and the evidence against it may use 80 KiB: four or five items. Further
/// items add nothing, and a Byzantine validator can cause any number of them.
const VALIDATOR_BYTES_MAX: u64 = 80 * 1024;
/// The undecided reports of one key may use 256 KiB: about 64 items. The state limits its sources only once they are decided.
const REPORTS_BYTES_MAX: u64 = 256 * 1024;
/// A ticket may have 256 undecided enrolments. The state limits its count only once they are decided.
const ENROLMENTS_MAX: u64 = 256;
/// The undecided remedies of one tenant may use 64 KiB of the first lane: about 16 hybrid bundles.
const TENANT_REMEDY_BYTES_MAX: u64 = 64 * 1024;
/// Those of all tenants may use 1 MiB, which leaves the lane to governance and to the agents.
const REMEDY_BYTES_MAX: u64 = 1024 * 1024;

/// The memory usage of items by lane, owner and tenant.
///
/// An owner may use as many bytes as are still free. One flooding producer thus fills half of the pool, and
/// two fill a third each. A small producer always finds space, without tuning and without eviction.
///
/// The limit of a lane counts only that lane and the less urgent ones. This rule reserves space for urgent
/// items, and a flood of critical items does not lock out the low-severity items of other producers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Quota {
    lanes: BTreeMap<Lane, u64>,
    owners: BTreeMap<Owner, u64>,
    tenants: BTreeMap<Arc<str>, u64>,
    /// The number of items of each ticket, each agent and each source.
    agent_events: BTreeMap<(Kid, Option<String>), u64>,
    pub(crate) undecided: Undecided,
}

/// Returns the bytes that an item counts against the quota.
fn cost(item: &CheckedItem) -> u64 {
    let least = if matches!(item.info().owner, Owner::Validator(..)) { SYSTEM_BYTES_MIN } else { 0 };
    item.bytes().max(least).saturating_add(item.size().transactions.saturating_mul(TRANSACTION_OVERHEAD))
}

/// Returns the key of an unnumbered event, with the name of its source if it is a report.
fn sender(item: &CheckedItem) -> Option<(Kid, Option<String>)> {
    let signed = item.agent_event()?;
    let event = signed.event();
    Some((signed.producer(), (event.r#type == SOURCE_REPORT).then(|| event.entity_value.clone())))
}

impl Quota {
    /// Checks whether an item fits into the quotas of its policies, and into a pool of `max` bytes.
    pub(crate) fn check(&self, max: u64, item: &CheckedItem) -> Result<(), Refusal> {
        self.undecided.check(item)?;
        self.check_count(item)?;
        let info = item.info();
        let cost = cost(item);
        // Acknowledgements leave half of the pool to the other system items.
        let max = if matches!(info.owner, Owner::Agent(..)) { max / 2 } else { max };
        let lane_limit = (max / 8).saturating_mul(info.lane.eighths());
        let below = self.lanes.range(info.lane..).map(|(_, bytes)| bytes).sum();
        let used = self.lanes.values().sum();
        let free = lane_limit.saturating_sub(below).min(max.saturating_sub(used));
        if cost > free {
            let note = format!("the mempool has only {free} bytes free for this lane");
            return Err(Refusal::new(Code::MempoolFull, note));
        }

        let owner = self.owners.get(&info.owner).copied().unwrap_or(0).saturating_add(cost);
        let share = match &info.owner {
            Owner::Validator(..) => free.min(VALIDATOR_BYTES_MAX),
            Owner::Agent(..) => free.min(REPORTS_BYTES_MAX),
            Owner::Key(..) | Owner::Administrators => free,
        };
        if owner > share {
            let note = format!("the signer would use {owner} bytes of the mempool; its share is {share}");
            return Err(Refusal::new(Code::MempoolShare, note));
        }

        let tenant = self.tenant(&info.owner).saturating_add(cost);
        if tenant > free.saturating_mul(TENANT_PARTS) {
            let note = format!("the tenant would use {tenant} bytes of the mempool, which exceeds its share");
            return Err(Refusal::new(Code::MempoolShare, note));
        }
        Ok(())
    }

    /// Returns whether the quota of the first lane has room for a remedy. No other item there has a key as its owner.
    pub(crate) fn has_room_for_remedy(&self, item: &CheckedItem) -> bool {
        let signer = &item.info().owner;
        let Owner::Key(tenant, _) = signer else { return false };

        let mut of_all = cost(item);
        let mut of_tenant = cost(item);
        for (owner, bytes) in &self.owners {
            let Owner::Key(other, _) = owner else { continue };
            of_all = of_all.saturating_add(*bytes);
            if other == tenant {
                of_tenant = of_tenant.saturating_add(*bytes);
            }
        }

        // A key's first remedy may exceed the limits, so one key's lifts do not push out a colleague's kill switch.
        let factor = if self.owners.contains_key(signer) { 1 } else { 2 };
        of_tenant <= TENANT_REMEDY_BYTES_MAX.saturating_mul(factor)
            && of_all <= REMEDY_BYTES_MAX.saturating_mul(factor)
    }

    /// Limits the events of tickets, agents and sources, which no window of sequence numbers limits.
    fn check_count(&self, item: &CheckedItem) -> Result<(), Refusal> {
        let count = sender(item).and_then(|sender| self.agent_events.get(&sender));
        match (&item.info().owner, count) {
            (Owner::Agent(..), Some(_)) => Err(Refusal::new(
                Code::AgentTooOften,
                "the previous acknowledgement or report is not decided yet",
            )),
            (_, Some(ENROLMENTS_MAX..)) => {
                let note = format!("the ticket has {ENROLMENTS_MAX} undecided enrolments");
                Err(Refusal::new(Code::MempoolShare, note))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn charge(&mut self, item: &CheckedItem) {
        let owner = &item.info().owner;
        let cost = cost(item);
        self.undecided.charge(item);
        add(&mut self.lanes, &item.lane(), cost);
        add(&mut self.owners, owner, cost);
        if let Owner::Key(tenant, _) | Owner::Agent(tenant, _) = owner {
            add(&mut self.tenants, tenant, cost);
        }
        if let Some(sender) = sender(item) {
            add(&mut self.agent_events, &sender, 1);
        }
    }

    pub(crate) fn release(&mut self, item: &CheckedItem) {
        let owner = &item.info().owner;
        let cost = cost(item);
        self.undecided.release(item);
        subtract(&mut self.lanes, &item.lane(), cost);
        subtract(&mut self.owners, owner, cost);
        if let Owner::Key(tenant, _) | Owner::Agent(tenant, _) = owner {
            subtract(&mut self.tenants, tenant, cost);
        }
        if let Some(sender) = sender(item) {
            subtract(&mut self.agent_events, &sender, 1);
        }
    }

    fn tenant(&self, owner: &Owner) -> u64 {
        match owner {
            Owner::Key(tenant, _) | Owner::Agent(tenant, _) => self.tenants.get(tenant).copied().unwrap_or(0),
            Owner::Administrators | Owner::Validator(..) => 0,
        }
    }
}

fn add<K: Ord + Clone>(counts: &mut BTreeMap<K, u64>, key: &K, cost: u64) {
    let count = counts.entry(key.clone()).or_default();
    *count = count.saturating_add(cost);
}

fn subtract<K: Ord + Clone>(counts: &mut BTreeMap<K, u64>, key: &K, cost: u64) {
    if let Some(count) = counts.get_mut(key) {
        *count = count.saturating_sub(cost);
        if *count == 0 {
            counts.remove(key);
        }
    }
}

/// Each author may have 4 blocks' worth of unordered batches on disk. An honest author has at most one block's worth in
/// flight, and packs more only after those batches have become too old.
const DISK_QUOTA_BLOCKS: u64 = 4;
/// Each stored batch counts 4 KiB beyond its items, for header, signature and index.
const BATCH_OVERHEAD: u64 = 4 * 1024;

/// The batches that no applied block has ordered, with their expiry and the disk usage of each author.
///
/// A node writes a pushed batch even if no block names it. Without
/// a quota and an expiry, an author whose batches are never ordered could fill the disks of all other nodes.
///
/// An ordered batch never expires. The machine inserts a batch before writing it, and no block that names the
/// batch can be applied before that write. Applying the block removes the entry.
#[derive(Debug)]
pub(crate) struct UnorderedBatches {
    limits: Limits,
    batches: BTreeMap<BatchId, DiskUsage>,
    by_expiry: BTreeSet<(Height, BatchId)>,
    by_author: BTreeMap<(Epoch, ValidatorIndex), u64>,
}

#[derive(Debug)]
struct DiskUsage {
    /// The last height whose block may name the batch.
    expiry: Height,
    author: (Epoch, ValidatorIndex),
    bytes: u64,
}

impl UnorderedBatches {
    pub(crate) const fn new(limits: Limits) -> Self {
        Self { limits, batches: BTreeMap::new(), by_expiry: BTreeSet::new(), by_author: BTreeMap::new() }
    }

    fn usage(&self, header: &BatchHeader) -> DiskUsage {
        DiskUsage {
            expiry: readable_until(&self.limits, header.reg),
            author: (header.epoch, header.author),
            bytes: header.bytes.get().saturating_add(BATCH_OVERHEAD),
        }
    }

    /// Returns whether a pushed batch fits into the quota of its author.
    pub(crate) fn has_quota(&self, header: &BatchHeader) -> bool {
        let usage = self.usage(header);
        let used = self.by_author.get(&usage.author).copied().unwrap_or_default();
        let quota = u64::from(self.limits.block_bytes).saturating_mul(DISK_QUOTA_BLOCKS);
        used.saturating_add(usage.bytes) <= quota || planted(Fault::DiskQuotaIgnored)
    }

    /// Returns whether the counted batches of a block already exceed the size of a block.
    pub(crate) fn exceed_a_block(&self, batches: &[BatchRef]) -> bool {
        let counted = batches.iter().filter_map(|batch| self.batches.get(&batch.id));
        let bytes =
            counted.map(|usage| usage.bytes.saturating_sub(BATCH_OVERHEAD)).fold(0, u64::saturating_add);
        bytes > u64::from(self.limits.block_bytes)
    }

    pub(crate) fn contains(&self, id: &BatchId) -> bool {
        self.batches.contains_key(id)
    }

    pub(crate) fn insert(&mut self, header: &BatchHeader) {
        let id = header.id();
        let usage = self.usage(header);
        if self.by_expiry.insert((usage.expiry, id)) {
            add(&mut self.by_author, &usage.author, usage.bytes);
            self.batches.insert(id, usage);
        }
    }

    /// Stops counting the batch of a decided block against its author. The batch still expires if the block is void.
    pub(crate) fn release_quota(&mut self, id: &BatchId) {
        if let Some(usage) = self.batches.get_mut(id) {
            subtract(&mut self.by_author, &usage.author, std::mem::take(&mut usage.bytes));
        }
    }

    pub(crate) fn remove(&mut self, id: &BatchId) {
        self.release_quota(id);
        if let Some(usage) = self.batches.remove(id) {
            self.by_expiry.remove(&(usage.expiry, *id));
        }
    }

    /// Removes and returns the batches that no block above this height can name.
    pub(crate) fn take_expired(&mut self, applied: Height) -> Vec<BatchId> {
        let expired = self.by_expiry.iter().take_while(|(expiry, _)| *expiry <= applied);
        let expired: Vec<_> = expired.map(|(_, id)| *id).collect();
        expired.iter().for_each(|id| self.remove(id));
        expired
    }
}
