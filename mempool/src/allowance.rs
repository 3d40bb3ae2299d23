//! Enforces the quotas of policies: rates, the most urgent lane, and the weights of tenants.
//!
//! The chain counts the decided events. [`Allowances`] attaches this usage to each submitted event, and the pool adds
//! its own undecided events ([`Undecided`]). The usage must come from the height that the pool has applied last, so
//! that every event counts exactly once.
//!
//! Only checked items get here, so a forged event uses no quota. A restart forgets the undecided events. The chain
//! still counts them, and the producer repays the excess.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use cybermesh_executor::condition::Facts;
use cybermesh_executor::in_force::InForce;
use cybermesh_executor::policy::Priority;
use cybermesh_executor::rows::{Account, Key, KeyRow, Meter, Policies, Row, Space, Usage, keys, read};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::view::{View, ViewError};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::event_type::is_exempt;
use cybermesh_proto::{Code, Height, Refusal};

use crate::checked::{Charge, CheckedItem, Lane, Owner};

/// The cache is emptied at 4,096 tenants. A tenant without quotas takes about 100 bytes.
const TENANTS_MAX: usize = 4096;

/// The cached policies that have quotas or a weight. The owner resets the cache when governance has changed the state.
#[derive(Debug, Default)]
pub(crate) struct Allowances {
    /// The row of `*`, whose policies all tenants share.
    shared: Option<Policies>,
    /// The value is `None` for a tenant without such policies, whose events then need no read.
    tenants: BTreeMap<Arc<str>, Option<InForce>>,
}

impl Allowances {
    /// Gives each item its tenant's weight, and each limited event its lane and its charges. `view` shows the state
    /// after `applied`.
    pub(crate) fn attach(
        &mut self,
        view: &dyn View,
        applied: Height,
        now_ms: u64,
        items: &mut [CheckedItem],
    ) -> Result<(), ViewError> {
        let (mut key_rows, mut usages) = (BTreeMap::new(), BTreeMap::new());
        for item in items {
            let Owner::Key(tenant, kid) = item.info().owner.clone() else { continue };
            let Some(in_force) = self.in_force(view, &tenant)? else { continue };
            let info = item.info_mut();
            info.weight = in_force.weight();
            let Some(signed) = &info.event else { continue };
            let event = signed.event();
            if is_exempt(&event.r#type) {
                continue;
            }
            let key = read_once::<KeyRow>(view, &mut key_rows, keys::by_kid(Space::Keys, &kid))?;
            // The executor refuses the event of a key that has ended, and charges nothing.
            let Some(key) = key else { continue };
            let Some(terms) = key.at(applied.next()) else { continue };
            let subject = Subject::parse(&event.entity_kind, &event.entity_value);
            let facts =
                Facts::new(event, subject.as_ref(), key.subject.as_str(), &terms.groups, terms.standing_bp);
            for (account, quota) in in_force.quotas(&facts, kid) {
                info.lane = info.lane.max(most_urgent_lane(quota.priority));
                let key = keys::usage(&tenant, &account);
                let stored = read_once::<Usage>(view, &mut usages, key.clone())?;
                let events = quota.events.map(|rate| Meter::of(rate, stored.and_then(|usage| usage.events)));
                let bytes = quota.bytes.map(|rate| Meter::of(rate, stored.and_then(|usage| usage.bytes)));
                info.charges.push(Charge { key, usage: Usage { account, events, bytes }, now_ms });
            }
        }
        Ok(())
    }

    fn in_force(&mut self, view: &dyn View, tenant: &Arc<str>) -> Result<Option<&InForce>, ViewError> {
        if !self.tenants.contains_key(tenant) {
            if self.tenants.len() >= TENANTS_MAX {
                self.tenants.clear();
            }
            if self.shared.is_none() {
                self.shared = Some(read_limiting(view, ALL_TENANTS)?);
            }
            let rows = [self.shared.clone().unwrap_or_default(), read_limiting(view, tenant)?];
            let has_limits = rows.iter().any(|row| !row.current.is_empty());
            self.tenants.insert(Arc::clone(tenant), has_limits.then(|| InForce::new(rows)));
        }
        Ok(self.tenants.get(tenant).and_then(Option::as_ref))
    }
}

/// Reads those policies of a tenant, or of `*`, that have quotas or a weight.
fn read_limiting(view: &dyn View, tenant: &str) -> Result<Policies, ViewError> {
    let mut row = read::<Policies>(view, &keys::subtree(Space::Policies, tenant))?.unwrap_or_default();
    row.current.retain(|revision| !revision.policy.quotas.is_empty() || revision.policy.weight.is_some());
    Ok(row)
}

/// Reads a row, unless an earlier item of the same group has read it.
fn read_once<'a, R: Row>(
    view: &dyn View,
    rows: &'a mut BTreeMap<Key, Option<R>>,
    key: Key,
) -> Result<Option<&'a R>, ViewError> {
    let row = match rows.entry(key) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(new) => {
            let row = read(view, new.key())?;
            new.insert(row)
        }
    };
    Ok(row.as_ref())
}

const fn most_urgent_lane(priority: Option<Priority>) -> Lane {
    match priority {
        None | Some(Priority::Critical) => Lane::Critical,
        Some(Priority::High) => Lane::High,
        Some(Priority::Normal) => Lane::Normal,
        Some(Priority::Low) => Lane::Low,
    }
}

/// The count and the bytes of the pool's events, by the key of their usage. An item adds at most two entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Undecided {
    pooled: BTreeMap<Key, (u64, u64)>,
    /// The meters of events and of bytes that were ordered, but used no sequence number. The chain does not count them,
    /// because anyone could replay them. The map has at most one entry for each possible row of usage.
    unbilled: BTreeMap<Key, [Option<Meter>; 2]>,
}

impl Undecided {
    /// Refuses an event that exceeds a quota. The refusal names the limit with the longest wait.
    pub(crate) fn check(&self, item: &CheckedItem) -> Result<(), Refusal> {
        let waits = item.info().charges.iter().flat_map(|Charge { key, usage, now_ms }| {
            let (events, bytes) = self.pooled.get(key).copied().unwrap_or_default();
            let limits = [(usage.events, events, 1, "events"), (usage.bytes, bytes, item.bytes(), "bytes")];
            let limits = limits.into_iter().zip(self.unbilled.get(key).copied().unwrap_or_default());
            limits.filter_map(move |((meter, undecided, amount, unit), unbilled)| {
                let unbilled = Meter::of(meter?.rate, unbilled).used(*now_ms);
                let meter = meter?.charged(undecided.saturating_add(unbilled), *now_ms);
                Some((meter.wait_ms(amount, *now_ms), &usage.account, meter.rate, unit))
            })
        });
        let Some((wait_ms @ 1.., Account { policy, kid, .. }, rate, unit)) = waits.max_by_key(|wait| wait.0)
        else {
            return Ok(());
        };
        let holder = if kid.is_some() { "producer" } else { "tenant" };
        let (amount, seconds) = (rate.amount, rate.period_ms / 1000);
        let note = format!(
            "the {holder} has used up its quota of {amount} {unit} in {seconds} s (policy {} of {}); the event fits in \
             {wait_ms} ms",
            policy.name, policy.tenant
        );
        Err(Refusal { retry_after_ms: Some(wait_ms), ..Refusal::new(Code::QuotaExceeded, note) })
    }

    pub(crate) fn charge(&mut self, item: &CheckedItem) {
        for charge in &item.info().charges {
            let (events, bytes) = self.pooled.entry(charge.key.clone()).or_default();
            (*events, *bytes) = (events.saturating_add(1), bytes.saturating_add(item.bytes()));
        }
    }

    /// Remembers an event that the chain has ordered without counting it.
    pub(crate) fn bill(&mut self, item: &CheckedItem) {
        for Charge { key, usage, now_ms } in &item.info().charges {
            let unbilled = self.unbilled.entry(key.clone()).or_default();
            for (own, (meter, amount)) in
                unbilled.iter_mut().zip([(usage.events, 1), (usage.bytes, item.bytes())])
            {
                *own = meter.map(|meter| Meter::of(meter.rate, *own).charged(amount, *now_ms));
            }
        }
    }

    pub(crate) fn release(&mut self, item: &CheckedItem) {
        for charge in &item.info().charges {
            if let Some((events @ 2.., bytes)) = self.pooled.get_mut(&charge.key) {
                (*events, *bytes) = (events.saturating_sub(1), bytes.saturating_sub(item.bytes()));
            } else {
                self.pooled.remove(&charge.key);
            }
        }
    }
}
