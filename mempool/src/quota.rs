//! The resource limits of the mempool: its settings, the memory quota of items, and the disk quota
//! of batches.
//!
//! All of these limits are local. The validity of a block never depends on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cybermesh_proto::consensus::{BatchHeader, BatchRef};
use cybermesh_proto::event_type::SOURCE_REPORT;
use cybermesh_proto::genesis::Limits;
use cybermesh_proto::{BatchId, Code, Epoch, Height, Kid, Refusal, ValidatorIndex};

use crate::allowance::Undecided;
use crate::checked::{CheckedItem, Lane, Owner};
use crate::rules::readable_until;

/// The pool keeps up to 64 MiB of events, or several seconds of full load.
const BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The pool keeps up to 8 MiB of system items: 60 of the largest transactions, or hundreds of
/// reports.
const SYSTEM_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// An item waits at most 15 minutes for a batch. After that time, the submitter should try another
/// node.
const TTL: Duration = Duration::from_secs(15 * 60);
/// An undecided batch is pushed again after 10 s. A peer that needs it requests it sooner, and
/// resends add load to a busy cluster.
const RESEND: Duration = Duration::from_secs(10);

/// The capacity and the delays of a pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PoolSettings {
    /// The chain's limits.
    pub limits: Limits,
    /// The capacity for events and redrives without a final outcome, in bytes. Each transaction
    /// counts 1 KiB beyond its size.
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
        Self {
            limits,
            bytes_max: BYTES_MAX,
            system_bytes_max: SYSTEM_BYTES_MAX,
            ttl: TTL,
            resend: RESEND,
        }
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
/// The reports of one validator and the evidence against it may use 80 KiB: four or five items.
/// Further items add nothing, and a Byzantine validator can cause any number of them.
const VALIDATOR_BYTES_MAX: u64 = 80 * 1024;
/// The undecided reports of one key may use 256 KiB: about 64 items. The state limits its sources
/// only once they are decided.
const REPORTS_BYTES_MAX: u64 = 256 * 1024;
/// A ticket may have 256 undecided enrolments. The state limits its count only once they are
/// decided.
const ENROLMENTS_MAX: u64 = 256;
/// The undecided remedies of one tenant may use 64 KiB of the system lane: about 16 hybrid bundles.
const TENANT_REMEDY_BYTES_MAX: u64 = 64 * 1024;
/// Those of all tenants may use 1 MiB, which leaves the lane to governance and to the agents.
const REMEDY_BYTES_MAX: u64 = 1024 * 1024;

/// The memory usage of items by lane, owner and tenant.
///
/// An owner may use as many bytes as are still free. One flooding producer thus fills half of the
/// pool, and two fill a third each. A small producer always finds space, without tuning and without
/// eviction.
///
/// The limit of a lane counts only that lane and the less urgent ones. This rule reserves space for
/// urgent items, and a flood of critical items does not lock out the low-severity items of other
/// producers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Quota {
    lanes: BTreeMap<Lane, u64>,
    owners: BTreeMap<Owner, u64>,
    tenants: BTreeMap<Arc<str>, u64>,
    /// The number of items of each ticket, each agent and each source.
    unnumbered: BTreeMap<UnnumberedSender, u64>,
    /// The usage of the quotas that policies set.
    pub(crate) undecided: Undecided,
}

/// Returns the bytes that an item counts against the quota.
fn cost(item: &CheckedItem) -> u64 {
    let bytes = match item.info().owner {
        Owner::Validator(..) => item.bytes().max(SYSTEM_BYTES_MIN),
        Owner::Key(..) | Owner::Agent(..) | Owner::Administrators => item.bytes(),
    };
    let overhead = item
        .size()
        .transactions
        .saturating_mul(TRANSACTION_OVERHEAD);
    bytes.saturating_add(overhead)
}

/// The sender of events that have no sequence number: a ticket, an agent or a source.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct UnnumberedSender {
    kid: Kid,
    /// The name of the source, because one key reports for several sources.
    source: Option<String>,
}

impl UnnumberedSender {
    fn of(item: &CheckedItem) -> Option<Self> {
        let signed = item.agent_event()?;
        let event = signed.event();
        let source = if event.r#type == SOURCE_REPORT {
            Some(event.entity_value.clone())
        } else {
            None
        };
        Some(Self {
            kid: signed.producer(),
            source,
        })
    }
}

impl Quota {
    /// Checks whether an item fits into the quotas of its policies, and into a pool of `max` bytes.
    pub(crate) fn check(&self, max: u64, item: &CheckedItem) -> Result<(), Refusal> {
        self.undecided.check(item)?;
        self.check_count(item)?;

        let info = item.info();
        let cost = cost(item);
        // Acknowledgements leave half of the pool to the other system items.
        let max = if matches!(info.owner, Owner::Agent(..)) {
            max / 2
        } else {
            max
        };
        let free = self.free_for(info.lane, max);
        if cost > free {
            let note = format!("the mempool has only {free} bytes free for this lane");
            return Err(Refusal::new(Code::MempoolFull, note));
        }

        // An owner may use only as much as is still free, so a flood never fills the pool.
        let owner_bytes = self
            .owners
            .get(&info.owner)
            .copied()
            .unwrap_or(0)
            .saturating_add(cost);
        let share = match &info.owner {
            Owner::Validator(..) => free.min(VALIDATOR_BYTES_MAX),
            Owner::Agent(..) => free.min(REPORTS_BYTES_MAX),
            Owner::Key(..) | Owner::Administrators => free,
        };
        if owner_bytes > share {
            let note = format!(
                "the signer would use {owner_bytes} bytes of the mempool; its share is {share}"
            );
            return Err(Refusal::new(Code::MempoolShare, note));
        }

        let tenant_bytes = self.tenant_bytes(&info.owner).saturating_add(cost);
        if tenant_bytes > free.saturating_mul(TENANT_PARTS) {
            let note = format!(
                "the tenant would use {tenant_bytes} bytes of the mempool, which exceeds its share"
            );
            return Err(Refusal::new(Code::MempoolShare, note));
        }
        Ok(())
    }

    /// Returns the bytes that a pool of `max` bytes has left for the items of a lane.
    fn free_for(&self, lane: Lane, max: u64) -> u64 {
        // The range has this lane and the less urgent ones.
        let lane_used = self.lanes.range(lane..).map(|(_, bytes)| bytes).sum();
        let lane_free = (max / 8)
            .saturating_mul(lane.eighths())
            .saturating_sub(lane_used);

        let pool_used = self.lanes.values().sum();
        lane_free.min(max.saturating_sub(pool_used))
    }

    /// Returns whether this quota, which must be that of the system lane, has room for a remedy.
    pub(crate) fn has_room_for_remedy(&self, item: &CheckedItem) -> bool {
        let signer = &item.info().owner;
        let Owner::Key(tenant, _) = signer else {
            return false;
        };

        let mut of_all = cost(item);
        let mut of_tenant = cost(item);
        for (owner, bytes) in &self.owners {
            // In the system lane, only remedies have this kind of owner.
            let Owner::Key(other, _) = owner else {
                continue;
            };
            of_all = of_all.saturating_add(*bytes);
            if other == tenant {
                of_tenant = of_tenant.saturating_add(*bytes);
            }
        }

        // A key's first remedy gets twice the limits, so that the lifts of one key do not push out
        // a colleague's kill switch.
        let factor = if self.owners.contains_key(signer) {
            1
        } else {
            2
        };
        of_tenant <= TENANT_REMEDY_BYTES_MAX.saturating_mul(factor)
            && of_all <= REMEDY_BYTES_MAX.saturating_mul(factor)
    }

    /// Limits the events of tickets, agents and sources, which no window of sequence numbers
    /// limits.
    fn check_count(&self, item: &CheckedItem) -> Result<(), Refusal> {
        let Some(sender) = UnnumberedSender::of(item) else {
            return Ok(());
        };
        let Some(&undecided) = self.unnumbered.get(&sender) else {
            return Ok(());
        };

        // An agent or a source may have only one undecided event.
        if matches!(item.info().owner, Owner::Agent(..)) {
            let note = "the previous acknowledgement or report is not decided yet";
            return Err(Refusal::new(Code::AgentTooOften, note));
        }
        if undecided >= ENROLMENTS_MAX {
            let note = format!("the ticket has {ENROLMENTS_MAX} undecided enrolments");
            return Err(Refusal::new(Code::MempoolShare, note));
        }
        Ok(())
    }

    /// Counts an item that enters the pool.
    pub(crate) fn charge(&mut self, item: &CheckedItem) {
        let owner = &item.info().owner;
        let cost = cost(item);
        self.undecided.charge(item);
        add(&mut self.lanes, &item.lane(), cost);
        add(&mut self.owners, owner, cost);
        if let Some(tenant) = owner.tenant() {
            add(&mut self.tenants, tenant, cost);
        }
        if let Some(sender) = UnnumberedSender::of(item) {
            add(&mut self.unnumbered, &sender, 1);
        }
    }

    /// Stops counting an item that leaves the pool.
    pub(crate) fn release(&mut self, item: &CheckedItem) {
        let owner = &item.info().owner;
        let cost = cost(item);
        self.undecided.release(item);
        subtract(&mut self.lanes, &item.lane(), cost);
        subtract(&mut self.owners, owner, cost);
        if let Some(tenant) = owner.tenant() {
            subtract(&mut self.tenants, tenant, cost);
        }
        if let Some(sender) = UnnumberedSender::of(item) {
            subtract(&mut self.unnumbered, &sender, 1);
        }
    }

    fn tenant_bytes(&self, owner: &Owner) -> u64 {
        let Some(tenant) = owner.tenant() else {
            return 0;
        };
        self.tenants.get(tenant).copied().unwrap_or(0)
    }
}

fn add<K: Ord + Clone>(counts: &mut BTreeMap<K, u64>, key: &K, cost: u64) {
    let count = counts.entry(key.clone()).or_default();
    *count = count.saturating_add(cost);
}

/// Lowers a count, and removes it at zero, so that the map has only current users.
fn subtract<K: Ord + Clone>(counts: &mut BTreeMap<K, u64>, key: &K, cost: u64) {
    if let Some(count) = counts.get_mut(key) {
        *count = count.saturating_sub(cost);
        if *count == 0 {
            counts.remove(key);
        }
    }
}

/// Each author may have 4 blocks' worth of unordered batches on disk. An honest author has at most
/// one block's worth in flight, and packs more only after those batches have become too old.
const DISK_QUOTA_BLOCKS: u64 = 4;
/// Each stored batch counts 4 KiB beyond its items, for header, signature and index.
const BATCH_OVERHEAD: u64 = 4 * 1024;

/// The batches that no applied block has ordered, with their expiry and the disk usage of each
/// author.
///
/// A node writes a pushed batch even if no block names it. Without a quota and an expiry, an author
/// whose batches are never ordered could fill the disks of all other nodes.
///
/// An ordered batch never expires. The machine inserts a batch before writing it, and no block that
/// names the batch can be applied before that write. Applying the block removes the entry.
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
        Self {
            limits,
            batches: BTreeMap::new(),
            by_expiry: BTreeSet::new(),
            by_author: BTreeMap::new(),
        }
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
        let used = self
            .by_author
            .get(&usage.author)
            .copied()
            .unwrap_or_default();
        let quota = u64::from(self.limits.block_bytes).saturating_mul(DISK_QUOTA_BLOCKS);
        used.saturating_add(usage.bytes) <= quota
    }

    /// Returns whether the counted batches of a block already exceed the size of a block.
    pub(crate) fn exceed_a_block(&self, batches: &[BatchRef]) -> bool {
        let mut bytes: u64 = 0;
        for batch in batches {
            if let Some(usage) = self.batches.get(&batch.id) {
                // The limit of a block counts only the items.
                bytes = bytes.saturating_add(usage.bytes.saturating_sub(BATCH_OVERHEAD));
            }
        }
        bytes > u64::from(self.limits.block_bytes)
    }

    pub(crate) fn contains(&self, id: &BatchId) -> bool {
        self.batches.contains_key(id)
    }

    /// Counts a batch against its author, unless it is counted already.
    pub(crate) fn insert(&mut self, header: &BatchHeader) {
        let id = header.id();
        let usage = self.usage(header);
        let is_new = self.by_expiry.insert((usage.expiry, id));
        if is_new {
            add(&mut self.by_author, &usage.author, usage.bytes);
            self.batches.insert(id, usage);
        }
    }

    /// Stops counting the batch of a decided block against its author. The batch still expires if
    /// the block is void.
    pub(crate) fn release_quota(&mut self, id: &BatchId) {
        if let Some(usage) = self.batches.get_mut(id) {
            subtract(&mut self.by_author, &usage.author, usage.bytes);
            usage.bytes = 0;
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
        let expired = self
            .by_expiry
            .iter()
            .take_while(|(expiry, _)| *expiry <= applied);
        let expired: Vec<_> = expired.map(|(_, id)| *id).collect();
        for id in &expired {
            self.remove(id);
        }
        expired
    }
}
